//! Feeds the gap state machine ([`Gaps`]), sends its reports and passes its gaps to the members.
//!
//! The state machine's lock comes after the relay's, and no other lock is taken under it.
//!
//! A shutdown sends each peer a last report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::Driver;
use crate::delivery::gaps::{Gaps, LeftOut, Limits, Notice, Now, Outgoing, Report, Support};
use crate::delivery::{Gap, GapCause};
use crate::node::message::Cast;
use crate::node::{Settings, Status};
use crate::runtime::sync::Mutex;
use crate::transport::Lane;
use crate::types::{Group, Peer};
use crate::view::View;
use crate::wire::calls::Service;

/// How long a shutdown waits for its open broadcasts, and then for the confirmations of its last reports.
const SHUTDOWN_WAIT: Duration = Duration::from_millis(500);

/// The state machine, with flags that keep its lock off the paths of broadcasts and frames.
pub(super) struct GapTracker {
    core: Mutex<Gaps>,
    needs_broadcasts: AtomicBool,
    needs_frames: AtomicBool,
    /// Set before the last reports are compiled.
    closed: AtomicBool,
}

impl GapTracker {
    pub(super) fn new(settings: &Settings, max_frame: usize) -> Self {
        Self {
            core: Mutex::new(Gaps::new(settings, Limits::for_frames(max_frame))),
            needs_broadcasts: AtomicBool::new(true),
            needs_frames: AtomicBool::new(false),
            closed: AtomicBool::new(false),
        }
    }

    /// Returns true if the last reports may not cover a broadcast that has just started.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// True if the state machine must be told of new broadcasts. Called under the relay's lock, which orders the
    /// broadcast with the start and the end of each session.
    pub(super) fn needs_broadcasts(&self) -> bool {
        self.needs_broadcasts.load(Ordering::Acquire)
    }

    /// Records a new acknowledged broadcast to `group`, so that the absent peers get it reported when they return.
    pub(super) fn broadcast_accepted(&self, group: &Group) {
        let mut core = self.core.lock();
        core.handle_broadcast(group);
        self.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
    }

    /// Returns the absent peers that may still be running. Takes no lock in the usual case that there are none.
    pub(super) fn absent_peers(&self) -> Vec<Peer> {
        if self.needs_broadcasts() { self.core.lock().absent_peers() } else { Vec::new() }
    }

    /// Returns the absent peers that may still be running and whose address has not refused a dial.
    pub(super) fn silent_peers(&self) -> Vec<Peer> {
        self.core.lock().silent_peers()
    }

    /// True if the absent `peer` counts as dead, so that its data is no longer awaited. See [`Gaps::is_dead`].
    #[cfg(feature = "cache")]
    pub(super) fn is_dead(&self, peer: &Peer) -> bool {
        self.core.lock().is_dead(peer)
    }

    #[cfg(feature = "cache")]
    pub(super) fn dead_peers(&self) -> Vec<Peer> {
        self.core.lock().dead_peers()
    }

    /// True if `peer` is absent and does not count as dead.
    pub(super) fn has_vanished(&self, peer: &Peer) -> bool {
        self.core.lock().has_vanished(peer)
    }

    /// Sets the absent peers that must not be presumed dead, because they may be running across a network split.
    pub(super) fn handle_minority(&self, absent: Vec<Peer>) {
        let mut core = self.core.lock();
        core.handle_minority(absent);
        self.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
    }

    /// Records a batch of broadcasts that `peer` has not confirmed and will not be sent again, for the next report to
    /// that peer.
    pub(super) fn broadcast_abandoned(&self, peer: &Peer, broadcast: &Cast) {
        self.core.lock().handle_abandoned(peer, broadcast.numbered_groups());
    }
}

// The removals that leave a node out.
impl GapTracker {
    /// See [`Gaps::handle_removal`].
    pub(super) fn handle_removal(&self, driver: &Driver, is_meeting: bool) -> Vec<Peer> {
        self.core.lock().handle_removal(is_meeting, driver.now())
    }

