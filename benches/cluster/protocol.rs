//! The protocol between the controller and its child processes: one JSON value per line, and one response per
//! request, in order.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A duration in nanoseconds, or a time since the Unix epoch. All processes share the machine's clock, so
/// their timestamps are comparable.
pub(crate) type Nanos = u64;

pub(crate) fn now() -> Nanos {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970");
    u64::try_from(since.as_nanos()).expect("the time overflows u64")
}

/// Returns the CPU time that this process has used.
pub(crate) fn cpu_time() -> Nanos {
    u64::try_from(cpu_time::ProcessTime::now().as_duration().as_nanos()).expect("the CPU time overflows u64")
}

pub(crate) fn seconds(nanos: Nanos) -> f64 {
    nanos as f64 / 1e9
}

/// The first `count` group names of the form `{prefix}{number}`. Nodes with the same view derive the same
/// list.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Groups {
    pub(crate) prefix: String,
    pub(crate) count: usize,
    /// If set, only groups that this node routes are included.
    pub(crate) router: Option<String>,
}

/// How a member handles a delivery.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum MemberKind {
    /// Increments a counter on the delivering thread.
    Counts,
    /// Sends to an unbounded channel, whose reading task increments a counter.
    Reads,
    /// Records the arrival time of a broadcast from [`Request::Pace`].
    Notes,
    /// Blocks the delivering thread for 8 ms.
    Sleeps,
}

/// The path of a frame through the processes of the relay baseline.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Topology {
    /// From the caller through a router to the third process. With `routers` = 1 the router is always process
    /// 1; otherwise the role rotates over all three.
    Broadcasts { routers: usize },
    /// To the other process, which sends back a replicated write of `copy` bytes.
    Puts { copy: usize },
}

/// A request from the controller to a child.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    Start {
        name: String,
        seeds: Vec<String>,
    },
    /// Waits until the node is `Ready` with `nodes` nodes in its view.
    Ready {
        nodes: usize,
    },
    /// Joins `members` members to each group, from `callers` concurrent tasks.
    Join {
        groups: Groups,
        members: usize,
        callers: usize,
        kind: MemberKind,
    },
    /// Gives each group `members` small mailboxes, which are never read and drop their oldest message.
    Subscribe {
        groups: Groups,
        members: usize,
    },
    LeaveAll,
    /// Starts `count` broadcasts to each group without waiting for their receipts.
    Burst {
        groups: Groups,
        count: usize,
    },
    /// Awaits one broadcast per millisecond for `millis`, and at least one. The response has the slowest.
    TimeReceipts {
        groups: Groups,
        millis: u64,
    },
    /// Closed-loop load for `millis`: each of `callers` tasks awaits a receipt before its next broadcast.
    Saturate {
        groups: Groups,
        callers: usize,
        size: usize,
        millis: u64,
    },
    /// Open-loop load until [`Request::Rest`]: broadcasts on a fixed schedule, without waiting for receipts.
    Pace {
        groups: Groups,
        /// Broadcasts per second.
        a_second: u64,
        size: usize,
        /// Spins before each scheduled time, which keeps the sleep's overshoot out of the latency.
        exactly: bool,
    },
    /// Stops the load of [`Request::Pace`] and waits until no broadcast is open.
    Rest,
    /// Takes the arrivals that [`MemberKind::Notes`] members have recorded since the previous such request.
    Noted {
        /// Includes every delivery in the response, besides the quantiles.
        all: bool,
    },
    /// Times first joins and broadcasts in a loop, until [`Request::ProbeEnd`].
    Probe {
        prefix: String,
    },
    ProbeEnd,
    /// Waits up to 10 s until the node's total of counted deliveries reaches `at_least`. The response has the
    /// total and the current time.
    Counted {
        at_least: u64,
    },
    /// Opens the cache and waits until it is ready.
    Open,
    /// Closed-loop puts or gets for `millis`, on keys whose primary is another node.
    Call {
        puts: bool,
        callers: usize,
        millis: u64,
    },
    /// For a relay process only: closed-loop load for `millis`, with frames of `frame` bytes.
    Pass {
        shape: Topology,
        callers: usize,
        frame: usize,
        millis: u64,
    },
    Stats,
    Drain,
    Shutdown,
    /// Not sent: the socket baseline's process reports [`Response::Listening`] unprompted.
    Listen,
}

/// A child's response. `busy` is the CPU time of its process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Done,
    Failed(String),
    Started { address: String, began: Nanos },
    At(Nanos),
    Took { count: u64, nanos: Nanos },
    Sent { sent: u64, failed: u64 },
    Noted(Latencies),
    Probed(ProbeStats),
    Stats { bytes_in: u64, bytes_out: u64, busy: Nanos },
    Listening { echo: String, fan: String },
}

/// Delivery latencies, measured from each broadcast's scheduled time.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Latencies {
    pub(crate) count: u64,
    pub p50: Nanos,
    pub p99: Nanos,
    /// The maximum.
    pub(crate) most: Nanos,
    /// The number, scheduled time and arrival time of each delivered broadcast.
    pub(crate) all: Vec<(u64, Nanos, Nanos)>,
}

/// The results of [`Request::Probe`]. `casts` counts broadcasts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ProbeStats {
    pub(crate) joins: u64,
    pub(crate) casts: u64,
    pub(crate) failed: u64,
    pub(crate) slowest_join: Nanos,
    pub(crate) slowest_cast: Nanos,
}
