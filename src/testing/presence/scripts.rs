//! Scripted races between a recall and a feed, which random schedules rarely produce.
//! `presence::node` describes both.
//!
//! Node 0 owns the entry, node 1 has watched it with a leave delay, and node 2 recalls it from node 1.

use super::cluster::Cluster;
use super::{Mutation, RoomStep, Step};
use crate::presence::node::{Rules, Settings};
use crate::testing::kit;
use crate::testing::oracle::Violation;

/// Each script runs once per group. There are enough groups that each node is the directory of one, which means that it
/// introduces the group's owners to its watchers.
const GROUPS: usize = 8;

/// Recalls an entry's second metadata while the first is still in flight from the owner. If the entry `has_departed`,
/// node 1 has lost the owner before the recall.
///
/// # Errors
/// Returns the first violation.
pub fn recall_ahead_of_feed(has_departed: bool, mutation: Option<Mutation>) -> Result<(), Violation> {
    for group in 0..GROUPS {
        let mut schedule = start(group);
        schedule.extend([
            Step::Suspect(2, 0),
            Step::Watch { node: 2, group },
            Step::Run,
            Step::Send(0, 2),
            Step::Update(0),
            Step::Run,
        ]);
        if has_departed {
            schedule.push(Step::Disconnect(1, 0));
        }
        schedule.extend([
            Step::Room(RoomStep::Watch { node: 2, group }),
            Step::Run,
            Step::Call(0, 2),
            Step::Read(2),
        ]);
        play(&schedule, mutation)?;
    }
    Ok(())
}

/// Recalls an entry's first metadata for a watcher that has timed out, while another watcher waits for the owner's
/// confirmation. The confirmation is in flight together with the second metadata.
///
/// # Errors
/// Returns the first violation.
pub fn recall_behind_feed(mutation: Option<Mutation>) -> Result<(), Violation> {
    for group in 0..GROUPS {
        let mut schedule = start(group);
        schedule.extend([
            Step::Disconnect(1, 0),
            Step::Update(0),
            Step::Room(RoomStep::Watch { node: 2, group }),
            Step::Room(RoomStep::Watch { node: 2, group }),
            Step::Run,
            Step::Send(0, 2),
            Step::Expire(1),
            Step::Run,
            Step::ExpireRecall(1),
            Step::Call(0, 2),
        ]);
        play(&schedule, mutation)?;
    }
    Ok(())
}

/// Returns the steps after which node 1 has the entry, and the owner's batches to node 2 wait.
fn start(group: usize) -> Vec<Step> {
    vec![
        Step::Heal,
        Step::Track { node: 0, group, key: 0 },
        Step::Room(RoomStep::Watch { node: 1, group }),
        Step::Run,
        Step::Stall(0, 2),
    ]
}

fn play(schedule: &[Step], mutation: Option<Mutation>) -> Result<(), Violation> {
    let rules = mutation.map_or(Rules::all(), Rules::broken);
    let mut cluster = Cluster::new(3, Settings { rules, ..Settings::default() });
    match kit::replay(&mut cluster, schedule, 0) {
        Some((_, violation)) => Err(violation),
        None => Ok(()),
    }
}
