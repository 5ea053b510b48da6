//! Frames, the bodies of calls, and the link's goodbye.

use bytes::Bytes;
use serde_json::json;

use super::{assert_covers, check, check_postcard, from_json, peer};
use crate::delivery::gaps;
use crate::node::Outbound;
use crate::node::message::{Cast, DataMessage, Interim, Progress, Routed, RoutedOutcome, SelectiveProgress};
use crate::node::relay::Places;
use crate::telemetry::report::Report;
use crate::transport::link::packet::{self, ControlMessage, Decoded, LEAVING_TOKEN, Packet};
use crate::transport::{Frame, Lane};
use crate::types::{BroadcastId, MemberId};
use crate::wire::calls::{CallMessage, Declined, Service};
use crate::wire::capabilities::Capabilities;
use crate::wire::{self, Incoming};

fn check_frames(section: &str, lane: Lane, samples: &[Incoming]) {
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

/// In release 0.1.1, requests for capabilities and for a flood have no body, so these heads are all that is sent.
#[test]
fn calls() {
    use Service::*;
    let services = [Members, Capabilities, Flood, Gaps, Status, Presence];
    let released = (0..=u8::MAX)
        .filter_map(Service::of)
        .filter(|service| ![Departures, Groups, Requests].contains(service));
    assert_eq!(released.collect::<Vec<_>>(), services);
    assert_eq!([Departures, Groups, Requests].map(|service| service as u8), [6, 11, 13]);
    let mut calls =
        services.map(|service| CallMessage::Request { call: 300, service: service as u8 }).to_vec();
    let reasons = [Declined::Busy, Declined::Unknown, Declined::Malformed];
    calls.extend(reasons.map(|why| CallMessage::Declined { call: 300, why }));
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
                 cache-expiry cache-eviction cache-commands presence";
    let names: Vec<&str> = names.split(' ').collect();
    assert!(Capabilities::current().names().collect::<Vec<_>>().starts_with(&names));
    check("capability", &names, alone, |bytes| Capabilities::decode(bytes).names().next().unwrap());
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
