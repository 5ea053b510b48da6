//! A deterministic simulator of the presence protocol.
//!
//! A run applies a seeded schedule of calls and faults to a few nodes: crashes, sessions whose ends start and
//! stop at different times, stalled links, false suspicions, retransmissions and slow watchers. The oracle
//! checks every event. Then the faults end, and every watcher must have exactly the tracked entries, first with the
//! links that are still cut and then with all of them healed. Finally all guards are dropped, and no state may remain.
//!
//! Half of the seeds add leave delays, queries and group events. A group's last event must match its entries, also
//! while one link stays cut.

mod cluster;
mod oracle;
mod scripts;
#[cfg(test)]
mod tests;

use std::fmt;

use self::cluster::Cluster;
pub use self::scripts::{recall_ahead_of_feed, recall_behind_feed};
use super::kit;
use super::oracle::Violation;
use super::sim::Random;
pub use crate::presence::node::Mutation;
use crate::presence::node::{Rules, Settings};

/// Every mutation of the presence protocol.
pub const MUTATIONS: &[Mutation] = Mutation::ALL;

/// The options of one run.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Options {
    /// Determines the cluster and the schedule.
    pub seed: u64,
    /// The length of the schedule.
    pub steps: usize,
    /// The bug to enable on all nodes.
    pub mutation: Option<Mutation>,
    /// Whether to shrink a failing schedule, which is slow.
    pub shrink: bool,
    /// Whether the schedule has leave delays, queries and group events. True for an even seed.
    pub room_queries: bool,
}

impl Options {
    /// Returns the options for a run of the correct protocol.
    pub fn new(seed: u64) -> Self {
        Self { seed, steps: 300, mutation: None, shrink: false, room_queries: seed.is_multiple_of(2) }
    }
}

/// The statistics of a run without a violation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// The calls, batches and link events that the nodes handled.
    pub inputs: u64,
    /// A hash of every batch that was delivered.
    pub trace: u64,
    /// The first snapshots that named no node as missing.
    pub complete_lists: u64,
    /// The snapshots that replaced the diffs of a slow watcher.
    pub resyncs: u64,
    /// The joins, updates and leaves that the oracle checked.
    pub diffs: u64,
    /// The look-ups and counts that the oracle checked.
    pub queries: u64,
    /// The group events that the oracle checked.
    pub group_events: u64,
}

/// A run that violated a guarantee. Its `Display` includes the schedule.
#[derive(Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The first violation.
    pub violation: Violation,
    /// The command that replays the run, without its mutation.
    pub replay: String,
    schedule: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "replay with: {}", self.replay)?;
        kit::write_schedule(f, &self.schedule, &self.violation)
    }
}

/// One step of a schedule. Two numbers are the nodes at both ends of a link, the acting one first. Entries
/// and watchers are chosen by their rank among the live ones, modulo their number.
#[derive(Clone, Copy, Debug)]
enum Step {
    Track {
        node: usize,
        group: usize,
        key: usize,
    },
    Update(usize),
    Untrack(usize),
    /// Removes an entry with `leave_now` if it has the key `k2`, and like `Untrack` otherwise. So the leave delay of the
    /// other keys is checked without exception.
    LeaveNow(usize),
    Watch {
        node: usize,
        group: usize,
    },
    Unwatch(usize),
    /// Reads all events of a watcher.
    Read(usize),
    /// Times out a new watcher's wait for the answers of the other nodes.
    Expire(usize),
    /// Times out a watcher's recall, in which it asks other nodes for the entries whose leave they are delaying. Only
    /// scripts take this step.
    ExpireRecall(usize),
    /// Sends the link's batch, or sends it again.
    Send(usize, usize),
    /// Delivers the oldest or the newest batch on the link.
    Deliver {
        from: usize,
        to: usize,
        newest: bool,
    },
    /// Sends, delivers and acknowledges one batch on the link.
    Call(usize, usize),
    /// Completes calls on all links that are not stalled, until none is left.
    Run,
    /// Makes `Run` skip this direction of the link, until `Unstall`.
    Stall(usize, usize),
    Unstall,
    Connect(usize, usize),
    Disconnect(usize, usize),
    /// Reconnects all nodes.
    Heal,
    Suspect(usize, usize),
    Restart(usize),
    Tick(usize),
    Room(RoomStep),
}

/// A step that exercises leave delays, queries or group events.
#[derive(Clone, Copy, Debug)]
enum RoomStep {
    /// Adds a watcher with a leave delay.
    Watch {
        node: usize,
        group: usize,
    },
    /// Looks up a key, or counts the entries.
    Query {
        node: usize,
        group: usize,
        key: Option<usize>,
    },
    /// Opens or closes a node's stream of group events.
    Listen(usize),
    ReadEvent(usize),
    /// Lets this many milliseconds pass.
    Wait(u64),
    /// Ends all faults, and checks the quiescent cluster. With `keeps_cut`, one broken link heals only after a check.
    EndPeriod {
        keeps_cut: bool,
    },
}