    /// See [`Gaps::handle_link_up`].
    pub(super) fn handle_link_up(&self, driver: &Driver, peer: &Peer) {
        self.core.lock().handle_link_up(peer, driver.now());
    }

    /// See [`Gaps::handle_admitted_by`].
    pub(super) fn handle_admitted_by(&self, peer: &Peer) {
        self.core.lock().handle_admitted_by(peer);
    }

    pub(super) fn left_out(&self, driver: &Driver, peer: &Peer) -> LeftOut {
        self.core.lock().left_out(peer, driver.now())
    }

    /// Handles a new peer's account of its removals. If the members may have missed one, tells the extensions and then
    /// the members.
    pub(super) fn handle_left_out(&self, driver: &Driver, peer: &Peer, left_out: LeftOut) {
        // No join completes before that.
        if !driver.node.with_published(|published| published.settled) {
            return;
        }
        let is_minority = driver.majority.minority().is_some();
        if !self.core.lock().handle_left_out(peer, left_out, is_minority, driver.now()) {
            return;
        }
        tracing::info!(
            scope = driver.scope, node = %driver.node.me().node, %peer,
            "this node was presumed dead, and may have missed removals"
        );
        driver.tell_of_missed_removals();
    }
}

// Inputs that have effects.
impl GapTracker {
    /// Gives an input to the state machine and carries out its outputs. The gaps are queued on return.
    pub(super) fn update(&self, driver: &Arc<Driver>, input: impl FnOnce(&mut Gaps, Now)) {
        let (notices, reports) = {
            let mut core = self.core.lock();
            input(&mut core, now(driver));
            self.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
            self.needs_frames.store(core.needs_frames(), Ordering::Release);
            let notices: Vec<Notice> = std::iter::from_fn(|| core.poll_notice()).collect();
            (notices, core.poll_reports())
        };
        for outgoing in reports {
            Self::send_report(driver, outgoing);
        }
        raise_notices(driver, notices);
        if self.is_closed() {
            // The shutdown waits for the confirmations of the last reports.
            driver.pulse.notify_waiters();
        }
    }

    /// Marks as dead the absent peers that refuse dials and that the majority has dropped ([`Gaps::handle_view`]), and
    /// those that `has_ended` selects ([`Gaps::handle_ended`]). If it returns true, call [`GapTracker::tell_of_deaths`]
    /// once no lock is held.
    pub(super) fn confirm_deaths(
        &self,
        driver: &Driver,
        view: &View,
        support: Support,
        has_ended: impl Fn(&Peer) -> bool,
    ) -> bool {
        let mut core = self.core.lock();
        let has_refusals = core.handle_view(view, support, now(driver));
        core.handle_ended(has_ended, now(driver)) || has_refusals
    }

    /// Raises the gaps for the peers that [`GapTracker::confirm_deaths`] has found dead.
    pub(super) fn tell_of_deaths(&self, driver: &Driver) {
        let mut core = self.core.lock();
        let notices = std::iter::from_fn(|| core.poll_notice()).collect();
        drop(core);
        raise_notices(driver, notices);
    }

    /// Notes a control or bulk frame, before the node handles it. The first one proves that `peer` knows of the
    /// session, so members that join later need no gap for its earlier broadcasts.
    pub(super) fn heard_from(&self, driver: &Driver, peer: &Peer) {
        if self.needs_frames.load(Ordering::Acquire) {
            let mut core = self.core.lock();
            core.handle_heard(peer, now(driver));
            self.needs_frames.store(core.needs_frames(), Ordering::Release);
        }
    }

    /// Notes the end of a session, before the node handles it.
    pub(super) fn handle_peer_down(&self, driver: &Arc<Driver>, peer: &Peer) {
        let oldest_pending = driver.registry.oldest_pending();
        self.update(driver, |gaps, now| gaps.handle_peer_down(peer, oldest_pending, now));
    }

