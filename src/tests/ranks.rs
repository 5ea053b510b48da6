//! Prints the order of all events that rank a side of a split, and compares it with the table in the guide.

use std::cmp::Reverse;
use std::time::Duration;

use serde::Serialize;

use crate::cache::replica::rank::{Beginning, EpochRank, Stride};
use crate::majority::Term;
use crate::owners::branch::Branch;
use crate::types::Incarnation;

fn start_at(micros: u64) -> Incarnation {
    Incarnation::new(micros).unwrap()
}

fn encoding(rank: impl Serialize) -> i64 {
    serde_json::json!(rank).as_i64().unwrap()
}

/// Returns a row for each event, with its rank relative to that of the first. The event with the lowest `key` is on top.
fn rows<R: Copy + Serialize, K: Ord>(layer: &str, mut events: Vec<(&str, R)>, key: fn(R) -> K) -> String {
    let undisturbed = encoding(events[0].1);
    events.sort_by_key(|(_, rank)| key(*rank));
    assert!(events.windows(2).all(|pair| key(pair[0].1) < key(pair[1].1)), "two events of the {layer} tie");
    let row =
        |(event, rank): &(&str, R)| format!("| {layer} | {event} | {:+} |\n", encoding(rank) - undisturbed);
    events.iter().map(row).collect()
}

fn vote_events() -> Vec<(&'static str, Term)> {
    vec![
        ("has lost no voter", Term::FIRST),
        ("has never had a second node", Term::ALONE),
        ("has dropped a voter by a vote", Term::FIRST.after_vote()),
        ("has replaced its voters without a vote", Term::FIRST.after_force()),
    ]
}

fn cache_events() -> Vec<(&'static str, EpochRank)> {
    let initial = EpochRank::initial(start_at(1_000_000), Duration::ZERO);
    let before = initial.established(Beginning::Together);
    let overtaking = before.moved_to(before.overtaking_target());
    vec![
        ("has kept its primary", before),
        ("has never had a second node", initial),
        ("has begun without its cluster's founder", initial.established(Beginning::WithoutFounder)),
        (
            "has begun with writes from before its second node",
            initial.established(Beginning::AfterLoneWrites),
        ),
        ("has taken over with a replica", before.after_takeover()),
        ("has taken over without a replica", before.after_ownerless_takeover()),
        ("is the majority, and has lost a node", before.after_stride(Stride::Long)),
        ("is a provisional majority, and has lost a node", before.after_stride(Stride::Short)),
        ("is the majority, and has met a younger cluster", overtaking.after_stride(Stride::Long)),
    ]
}

fn owners_events() -> Vec<(&'static str, Branch)> {
    let before = Branch::begun_by(start_at(1_000_000));
    vec![
        ("has kept its owner", before),
        ("is the majority, and has taken over without the state", before.after_empty_majority()),
        ("is a minority, and has taken over with the state", before.after_minority()),
        ("is a minority, and has taken over without the state", before.after_empty_minority()),
        ("is an older cluster", Branch::begun_by(start_at(1))),
        ("is a younger cluster", Branch::begun_by(start_at(2_000_000))),
    ]
}

#[test]
fn the_guide_lists_all_events_in_the_order_of_their_ranks() {
    let mut table = rows("vote", vote_events(), Reverse);
    table += &rows("cache", cache_events(), Reverse);
    table += &rows("owners", owners_events(), |branch| branch);
    println!("{table}");
    assert!(include_str!("../guide/heals.md").contains(&table), "`heals.md` lacks the table above");
}
