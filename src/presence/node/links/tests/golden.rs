//! Golden bytes of presence batches, and the hashes that choose a directory and a reporter. See [`crate::tests::golden`].

use std::time::Duration;

use crate::presence::node::links::{best, best_listener, link_id};
use crate::presence::node::message::{Answer, Batch, Found, Lookup, Message, Notice, Question, Rank, Reply};
use crate::presence::types::{Entry, Record};
use crate::tests::golden::{assert_covers, check, check_postcard, peer};

/// Returns the messages for queries, group events and immediate leaves.
fn room_queries() -> Vec<Message> {
    let delay = Duration::new(1, 2);
    let record = Record::new("k".into(), [7].into());
    let questions = [
        Question::Nodes { placement: 2, watchers: true },
        Question::Count,
        Question::Key { key: "k".into(), after: 3 },
        Question::Departed { delay, after: "k".into() },
        Question::Recall { delay, except: vec![4], after: (6, 3) },
    ];
    let found = Found::new(Entry::new(&peer("a"), 3, record.clone()), Some(delay));
    let replies = [
        Reply::Nodes(Some(vec![4])),
        Reply::Count(6),
        Reply::Entries { entries: vec![found], next: Some(Question::Count) },
    ];
    let ranks = [Rank::Closed, Rank::CutOff, Rank::Full];
    let notices = [Notice::Report { number: 3, ended: true }, Notice::Backup(3), Notice::Moved, Notice::Gone];
    assert_covers::<Question>(&questions, &[]);
    assert_covers::<Reply>(&replies, &[]);
    assert_covers::<Rank>(&ranks, &[]);
    assert_covers::<Notice>(&notices, &[]);
    let mut messages = vec![Message::Peers(2, vec![peer("a")])];
    messages.extend(questions.map(|question| Message::Ask(5, question)));
    messages.extend(replies.map(|reply| Message::Reply(5, reply)));
    messages.extend(ranks.map(Message::Listening));
    messages.extend(notices.map(Message::Tenure));
    messages.push(Message::Concluded(3));
    messages.push(Message::Repeat);
    messages.push(Message::Leaves {
        id: 5,
        changes: vec![(6, Some(record)), (8, None)],
        left: vec![9],
        synced: Some(1),
    });
    messages
}

#[test]
fn batches() {
    let changes = vec![(6, Some(Record::new("k".into(), [7].into()))), (8, None)];
    let mut messages = vec![
        Message::Register,
        Message::Unregister,
        Message::Watch(Some(Lookup { round: 1, placement: 2 })),
        Message::Unwatch,
        Message::Owners { owners: vec![3], answer: Some(Answer { round: 1, unpromised: Some(vec![4]) }) },
        Message::Subscribe { id: 5, round: 1 },
        Message::Unsubscribe,
        Message::Changes { id: 5, changes, synced: Some(1) },
    ];
    messages.extend(room_queries());
    assert_covers::<Message>(&messages, &[]);
    let batch = |message| Batch { seq: 300, promise: Some(9), messages: vec![("g".into(), message)] };
    let batches: Vec<Batch> = messages.into_iter().map(batch).collect();
    let encode = |batch: &Batch| postcard::to_stdvec(batch).unwrap();
    check("presence", &batches, encode, |body| Batch::decode(body).unwrap());
}

#[test]
fn link_ids_and_directories() {
    let ids = ["a", "b", "c", "d", "e"].map(|name| link_id(&peer(name)));
    check_postcard("presence-link-ids", &[ids]);
    let directories = ["g", "h", "i", "j", "k", "l"].map(|group| best(&group.into(), ids.into_iter()));
    check_postcard("presence-directories", &[directories]);
}

/// The listeners of the highest rank share the groups.
#[test]
fn reporters() {
    let mut listeners = ["a", "b", "d"].map(|name| (link_id(&peer(name)), Rank::Full)).to_vec();
    // Among so many, some have the highest score.
    for name in 'e'..='z' {
        listeners.push((link_id(&peer(&name.to_string())), Rank::CutOff));
    }
    let reporter = |group: &str| best_listener(&group.into(), listeners.iter().copied()).unwrap();
    check_postcard("presence-reporters", &[["g", "h", "i", "j", "k", "l"].map(reporter)]);
}
