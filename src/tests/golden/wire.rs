//! Frames, the bodies of calls, and the link's goodbye.

use std::fmt::Debug;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{assert_covers, check, check_postcard, checker, from_json, lines_of, peer};
use crate::Muster;
use crate::config::Zone;
use crate::delivery::gaps;
use crate::driver::groups::Names;
use crate::driver::introduction::Introduction;
use crate::majority::{Ballot, Departures};
use crate::node::Outbound;
use crate::node::message::{Cast, DataMessage, Interim, Progress, Routed, RoutedOutcome, SelectiveProgress};
use crate::node::relay::Places;
use crate::requests::wire::{self as requests, Address, Status, Timed};
use crate::telemetry::report::Report;
use crate::transport::link::packet::{self, ControlMessage, Decoded, LEAVING_TOKEN, Packet};
use crate::transport::memory::Network;
use crate::transport::{Frame, Lane};
use crate::types::{BroadcastId, MemberId};
use crate::wire::calls::{CallMessage, Declined, Service};
use crate::wire::capabilities::Capabilities;
use crate::wire::limits::SizeLimits;
use crate::wire::{self, Incoming};

pub(crate) fn check_frames(section: &str, lane: Lane, samples: &[Incoming]) {
    let encode = |head: &Incoming| match head {
        Incoming::Control(message) => wire::encode_control(message),
        Incoming::Selective(progress) => wire::encode_outbound(&Outbound::Selective(progress.clone())),
        Incoming::Data(message) => wire::encode_data(message),
        Incoming::Call(message) => wire::encode_call(message),
        Incoming::Cache(head) => wire::encode_cache(head),
    };
    let decode = |head: &[u8]| wire::decode(&Frame::new(lane, head.to_vec(), Bytes::new())).unwrap();
    check(section, samples, |head| encode(head).unwrap().into(), decode);
}

/// Checks a frame that allows a late acknowledgement.
fn check_unhurried(message: DataMessage) {
    let decode = |head: &[u8]| {
        let frame = Frame::new(Lane::Data, head.to_vec(), Bytes::new());
        assert!(wire::allows_late_ack(&frame));
        wire::decode_data(&frame).unwrap()
    };
    check("unhurried-data", &[message], |it| wire::encode_unhurried_data(it).unwrap().into(), decode);
}

/// Checks the bodies of requests or replies, each of which is one of `heads` followed by a payload.
pub(crate) fn check_heads<H>(section: &str, heads: &[H])
where
    H: Debug + PartialEq + Serialize + DeserializeOwned,
{
    let decode = |body: &[u8]| {
        let (head, payload) = requests::decode(body).unwrap();
        assert_eq!(payload, "p");
        head
    };
    check(section, heads, |head| requests::encode(head, b"p").into(), decode);
}

/// The heads of calls. The lines of the retired services 6 and 13 remain valid heads.
#[test]
fn calls() {
    use Service::*;
    let services = [Members, Capabilities, Flood, Gaps, Status, Presence];
    let later = [Groups, Ballot, TimedRequests, Removals];
    let mut sampled = [&services[..], &later].concat();
    sampled.sort_by_key(|service| *service as u8);
    assert_eq!((0..=u8::MAX).filter_map(Service::of).collect::<Vec<_>>(), sampled);
    let request = |service: Service| CallMessage::Request { call: 300, service: service as u8 };
    let mut calls = services.map(request).to_vec();
    let reasons = [Declined::Busy, Declined::Unknown, Declined::Malformed];
    calls.extend(reasons.map(|why| CallMessage::Declined { call: 300, why }));
    let retired = |service| CallMessage::Request { call: 300, service };
    calls.extend([retired(6), request(Groups), retired(13), request(Ballot), request(TimedRequests)]);
    calls.push(request(Removals));
    assert_covers::<Declined>(&calls, &[]);
    check_frames("call", Lane::Control, &calls.into_iter().map(Incoming::Call).collect::<Vec<_>>());
}

