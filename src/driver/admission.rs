//! Runs the [`Gate`]: asks each new peer for its capabilities, starts its session or refuses it, and holds back the end
//! of discovery meanwhile.
//!
//! A peer is admitted within the transport's report of its answer. The reports about one peer never overlap, so no
//! later frame can overtake its backlog.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::backlog::Input;
use super::gate::{self, Gate, Step};
use super::introduction::Introduction;
use super::readiness::Reason;
use super::session::Session;
use super::{Driver, calls};
use crate::config::Config;
use crate::runtime::sync::Mutex;
use crate::types::{NodeId, Peer};
use crate::wire::calls::{CallMessage, Service};
use crate::wire::capabilities::Capabilities;
use crate::wire::limits::SizeLimits;

/// The time without a connection after which a node that is not shut out forgets an outdated peer.
const OUTDATED_MEMORY: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Admission {
    /// Lock order: the gate, then the readiness.
    gate: Mutex<Gate>,
    /// True while the gate is not empty. It keeps the lock off the path of ordinary frames.
    is_active: AtomicBool,
    /// True from the transport's report that discovery has settled, until the node is told.
    owes_settling: AtomicBool,
}

impl Admission {
    /// True if the frames of `peer` must go through [`Admission::handle_input`].
    #[inline]
    pub(super) fn holds(&self, peer: &Peer) -> bool {
        self.is_active() && self.gate.lock().contains(peer)
    }

    /// Returns `false` if [`Self::unanswered`] is empty. It takes no lock.
    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Returns the nodes that are connected, but have not told their capabilities yet.
    pub(super) fn unanswered(&self) -> Vec<NodeId> {
        if !self.is_active() {
            return Vec::new();
        }
        self.gate.lock().unanswered().map(|peer| peer.node.clone()).collect()
    }

    /// Gives the gate an input, and publishes the node's status if that depends on the result.
    fn update<R>(&self, driver: &Driver, input: impl FnOnce(&mut Gate) -> R) -> R {
        let mut gate = self.gate.lock();
        let result = input(&mut gate);
        self.is_active.store(!gate.is_empty(), Ordering::Release);
        let has_changed = driver.readiness.set_asking(gate.is_asking());
        drop(gate);
        if has_changed {
            driver.publish_change();
        }
        result
    }

    pub(super) fn handle_peer_up(&self, driver: &Driver, peer: Peer) {
        if peer.node == driver.node.me().node {
            // This is no session: the transport reports that another process has taken this node's name.
            return driver.update(|node, wire| node.handle_peer_up(peer, wire, driver.now()));
        }
        self.update(driver, |gate| gate.handle_peer_up(peer.clone()));
        // After the gate has the peer, because removals name it from then on.
        driver.gaps.handle_link_up(driver, &peer);
        self.ask(driver, &peer);
    }

    /// Handles a frame from `peer`, or a report about its session.
    pub(super) fn handle_input(&self, driver: &Arc<Driver>, peer: &Peer, input: Input) {
        // Before the gate lets go of the peer, so that the node cannot become ready as a majority of one.
        if matches!(input, Input::Down(_)) && self.gate.lock().is_asking_peer(peer) {
            Self::handle_unanswered(driver);
        }
        let frame_len = if let Input::Frame(_, frame) = &input { frame.len() } else { 0 };
        match self.update(driver, |gate| gate.handle_input(peer, input)) {
            Step::Pass(input) => driver.apply(input),
            Step::Stop => {}
            Step::Answer(call) => {
                calls::try_send(
                    driver,
                    peer,
                    &CallMessage::Answer { call },
                    introduction(driver, peer, true),
                );
            }
            Step::Admit(introduction, backlog) => {
                tracing::debug!(%peer, capabilities = ?introduction.capabilities, "admitted a peer");
                driver.stats.frames_in.add(1);
                driver.stats.bytes_in.add(frame_len as u64);
                driver.peer_up(peer, introduction);
                driver.readiness.forget_outdated(&peer.node);
                self.update(driver, |gate| gate.admit(peer));
                for input in backlog.into_inputs() {
                    driver.apply(input);
                }
            }
            Step::Refuse => {
                if driver.readiness.handle_outdated(peer) {
                    let reason = Reason::Outdated { peers: vec![peer.clone()] };
                    tracing::error!(scope = driver.scope, node = %driver.node.me().node, "{reason}");
                }
                self.update(driver, |gate| gate.refuse(peer));
                driver.link_access.exclude(peer);
            }
        }
        self.settle_if_due(driver);
    }

