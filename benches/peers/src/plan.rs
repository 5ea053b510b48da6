//! The measurements: rows (a workload) and their candidates (a system and a way to call it).

/// The nodes of every row but the sparse one.
pub const NODES: usize = 3;
pub const SPARSE_NODES: usize = 12;
pub const KEYS: usize = 4096;

#[derive(Clone, Copy, PartialEq)]
pub enum Work {
    Flood,
    /// Like `Flood`, in a larger cluster in which only two nodes hold each group.
    Sparse,
    Paced,
    Put,
    Get,
}

#[derive(Clone, Copy, PartialEq)]
pub enum System {
    MusterSecret,
    MusterPlain,
    MusterNats,
    Nats,
    Redis,
    Zenoh,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Call {
    /// The ordinary call of the system, awaited.
    Usual,
    /// A `Publisher`, flushed at the end.
    Publisher,
    /// The same, read through a default `subscribe()` instead of a callback.
    PublisherMailbox,
    /// The same with `Delivery::AtMostOnce`.
    AtMostOnce,
    /// Awaited, and excludes the caller's own member, as a chat does. That member is in no group, so the
    /// deliveries are the same.
    Except,
    /// Awaited, with a header that differs for each message, such as a trace id.
    Header,
    Pipeline,
    /// Stored with two copies, and then delivered in one order: `History::publish`, or `XADD` and `PUBLISH`.
    Ordered,
    AsyncWrite,
    /// `SET` and `WAIT 1`. A connection for each caller, since `WAIT` holds up its connection.
    WaitReplica,
}

#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    pub about: &'static str,
    pub work: Work,
    pub callers: usize,
    pub groups: usize,
    pub size: usize,
}

#[derive(Clone, Copy)]
pub struct Cell {
    pub row: Row,
    pub system: System,
    pub call: Call,
}

use {Call::*, System::*, Work::*};

#[rustfmt::skip]
pub fn cells() -> Vec<Cell> {
    let mut cells = Vec::new();
    let mut row = |name, about, work, callers, groups, size, candidates: &[(System, Call)]| {
        let row = Row { name, about, work, callers, groups, size };
        cells.extend(candidates.iter().map(|&(system, call)| Cell { row, system, call }));
    };
    row("1-one", "one publisher task in a loop, one group, 100 B", Flood, 1, 1, 100, &[
        (MusterSecret, Usual), (MusterSecret, Publisher), (MusterSecret, PublisherMailbox), (MusterSecret, AtMostOnce), (MusterPlain, Publisher),
        (MusterNats, Usual), (MusterNats, Publisher), (MusterNats, AtMostOnce),
        (Nats, Usual), (Redis, Usual), (Redis, Pipeline), (Zenoh, Usual),
    ]);
    row("2-many", "256 publisher tasks spread over the nodes, 1000 groups, 100 B", Flood, 256, 1000, 100, &[
        (MusterSecret, Usual), (MusterSecret, Except), (MusterSecret, Header), (MusterSecret, Publisher), (MusterPlain, Usual), (MusterNats, Usual),
        (Nats, Usual), (Redis, Usual), (Redis, Pipeline), (Zenoh, Usual),
    ]);
    row("3-medium", "one publisher task in a loop, one group, 4 KiB", Flood, 1, 1, 4 << 10, &[
        (MusterSecret, Publisher), (Redis, Pipeline), (Zenoh, Usual),
    ]);
    row("3-big", "one publisher task in a loop, one group, 16 KiB", Flood, 1, 1, 16 << 10, &[
        (MusterSecret, Usual), (MusterSecret, Publisher), (MusterPlain, Publisher), (MusterNats, Publisher),
        (Nats, Usual), (Redis, Pipeline), (Zenoh, Usual),
    ]);
    row("4-latency", "1000/s, 100 B, from the call until the last of the nodes has it", Paced, 1, 1, 100, &[
        (MusterSecret, Usual), (MusterPlain, Usual), (MusterNats, Usual), (Nats, Usual), (Redis, Usual), (Zenoh, Usual),
    ]);
    let puts = [(MusterSecret, Usual), (MusterSecret, AsyncWrite), (Redis, Usual), (Redis, WaitReplica)];
    let gets = [(MusterSecret, Usual), (Redis, Usual)];
    row("5-put1", "put 100 B, two copies, 1 caller", Put, 1, 0, 100, &puts);
    row("5-put64", "put 100 B, two copies, 64 callers on one node", Put, 64, 0, 100, &puts);
    row("5-get1", "get 100 B from the primary, 1 caller", Get, 1, 0, 100, &gets);
    row("5-get64", "get 100 B from the primary, 64 callers on one node", Get, 64, 0, 100, &gets);
    let ordered = [(MusterSecret, Ordered), (Redis, Ordered)];
    row("6-history1", "ordered publish of 100 B, two copies, 64 callers spread over the nodes, one group", Flood, 64, 1, 100, &ordered);
    row("6-history100", "the same over 100 groups", Flood, 64, 100, 100, &ordered);
    // Zenoh declares each subscription to every peer, and does not finish these joins in two minutes on two cores.
    row("7-sparse100k", "12 nodes, 100,000 groups with members on two nodes each, 256 publisher tasks, 100 B", Sparse, 256, 100_000, 100, &[
        (MusterSecret, Usual), (MusterSecret, Publisher), (Nats, Usual), (Redis, Usual), (Redis, Pipeline),
    ]);
    row("7-sparse10k", "the same with 10,000 groups", Sparse, 256, 10_000, 100, &[
        (MusterSecret, Usual), (MusterSecret, Publisher), (Nats, Usual), (Redis, Pipeline), (Zenoh, Usual),
    ]);
    cells.retain(|cell| cell.system != Zenoh || cfg!(feature = "zenoh"));
    cells
}

