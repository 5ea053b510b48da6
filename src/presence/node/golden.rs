//! Golden bytes of presence batches, and the hashes that choose a directory. See [`crate::golden`].

use super::{best, link_id};
use crate::golden::{assert_covers, check_postcard, peer};
use crate::presence::node::message::{Answer, Batch, Lookup, Message};
use crate::presence::types::Record;

#[test]
fn batches() {
    let changes = vec![(6, Some(Record::new("k".into(), [7].into()))), (8, None)];
    let messages = [
        Message::Register,
        Message::Unregister,
        Message::Watch(Some(Lookup { round: 1, placement: 2 })),
        Message::Unwatch,
        Message::Owners { owners: vec![3], answer: Some(Answer { round: 1, unpromised: Some(vec![4]) }) },
        Message::Subscribe { id: 5, round: 1 },
        Message::Unsubscribe,
        Message::Changes { id: 5, changes, synced: Some(1) },
    ];
    assert_covers::<Message>(
        &messages,
        &["Peers", "Ask", "Reply", "Listening", "Tenure", "Settled", "Repeat", "Leaves"],
    );
    let batch = |message| Batch { seq: 300, promise: Some(9), messages: vec![("g".into(), message)] };
    check_postcard("presence", &messages.map(batch));
}

#[test]
fn link_ids_and_directories() {
    let ids = ["a", "b", "c", "d", "e"].map(|name| link_id(&peer(name)));
    check_postcard("presence-link-ids", &[ids]);
    let directories = ["g", "h", "i", "j", "k", "l"].map(|group| best(&group.into(), ids.into_iter()));
    check_postcard("presence-directories", &[directories]);
}
