//! The protocol between a test and its node processes: one JSON value per line. A node runs commands
//! concurrently, so each response carries the id of its command.

use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

/// A duration in microseconds, or a time since the Unix epoch. All processes share the machine's clock, so
/// their timestamps are comparable.
pub type Micros = u64;

pub fn now() -> Micros {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("the clock is before 1970");
    u64::try_from(since.as_micros()).expect("the time overflows u64")
}

/// The configuration of a node process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Setup {
    pub name: String,
    pub listen: String,
    pub advertise: Option<String>,
    pub seeds: Vec<String>,
    pub dns: Option<String>,
    pub gossip: bool,
    pub secret: Option<String>,
    /// Overrides the incarnation derived from the clock, to simulate a clock that was set back.
    pub incarnation: Option<u64>,
    pub link: LinkSetup,
}

/// Overrides of the default `LinkConfig`. Timeouts are in milliseconds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LinkSetup {
    pub ping_timeout: Option<u64>,
    pub stall_timeout: Option<u64>,
    pub queue_bytes: Option<usize>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Command {
    /// The request id, which the response repeats.
    pub re: u64,
    pub act: Action,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Action {
    Start(Setup),
    Join {
        group: String,
        member: usize,
    },
    Leave {
        member: usize,
    },
    /// Starts an open-loop load: one broadcast per interval `every`, until [`Action::Rest`].
    Load {
        group: String,
        every: Micros,
        size: usize,
    },
    /// Stops all loads. The node responds once no broadcast is in flight.
    Rest,
    /// Finds a group with this prefix that `node` routes.
    RoutedBy {
        node: String,
        prefix: String,
    },
    Report,
    Dump,
    Drain {
        millis: u64,
    },
    Shutdown,
}

/// A line of a node's output: a response, or an unsolicited notification.
#[derive(Debug, Serialize, Deserialize)]
pub enum Output {
    Answer { re: u64, result: Result<Response, String> },
    State(State),
    Event { at: Micros, what: EventKind, node: String },
    Cast(BroadcastRecord),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    Done,
    Started { address: String, incarnation: u64 },
    Joined { at: Micros },
    Group(String),
    Report(Report),
    Text(String),
}

/// A node's state, sent whenever its readiness or its view changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    pub at: Micros,
    pub ready: bool,
    pub superseded: bool,
    /// The name and incarnation of each view member.
    pub view: Vec<(String, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    Up,
    Down,
    Suspect,
    Resumed,
    Superseded,
    Partitioned,
    MajorityLost,
}

/// A broadcast call that has returned, with a receipt or an error.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct BroadcastRecord {
    pub incarnation: u64,
    pub group: String,
    pub number: u64,
    /// The times just before the call and just after it returned.
    pub sent: Micros,
    pub ended: Micros,
    pub flooded: bool,
    pub error: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The name and incarnation of each origin. `got` refers to them by index.
    pub origins: Vec<(String, u64)>,
    /// Every delivery so far: member, origin index, broadcast number and arrival time.
    pub got: Vec<(usize, usize, u64, Micros)>,
    /// The longest scheduling delay of a task since the load began, which shows how busy the machine was.
    pub lag: Micros,
    /// The current and the peak resident memory, in KiB.
    pub resident: u64,
    pub peak: u64,
}