impl Row {
    pub fn nodes(&self) -> usize {
        if self.work == Sparse { SPARSE_NODES } else { NODES }
    }

    /// The group in which the nodes greet each other. All hold it, and join it last.
    pub fn lobby(&self) -> usize {
        if self.work == Sparse { self.groups } else { self.groups - 1 }
    }

    pub fn holds(&self, node: usize, group: usize) -> bool {
        let offset = 1 + group / SPARSE_NODES % (SPARSE_NODES - 1);
        self.work != Sparse
            || group == self.lobby()
            || [group, group + offset].map(|n| n % SPARSE_NODES).contains(&node)
    }

    /// The deliveries of one message.
    pub fn holders(&self) -> u64 {
        if self.work == Sparse { 2 } else { NODES as u64 }
    }
}

impl Cell {
    pub fn ours(&self) -> bool {
        matches!(self.system, MusterSecret | MusterPlain | MusterNats)
    }

    pub fn is_cache(&self) -> bool {
        matches!(self.row.work, Put | Get)
    }

    /// The caller waits for a remote answer to each message; of a put: for the second copy.
    pub fn confirms(&self) -> bool {
        match self.row.work {
            Flood | Sparse => {
                matches!(self.call, Usual | Except | Header | Ordered)
                    && (self.ours() || self.system == Redis)
            }
            Put => self.call == WaitReplica || (self.ours() && self.call == Usual),
            Paced | Get => false,
        }
    }

    /// Those that promise to lose nothing are given longer before something counts as lost.
    pub fn promises_delivery(&self) -> bool {
        self.system == Zenoh || (self.ours() && self.call != AtMostOnce)
    }

    pub fn candidate(&self) -> String {
        let system = match self.system {
            MusterSecret => "muster-tcp-secret",
            MusterPlain => "muster-tcp-plain",
            MusterNats => "muster-nats",
            Nats => "nats",
            Redis => "redis",
            Zenoh => "zenoh",
        };
        let call = match (self.call, self.row.work, self.system) {
            (Usual, Get, _) => "get",
            (Usual, Put, Redis) => "set",
            (Usual, Put, _) => "sync",
            (Usual, _, Nats) => "publish",
            (Usual, _, Zenoh) => "put",
            (Usual, ..) => "await",
            (Publisher, ..) => "publisher",
            (PublisherMailbox, ..) => "mailbox+publisher",
            (AtMostOnce, ..) => "at-most-once+publisher",
            (Except, ..) => "except+await",
            (Header, ..) => "header+await",
            (Ordered, _, Redis) => "xadd+publish",
            (Ordered, ..) => "history",
            (Pipeline, ..) => "pipeline",
            (AsyncWrite, ..) => "async",
            (WaitReplica, ..) => "set+wait",
        };
        format!("{system}/{call}")
    }

    pub fn name(&self) -> String {
        format!("{}/{}", self.row.name, self.candidate())
    }
}