    /// Handles the end of a session whose peer has never answered. The transport counts that peer as found, so it does
    /// not report that a starting node is alone.
    fn handle_unanswered(driver: &Driver) {
        if driver.node.with_published(|published| !published.settled && published.view.len() <= 1) {
            driver.started_alone();
        }
    }

    /// Handles the transport's report that the initial discovery has finished.
    pub(super) fn handle_discovery_settled(&self, driver: &Driver) {
        self.owes_settling.store(true, Ordering::SeqCst);
        self.settle_if_due(driver);
    }

    /// Tells the node that discovery has settled, once the gate has decided about the peers that were found. A node that
    /// is shut out is not told, so that it founds no cache and acquires no partition.
    fn settle_if_due(&self, driver: &Driver) {
        let is_due = self.owes_settling.load(Ordering::SeqCst)
            && self.gate.lock().is_decided()
            && !driver.readiness.is_shut_out();
        if is_due && self.owes_settling.swap(false, Ordering::SeqCst) {
            driver.discovery_settled();
        }
    }

    /// Repeats the requests that are due, and forgets the outdated peers that have gone.
    pub(super) fn handle_timeout(&self, driver: &Driver) {
        let due = self.gate.lock().due(driver.now());
        for peer in &due {
            self.ask(driver, peer);
        }
        // Not every transport dials a refused peer again, so its silence cannot be trusted to let this node serve.
        if !driver.readiness.is_shut_out() {
            for peer in driver.readiness.outdated() {
                let absence = driver.link_access.absence_of_excluded(&peer);
                let is_gone = absence.is_none_or(|absence| absence >= OUTDATED_MEMORY);
                if is_gone && !self.holds(&peer) {
                    driver.readiness.forget_outdated(&peer.node);
                }
            }
        }
        self.settle_if_due(driver);
    }

    /// Forgets all outdated peers, because the operator has declared the reachable nodes to be the whole cluster.
    pub(super) fn accept_loss(&self, driver: &Driver) {
        for peer in driver.readiness.outdated() {
            driver.readiness.forget_outdated(&peer.node);
        }
        self.settle_if_due(driver);
        driver.publish_change();
    }

    /// Sends the request. One that reaches the peer's next session does no harm, because it is answered there.
    fn ask(&self, driver: &Driver, peer: &Peer) {
        let request = CallMessage::Request { call: gate::CALL, service: Service::Capabilities as u8 };
        if calls::try_send(driver, peer, &request, size_limits(&driver.config).encode()) {
            self.gate.lock().handle_asked(peer, driver.now());
        }
    }
}

/// Answers the peer's request with this node's capabilities, and warns if it states other size limits.
pub(super) fn serve(driver: &Driver, session: &Session, request: &[u8]) -> Bytes {
    // The peer repeats a request that times out, and one warning is enough.
    if let Some(theirs) = SizeLimits::decode(request)
        && session.begin_limits_comparison()
    {
        for (option, ours, theirs) in size_limits(&driver.config).differences(theirs) {
            tracing::warn!(
                node = %driver.node.me().node, peer = %session.peer,
                "`{option}` mismatch: this node has {ours}, the peer {theirs}; one can send what the other does \
                 not allow"
            );
        }
    }
    introduction(driver, &session.peer, !request.is_empty())
}

/// `begins_session` is false if the peer only renews its read lease.
fn introduction(driver: &Driver, to: &Peer, begins_session: bool) -> Bytes {
    let left_out = driver.gaps.left_out(driver, to);
    let mut layers = driver.extensions().filter(|_| begins_session);
    let removals = layers.find_map(|layer| layer.missed_removals(driver, to)).unwrap_or_default();
    let capabilities =
        if driver.config.poses_as_older { Capabilities::OLDER } else { Capabilities::current() };
    Introduction { capabilities, zone: driver.zone.clone(), left_out, removals }.encode()
}

fn size_limits(config: &Config) -> SizeLimits {
    SizeLimits { payload: config.max_payload_len as u64, group: config.max_group_len as u64 }
}
