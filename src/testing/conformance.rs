//! The conformance suite for implementations of [`Transport`].
//!
//! A [`Harness`] creates a network and the transports on it, and injects the faults that it supports.
//! [`transport_conformance!`](crate::transport_conformance) generates two tests per rule from it: one on a
//! current-thread runtime and one on a multi-thread runtime.
//!
//! ```
//! use std::sync::Arc;
//! use async_trait::async_trait;
//! use muster_router::testing::conformance::{Harness, Unsupported};
//! use muster_router::transport::{Transport, memory::Network};
//!
//! struct Mine(Network);
//!
//! #[async_trait]
//! impl Harness for Mine {
//!     async fn new() -> Self {
//!         Mine(Network::new())
//!     }
//!     async fn transport(&self, node: &str) -> Arc<dyn Transport> {
//!         Arc::new(self.0.node(node))
//!     }
//!     // Optional. A rule that needs an unsupported fault is skipped.
//!     async fn crash(&self, node: &str) -> Result<(), Unsupported> {
//!         self.0.crash(node);
//!         Ok(())
//!     }
//! }
//!
//! muster_router::transport_conformance!(Mine);
//! # fn main() {}
//! ```
//!
//! The suite needs the feature `testing` of this crate, and `tokio` with `macros`, `rt-multi-thread` and
//! `time` among the dev-dependencies. `MUSTER_PEERS=1000` sets the number of nodes in [`many_peers`].
//!
//! Each rule is a plain async function, so a test can run one alone or show that a deliberately broken
//! transport fails it. Every rule also checks the invariants listed at [`Recorder`]. A rule returns an error
//! that describes the first violation or timeout. It is not cancel safe: dropping its future leaves its
//! transports and sender tasks running.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, OnceLock};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::sync::Mutex;
use crate::transport::link::LinkConfig;
use crate::transport::{Frame, Inbound, Lane, Receiver, SendError, Terms, Transport, TransportError};
use crate::types::{Incarnation, NodeId, Peer};

#[doc(inline)]
pub use crate::transport_conformance;

/// `Ok` if the rule holds or was skipped, or else a description of the violation.
pub type Verdict = Result<(), String>;

/// The harness cannot inject this fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the harness does not support this fault")]
pub struct Unsupported;

/// Returns link timeouts so long (60 s) that only an injected fault takes a link down, however busy the
/// machine is. Use them only in a [`Harness`]: in a server they would hide a hung peer.
pub fn patient_links() -> LinkConfig {
    let patience = Duration::from_secs(60);
    LinkConfig {
        ping_interval: Some(patience / 4),
        ping_timeout: patience,
        stall_timeout: patience,
        handshake_timeout: patience,
        ..LinkConfig::default()
    }
}

