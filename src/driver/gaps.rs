//! Feeds the gap state machine ([`Gaps`]), sends its reports and passes its gaps to the members.
//!
//! The state machine's lock comes after the relay's, and no other lock is taken under it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::Driver;
use crate::delivery::gaps::{Gaps, Limits, Notice, Now, Outgoing, Report, Support};
use crate::delivery::{Gap, GapCause};
use crate::node::message::Cast;
use crate::node::{Settings, Status};
use crate::sync::Mutex;
use crate::transport::Lane;
use crate::types::{Group, Peer};
use crate::view::{Standing, View};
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
        let core = Mutex::new(Gaps::new(settings, Limits::for_frames(max_frame)));
        let (needs_frames, closed) = Default::default();
        Self { core, needs_broadcasts: AtomicBool::new(true), needs_frames, closed }
    }

    /// Returns true if the last reports may not cover a broadcast that has just started.
    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Called under the relay's lock, which orders the broadcast with the start and the end of each session.
    pub(super) fn needs_broadcasts(&self) -> bool {
        self.needs_broadcasts.load(Ordering::Acquire)
    }

    pub(super) fn broadcast_accepted(&self, group: &Group) {
        let mut core = self.core.lock();
        core.handle_broadcast(group);
        self.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
    }

    pub(super) fn absent_peers(&self) -> Vec<Peer> {
        if self.needs_broadcasts() { self.core.lock().absent_peers() } else { Vec::new() }
    }

    pub(super) fn silent_peers(&self) -> Vec<Peer> {
        self.core.lock().silent_peers()
    }

    /// See [`Gaps::is_dead`].
    #[cfg(feature = "cache")]
    pub(super) fn is_dead(&self, peer: &Peer) -> bool {
        self.core.lock().is_dead(peer)
    }

    #[cfg(feature = "cache")]
    pub(super) fn dead_peers(&self) -> Vec<Peer> {
        self.core.lock().dead_peers()
    }

    pub(super) fn has_vanished(&self, peer: &Peer) -> bool {
        self.core.lock().has_vanished(peer)
    }

    pub(super) fn handle_minority(&self, absent: Vec<Peer>) {
        let mut core = self.core.lock();
        core.handle_minority(absent);
        self.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
    }

    pub(super) fn broadcast_abandoned(&self, peer: &Peer, cast: &Cast) {
        self.core.lock().handle_abandoned(peer, cast.numbered_groups());
    }
}

impl Driver {
    /// Gives an input to the state machine and carries out its outputs. The gaps are queued on return.
    pub(super) fn update_gaps(self: &Arc<Self>, input: impl FnOnce(&mut Gaps, Now)) {
        let (notices, reports) = {
            let mut core = self.gaps.core.lock();
            input(&mut core, self.gaps_now());
            self.gaps.needs_broadcasts.store(core.needs_broadcasts(), Ordering::Release);
            self.gaps.needs_frames.store(core.needs_frames(), Ordering::Release);
            (std::iter::from_fn(|| core.poll_notice()).collect::<Vec<_>>(), core.poll_reports())
        };
        for outgoing in reports {
            self.send_report(outgoing);
        }
        self.raise_notices(notices);
    }

    /// See [`Gaps::handle_view`] and [`Gaps::handle_ended`]. If it returns true, call [`Driver::tell_of_deaths`] once no
    /// lock is held.
    pub(super) fn confirm_deaths(
        &self,
        view: &View,
        support: Support,
        has_ended: impl Fn(&Peer) -> bool,
    ) -> bool {
        let mut core = self.gaps.core.lock();
        let has_refusals = core.handle_view(view, support, self.gaps_now());
        core.handle_ended(has_ended, self.gaps_now()) || has_refusals
    }

    pub(super) fn tell_of_deaths(&self) {
        let mut core = self.gaps.core.lock();
        let notices = std::iter::from_fn(|| core.poll_notice()).collect();
        drop(core);
        self.raise_notices(notices);
    }

    fn raise_notices(&self, notices: Vec<Notice>) {
        for Notice { cause, peer, known, generations } in notices {
            match known {
                Some((group, missed)) => {
                    self.raise_gap(Some(&group), Gap::known(cause, Some(peer.node), missed), generations);
                }
                None => self.raise_gap(None, Gap::possible(cause, Some(peer.node)), generations),
            }
        }
    }

