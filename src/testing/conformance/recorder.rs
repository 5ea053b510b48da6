//! The [`Recorder`]: a receiver that logs every report and checks the invariants of one node.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, OnceLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::Verdict;
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Receiver};
use crate::types::{Incarnation, NodeId, Peer};

/// Added to the message of a timeout that passed while frames were arriving.
const SLOW_HINT: &str =
    ", although frames were still arriving (does the sink wait for a round trip for each message?)";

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
    /// The incarnation of each node that was last reported up.
    latest: BTreeMap<NodeId, Incarnation>,
    last_frame_at: Option<Instant>,
    pub(super) ended: Option<Ended>,
}

/// The way in which a recorder's node has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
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

    pub(super) fn violation(&mut self, what: String) {
        // Keep only the first few: a broken transport may repeat a violation a million times.
        if self.violations.len() < 8 {
            self.violations.push(what);
        }
    }

    /// Checks a report against the peers that are up, and appends it.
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
                self.last_frame_at = Some(Instant::now());
            }
        }
        self.events.push((stamp, seen));
    }

    /// Describes the frame counts and the last 12 other reports, for the message of a timeout.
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

/// A guard that marks this thread as inside a send, so that the recorder detects a report made from there.
pub(super) struct Sending;

impl Sending {
    pub(super) fn here() -> Self {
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
    pub(super) log: Mutex<Log>,
    changed: watch::Sender<u64>,
    pub(super) clock: Arc<AtomicU64>,
    pub(super) me: OnceLock<Peer>,
    pub(super) timeout: Duration,
    /// True while [`Receiver::frame`] blocks; see [`Recorder::shut_gate`].
    closed: Mutex<bool>,
    opened: Condvar,
    pub(super) probe: OnceLock<Probe>,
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
            let is_slow =
                self.with(|log| log.last_frame_at.is_some_and(|at| at.elapsed() < self.timeout / 10));
            let hint = if is_slow { SLOW_HINT } else { "" };
            Err(format!(
                "{}: {what} did not happen within {:?}{hint}; seen: {seen}",
                self.name(),
                self.timeout
            ))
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

    pub(super) fn end(&self, how: Ended) {
        self.log.lock().ended = Some(how);
    }

    /// Returns the first recorded violation, if there is one.
    pub(super) fn check(&self) -> Verdict {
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

/// Describes a report without the content of its frame.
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
