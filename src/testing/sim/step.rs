//! The steps of a schedule. A step that is not enabled is a no-op, so every subsequence of a schedule is a
//! schedule too. Shrinking relies on this.

use std::fmt;

use crate::transport::Lane;

/// A position in the cluster: the node `n<place>` in any of its incarnations.
pub type Place = u8;

/// The audience and delivery guarantee of a broadcast.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CastKind {
    /// To every member.
    All,
    /// To every member except the first one on the origin.
    ExceptOwn,
    /// To every member except one on another node, if there is such a member.
    ExceptOther,
    /// To every member, without acknowledgement or retransmission.
    AtMostOnce,
    /// To the members on one other node, or to every member if no other node has any.
    OneNode,
}

/// One event of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Step {
    /// A stopped node starts with its next incarnation.
    Start(Place),
    /// The node's discovery settles.
    Settle(Place),
    /// The node crashes.
    Crash(Place),
    /// The node begins to drain.
    Drain(Place),
    /// The second node is reported up to the first. This begins a session if there is none.
    Up(Place, Place),
    /// One node is reported down to another.
    Down {
        /// The node that receives the report.
        at: Place,
        /// The node that is reported down.
        of: Place,
        /// Whether the frames in flight from `at` are lost. Otherwise they arrive until `of` closes its end.
        lose: bool,
    },
    /// One node is reported suspect to another.
    Suspect {
        /// The node that receives the report.
        at: Place,
        /// The suspect node.
        of: Place,
        /// Whether the link really stops delivering, in both directions.
        blocked: bool,
    },
    /// A suspect link resumes without having lost a frame.
    Resume {
        /// The node that receives the report.
        at: Place,
        /// The node that is no longer suspect.
        of: Place,
    },
    /// Delivery from the first node to the second stops.
    Block(Place, Place),
    /// Delivery from the first node to the second resumes.
    Unblock(Place, Place),
    /// The first node transmits its pending control and bulk messages to the second.
    Send(Place, Place),
    /// The next frame on a lane from the first node to the second arrives.
    Deliver(Place, Place, Lane),
    /// The first node is notified that its data lane to the second has capacity again.
    Room(Place, Place),
    /// The node does a bounded amount of background work.
    Work(Place),
    /// The node handles its expired timers.
    Timeout(Place),
    /// Runs [`Cluster::check_quiet`](super::Cluster::check_quiet) and changes nothing.
    Quiet,
    /// Time advances by this many milliseconds, or less if a frame would exceed the longest time in flight.
    Time(u32),
    /// A new member joins the group on this node.
    Join(Place, u16),
    /// A member of the group on this node leaves. The last field selects it, modulo the number of such
    /// members.
    Leave(Place, u16, u8),
    /// A pending join on this node is cancelled. The last field selects it, modulo the number of pending
    /// joins.
    Cancel(Place, u8),
    /// The node begins a broadcast to the group.
    Cast(Place, u16, CastKind),
    /// An event below the link layers. A no-op in a cluster without them.
    Link(LinkStep),
}

/// One event on the raw connections below the link layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkStep {
    /// The first place dials the second.
    Dial(Place, Place),
    /// The next item on one connection arrives: its opening, a packet or its close.
    Carry {
        /// The sender.
        from: Place,
        /// The receiver.
        to: Place,
        /// Selects among the connections that have an item to deliver.
        nth: u8,
        /// Defers the resulting reports to the node to later steps.
        later: bool,
    },
    /// The link layer reports its next effect to its node.
    Report(Place),
    /// The link layer handles its expired timers.
    Tick(Place),
    /// A connection breaks.
    Break {
        /// The end that notices first.
        at: Place,
        /// The other end.
        of: Place,
        /// Selects among the connections that `at` has with `of`.
        nth: u8,
        /// The number of items in flight from `at` that still arrive. Applies only with [`Seen::Both`].
        keep: u8,
        /// The ends that notice the break.
        seen: Seen,
    },
    /// The next packet is lost, but its connection stays open.
    Drop {
        /// The sender.
        from: Place,
        /// The receiver.
        to: Place,
        /// Selects among the connections that have an item to deliver.
        nth: u8,
    },
    /// The next packet will arrive twice.
    Repeat {
        /// The sender.
        from: Place,
        /// The receiver.
        to: Place,
        /// Selects among the connections that have an item to deliver.
        nth: u8,
    },
    /// All connections stall in the direction from the first place to the second.
    Hold(Place, Place),
    /// Ends a [`LinkStep::Hold`].
    Release(Place, Place),
    /// All connections between two places break, and dialling fails until [`LinkStep::Mend`].
    Cut {
        /// The end that notices first.
        at: Place,
        /// The other end.
        of: Place,
        /// The ends that notice the breaks.
        seen: Seen,
    },
    /// Ends a [`LinkStep::Cut`].
    Mend(Place, Place),
    /// The first place ends its session with the second.
    Disconnect(Place, Place),
    /// The node shuts down in an orderly way and notifies its peers.
    Stop(Place),
    /// The node crashes, and its peers' connections stay open but silent.
    Vanish(Place),
}

