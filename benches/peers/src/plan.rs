//! The measurements: rows (a workload) and their candidates (a system and a way to call it).

use crate::rooms::{CHAT_NODES, fill_room};

/// The number of nodes, unless a row has its own.
pub const NODES: usize = 3;
pub const SPARSE_NODES: usize = 12;
pub const KEYS: usize = 4096;

#[derive(Clone, Copy, PartialEq)]
pub enum Workload {
    /// Publishing as fast as possible.
    Throughput,
    /// Like `Throughput`, in a larger cluster in which only two nodes hold each group.
    Sparse,
    /// Publishing at a fixed rate, to measure latency.
    Latency,
    /// Publishing at a fixed rate to rooms with many readers. Its unit is a delivery to a healthy reader.
    Chat,
    /// Like `Throughput`, within one node.
    Local,
    Put,
    Get,
}

#[derive(Clone, Copy, PartialEq)]
pub enum System {
    MusterSecret,
    MusterPlain,
    MusterNats,
    /// One node without peers.
    MusterAlone,
    Nats,
    Redis,
    /// As many servers as nodes, with the channels hashed over them.
    RedisSharded,
    Zenoh,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Call {
    /// The system's standard call, awaited.
    Standard,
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
    /// Stored on two replicas, and then delivered in one order: `History::publish`, or `XADD` and `PUBLISH`.
    Ordered,
    AsyncWrite,
    /// `SET` and `WAIT 1`. Each caller has its own connection, because `WAIT` blocks it.
    WaitReplica,
    /// Awaited, on this many threads.
    Threads(usize),
}

#[derive(Clone, Copy)]
pub struct Row {
    pub name: &'static str,
    pub description: &'static str,
    pub workload: Workload,
    pub callers: usize,
    pub groups: usize,
    pub size: usize,
}

/// One candidate of one row.
#[derive(Clone, Copy)]
pub struct Case {
    pub row: Row,
    pub system: System,
    pub call: Call,
}

use {Call::*, System::*, Workload::*};

#[rustfmt::skip]
pub fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut row = |name, description, workload, callers, groups, size, candidates: &[(System, Call)]| {
        let row = Row { name, description, workload, callers, groups, size };
        cases.extend(candidates.iter().map(|&(system, call)| Case { row, system, call }));
    };
    row("1-one", "one publisher task in a loop, one group, 100 B", Throughput, 1, 1, 100, &[
        (MusterSecret, Standard), (MusterSecret, Publisher), (MusterSecret, PublisherMailbox), (MusterSecret, AtMostOnce), (MusterPlain, Publisher),
        (MusterNats, Standard), (MusterNats, Publisher), (MusterNats, AtMostOnce),
        (Nats, Standard), (Redis, Standard), (Redis, Pipeline), (Zenoh, Standard),
    ]);
    row("2-many", "256 publisher tasks spread over the nodes, 1000 groups, 100 B", Throughput, 256, 1000, 100, &[
        (MusterSecret, Standard), (MusterSecret, Except), (MusterSecret, Header), (MusterSecret, Publisher), (MusterPlain, Standard), (MusterNats, Standard),
        (Nats, Standard), (Redis, Standard), (Redis, Pipeline), (Zenoh, Standard),
    ]);
    row("3-medium", "one publisher task in a loop, one group, 4 KiB", Throughput, 1, 1, 4 << 10, &[
        (MusterSecret, Publisher), (Redis, Pipeline), (Zenoh, Standard),
    ]);
    row("3-big", "one publisher task in a loop, one group, 16 KiB", Throughput, 1, 1, 16 << 10, &[
        (MusterSecret, Standard), (MusterSecret, Publisher), (MusterPlain, Publisher), (MusterNats, Publisher),
        (Nats, Standard), (Redis, Pipeline), (Zenoh, Standard),
    ]);
    row("4-latency", "1000/s, 100 B, from the call until the last of the nodes has it", Latency, 1, 1, 100, &[
        (MusterSecret, Standard), (MusterPlain, Standard), (MusterNats, Standard), (Nats, Standard), (Redis, Standard), (Zenoh, Standard),
    ]);
    let puts = [(MusterSecret, Standard), (MusterSecret, AsyncWrite), (Redis, Standard), (Redis, WaitReplica)];
    let gets = [(MusterSecret, Standard), (Redis, Standard)];
    row("5-put1", "put 100 B, two copies, 1 caller", Put, 1, 0, 100, &puts);
    row("5-put64", "put 100 B, two copies, 64 callers on one node", Put, 64, 0, 100, &puts);
    row("5-get1", "get 100 B from the primary, 1 caller", Get, 1, 0, 100, &gets);
    row("5-get64", "get 100 B from the primary, 64 callers on one node", Get, 64, 0, 100, &gets);
    let ordered = [(MusterSecret, Ordered), (Redis, Ordered)];
    row("6-history1", "ordered publish of 100 B, two copies, 64 callers spread over the nodes, one group", Throughput, 64, 1, 100, &ordered);
    row("6-history100", "the same over 100 groups", Throughput, 64, 100, 100, &ordered);
    // Zenoh declares each subscription to every peer, and does not finish these joins in two minutes on two cores.
    row("7-sparse100k", "12 nodes, 100,000 groups with members on two nodes each, 256 publisher tasks, 100 B", Sparse, 256, 100_000, 100, &[
        (MusterSecret, Standard), (MusterSecret, Publisher), (Nats, Standard), (Redis, Standard), (Redis, Pipeline),
        (RedisSharded, Standard), (RedisSharded, Pipeline),
    ]);
    row("7-sparse10k", "the same with 10,000 groups", Sparse, 256, 10_000, 100, &[
        (MusterSecret, Standard), (MusterSecret, Publisher), (Nats, Standard), (Redis, Pipeline), (Zenoh, Standard),
        (RedisSharded, Standard), (RedisSharded, Pipeline),
    ]);
    let chat = format!(
        "{CHAT_NODES} nodes, {} inboxes in {} rooms of Zipf-distributed sizes, 1 % stalled, {} deliveries/s of 100 B",
        crate::chat_inboxes(), fill_room(), crate::chat_rate(),
    );
    // The last two groups are the fill room and that of the greetings.
    row("8-chat", chat.leak(), Chat, CHAT_NODES, fill_room() + 2, 100, &[
        (MusterSecret, Standard), (Nats, Standard), (Redis, Standard),
    ]);
    row("9-threads", "one node, each thread awaits broadcasts of 100 B to its own local group", Local, 0, 0, 100, &[
        (MusterAlone, Threads(1)), (MusterAlone, Threads(2)),
    ]);
    cases.retain(|case| case.system != Zenoh || cfg!(feature = "zenoh"));
    cases
}