    /// Tells a member that has just joined of a possible gap, if some running nodes cannot reach it. `generation` is
    /// the number of its join.
    pub(super) fn tell_new_member(&self, driver: &Driver, group: &Group, generation: u64) {
        let node = match self.core.lock().lost_to_new_members()[..] {
            [] => return,
            [only] => Some(only.node.clone()),
            _ => None,
        };
        let gap = Gap::possible(GapCause::PeerLost, node);
        driver.deliveries.raise_gap(driver, Some(group), gap, generation..generation + 1);
    }

    pub(super) fn handle_timeout(&self, driver: &Arc<Driver>) {
        let is_ready = || driver.node.with_published(|published| published.status == Status::Ready);
        self.update(driver, |gaps, now| gaps.handle_timeout(is_ready(), now));
    }

    /// Handles a peer's report, and raises gaps for the listed broadcasts that this node has not delivered.
    pub(super) fn serve_report(&self, driver: &Arc<Driver>, from: &Peer, request: &Bytes) {
        let report = Report::decode(request);
        let delivered = driver.node.delivered_from(from);
        self.update(driver, |gaps, now| gaps.handle_report(from, report, delivered, now));
    }

    /// Sends a report until the peer confirms it. If the session ends first, the state machine keeps the record
    /// for the next one.
    fn send_report(driver: &Arc<Driver>, Outgoing { to, number, report }: Outgoing) {
        let Some(session) = driver.session(&to) else { return };
        let request = report.encode();
        session.spawn(driver, "gap report", move |driver, session| {
            let request = request.clone();
            async move {
                let call = driver.calls.call_until_answered(&driver, &session.peer, Service::Gaps, request);
                if session.while_open(Lane::Bulk, call).await.is_some() {
                    driver.gaps.update(&driver, |gaps, _| gaps.handle_confirmed(&session.peer, number));
                }
            }
        });
    }

    /// Ends this node's broadcasts and tells every peer which ones it may lack, before the transport shuts down.
    /// A peer that does not get this report raises a possible gap.
    pub(super) async fn send_last_reports(&self, driver: &Arc<Driver>) {
        // A broadcast that is still open counts as missed, so let those in flight finish.
        let mut cutoff = driver.broadcast_cutoff();
        wait_briefly(driver, || driver.unfinished_before(&mut cutoff) == 0).await;
        driver.broadcasts.close_admission(&driver.stats);
        self.closed.store(true, Ordering::Release);
        let unstarted = driver.stats.broadcasts_discarded.get() > 0;
        for session in driver.sessions() {
            let peer = &session.peer;
            driver.node.for_each_unconfirmed(peer, |broadcast| self.broadcast_abandoned(peer, broadcast));
        }
        self.update(driver, |gaps, _| gaps.handle_shutdown(unstarted));
        let responds = |peer: &Peer| driver.node.with_published(|published| published.serves(peer));
        wait_briefly(driver, || !self.core.lock().awaited().any(responds)).await;
    }
}

/// Passes the state machine's gaps to the members. May call subscribers, so the caller must hold no lock.
fn raise_notices(driver: &Driver, notices: Vec<Notice>) {
    for Notice { cause, peer, known, generations } in notices {
        match known {
            Some((group, missed)) => {
                let gap = Gap::known(cause, Some(peer.node), missed);
                driver.deliveries.raise_gap(driver, Some(&group), gap, generations);
            }
            None => {
                let gap = Gap::possible(cause, Some(peer.node));
                driver.deliveries.raise_gap(driver, None, gap, generations);
            }
        }
    }
}

/// Returns the time, and the number of the next join, which separates the current members from later ones.
fn now(driver: &Driver) -> Now {
    Now { time: driver.now(), generation: driver.registry.next_generation() }
}

/// Waits until `done` returns true, for at most [`SHUTDOWN_WAIT`]. Checks it on each [`Driver::pulse`].
async fn wait_briefly(driver: &Driver, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + SHUTDOWN_WAIT;
    while Instant::now() < deadline {
        // Created before the check, so that it sees every later `notify_waiters`.
        let pulse = driver.pulse.notified();
        if done() || timeout_at(deadline, pulse).await.is_err() {
            return;
        }
    }
}