/// Creates transports on a test network and injects faults into it.
///
/// Each fault method returns [`Unsupported`] by default, and a rule that needs the fault is then skipped.
#[async_trait]
pub trait Harness: Send + Sync + 'static {
    /// Creates a network that is isolated from all others, because tests run concurrently.
    async fn new() -> Self
    where
        Self: Sized;

    /// Creates a transport that has not been started. A name may be requested again, for a later incarnation
    /// of the node or for a duplicate of a running one.
    async fn transport(&self, node: &str) -> Arc<dyn Transport>;

    /// Returns the timeout for each event that a rule awaits. A passing rule does not wait it out.
    fn patience(&self) -> Duration {
        Duration::from_secs(30)
    }

    /// Returns the number of nodes in the full mesh of [`many_peers`], unless `MUSTER_PEERS` is set.
    fn peers(&self) -> usize {
        60
    }

    /// Returns true if starting a second node under a running node's name fails at once. Return false if the
    /// transport detects the duplicate only later.
    fn refuses_duplicates(&self) -> bool {
        true
    }

    /// Reports that a rule, or a part of one, was skipped. The default prints to standard error.
    fn skipped(&self, rule: &str, why: &str) {
        eprintln!("conformance: {rule} is skipped: {why}");
    }

    /// Breaks the connection between two nodes for less than the reconnect grace. No frame may be lost.
    async fn blip(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Separates two nodes until [`Harness::heal`]. Each must report the other down in the meantime.
    async fn cut(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a [`Harness::cut`] or a [`Harness::cut_seen_by`].
    async fn heal(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Separates two nodes like [`Harness::cut`], but only `a` notices at once. An idle `b` learns from the
    /// next connection that `a` has ended the session, so at `b` one session replaces another in a single
    /// step.
    async fn cut_seen_by(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a node without notifying its peers, as `kill -9` would. After this returns, the name may be
    /// started again on another transport value.
    async fn crash(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Suspends a node with its links open, until [`Harness::thaw`]. Without this fault, [`back_pressure`]
    /// blocks the receiver instead, which works only on a multi-thread runtime.
    async fn freeze(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a [`Harness::freeze`].
    async fn thaw(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }
}

/// Generates the tests of [`testing::conformance`](crate::testing::conformance) for a
/// [`Harness`](crate::testing::conformance::Harness). Write `transport_conformance!(MyHarness);` at the top
/// level of a test file or in a module of its own.
#[macro_export]
macro_rules! transport_conformance {
    ($harness:ty) => {
        mod on_one_thread {
            #[allow(unused_imports)]
            use super::*;
            $crate::transport_conformance!(@rules one $harness);
        }
        mod on_many_threads {
            #[allow(unused_imports)]
            use super::*;
            $crate::transport_conformance!(@rules many $harness);
        }
    };
    (@rules $threads:ident $harness:ty) => {
        $crate::transport_conformance!(@each $threads $harness:
            order_per_lane
            up_before_the_first_frame
            down_after_the_last_frame
            crash_is_down_for_the_others
            cut_is_down_for_both
            nothing_of_a_closed_session_in_the_next
            nothing_for_an_earlier_life_reaches_the_next
            no_link_while_down_is_reported
            sessions_that_replace_one_another_share_no_frame
            large_and_empty_frames
            back_pressure
            unknown_peers
            earlier_incarnations
            blip_loses_nothing
            duplicate_identity
            restart_on_the_same_value
            double_start
            shutdown_while_sending
            discovery_settles_once
            many_peers
            other_terms_are_refused
        );
    };
    (@each $threads:ident $harness:ty: $($rule:ident)*) => {
        $( $crate::transport_conformance!(@$threads $harness, $rule); )*
    };
    (@one $harness:ty, $rule:ident) => {
        #[tokio::test(flavor = "current_thread")]
        async fn $rule() {
            $crate::transport_conformance!(@run $harness, $rule);
        }
    };
    (@many $harness:ty, $rule:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn $rule() {
            $crate::transport_conformance!(@run $harness, $rule);
        }
    };
    (@run $harness:ty, $rule:ident) => {
        let harness = <$harness as $crate::testing::conformance::Harness>::new().await;
        if let Err(why) = $crate::testing::conformance::$rule(&harness).await {
            panic!("the rule {} is broken: {why}", stringify!($rule));
        }
    };
}

/// One call from a transport to its [`Receiver`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    /// [`Receiver::peer_up`].
    Up(Peer),
    /// [`Receiver::peer_suspect`].
    Suspect(Peer),
    /// [`Receiver::peer_resumed`].
    Resumed(Peer),
    /// [`Receiver::peer_down`].
    Down(Peer),
    /// [`Receiver::discovery_settled`].
    Settled,
    /// [`Receiver::frame`].
    Frame(Peer, Frame),
}

/// All reports that one incarnation of a node has received.
#[derive(Debug, Default)]
pub struct Log {
    /// The reports in order, each stamped by the logical clock that all recorders of a test share.
    pub events: Vec<(u64, Seen)>,
    /// The peers that are currently up.
    pub up: BTreeMap<NodeId, Peer>,
    /// How often each peer was reported up.
    pub ups: BTreeMap<Peer, usize>,
    /// How often each peer was reported down.
    pub downs: BTreeMap<Peer, usize>,
    /// The number of frames received from each peer.
    pub frames: BTreeMap<Peer, usize>,
    /// How often discovery has settled.
    pub settled: usize,
    /// The first eight violations of the transport contract.
    pub violations: Vec<String>,
    /// The peers for which a report is in progress.
    reporting: BTreeSet<Peer>,
    latest: BTreeMap<NodeId, Incarnation>,
    ended: Option<Ended>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// Any further report is a violation.
    Shutdown,
    /// Further reports are ignored, because a killed process would not have received them.
    Crash,
}

impl Log {
    /// Returns the number of frames received from this peer.
    pub fn frames_from(&self, peer: &Peer) -> usize {
        self.frames.get(peer).copied().unwrap_or(0)
    }

    /// Returns how often this peer was reported up.
    pub fn ups_of(&self, peer: &Peer) -> usize {
        self.ups.get(peer).copied().unwrap_or(0)
    }

    /// Returns how often this peer was reported down.
    pub fn downs_of(&self, peer: &Peer) -> usize {
        self.downs.get(peer).copied().unwrap_or(0)
    }

    /// Returns true if exactly this incarnation is up.
    pub fn is_up(&self, peer: &Peer) -> bool {
        self.up.get(&peer.node) == Some(peer)
    }

    fn violation(&mut self, what: String) {
        // Keep only the first few: a broken transport may repeat a violation a million times.
        if self.violations.len() < 8 {
            self.violations.push(what);
        }
    }

    fn record(&mut self, stamp: u64, seen: Seen) {
        match &seen {
            Seen::Up(peer) => {
                if let Some(old) = self.up.insert(peer.node.clone(), peer.clone()) {
                    self.violation(format!("{peer} was reported up while {old} was up"));
                }
                let latest = self.latest.insert(peer.node.clone(), peer.incarnation);
                if latest.is_some_and(|latest| latest > peer.incarnation) {
                    self.violation(format!("{peer} was reported up after a later incarnation"));
                }
                *self.ups.entry(peer.clone()).or_default() += 1;
            }
            Seen::Down(peer) => {
                if !self.is_up(peer) {
                    self.violation(format!("{peer} was reported down while it was not up"));
                }
                self.up.remove(&peer.node);
                *self.downs.entry(peer.clone()).or_default() += 1;
            }
            Seen::Suspect(peer) | Seen::Resumed(peer) => {
                if !self.is_up(peer) {
                    self.violation(format!("{seen:?} was reported while the peer was not up"));
                }
            }
            Seen::Settled => {
                self.settled += 1;
                if self.settled > 1 {
                    self.violation("discovery settled more than once".to_owned());
                }
            }
            Seen::Frame(peer, _) => {
                if !self.is_up(peer) {
                    self.violation(format!("a frame of {peer} came while it was not up"));
                }
                *self.frames.entry(peer.clone()).or_default() += 1;
            }
        }
        self.events.push((stamp, seen));
    }

    fn summary(&self) -> String {
        let tail: Vec<String> = self
            .events
            .iter()
            .filter(|(_, seen)| !matches!(seen, Seen::Frame(..)))
            .rev()
            .take(12)
            .map(|(_, seen)| format!("{seen:?}"))
            .collect();
        format!("frames {:?}; other reports, latest first: {tail:?}", self.frames)
    }
}

thread_local! {
    /// True while this thread is inside a rule's call of `send` or `try_send`.
    static SENDING: Cell<bool> = const { Cell::new(false) };
}

struct Sending;

impl Sending {
    fn here() -> Self {
        SENDING.set(true);
        Self
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        SENDING.set(false);
    }
}

/// A [`Receiver`] that logs every report, lets a test wait for a condition, and records these violations:
///
/// * a frame from, or a status report about, a peer that is not up;
/// * a peer reported up twice, or an earlier incarnation after a later one;
/// * two concurrent reports about one peer;
/// * discovery settling more than once;
/// * a report from inside a rule's send, or after a rule's `shutdown` has returned.
pub struct Recorder {
    log: Mutex<Log>,
    changed: watch::Sender<u64>,
    clock: Arc<AtomicU64>,
    me: OnceLock<Peer>,
    timeout: Duration,
    closed: Mutex<bool>,
    opened: Condvar,
    probe: OnceLock<Probe>,
}

/// A check that runs inside every `peer_up` and `peer_down` call.
type Probe = Box<dyn Fn(&Seen) -> Verdict + Send + Sync>;

impl Recorder {
    /// Creates a recorder whose waits time out after `patience`. All recorders of a test share `clock`, which
    /// orders their events.
    pub fn new(clock: Arc<AtomicU64>, patience: Duration) -> Arc<Self> {
        Arc::new(Self {
            log: Mutex::default(),
            changed: watch::Sender::new(0),
            clock,
            me: OnceLock::new(),
            timeout: patience,
            closed: Mutex::new(false),
            opened: Condvar::new(),
            probe: OnceLock::new(),
        })
    }

    /// Calls `look` with the log locked.
    pub fn with<T>(&self, look: impl FnOnce(&Log) -> T) -> T {
        look(&self.log.lock())
    }

    /// Waits until the log satisfies a condition. `what` names the condition in the error.
    ///
    /// # Errors
    /// Returns the first recorded violation, or on timeout a summary of the log.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only reads the log.
    pub async fn until(&self, what: &str, fulfilled: impl Fn(&Log) -> bool) -> Verdict {
        let mut changes = self.changed.subscribe();
        let wait = async {
            loop {
                changes.borrow_and_update();
                {
                    let log = self.log.lock();
                    if let Some(violation) = log.violations.first() {
                        return Err(format!("{}: {violation}", self.name()));
                    }
                    if fulfilled(&log) {
                        return Ok(());
                    }
                }
                if changes.changed().await.is_err() {
                    return Err(format!("{}: the recorder was closed", self.name()));
                }
            }
        };
        timeout(self.timeout, wait).await.unwrap_or_else(|_| {
            let seen = self.with(Log::summary);
            Err(format!("{}: {what} did not happen within {:?}; seen: {seen}", self.name(), self.timeout))
        })
    }

    /// Closes or opens the gate. While it is closed, [`Receiver::frame`] blocks, for at most twice the
    /// timeout.
    pub fn shut_gate(&self, shut: bool) {
        *self.closed.lock() = shut;
        self.opened.notify_all();
    }

    fn name(&self) -> String {
        self.me.get().map_or_else(|| "a node that is starting".to_owned(), ToString::to_string)
    }

    fn end(&self, how: Ended) {
        self.log.lock().ended = Some(how);
    }

    fn check(&self) -> Verdict {
        self.with(|log| match log.violations.first() {
            Some(violation) => Err(format!("{}: {violation}", self.name())),
            None => Ok(()),
        })
    }

    /// Runs the probe, then yields the thread, to expose a transport that continues before the report
    /// returns.
    fn run_probe(&self, seen: &Seen) {
        let verdict = self.probe.get().map_or(Ok(()), |probe| probe(seen));
        if let Err(violation) = verdict {
            self.log.lock().violation(violation);
        }
        std::thread::yield_now();
    }

    /// Records a report, and runs `during` while the report counts as in progress.
    fn report(&self, seen: Seen, during: impl FnOnce()) {
        let peer = match &seen {
            Seen::Up(peer) | Seen::Suspect(peer) | Seen::Resumed(peer) | Seen::Down(peer) => {
                Some(peer.clone())
            }
            Seen::Frame(peer, _) => Some(peer.clone()),
            Seen::Settled => None,
        };
        {
            let mut log = self.log.lock();
            match log.ended {
                Some(Ended::Crash) => return,
                Some(Ended::Shutdown) => {
                    log.violation(format!("reported after shutdown had returned: {}", kind(&seen)));
                }
                None => {}
            }
            if SENDING.get() {
                log.violation(format!("reported from inside a send: {}", kind(&seen)));
            }
            if let Some(peer) = &peer {
                if !log.reporting.insert(peer.clone()) {
                    log.violation(format!("two reports of {peer} at the same time"));
                }
            }
            let stamp = self.clock.fetch_add(1, Ordering::SeqCst);
            log.record(stamp, seen);
        }
        during();
        if let Some(peer) = &peer {
            self.log.lock().reporting.remove(peer);
        }
        self.changed.send_modify(|count| *count = count.wrapping_add(1));
    }
}

fn kind(seen: &Seen) -> String {
    match seen {
        Seen::Frame(peer, frame) => format!("a frame of {peer} of {} bytes", frame.len()),
        other => format!("{other:?}"),
    }
}

impl Receiver for Recorder {
    fn peer_up(&self, peer: Peer) {
        let up = Seen::Up(peer);
        self.report(up.clone(), || self.run_probe(&up));
    }
    fn peer_suspect(&self, peer: &Peer) {
        self.report(Seen::Suspect(peer.clone()), || {});
    }
    fn peer_resumed(&self, peer: &Peer) {
        self.report(Seen::Resumed(peer.clone()), || {});
    }
    fn peer_down(&self, peer: &Peer) {
        let down = Seen::Down(peer.clone());
        self.report(down.clone(), || self.run_probe(&down));
    }
    fn discovery_settled(&self) {
        self.report(Seen::Settled, || {});
    }
    fn frame(&self, peer: &Peer, frame: Frame) {
        self.report(Seen::Frame(peer.clone(), frame), || {
            let closed = self.closed.lock();
            drop(self.opened.wait_timeout_while(closed, self.timeout * 2, |closed| *closed));
        });
    }
}

/// The terms with which the rules start their transports.
fn terms() -> Terms {
    Terms { scope: "conformance".to_owned(), vnodes: 64, protocol: 1 }
}

/// One incarnation of a node.
#[derive(Clone)]
struct Node {
    transport: Arc<dyn Transport>,
    recorder: Arc<Recorder>,
    me: Peer,
}

impl Node {
    fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let _sending = Sending::here();
        self.transport.try_send(to, frame)
    }

    /// Sends, waiting for capacity. A report from inside the send, or a timeout, is recorded as a violation.
    async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let mut sent = pin!(self.transport.send(to, frame));
        let patience = self.recorder.timeout;
        let sent = poll_fn(|context| {
            let _sending = Sending::here();
            sent.as_mut().poll(context)
        });
        match timeout(patience, sent).await {
            Ok(result) => result,
            Err(_) => {
                let mut log = self.recorder.log.lock();
                log.violation(format!("a send of {} to {to} waited longer than {patience:?}", self.me));
                Err(SendError::NoLink(Frame::new(Lane::Control, Bytes::new(), Bytes::new())))
            }
        }
    }

    async fn must_send(&self, to: &Peer, frame: Frame) -> Verdict {
        self.send(to, frame)
            .await
            .map_err(|error| format!("{}: a send to {to}, which is up, failed with {error:?}", self.me))
    }

    async fn shutdown(&self) -> Verdict {
        timeout(self.recorder.timeout, self.transport.shutdown())
            .await
            .map_err(|_| format!("{}: shutdown did not return", self.me))?;
        self.recorder.end(Ended::Shutdown);
        Ok(())
    }
}

/// The nodes of one rule.
struct Nodes<'h> {
    harness: &'h dyn Harness,
    clock: Arc<AtomicU64>,
    started: Mutex<Vec<Node>>,
}

impl<'h> Nodes<'h> {
    fn new(harness: &'h dyn Harness) -> Self {
        Self { harness, clock: Arc::new(AtomicU64::new(1)), started: Mutex::default() }
    }

    async fn start(&self, name: &str) -> Result<Node, String> {
        let transport = self.harness.transport(name).await;
        self.start_on(transport, terms()).await
    }

    async fn start_on(&self, transport: Arc<dyn Transport>, terms: Terms) -> Result<Node, String> {
        let recorder = Recorder::new(self.clock.clone(), self.harness.patience());
        let receiver: Arc<dyn Receiver> = recorder.clone();
        let inbound = Inbound::new(Arc::downgrade(&receiver), terms);
        let me = timeout(self.harness.patience(), transport.start(inbound))
            .await
            .map_err(|_| format!("the start of {} did not return", transport.node()))?
            .map_err(|error| format!("{} did not start: {error}", transport.node()))?;
        let _ = recorder.me.set(me.clone());
        if me.node != *transport.node() {
            return Err(format!("{} started as {me}", transport.node()));
        }
        let node = Node { transport, recorder, me };
        self.started.lock().push(node.clone());
        Ok(node)
    }

    /// Starts the nodes `a` and `b`, and waits until each sees the other up.
    async fn pair(&self) -> Result<(Node, Node), String> {
        let a = self.start("a").await?;
        let b = self.start("b").await?;
        linked(&a, &b).await?;
        Ok((a, b))
    }

    async fn crash(&self, node: &Node) -> Result<(), Unsupported> {
        self.harness.crash(node.me.node.as_str()).await?;
        node.recorder.end(Ended::Crash);
        Ok(())
    }

    /// Shuts all nodes down, then checks the invariants of each node and of each pair.
    async fn finish(self) -> Verdict {
        let nodes = std::mem::take(&mut *self.started.lock());
        for node in &nodes {
            if node.recorder.with(|log| log.ended.is_none()) {
                node.shutdown().await?;
            }
        }
        for node in &nodes {
            node.recorder.check()?;
        }
        check_pairs(&nodes)
    }
}

/// The reports at one end of a link about the other. Times are from the shared clock, and 0 means never.
#[derive(Clone, Copy, Default)]
struct End {
    up: bool,
    last_up: u64,
    last_down: u64,
}

/// Checks that both ends are up before either receives a frame, and that neither is up again before both were
/// down.
fn check_pairs(nodes: &[Node]) -> Verdict {
    let mut events: Vec<(u64, Peer, Seen)> = Vec::new();
    let mut owners = BTreeSet::new();
    for node in nodes {
        owners.insert(node.me.clone());
        let seen = node.recorder.with(|log| log.events.clone());
        events.extend(seen.into_iter().map(|(stamp, seen)| (stamp, node.me.clone(), seen)));
    }
    events.sort_by_key(|(stamp, ..)| *stamp);
    let mut ends: BTreeMap<(Peer, Peer), End> = BTreeMap::new();
    for (stamp, me, seen) in events {
        match seen {
            Seen::Up(peer) => {
                let theirs = ends.get(&(peer.clone(), me.clone())).copied().unwrap_or_default();
                let mine = ends.entry((me.clone(), peer.clone())).or_default();
                if mine.last_down > 0 && theirs.up && theirs.last_up < mine.last_down {
                    return Err(format!(
                        "{me} reported {peer} down and up again, and {peer} never saw {me} down"
                    ));
                }
                (mine.up, mine.last_up) = (true, stamp);
            }
            Seen::Down(peer) => {
                let mine = ends.entry((me, peer)).or_default();
                (mine.up, mine.last_down) = (false, stamp);
            }
            Seen::Frame(peer, _) if owners.contains(&peer) => {
                let mine = ends.get(&(me.clone(), peer.clone())).copied().unwrap_or_default();
                let theirs = ends.get(&(peer.clone(), me.clone())).copied().unwrap_or_default();
                if theirs.last_up == 0 || theirs.last_up < mine.last_down {
                    return Err(format!("{me} got a frame of {peer} before {peer} had reported {me} up"));
                }
            }
            Seen::Frame(..) | Seen::Suspect(_) | Seen::Resumed(_) | Seen::Settled => {}
        }
    }
    Ok(())
}

async fn linked(a: &Node, b: &Node) -> Verdict {
    a.recorder.until(&format!("{} up", b.me), |log| log.is_up(&b.me)).await?;
    b.recorder.until(&format!("{} up", a.me), |log| log.is_up(&a.me)).await
}

/// Builds a frame whose head holds the sender's tag and a sequence number.
fn numbered(lane: Lane, tag: u8, number: u64) -> Frame {
    let mut head = vec![tag];
    head.extend_from_slice(&number.to_le_bytes());
    // Vary the length of the body, including zero.
    let body = vec![number as u8; (number % 7) as usize * 3];
    Frame::new(lane, head, body)
}

fn read_number(frame: &Frame) -> Option<(u8, u64)> {
    let (tag, number) = frame.head.split_first()?;
    let number = number.get(..8)?.try_into().ok()?;
    Some((*tag, u64::from_le_bytes(number)))
}

/// Returns the sequence numbers received from `peer` with this tag on this lane, in order of arrival.
fn numbers(log: &Log, peer: &Peer, lane: Lane, tag: u8) -> Vec<u64> {
    let read = log.events.iter().filter_map(|(_, seen)| match seen {
        Seen::Frame(from, frame) if from == peer && frame.lane == lane => read_number(frame),
        _ => None,
    });
    read.filter(|(theirs, _)| *theirs == tag).map(|(_, number)| number).collect()
}

/// Checks that exactly the frames `0..count` arrived, in order and unchanged.
fn in_order(at: &Node, from: &Peer, lane: Lane, tag: u8, count: u64) -> Verdict {
    let got = at.recorder.with(|log| numbers(log, from, lane, tag));
    for (place, number) in (0_u64..).zip(&got) {
        if place != *number {
            return Err(format!("{}: {lane:?} of {from}, task {tag}: {number} came in place {place}", at.me));
        }
    }
    if got.len() as u64 != count {
        return Err(format!("{}: {lane:?} of {from}, task {tag}: {} of {count} arrived", at.me, got.len()));
    }
    at.recorder.with(|log| {
        for (_, seen) in &log.events {
            let Seen::Frame(_, frame) = seen else { continue };
            if let Some((tag, number)) = read_number(frame) {
                if *frame != numbered(frame.lane, tag, number) {
                    return Err(format!("{}: frame {number} of task {tag} arrived corrupted", at.me));
                }
            }
        }
        Ok(())
    })
}

/// Sends `count` numbered frames. Every second one tries `try_send` first.
fn spawn_numbered(from: &Node, to: &Peer, lane: Lane, tag: u8, count: u64) -> JoinHandle<Verdict> {
    let (from, to) = (from.clone(), to.clone());
    tokio::spawn(async move {
        for number in 0..count {
            let mut frame = numbered(lane, tag, number);
            if number % 2 == 0 {
                match from.try_send(&to, frame) {
                    Ok(()) => continue,
                    Err(SendError::Busy(back)) => frame = back,
                    Err(error) => return Err(format!("{}: try_send to {to} failed: {error:?}", from.me)),
                }
            }
            from.must_send(&to, frame).await?;
            if number % 64 == 63 {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    })
}

async fn join(task: JoinHandle<Verdict>) -> Verdict {
    task.await.unwrap_or_else(|error| Err(format!("a sender task failed: {error}")))
}

/// The lane and tag of each sender task in one direction of a load test.
const LOAD: [(Lane, u8); 4] = [(Lane::Control, 1), (Lane::Data, 2), (Lane::Data, 3), (Lane::Bulk, 4)];

fn spawn_load(from: &Node, to: &Peer, count: u64) -> Vec<JoinHandle<Verdict>> {
    LOAD.iter().map(|(lane, tag)| spawn_numbered(from, to, *lane, *tag, count)).collect()
}

async fn load_arrived(at: &Node, from: &Peer, count: u64) -> Verdict {
    let total = LOAD.len() * usize::try_from(count).unwrap_or(usize::MAX);
    at.recorder.until(&format!("{total} frames of {from}"), |log| log.frames_from(from) >= total).await?;
    for (lane, tag) in LOAD {
        in_order(at, from, lane, tag, count)?;
    }
    Ok(())
}

/// Sends one frame on each lane in both directions, to check that a link works.
async fn exchange(a: &Node, b: &Node, tag: u8) -> Verdict {
    for (from, to) in [(a, b), (b, a)] {
        for lane in Lane::ALL {
            from.must_send(&to.me, numbered(lane, tag, 0)).await?;
        }
    }
    for (from, to) in [(a, b), (b, a)] {
        to.recorder
            .until(&format!("the exchange {tag} with {}", from.me), |log| {
                Lane::ALL.into_iter().all(|lane| numbers(log, &from.me, lane, tag) == [0])
            })
            .await?;
    }
    Ok(())
}

/// Checks that the frames of a lane arrive in order and exactly once, with several tasks sending on all lanes
/// in both directions.
pub async fn order_per_lane(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 1500;
    let mut tasks = spawn_load(&a, &b.me, count);
    tasks.extend(spawn_load(&b, &a.me, count));
    for task in tasks {
        join(task).await?;
    }
    load_arrived(&b, &a.me, count).await?;
    load_arrived(&a, &b.me, count).await?;
    nodes.finish().await
}

/// Checks that a frame sent right after `peer_up` arrives only after the receiver's own `peer_up`.
pub async fn up_before_the_first_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let hub = nodes.start("hub").await?;
    for round in 0..10_u8 {
        let name = format!("n{round}");
        let node = nodes.start(&name).await?;
        let first = async {
            node.recorder.until("the hub up", |log| log.is_up(&hub.me)).await?;
            node.must_send(&hub.me, numbered(Lane::Control, round, 0)).await
        };
        let second = async {
            hub.recorder.until("the new node up", |log| log.is_up(&node.me)).await?;
            hub.must_send(&node.me, numbered(Lane::Control, round, 0)).await
        };
        let (first, second) = tokio::join!(first, second);
        first.and(second)?;
        node.recorder.until("a frame of the hub", |log| log.frames_from(&hub.me) == 1).await?;
        hub.recorder.until("a frame of the new node", |log| log.frames_from(&node.me) == 1).await?;
    }
    nodes.finish().await
}

/// Checks that a node that shuts down is reported down after its last delivered frame, and that the delivered
/// frames are a prefix of those sent.
pub async fn down_after_the_last_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 300;
    for task in spawn_load(&b, &a.me, count) {
        join(task).await?;
    }
    load_arrived(&a, &b.me, count).await?;
    // The node shuts down right after these are accepted. Some may be lost, but none may arrive after the
    // report that it is down.
    for number in 0..100 {
        b.must_send(&a.me, numbered(Lane::Data, 9, number)).await?;
    }
    b.shutdown().await?;
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    let late = a.recorder.with(|log| numbers(log, &b.me, Lane::Data, 9));
    in_order(&a, &b.me, Lane::Data, 9, late.len() as u64)?;
    match a.try_send(&b.me, numbered(Lane::Data, 0, 0)) {
        Err(SendError::NoLink(_)) => {}
        other => return Err(format!("a send to a peer that is down returned {other:?}")),
    }
    // The recorder would flag a late frame during this exchange, which also shows that other links work.
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    exchange(&a, &c, 10).await?;
    nodes.finish().await
}

/// Checks that a crashed node is reported down by all others.
pub async fn crash_is_down_for_the_others(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    linked(&b, &c).await?;
    exchange(&a, &b, 1).await?;
    if nodes.crash(&b).await.is_err() {
        harness.skipped("crash_is_down_for_the_others", "no crash");
        return nodes.finish().await;
    }
    for other in [&a, &c] {
        other.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    }
    exchange(&a, &c, 2).await?;
    nodes.finish().await
}

/// Checks that two separated nodes both report the other down, and that the link works again after healing.
pub async fn cut_is_down_for_both(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    exchange(&a, &b, 1).await?;
    if harness.cut("a", "b").await.is_err() {
        harness.skipped("cut_is_down_for_both", "no cut");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    if harness.heal("a", "b").await.is_err() {
        harness.skipped("cut_is_down_for_both", "no heal");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    nodes.finish().await
}

/// Checks that a frame accepted before a link went down does not arrive in the next session.
pub async fn nothing_of_a_closed_session_in_the_next(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    if harness.cut("a", "b").await.is_err() {
        harness.skipped("nothing_of_a_closed_session_in_the_next", "no cut");
        return nodes.finish().await;
    }
    for (from, to) in [(&a, &b), (&b, &a)] {
        for number in 0..200 {
            for lane in Lane::ALL {
                // The transport keeps these in case the link returns within the grace, which it will not.
                let _ = from.try_send(&to.me, numbered(lane, 1, number));
            }
        }
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    if harness.heal("a", "b").await.is_err() {
        harness.skipped("nothing_of_a_closed_session_in_the_next", "no heal");
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    for (at, from) in [(&a, &b), (&b, &a)] {
        at.recorder.with(|log| {
            let mut ups = 0;
            for (_, seen) in &log.events {
                match seen {
                    Seen::Up(peer) if *peer == from.me => ups += 1,
                    Seen::Frame(peer, frame)
                        if *peer == from.me
                            && ups > 1
                            && read_number(frame).is_some_and(|(tag, _)| tag == 1) =>
                    {
                        return Err(format!("{}: a frame of the closed session with {peer} arrived", at.me));
                    }
                    _ => {}
                }
            }
            Ok(())
        })?;
    }
    nodes.finish().await
}

/// Checks that a frame sent to one incarnation does not reach the next, even under continuous load.
pub async fn nothing_for_an_earlier_life_reaches_the_next(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let load = {
        let (a, old) = (a.clone(), b.me.clone());
        tokio::spawn(async move {
            for number in 0_u64.. {
                match a.send(&old, numbered(Lane::Data, 1, number)).await {
                    Ok(()) => {}
                    Err(SendError::NoLink(_)) => break,
                    Err(error) => return Err(format!("a send to {old} failed with {error:?}")),
                }
                tokio::task::yield_now().await;
            }
            Ok(())
        })
    };
    b.recorder.until("the first frames of the load", |log| log.frames_from(&a.me) > 100).await?;
    if nodes.crash(&b).await.is_err() {
        b.shutdown().await?;
    }
    let restarted = nodes.start("b").await?;
    linked(&a, &restarted).await?;
    join(load).await?;
    exchange(&a, &restarted, 2).await?;
    let strays = restarted.recorder.with(|log| numbers(log, &a.me, Lane::Data, 1));
    if !strays.is_empty() {
        return Err(format!("{} got {} frames that were sent to {}", restarted.me, strays.len(), b.me));
    }
    if restarted.me.incarnation <= b.me.incarnation {
        return Err(format!("{} restarted without a higher incarnation as {}", b.me, restarted.me));
    }
    nodes.finish().await
}

/// Checks that a send from inside `peer_down` returns `NoLink`, although the next session may already exist.
pub async fn no_link_while_down_is_reported(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let transport = Arc::downgrade(&b.transport);
    let probe = move |seen: &Seen| {
        let (Seen::Down(peer), Some(transport)) = (seen, transport.upgrade()) else { return Ok(()) };
        match transport.try_send(peer, numbered(Lane::Data, 7, 0)) {
            Err(SendError::NoLink(_)) => Ok(()),
            other => Err(format!("a send to {peer} from inside its peer_down returned {other:?}")),
        }
    };
    let _ = b.recorder.probe.set(Box::new(probe));
    exchange(&a, &b, 1).await?;
    if harness.cut_seen_by("a", "b").await.is_err() {
        harness.skipped("no_link_while_down_is_reported", "no cut that one end sees; a shutdown instead");
        a.shutdown().await?;
        b.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
        return nodes.finish().await;
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == 1).await?;
    harness.heal("a", "b").await.map_err(|_| "a harness that cuts must heal".to_owned())?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == 2).await?;
    a.recorder.until(&format!("{} up again", b.me), |log| log.ups_of(&b.me) == 2).await?;
    exchange(&a, &b, 2).await?;
    let strays = a.recorder.with(|log| numbers(log, &b.me, Lane::Data, 7).len());
    if strays > 0 {
        return Err(format!("{strays} frames arrived that were sent while {} was reported down", a.me));
    }
    nodes.finish().await
}

/// The most session replacements in one run of the rule below, and the time after which it begins no more.
const MAX_REPLACEMENTS: u64 = 40;
const MAX_REPLACING_TIME: Duration = Duration::from_secs(4);

/// Checks that a frame sent between a session's `peer_up` and `peer_down` never arrives in another session,
/// however quickly sessions replace each other.
pub async fn sessions_that_replace_one_another_share_no_frame(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    // `b`, which has the higher name, learns of each replacement from the next connection.
    let (a, b) = nodes.pair().await?;
    // The session that `b` sees, its last frame number, and whether it is up. Locking this in the probe
    // cannot deadlock, because a transport holds no lock during a report.
    let link = Arc::new(Mutex::new((1_u64, 0_u64, true)));
    let probe = {
        let link = link.clone();
        move |seen: &Seen| {
            let mut link = link.lock();
            match seen {
                Seen::Up(_) => *link = (link.0 + 1, 0, true),
                _ => link.2 = false,
            }
            Ok(())
        }
    };
    let _ = b.recorder.probe.set(Box::new(probe));
    let (done, stop) = watch::channel(false);
    let sender = std::thread::spawn({
        let (b, to, link) = (b.clone(), a.me.clone(), link.clone());
        move || {
            while !*stop.borrow() {
                {
                    let mut link = link.lock();
                    let mut frame = numbered(Lane::Data, 1, link.1 + 1);
                    frame.body = link.0.to_le_bytes().to_vec().into();
                    if link.2 && b.try_send(&to, frame).is_ok() {
                        link.1 += 1;
                    }
                }
                std::thread::yield_now();
            }
        }
    });
    let mut verdict = Ok(true);
    let began = Instant::now();
    for round in 1..=MAX_REPLACEMENTS {
        if began.elapsed() > MAX_REPLACING_TIME {
            break;
        }
        verdict = replace_session(harness, &a, &b, round).await;
        if verdict != Ok(true) {
            break;
        }
    }
    done.send_replace(true);
    let _ = sender.join();
    if !verdict? {
        harness.skipped("sessions_that_replace_one_another_share_no_frame", "no cut that one end sees");
        return nodes.finish().await;
    }
    sessions_apart(&a, &b.me)?;
    nodes.finish().await
}

/// Makes `a` end the session and waits for the next one. Returns false if the harness cannot do that.
async fn replace_session(harness: &dyn Harness, a: &Node, b: &Node, round: u64) -> Result<bool, String> {
    let downs = usize::try_from(round).unwrap_or(usize::MAX);
    let received = a.recorder.with(|log| log.frames_from(&b.me));
    a.recorder.until("a frame of this session", |log| log.frames_from(&b.me) > received).await?;
    if harness.cut_seen_by("a", "b").await.is_err() {
        return Ok(false);
    }
    a.recorder.until(&format!("{} down", b.me), |log| log.downs_of(&b.me) == downs).await?;
    harness.heal("a", "b").await.map_err(|_| "a harness that cuts must heal".to_owned())?;
    linked(a, b).await?;
    b.recorder.until(&format!("{} up again", a.me), |log| log.ups_of(&a.me) == downs + 1).await?;
    Ok(true)
}

/// Checks that in the nth session at `at`, the frames from `from` are 1, 2, … of the sender's nth session.
fn sessions_apart(at: &Node, from: &Peer) -> Verdict {
    let mut expected = (0_u64, 1_u64);
    at.recorder.with(|log| {
        for (_, seen) in &log.events {
            match seen {
                Seen::Up(peer) if peer == from => expected = (expected.0 + 1, 1),
                Seen::Frame(peer, frame) if peer == from => {
                    let session = frame.body.get(..8).and_then(|bytes| bytes.try_into().ok());
                    let got = (session.map(u64::from_le_bytes), read_number(frame).map(|(_, number)| number));
                    if got != (Some(expected.0), Some(expected.1)) {
                        return Err(format!("{}: expected {expected:?}, received {got:?}", at.me));
                    }
                    expected.1 += 1;
                }
                _ => {}
            }
        }
        Ok(())
    })
}

/// Checks that frames of more than 1 MiB and empty frames arrive unchanged.
pub async fn large_and_empty_frames(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let pattern = |len: usize, seed: usize| -> Vec<u8> {
        (0..len).map(|place| (place.wrapping_mul(31) ^ (place >> 8) ^ seed) as u8).collect()
    };
    for lane in Lane::ALL {
        let sent = [
            Frame::new(lane, pattern(40_000, 1), pattern((1 << 20) + 17, 2)),
            Frame::new(lane, Bytes::new(), Bytes::new()),
            Frame::new(lane, pattern(9, 3), Bytes::new()),
            Frame::new(lane, Bytes::new(), pattern(9, 4)),
            Frame::new(lane, pattern(1, 5), pattern(2 << 20, 6)),
        ];
        for (from, to) in [(&a, &b), (&b, &a)] {
            for frame in &sent {
                from.must_send(&to.me, frame.clone()).await?;
            }
        }
        for (from, to) in [(&a, &b), (&b, &a)] {
            let wanted = sent.len() * (lane.index() + 1);
            let what = format!("{wanted} frames of {}", from.me);
            to.recorder.until(&what, |log| log.frames_from(&from.me) >= wanted).await?;
            let got: Vec<Frame> = to.recorder.with(|log| {
                let frames = log.events.iter().filter_map(|(_, seen)| match seen {
                    Seen::Frame(peer, frame) if *peer == from.me && frame.lane == lane => Some(frame.clone()),
                    _ => None,
                });
                frames.collect()
            });
            if got != sent {
                let lengths: Vec<(usize, usize)> = got.iter().map(|f| (f.head.len(), f.body.len())).collect();
                return Err(format!(
                    "{}: {lane:?} frames arrived corrupted; heads and bodies {lengths:?}",
                    to.me
                ));
            }
        }
    }
    nodes.finish().await
}

/// A transport that accepts this many 16 KiB frames (about 330 MB) without `Busy` counts as unbounded.
const UNBOUNDED_FRAMES: u64 = 20_000;

/// Checks that a stalled receiver makes `try_send` return `Busy` with the frame, on that lane only, and that
/// no frame is lost or reordered once the receiver continues.
pub async fn back_pressure(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    exchange(&a, &b, 1).await?;
    let frozen = harness.freeze("b").await.is_ok();
    if !frozen {
        let flavor = tokio::runtime::Handle::current().runtime_flavor();
        if flavor == tokio::runtime::RuntimeFlavor::CurrentThread {
            harness.skipped("back_pressure", "no freeze, and one thread only");
            return nodes.finish().await;
        }
        b.recorder.shut_gate(true);
    }
    let body = Bytes::from(vec![7; 16 << 10]);
    let frame = |number: u64| {
        let head = numbered(Lane::Data, 2, number).head;
        Frame::new(Lane::Data, head, body.clone())
    };
    let mut accepted = 0;
    let filled = loop {
        match a.try_send(&b.me, frame(accepted)) {
            Ok(()) => accepted += 1,
            Err(SendError::Busy(back)) if back == frame(accepted) => break Ok(()),
            Err(other) => break Err(format!("a full queue returned {other:?} for frame {accepted}")),
        }
        if accepted == UNBOUNDED_FRAMES {
            break Err(format!("{accepted} frames of 16 KiB were accepted and none was taken"));
        }
        if accepted % 64 == 0 {
            tokio::task::yield_now().await;
        }
    };
    let control = a.try_send(&b.me, numbered(Lane::Control, 2, 0));
    if frozen {
        harness.thaw("b").await.map_err(|_| "a harness that freezes must thaw".to_owned())?;
    } else {
        b.recorder.shut_gate(false);
    }
    filled?;
    control.map_err(|error| format!("the control lane is blocked by the data lane: {error:?}"))?;
    let total = accepted + 500;
    for number in accepted..total {
        a.must_send(&b.me, frame(number)).await?;
    }
    b.recorder
        .until(&format!("{total} frames"), |log| log.frames_from(&a.me) as u64 == total + 1 + 3)
        .await?;
    let got = b.recorder.with(|log| numbers(log, &a.me, Lane::Data, 2));
    if !got.iter().copied().eq(0..total) {
        return Err(format!("expected {total} frames in order, received {}", got.len()));
    }
    // All frames are acknowledged or about to be, so capacity for another must return.
    a.must_send(&b.me, frame(total)).await?;
    exchange(&b, &a, 3).await?;
    nodes.finish().await
}

/// Checks that a send to a peer without a link returns `NoLink` with the frame, also before `start` and after
/// `shutdown`.
pub async fn unknown_peers(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let idle = harness.transport("idle").await;
    let (a, b) = nodes.pair().await?;
    let nobody = NodeId::new("nobody").map_err(|error| error.to_string())?;
    let nobody = Peer::new(nobody, Incarnation::MIN);
    let imposter = Peer::new(b.me.node.clone(), b.me.incarnation.next());
    let frame = numbered(Lane::Data, 1, 5);
    for to in [&nobody, &imposter, &a.me] {
        no_link(a.try_send(to, frame.clone()), &frame, to)?;
        no_link(a.send(to, frame.clone()).await, &frame, to)?;
    }
    no_link(idle.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(idle.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    exchange(&a, &b, 2).await?;
    a.shutdown().await?;
    no_link(a.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(a.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    nodes.finish().await
}

fn no_link(result: Result<(), SendError>, frame: &Frame, to: &Peer) -> Verdict {
    match result {
        Err(SendError::NoLink(back)) if back == *frame => Ok(()),
        other => Err(format!("a send to {to} returned {other:?}, expected NoLink with the frame")),
    }
}

/// Checks that a send to an earlier incarnation of a connected node returns `NoLink`.
pub async fn earlier_incarnations(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    b.shutdown().await?;
    let restarted = nodes.start("b").await?;
    linked(&a, &restarted).await?;
    let frame = numbered(Lane::Data, 1, 5);
    no_link(a.try_send(&b.me, frame.clone()), &frame, &b.me)?;
    no_link(a.send(&b.me, frame.clone()).await, &frame, &b.me)?;
    exchange(&a, &restarted, 2).await?;
    if restarted.recorder.with(|log| !numbers(log, &a.me, Lane::Data, 1).is_empty()) {
        return Err(format!("{} got a frame that was sent to {}", restarted.me, b.me));
    }
    nodes.finish().await
}

/// Checks that a connection that breaks briefly under load loses no frame and causes no `peer_down`.
pub async fn blip_loses_nothing(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let count = 1000;
    let mut tasks = spawn_load(&a, &b.me, count);
    tasks.extend(spawn_load(&b, &a.me, count));
    for wanted in [1, 700, 1900] {
        b.recorder.until(&format!("{wanted} frames"), |log| log.frames_from(&a.me) >= wanted).await?;
        if harness.blip("a", "b").await.is_err() {
            harness.skipped("blip_loses_nothing", "no blip");
            break;
        }
    }
    for task in tasks {
        join(task).await?;
    }
    load_arrived(&b, &a.me, count).await?;
    load_arrived(&a, &b.me, count).await?;
    for (at, from) in [(&a, &b), (&b, &a)] {
        if at.recorder.with(|log| log.downs_of(&from.me)) > 0 {
            return Err(format!("{} reported {} down for a blip", at.me, from.me));
        }
    }
    nodes.finish().await
}

/// Checks that a second node under a running node's name fails to start and does not disturb the first.
pub async fn duplicate_identity(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    if !harness.refuses_duplicates() {
        harness.skipped("duplicate_identity", "duplicates are not refused at once");
        return Ok(());
    }
    let (a, b) = nodes.pair().await?;
    let duplicate = harness.transport("a").await;
    let recorder = Recorder::new(nodes.clock.clone(), harness.patience());
    let receiver: Arc<dyn Receiver> = recorder.clone();
    let started =
        timeout(harness.patience(), duplicate.start(Inbound::new(Arc::downgrade(&receiver), terms())));
    match started.await {
        Ok(Err(_)) => {}
        Ok(Ok(peer)) => return Err(format!("{peer} started while {} was live", a.me)),
        Err(_) => return Err("the second start did not return".to_owned()),
    }
    recorder.end(Ended::Shutdown);
    exchange(&a, &b, 1).await?;
    if b.recorder.with(|log| log.downs_of(&a.me)) > 0 {
        return Err(format!("{} was reported down because of a refused duplicate", a.me));
    }
    recorder.with(|log| match log.events.len() {
        0 => Ok(()),
        more => Err(format!("a refused duplicate received {more} reports")),
    })?;
    // The name is free again after its holder has shut down.
    a.shutdown().await?;
    let next = nodes.start_on(duplicate, terms()).await?;
    linked(&next, &b).await?;
    exchange(&next, &b, 2).await?;
    nodes.finish().await
}

/// Checks that a transport value can start again after `shutdown`, with a higher incarnation.
pub async fn restart_on_the_same_value(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (mut a, b) = nodes.pair().await?;
    for round in 0..5 {
        exchange(&a, &b, round).await?;
        a.shutdown().await?;
        let next = nodes.start_on(a.transport.clone(), terms()).await?;
        if next.me.incarnation <= a.me.incarnation {
            return Err(format!("{} restarted as {}", a.me, next.me));
        }
        linked(&next, &b).await?;
        if b.recorder.with(|log| (log.ups_of(&a.me), log.downs_of(&a.me)) != (1, 1)) {
            return Err(format!("{} was not up once and down once before {}", a.me, next.me));
        }
        a = next;
    }
    exchange(&a, &b, 9).await?;
    nodes.finish().await
}

/// Checks that a second `start` of a running transport fails and has no effect.
pub async fn double_start(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let recorder = Recorder::new(nodes.clock.clone(), harness.patience());
    let receiver: Arc<dyn Receiver> = recorder.clone();
    match a.transport.start(Inbound::new(Arc::downgrade(&receiver), terms())).await {
        Err(TransportError::AlreadyStarted { node }) if node == a.me.node => {}
        other => return Err(format!("a second start returned {other:?}, expected AlreadyStarted")),
    }
    exchange(&a, &b, 1).await?;
    if b.recorder.with(|log| log.downs_of(&a.me)) > 0 || recorder.with(|log| !log.events.is_empty()) {
        return Err("a second start that was refused had an effect".to_owned());
    }
    nodes.finish().await
}

/// Sends until the transport returns `NoLink`.
fn spawn_endless(from: &Node, to: &Peer, lane: Lane) -> JoinHandle<Verdict> {
    let (from, to) = (from.clone(), to.clone());
    tokio::spawn(async move {
        for number in 0_u64.. {
            match from.send(&to, numbered(lane, 1, number)).await {
                Ok(()) => {}
                Err(SendError::NoLink(_)) => break,
                Err(error) => return Err(format!("{}: a send to {to} failed with {error:?}", from.me)),
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    })
}

/// Checks that a node can shut down while it and its peers send: it receives no further report, and every
/// sender eventually gets `NoLink`.
pub async fn shutdown_while_sending(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let (a, b) = nodes.pair().await?;
    let c = nodes.start("c").await?;
    linked(&a, &c).await?;
    linked(&b, &c).await?;
    let mut tasks = Vec::new();
    for (from, to) in [(&a, &b), (&b, &a), (&c, &a)] {
        for lane in Lane::ALL {
            tasks.push(spawn_endless(from, &to.me, lane));
        }
    }
    for (at, from) in [(&a, &b), (&b, &a), (&a, &c)] {
        at.recorder.until("the first frames of the load", |log| log.frames_from(&from.me) > 200).await?;
    }
    a.shutdown().await?;
    for other in [&b, &c] {
        other.recorder.until(&format!("{} down", a.me), |log| log.downs_of(&a.me) == 1).await?;
    }
    for task in tasks {
        timeout(harness.patience(), join(task))
            .await
            .map_err(|_| format!("a sender never got NoLink after {} shut down", a.me))??;
    }
    exchange(&b, &c, 2).await?;
    nodes.finish().await
}

/// Checks that every start reports exactly once that discovery has settled, also without peers, and that a
/// peer that was already running is reported up.
pub async fn discovery_settles_once(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let a = nodes.start("a").await?;
    a.recorder.until("discovery settled", |log| log.settled == 1).await?;
    let b = nodes.start("b").await?;
    b.recorder.until("discovery settled", |log| log.settled == 1).await?;
    if !b.recorder.with(|log| log.ups_of(&a.me) == 1) {
        return Err(format!("{} settled before it reported {}, which was there", b.me, a.me));
    }
    a.recorder.until(&format!("{} up", b.me), |log| log.is_up(&b.me)).await?;
    b.shutdown().await?;
    let again = nodes.start_on(b.transport.clone(), terms()).await?;
    again.recorder.until("discovery settled after a restart", |log| log.settled == 1).await?;
    linked(&a, &again).await?;
    exchange(&a, &again, 1).await?;
    nodes.finish().await
}

/// Checks that every node of a full mesh receives one frame from every other. The mesh has `MUSTER_PEERS`
/// nodes, or else [`Harness::peers`].
pub async fn many_peers(harness: &dyn Harness) -> Verdict {
    let given = std::env::var("MUSTER_PEERS").ok().and_then(|n| n.parse().ok());
    let count = given.unwrap_or_else(|| harness.peers()).max(2);
    let nodes = Nodes::new(harness);
    let mut mesh = Vec::new();
    for number in 0..count {
        mesh.push(nodes.start(&format!("n{number:04}")).await?);
    }
    for node in &mesh {
        node.recorder.until("all peers up", |log| log.up.len() == count - 1).await?;
    }
    for from in &mesh {
        for to in mesh.iter().filter(|to| to.me != from.me) {
            from.must_send(&to.me, numbered(Lane::Data, 1, 0)).await?;
        }
    }
    for node in &mesh {
        node.recorder.until("a frame from every peer", |log| log.frames.len() == count - 1).await?;
        if let Some(peer) =
            node.recorder.with(|log| log.frames.iter().find(|(_, n)| **n != 1).map(|(p, _)| p.clone()))
        {
            return Err(format!("{} got more than one frame of {peer}", node.me));
        }
    }
    nodes.finish().await
}

/// Checks that nodes on one network connect only if their [`Terms`] are equal.
pub async fn other_terms_are_refused(harness: &dyn Harness) -> Verdict {
    let nodes = Nodes::new(harness);
    let others = [
        Terms { scope: "another".to_owned(), ..terms() },
        Terms { vnodes: 65, ..terms() },
        Terms { protocol: 2, ..terms() },
    ];
    let a = nodes.start("a").await?;
    for (number, other) in others.into_iter().enumerate() {
        let mismatched = harness.transport(&format!("x{number}")).await;
        let mismatched = nodes.start_on(mismatched, other.clone()).await?;
        let its_peer = harness.transport(&format!("y{number}")).await;
        let its_peer = nodes.start_on(its_peer, other).await?;
        linked(&mismatched, &its_peer).await?;
        exchange(&mismatched, &its_peer, 1).await?;
        no_link(
            a.try_send(&mismatched.me, numbered(Lane::Data, 1, 0)),
            &numbered(Lane::Data, 1, 0),
            &mismatched.me,
        )?;
    }
    let b = nodes.start("b").await?;
    linked(&a, &b).await?;
    exchange(&a, &b, 1).await?;
    for (node, peer) in [(&a, &b), (&b, &a)] {
        let mismatched: Vec<Peer> =
            node.recorder.with(|log| log.ups.keys().filter(|up| **up != peer.me).cloned().collect());
        if !mismatched.is_empty() {
            return Err(format!("{} was linked to {mismatched:?}, whose terms differ", node.me));
        }
    }
    nodes.finish().await
}
