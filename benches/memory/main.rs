//! Retained memory and allocations per call, measured with a counting allocator. `tests/footprint/memory.rs`
//! asserts bounds on the same measurements.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, reason = "a bench")]

#[cfg(feature = "cache")]
mod cache;
#[cfg(feature = "cache")]
mod cache_rows;
mod pair;
#[cfg(feature = "presence")]
mod presence;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "cache")]
mod traces;

use std::collections::HashMap;
use std::time::Duration;

use allocation_counter::measure;
use muster_router::testing::node::{JoinStart, Node, Settings, Ticket, effects};
use muster_router::{Config, Group, Incarnation, NodeId, Peer};

use pair::{Pair, RetainedBytes, allocations};
use support::Round;
use support::report::{Report, Row, Target, Unit};

/// Returns five table sizes that span a doubling. Hash tables grow in steps, so the report shows the worst.
fn sizes() -> Vec<usize> {
    let largest = if support::smoke() { 2_000 } else { 100_000 };
    (4..=8).map(|eighths| largest * eighths / 8).collect()
}

/// Returns the bytes that the routing core alone retains per group with one member.
fn core_bytes_per_group(groups: &[Group]) -> f64 {
    let me = Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN);
    let node: Node<u64> = Node::new(me, Settings::from(&Config::default()), Duration::ZERO);
    let now = Duration::from_millis(1);
    node.handle_discovery_settled(now);
    let info = measure(|| {
        for group in groups {
            let number = node.next_member_number();
            let joined = node.join(group.clone(), number, number, Ticket(number), now);
            assert!(matches!(joined, JoinStart::Joined));
            drop(effects(&node));
        }
    });
    info.bytes_current as f64 / groups.len() as f64
}

/// Returns the bytes that a plain `HashMap` retains per entry.
fn map_bytes_per_entry<K: std::hash::Hash + Eq + Clone>(keys: &[K]) -> f64 {
    let mut map: HashMap<K, u64> = HashMap::new();
    let info = measure(|| map.extend(keys.iter().map(|key| (key.clone(), 1))));
    info.bytes_current as f64 / keys.len() as f64
}

fn memory(report: &mut Report) {
    let mut rows: [Vec<Round>; 4] = Default::default();
    for size in sizes() {
        let own = Pair::new().routed_by(0, size);
        let RetainedBytes { row, group, member } = RetainedBytes::of(size);
        let numbers: Vec<u64> = (0..size as u64).collect();
        let of_map = map_bytes_per_entry(&own);
        rows[0].push(Round { ours: row, baseline: of_map });
        rows[1].push(Round { ours: core_bytes_per_group(&own), baseline: of_map });
        rows[2].push(Round { ours: group, baseline: of_map });
        rows[3].push(Round { ours: member, baseline: map_bytes_per_entry(&numbers) });
    }
    let of_map = "an entry of `HashMap<Group, u64>`";
    let shown = [
        ("memory: a row at the router", of_map, Target::AtMost(120.0)),
        ("memory: a held group with one member, routing core only", of_map, Target::AtMost(250.0)),
        ("memory: a held group with one member", of_map, Target::AtMost(250.0)),
        ("memory: a further member", "an entry of `HashMap<u64, u64>`", Target::Shown),
    ];
    for (rounds, (what, against, target)) in rows.iter().zip(shown) {
        report.row(Row::worst(what, Unit::Bytes, rounds, against, target));
    }
}

fn counts(report: &mut Report) {
    let pair = Pair::new();
    let [(own, _here), (others, _there)] = [0, 1].map(|router| pair.held_by_both(router));
    let [a, _] = &pair.nodes;
    let sender = a.sender_hash();
    for (what, counted, target) in [
        ("allocations: `router(group)`", allocations(|| drop(a.router(&own))), Target::AtMost(0.0)),
        (
            "allocations: `targets(group)`",
            allocations(|| drop(a.targets(&own, sender).unwrap())),
            Target::AtMost(1.0),
        ),
        (
            "allocations: `local_members(group)`",
            allocations(|| drop(a.local_members(&own))),
            Target::AtMost(0.0),
        ),
        ("allocations: one broadcast to 2 nodes, local router", pair.broadcast_alone(&own), Target::Shown),
        (
            "allocations: one broadcast to 2 nodes, remote router",
            pair.broadcast_alone(&others),
            Target::Shown,
        ),
        ("allocations: per broadcast with 256 callers", pair.broadcast_under_load(&others), Target::Shown),
    ] {
        report.row(Row::unpaired(what, Unit::Count, counted, "none; counted on all nodes and tasks", target));
    }
}

#[cfg(feature = "presence")]
fn presence_rows(report: &mut Report) {
    let entries = if support::smoke() { 2_000 } else { 100_000 };
    for (what, per_group, target) in [
        ("presence: an entry in a large group", entries, Target::AtMost(300.0)),
        ("presence: a watched group with one entry", 1, Target::Shown),
    ] {
        let bytes = presence::bytes_per_entry(entries, per_group);
        report.row(Row::unpaired(what, Unit::Bytes, bytes, "none; beyond key and metadata", target));
    }
}

fn main() {
    let mut report = Report::new("memory");
    // First, because it measures the growth of the resident set, which freed memory would hide.
    #[cfg(feature = "cache")]
    if support::selected("cache") {
        cache_rows::report(&mut report);
    }
    if support::selected("memory") {
        memory(&mut report);
    }
    #[cfg(feature = "presence")]
    if support::selected("presence") {
        presence_rows(&mut report);
    }
    if support::selected("allocations") {
        counts(&mut report);
    }
    report.finish();
}