/// An answer is the union of these bits.
#[test]
#[cfg(feature = "presence")]
fn capabilities() {
    let alone = |name: &&str| {
        let mut bits = (0..u64::BITS).map(|bit| Capabilities::decode(&(1u64 << bit).to_le_bytes()));
        bits.find(|set| set.names().eq([*name])).unwrap().encode().into()
    };
    let names = "cache-skips-unknown floods-on-request selective-acks annotated-batches gap-reports cache-heals \
                 cache-expiry cache-eviction cache-commands presence \
                 keeps-order cache-splits cache-loads history-edits room-queries group-lists repeated-digests \
                 numbered-gaps voter-terms deadlines history-changes cache-shrinks";
    let names: Vec<&str> = names.split(' ').collect();
    assert!(Capabilities::current().names().collect::<Vec<_>>().starts_with(&names));
    check("capability", &names, alone, |bytes| Capabilities::decode(bytes).names().next().unwrap());
}

/// The answer to a request for capabilities. The first two lines are incomplete answers of outdated peers.
#[test]
fn introductions() {
    let capabilities = Capabilities::decode(&[0, 0, 0, 0x10]);
    let samples = [
        (None, gaps::LeftOut::Never, Bytes::new()),
        (Zone::new("eu-1").ok(), gaps::LeftOut::Ago(std::time::Duration::new(300, 2)), Bytes::new()),
        (None, gaps::LeftOut::Never, Bytes::from_static(&[7, 8])),
    ];
    let samples =
        samples.map(|(zone, left_out, removals)| Introduction { capabilities, zone, left_out, removals });
    let golden: String = lines_of("introduction").skip(2).collect();
    checker::check(&golden, &samples, |it| it.encode().into(), |bytes| Introduction::decode(bytes).unwrap());
}

#[test]
fn missed_removals() {
    use crate::removals::kept::{Change, Missed};
    let apply = Change::Apply { selected: "g".into(), action: Bytes::from_static(&[1]) };
    let (age, owed) = (std::time::Duration::new(4, 2), [peer("a").node, peer("b").node]);
    let samples = [apply, Change::Forgotten, Change::Vanished]
        .map(|change| vec![Missed { id: 300, age, change, owed: owed.clone().into() }]);
    check(
        "missed-removals",
        &samples,
        |all| Missed::encode(all).into(),
        |bytes| Missed::decode(bytes).unwrap(),
    );
}

/// The body of a request for capabilities.
#[test]
fn size_limits() {
    let limits = SizeLimits { payload: 300, group: 2 };
    check(
        "size-limits",
        &[limits],
        |limits| limits.encode().into(),
        |body| SizeLimits::decode(body).unwrap(),
    );
}

#[test]
fn the_departures_of_a_scope() {
    let departures = Departures {
        stable: vec![peer("a").node],
        absent: vec![peer("b")],
        ended: vec![peer("c")],
        given_up: vec![peer("d")],
    };
    check_postcard("scope-departures", &[departures]);
}

pub(super) fn ballots() -> Vec<Ballot> {
    let set = json!({ "peers": [peer("a")], "term": 3, "is_installed": true });
    let votes = [json!("AnyAgreed"), json!("OnlyListed"), json!({ "For": { "term": 4, "members": 300 } })];
    let ballot = |vote| {
        let voters = json!({ "term": 2, "sets": [set] });
        let provisional_for = json!({ "secs": 6, "nanos": 7 });
        from_json(json!({ "voters": voters, "vote": vote, "provisional_for": provisional_for }))
    };
    votes.map(ballot).into()
}

/// A ballot follows the departures of a scope, and the status of a service.
#[test]
fn the_ballots_of_a_scope() {
    check_postcard("ballot", &ballots());
    let bodies = [ballots().pop(), None].map(|ballot| (Departures::default(), ballot));
    check_postcard("ballot-request", &bodies);
}

/// The request for a page is only the name after which it starts.
#[test]
fn a_page_of_groups() {
    let page = Names { groups: ["g".into(), "h".into()].into(), more: true };
    let encode = |page: &Names| postcard::to_stdvec(page).unwrap();
    check("group-page", &[page], encode, |body| Names::decode(body).unwrap());
}