impl Row {
    pub fn nodes(&self) -> usize {
        match self.workload {
            Sparse => SPARSE_NODES,
            Chat => CHAT_NODES,
            Local => 1,
            _ => NODES,
        }
    }

    /// Returns the group in which the nodes exchange greetings. Every node holds it and joins it last.
    pub fn greeting_group(&self) -> usize {
        if self.workload == Sparse { self.groups } else { self.groups.saturating_sub(1) }
    }

    /// Returns `true` if the node itself is a member. In the chat row, the members of rooms are its readers.
    pub fn holds(&self, node: usize, group: usize) -> bool {
        let offset = 1 + group / SPARSE_NODES % (SPARSE_NODES - 1);
        match self.workload {
            _ if group == self.greeting_group() => true,
            Sparse => [group, group + offset].map(|n| n % SPARSE_NODES).contains(&node),
            Chat => false,
            _ => true,
        }
    }

    /// Returns the number of deliveries per unit of work.
    pub fn holders(&self) -> u64 {
        match self.workload {
            Sparse => 2,
            Chat => 1,
            _ => self.nodes() as u64,
        }
    }
}

impl Case {
    pub fn is_muster(&self) -> bool {
        matches!(self.system, MusterSecret | MusterPlain | MusterNats | MusterAlone)
    }

    pub fn is_cache(&self) -> bool {
        matches!(self.row.workload, Put | Get)
    }

    /// Returns `true` if the caller waits for a remote response to each message, or for the second replica of a
    /// put.
    pub fn awaits_confirmation(&self) -> bool {
        match self.row.workload {
            Throughput | Sparse => {
                matches!(self.call, Standard | Except | Header | Ordered)
                    && (self.is_muster() || matches!(self.system, Redis | RedisSharded))
            }
            Put => self.call == WaitReplica || (self.is_muster() && self.call == Standard),
            Latency | Chat | Local | Get => false,
        }
    }

    /// Returns `true` if the call guarantees delivery. Such calls get a longer timeout before a message counts
    /// as lost.
    pub fn guarantees_delivery(&self) -> bool {
        self.system == Zenoh || (self.is_muster() && self.call != AtMostOnce)
    }

    pub fn candidate(&self) -> String {
        let system = match self.system {
            MusterSecret => "muster-tcp-secret",
            MusterPlain => "muster-tcp-plain",
            MusterNats => "muster-nats",
            MusterAlone => "muster",
            Nats => "nats",
            Redis => "redis",
            RedisSharded => "redis-sharded",
            Zenoh => "zenoh",
        };
        let call = match (self.call, self.row.workload, self.system) {
            (Standard, Get, _) => "get",
            (Standard, Put, Redis) => "set",
            (Standard, Put, _) => "sync",
            (Standard, _, Nats) => "publish",
            (Standard, _, Zenoh) => "put",
            (Standard, ..) => "await",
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
            (Threads(count), ..) => &format!("await-on-{count}"),
        };
        format!("{system}/{call}")
    }

    pub fn name(&self) -> String {
        format!("{}/{}", self.row.name, self.candidate())
    }
}