/// Returns the first steps of a schedule that random draws rarely produce. Node 0 has an entry, and a stalled link
/// keeps it from learning that node 1 has closed its stream of group events. Meanwhile, an entry on node `last` joins
/// and leaves the same group.
fn unheard_close(last: usize, group: usize) -> [Step; 11] {
    let track = |node| Step::Track { node, group, key: 0 };
    let read = Step::Room(RoomStep::ReadEvent(last));
    [
        track(0),
        Step::Room(RoomStep::EndPeriod { keeps_cut: false }),
        Step::Stall(1, 0),
        Step::Room(RoomStep::Listen(1)),
        Step::Run,
        track(last),
        Step::Run,
        Step::Untrack(1),
        Step::Run,
        read,
        read,
    ]
}

fn draw_room_step(random: &mut Random, nodes: usize, groups: usize) -> Step {
    let node = random.below(nodes);
    let group = random.below(groups);
    let nth = random.below(64);
    Step::Room(match random.below(100) {
        0..12 => RoomStep::Watch { node, group },
        12..37 => RoomStep::Query { node, group, key: Some(nth % 4).filter(|key| *key < 3) },
        37..42 => RoomStep::Listen(node),
        42..75 => RoomStep::ReadEvent(node),
        75..92 => RoomStep::Wait(nth as u64 * 10),
        _ => RoomStep::EndPeriod { keeps_cut: nth.is_multiple_of(2) },
    })
}

fn draw(random: &mut Random, nodes: usize, groups: usize) -> Step {
    let a = random.below(nodes);
    let b = random.below(nodes);
    let nth = random.below(64);
    let group = random.below(groups);
    match random.below(100) {
        0..12 => Step::Track { node: a, group, key: nth % 3 },
        12..16 => Step::Update(nth),
        16..19 => Step::Untrack(nth),
        19..23 => Step::LeaveNow(nth),
        23..35 => Step::Watch { node: a, group },
        35..43 => Step::Unwatch(nth),
        43..47 => Step::Read(nth),
        47 => Step::Expire(nth),
        48..54 => Step::Send(a, b),
        54..58 => Step::Deliver { from: a, to: b, newest: nth.is_multiple_of(2) },
        58..68 => Step::Call(a, b),
        68..82 => Step::Run,
        82..86 => Step::Stall(a, b),
        86..88 => Step::Unstall,
        88..90 => Step::Connect(a, b),
        90..93 => Step::Disconnect(a, b),
        93..96 => Step::Heal,
        96 => Step::Suspect(a, b),
        97 => Step::Restart(a),
        _ => Step::Tick(a),
    }
}

/// Runs one simulation.
///
/// # Errors
/// Returns the first violation, with the schedule that led to it.
pub fn run(options: &Options) -> Result<Report, Failure> {
    let Options { seed, steps, mutation, shrink, room_queries } = *options;
    let mut random = Random::new(seed);
    let nodes = random.between(2, 4);
    let groups = [1, 3, 8, 16][random.below(4)];
    // Batches and logs of a few items, so that small groups span batches and overflow logs.
    let batch_bytes = [1, 1, 200, 2_000][random.below(4)];
    let log_bytes = [300, 4_000][random.below(2)];
    let rules = mutation.map_or(Rules::all(), Rules::broken);
    let settings = Settings { batch_bytes, log_bytes, rules, ..Settings::default() };
    let mut schedule = vec![Step::Heal];
    if room_queries {
        // The schedules of the recorded seeds depend on this draw.
        random.next();
        schedule.extend((0..nodes).map(|node| Step::Room(RoomStep::Listen(node))));
    }
    if room_queries && nodes > 2 && seed % 5 == 3 {
        schedule.extend(unheard_close(nodes - 1, (seed / 5 % 16) as usize));
    }
    for _ in 0..steps {
        let draw = if room_queries && random.one_in(3) { draw_room_step } else { draw };
        schedule.push(draw(&mut random, nodes, groups));
    }
    let delays_vacancies = seed % 4 == 3;
    let build = || Cluster::new(nodes, settings).with_delayed_vacancies(delays_vacancies);
    let mut cluster = build();
    let Some((applied, mut violation)) = kit::replay(&mut cluster, &schedule, seed) else {
        return Ok(cluster.report());
    };
    schedule.truncate(applied);
    if shrink {
        schedule = kit::shrink(|| Some(build()), schedule, seed, violation.promise, 5_000);
        violation = kit::replay(&mut build(), &schedule, seed).map_or(violation, |(_, shrunk)| shrunk);
    }
    let schedule = schedule.iter().map(|step| format!("{step:?}")).collect();
    Err(Failure { violation, replay: kit::replay_command("presence", seed, None, steps), schedule })
}