#[test]
fn requests_and_replies() {
    let to_group = Address { handler: "h".into(), group: Some("g".into()) };
    let timed = Timed { address: to_group, timeout: std::time::Duration::new(2, 3) };
    check_heads("timed-request", &[timed]);
    check_postcard("requests-farewell", &[crate::requests::handlers::FAREWELL.to_owned()]);
    let statuses = [
        Status::Replied,
        Status::NoSuchHandler,
        Status::NotHeld,
        Status::Busy,
        Status::Panicked,
        Status::ReplyTooLarge,
        Status::ShuttingDown,
    ];
    assert_covers::<Status>(&statuses, &[]);
    check_heads("reply", &statuses);
}

#[test]
fn selective_acknowledgements() {
    let slow = vec![(peer("c"), Places::one(255))];
    let outcome = RoutedOutcome::Flooded { covered: vec![peer("b")] };
    let selective = SelectiveProgress {
        progress: Progress { hop: 7, routed: vec![Routed { seq: 8, outcome }] },
        frames: vec![(9, Places::NONE), (10, Places::one(64))],
        interim: vec![Interim { seq: 5, nodes: 2, turns: vec![3], pending: Places::range(0..3), slow }],
        queries: vec!["g".into()],
        replies: vec![("h".into(), vec![peer("d")])],
    };
    check_frames("selective-ack", Lane::Control, &[Incoming::Selective(selective)]);
}

/// `node::annotations` tests that this table is written.
#[test]
fn an_annotated_batch() {
    let table = Bytes::from_static(b"\x01\x01\x01a\xac\x02\x09\x01\x01k\x01v");
    let cast = Cast {
        hop: 1,
        id: BroadcastId::new(peer("a"), 6),
        floor: 4,
        group: "g".into(),
        except: None,
        at_most_once: false,
        headers: vec![(String::new(), table)],
        lengths: vec![0, 0],
        turns: Vec::new(),
    };
    let entries = cast.annotations().take(2).map(|entry| entry.map(|it| (it.except.clone(), it.headers())));
    let second = (Some(MemberId::new(peer("a"), 9)), vec![("k".into(), "v".into())]);
    assert_eq!(entries.collect::<Vec<_>>(), [None, Some(second)]);
    let message = DataMessage::Deliver { cast, targeted: true };
    check_unhurried(message.clone());
    check_frames("annotated-batch", Lane::Data, &[Incoming::Data(message)]);
}

#[test]
fn gap_reports() {
    let groups = [("g", 300), ("h", 2)];
    let reports = [(true, "None"), (false, "BeforeSession"), (false, "Any")]
        .map(|(last, unlisted)| from_json(json!({ "last": last, "unlisted": unlisted, "groups": groups })));
    check("gap-report", &reports, |report: &gaps::Report| report.encode().into(), gaps::Report::decode);
}

#[test]
fn a_status_report() {
    let (not_serving, unsafe_to_restart) = (vec!["x".into()], vec!["y".into()]);
    let numbers = vec![("n".into(), 300)];
    check_postcard("status", &[Report { status: "Ready".into(), not_serving, unsafe_to_restart, numbers }]);
}

/// A peer's status page looks these up by name. A later release may append others.
#[tokio::test(start_paused = true)]
async fn the_names_of_the_numbers_in_a_status_report() {
    let muster = Muster::builder("chat").transport(Network::new().node("a")).start().await.unwrap();
    let numbers = Report::of(muster.driver()).numbers;
    let names: Vec<String> = numbers.into_iter().take(10).map(|(name, _)| name).collect();
    check_postcard("status-numbers", &[names]);
}

#[test]
fn the_goodbye_of_a_link() {
    let decode = |head: &[u8]| match packet::decode(
        Packet { head: head.to_vec().into(), body: Bytes::new() },
        usize::MAX,
    ) {
        Ok(Decoded::Control(message)) => message,
        other => panic!("{other:?}"),
    };
    let goodbye = ControlMessage::Ping { token: LEAVING_TOKEN, sent: [1, 2, 300] };
    check("goodbye", &[goodbye], |message| packet::encode_control(message).head.into(), decode);
}