/// The ends to which a broken connection is reported. Any other end needs a timeout to detect it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Seen {
    /// One end at once and the other later.
    Both,
    /// One end only, which leaves the connection half open.
    One,
    /// Neither end.
    Nobody,
}

impl fmt::Display for LinkStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            LinkStep::Dial(a, b) => write!(f, "n{a} dials n{b}"),
            LinkStep::Carry { from, to, nth, later } => {
                let later = if later { ", reports deferred" } else { "" };
                write!(f, "carry n{from} -> n{to} ({nth}){later}")
            }
            LinkStep::Report(n) => write!(f, "report to n{n}"),
            LinkStep::Tick(n) => write!(f, "link timers n{n}"),
            LinkStep::Break { at, of, nth, keep, seen } => {
                write!(f, "n{at}'s connection ({nth}) with n{of} breaks, {keep} arrive, seen by {seen:?}")
            }
            LinkStep::Drop { from, to, nth } => write!(f, "lose one n{from} -> n{to} ({nth})"),
            LinkStep::Repeat { from, to, nth } => write!(f, "duplicate one n{from} -> n{to} ({nth})"),
            LinkStep::Hold(a, b) => write!(f, "hold n{a} -> n{b}"),
            LinkStep::Release(a, b) => write!(f, "release n{a} -> n{b}"),
            LinkStep::Cut { at, of, seen } => write!(f, "cut n{at} n{of}, seen by {seen:?}"),
            LinkStep::Mend(a, b) => write!(f, "repair n{a} n{b}"),
            LinkStep::Disconnect(a, b) => write!(f, "n{a} disconnects n{b}"),
            LinkStep::Stop(n) => write!(f, "stop n{n}"),
            LinkStep::Vanish(n) => write!(f, "crash n{n} silently"),
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Step::Start(n) => write!(f, "start n{n}"),
            Step::Settle(n) => write!(f, "settle n{n}"),
            Step::Crash(n) => write!(f, "crash n{n}"),
            Step::Drain(n) => write!(f, "drain n{n}"),
            Step::Up(a, b) => write!(f, "n{a} sees n{b} up"),
            Step::Down { at, of, lose } => {
                write!(f, "n{at} sees n{of} down{}", if lose { "" } else { " (its frames still arrive)" })
            }
            Step::Suspect { at, of, blocked } => {
                write!(f, "n{at} sees n{of} suspect{}", if blocked { " (link stalls)" } else { "" })
            }
            Step::Resume { at, of } => write!(f, "n{at} sees n{of} resumed"),
            Step::Block(a, b) => write!(f, "block n{a} -> n{b}"),
            Step::Unblock(a, b) => write!(f, "unblock n{a} -> n{b}"),
            Step::Send(a, b) => write!(f, "send n{a} -> n{b}"),
            Step::Deliver(a, b, lane) => write!(f, "deliver n{a} -> n{b} {lane:?}"),
            Step::Room(a, b) => write!(f, "capacity n{a} -> n{b}"),
            Step::Work(n) => write!(f, "work n{n}"),
            Step::Timeout(n) => write!(f, "timers n{n}"),
            Step::Quiet => write!(f, "check the tables if idle"),
            Step::Time(ms) => write!(f, "wait {ms} ms"),
            Step::Join(n, g) => write!(f, "join n{n} g{g}"),
            Step::Leave(n, g, which) => write!(f, "leave n{n} g{g} ({which})"),
            Step::Cancel(n, which) => write!(f, "cancel join n{n} ({which})"),
            Step::Cast(n, g, kind) => write!(f, "broadcast n{n} g{g} {kind:?}"),
            Step::Link(step) => step.fmt(f),
        }
    }
}
