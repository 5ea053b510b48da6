//! Scripted overlaps of faults and closing streams of group events, which random schedules rarely produce.

use super::cluster::Cluster;
use super::{RoomStep, Step};
use crate::presence::node::Settings;
use crate::testing::kit::Simulation;

const END_PERIOD: Step = Step::Room(RoomStep::EndPeriod { keeps_cut: false });

fn toggle_stream(node: usize) -> Step {
    Step::Room(RoomStep::Listen(node))
}

/// Checks that a group which the steps leave empty is reported as vacated after the heal. Nodes 0 and 1 start with a
/// stream. The steps run once for each of 16 groups, so that every node has every role.
fn assert_vacated<const N: usize>(steps: impl Fn(usize) -> [Step; N]) {
    for batch_bytes in [1, Settings::default().batch_bytes] {
        for group in 0..16 {
            let mut cluster = Cluster::new(3, Settings { batch_bytes, ..Settings::default() });
            let start = [Step::Heal, toggle_stream(0), toggle_stream(1), END_PERIOD];
            for (index, step) in start.into_iter().chain(steps(group)).enumerate() {
                cluster.apply_nth(index, step).unwrap();
            }
            let announced = cluster.announced_after_heal().unwrap();
            assert!(announced.is_empty(), "{announced:?} stay occupied, with batches of {batch_bytes} B");
            cluster.converge(0).unwrap();
        }
    }
}

// Catches: an owner that forgets a tenure before its former backup has heard that it moved.
#[test]
fn a_vacancy_survives_the_close_of_the_backup_and_then_the_reporter() {
    assert_vacated(|group| {
        [
            toggle_stream(2),
            Step::Track { node: 1, group, key: 0 },
            END_PERIOD,
            Step::Disconnect(1, 0),
            toggle_stream(2),
            Step::Call(2, 1),
            toggle_stream(1),
            Step::Untrack(0),
        ]
    });
}

// Catches: an owner that forgets its tenures because none of its peers reaches a stream either.
#[test]
fn a_vacancy_survives_a_split_whose_side_closes_its_last_stream() {
    assert_vacated(|group| {
        [
            Step::Disconnect(1, 0),
            Step::Disconnect(1, 2),
            Step::Track { node: 1, group, key: 0 },
            Step::Run,
            Step::Room(RoomStep::ReadEvent(1)),
            toggle_stream(1),
            Step::Run,
            Step::Untrack(0),
        ]
    });
}

// Catches: a former keeper that adopts nothing while it reaches no stream.
#[test]
fn a_vacancy_survives_its_owner_while_no_stream_is_open() {
    assert_vacated(|group| {
        [
            Step::Track { node: 2, group, key: 0 },
            END_PERIOD,
            toggle_stream(0),
            Step::Run,
            toggle_stream(1),
            Step::Run,
            Step::Restart(2),
            Step::Heal,
            toggle_stream(0),
        ]
    });
}

// Catches: a tenure without a backup, because its owner is the only listener that it reaches.
#[test]
fn a_vacancy_survives_the_crash_of_a_reporter_behind_a_cut() {
    assert_vacated(|group| {
        [
            Step::Disconnect(1, 0),
            Step::Track { node: 1, group, key: 0 },
            Step::Run,
            Step::Room(RoomStep::ReadEvent(1)),
            Step::Restart(1),
        ]
    });
}

// Catches: an owner that reports a tenure to its own stream while no other node has a copy.
#[test]
fn a_tenure_that_has_waited_for_a_stream_is_backed_up_again() {
    assert_vacated(|group| {
        [
            Step::Track { node: 2, group, key: 0 },
            Step::Run,
            Step::Restart(0),
            Step::Restart(1),
            Step::Heal,
            Step::Run,
            Step::Stall(2, 0),
            Step::Stall(2, 1),
            toggle_stream(2),
            Step::Suspect(2, 0),
            Step::Suspect(2, 1),
            Step::Run,
            Step::Room(RoomStep::ReadEvent(2)),
            Step::Restart(2),
            toggle_stream(0),
        ]
    });
}