    fn gaps_now(&self) -> Now {
        Now { time: self.now(), generation: self.registry.next_generation() }
    }

    /// Notes a control or bulk frame, before the node handles it.
    pub(super) fn heard_from(&self, peer: &Peer) {
        if self.gaps.needs_frames.load(Ordering::Acquire) {
            let mut core = self.gaps.core.lock();
            core.handle_heard(peer, self.gaps_now());
            self.gaps.needs_frames.store(core.needs_frames(), Ordering::Release);
        }
    }

    /// Notes the end of a session, before the node handles it.
    pub(super) fn lost_session(self: &Arc<Self>, peer: &Peer) {
        // A link that fails is suspect before it is down.
        let drained = self.node.with_published(|published| {
            published.serves(peer) && published.view.standing(peer) == Some(Standing::Draining)
        });
        let says_goodbye = self.gaps.core.lock().sends_reports(peer);
        if drained && !says_goodbye {
            self.update_majority(|stable| stable.handle_goodbye(peer, self.now()));
        }
        let oldest_pending = self.registry.oldest_pending();
        self.update_gaps(|gaps, now| {
            if drained {
                gaps.handle_drained_exit(peer);
            }
            gaps.handle_peer_down(peer, oldest_pending, now);
        });
    }

    /// Tells a member that has just joined if the broadcasts of running nodes cannot reach it.
    pub(crate) fn tell_if_cut_off(&self, group: &Group, generation: u64) {
        if !self.majority.is_cut_off() {
            return;
        }
        let node = match self.gaps.core.lock().lost_to_new_members()[..] {
            [] => return,
            [only] => Some(only.node.clone()),
            _ => None,
        };
        self.raise_gap(Some(group), Gap::possible(GapCause::PeerLost, node), generation..generation + 1);
    }

    pub(super) fn gap_timers(self: &Arc<Self>) {
        let is_ready = || self.node.with_published(|published| published.status == Status::Ready);
        self.update_gaps(|gaps, now| gaps.handle_timeout(is_ready(), now));
    }

    pub(super) fn serve_gap_report(self: &Arc<Self>, from: &Peer, request: &Bytes) {
        let report = Report::decode(request);
        let delivered = self.node.delivered_from(from);
        self.update_gaps(|gaps, now| gaps.handle_report(from, report, delivered, now));
    }

    /// If the session ends first, the state machine keeps the record for the next one.
    fn send_report(self: &Arc<Self>, Outgoing { to, number, report }: Outgoing) {
        let Some(session) = self.session(&to) else { return };
        let request = report.encode();
        session.spawn(self, "gap report", move |driver, session| {
            let request = request.clone();
            async move {
                let call = driver.call_until_answered(&session.peer, Service::Gaps, request);
                if session.while_open(Lane::Bulk, call).await.is_some() {
                    driver.update_gaps(|gaps, _| gaps.handle_confirmed(&session.peer, number));
                }
            }
        });
    }

    /// Ends this node's broadcasts and tells every peer which ones it may lack, before the transport shuts down.
    /// A peer that does not get this report raises a possible gap.
    pub(super) async fn send_last_reports(self: &Arc<Self>) {
        // A broadcast that is still open counts as missed, so let those in flight finish.
        let mut barrier = self.broadcast_barrier();
        wait_briefly(|| self.unfinished_before(&mut barrier) == 0).await;
        self.close_admission();
        self.gaps.closed.store(true, Ordering::Release);
        let unstarted = self.stats.broadcasts_discarded.get() > 0;
        for session in self.sessions() {
            let peer = &session.peer;
            self.node.for_each_unconfirmed(peer, |cast| self.gaps.broadcast_abandoned(peer, cast));
        }
        self.update_gaps(|gaps, _| gaps.handle_shutdown(unstarted));
        let responds = |peer: &Peer| self.node.with_published(|published| published.serves(peer));
        wait_briefly(|| !self.gaps.core.lock().awaited().any(responds)).await;
    }
}

/// Polls `done` every millisecond, for at most [`SHUTDOWN_WAIT`].
async fn wait_briefly(mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + SHUTDOWN_WAIT;
    while !done() && Instant::now() < deadline {
        sleep(Duration::from_millis(1)).await;
    }
}
