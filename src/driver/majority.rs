//! Feeds the scope's [`StableView`], and reports when this node loses or regains the majority.
//!
//! Lock order: the event hub, the stable view, the gap state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::events::Event;
use super::readiness::Reason;
use super::session::Session;
use crate::delivery::gaps::Support;
use crate::majority::{Departures, Fate, StableView};
use crate::node::{Published, Settings, Status};
use crate::sync::Mutex;
use crate::transport::Lane;
use crate::types::Peer;
use crate::wire::calls::{Declined, Service};
use crate::wire::capabilities::Capability;

/// The scope's stable view, with flags that keep its lock off the path of a join.
pub(super) struct Majority {
    stable: Mutex<StableView>,
    /// True from a start at which no seed answered, until this node meets another.
    started_alone: AtomicBool,
    /// The time by which nodes that this one does not know have dialled it.
    dialled_by: Mutex<Duration>,
    lost: AtomicBool,
    /// True while some absent peer must not be presumed dead.
    cut_off: AtomicBool,
    /// The number of absences of which the newcomers have been told.
    shared: AtomicU64,
}

impl Majority {
    pub(super) fn new(settings: &Settings) -> Self {
        let stable = Mutex::new(StableView::new(settings.tombstone_ttl));
        Self {
            stable,
            started_alone: AtomicBool::new(false),
            dialled_by: Mutex::default(),
            lost: AtomicBool::new(false),
            cut_off: AtomicBool::new(false),
            shared: AtomicU64::new(0),
        }
    }

    /// Returns the former view members that may still be running.
    #[cfg(feature = "cache")]
    fn absent(&self) -> Vec<Peer> {
        self.stable.lock().absent().map(|(peer, _)| peer.clone()).collect()
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Acquire)
    }

    /// Returns the reason why a node with this view is outside the majority, if it is.
    fn reason(&self, stable: &StableView) -> Option<Reason> {
        if self.started_alone.load(Ordering::Acquire) {
            return Some(Reason::StartedAlone);
        }
        let (present, needed) = stable.minority().filter(|_| stable.was_agreed())?;
        Some(Reason::Minority {
            present,
            needed,
            absent: stable.absent().map(|(peer, _)| peer.clone()).collect(),
        })
    }
}

impl Driver {
    /// Returns the reason why this node is outside the majority, if it is.
    pub(crate) fn minority(&self) -> Option<Reason> {
        self.majority.reason(&self.majority.stable.lock())
    }

    pub(super) fn started_alone(&self) {
        self.majority.started_alone.store(true, Ordering::Release);
    }

    pub(super) fn expect_dials(&self, within: Duration) {
        *self.majority.dialled_by.lock() = self.now().saturating_add(within);
    }

    /// Returns the current view, and this node's side in that view.
    #[cfg(feature = "cache")]
    pub(crate) fn view_and_side(&self) -> (Arc<Published>, crate::majority::Side) {
        let mut stable = self.majority.stable.lock();
        let published = self.follow_view(&mut stable);
        let (minority, absent) = match self.majority.reason(&stable).filter(|_| !self.is_stopped()) {
            Some(Reason::Minority { present, needed, absent }) => (Some((present, needed)), absent),
            other => (other.map(|_| (1, 2)), Vec::new()),
        };
        let (disputed, joined_in_dispute) = (!stable.is_agreed(), self.is_past_waiting());
        let dead = self.gaps.dead_peers();
        (published, crate::majority::Side { disputed, joined_in_dispute, minority, absent, dead })
    }

    /// Gives the stable view the current view, and returns that.
    fn follow_view(&self, stable: &mut StableView) -> Arc<Published> {
        let published = self.node.published();
        let view: BTreeSet<Peer> = published.view.peers().cloned().collect();
        // A goodbye precedes the view change.
        let mut members = view.clone();
        stable.with_fate(Fate::Ended).for_each(|peer| _ = members.remove(peer));
        let (agreed, is_past_waiting) = (self.status_of(&published) == Status::Ready, self.is_past_waiting());
        stable.handle_agreement(agreed, is_past_waiting);
        stable.handle_deaths(self.gaps.dead_peers());
        stable.handle_members(&view, &members, self.now());
        if view.len() > 1 {
            self.majority.started_alone.store(false, Ordering::Release);
        }
        published
    }

    /// Returns `true` if a seed or a former member of the view may still be running, and has not been given up,
    /// or if a cluster may be about to dial this node.
    #[cfg(feature = "cache")]
    pub(crate) fn misses_nodes(&self) -> bool {
        let published = self.follow_view(&mut self.majority.stable.lock());
        let has_joined = published.view.len() > 1 && self.status_of(&published) == Status::Ready;
        (!has_joined && self.now() < *self.majority.dialled_by.lock())
            || self.majority.started_alone.load(Ordering::Acquire)
            || self.majority.absent().iter().any(|peer| !self.gaps.is_dead(peer))
    }

    /// Gives the stable view an input and then the current view, and reports a change of sides.
    pub(super) fn update_majority(&self, input: impl FnOnce(&mut StableView)) {
        let mut change = None;
        let mut has_deaths = false;
        self.events.publish_all(|| {
            let mut stable = self.majority.stable.lock();
            input(&mut stable);
            let published = self.follow_view(&mut stable);
            // A node that stops loses all its peers.
            let reason = self.majority.reason(&stable).filter(|_| !self.is_stopped());
            let lost = reason.is_some();
            let support = Support { is_agreed: stable.is_agreed(), is_majority: !lost };
            has_deaths = self.confirm_refusals(&published.view, support);
            // The nodes disagree for as long as one of them reaches an absent peer.
            let may_run = |peer: &&Peer| lost || (!stable.is_agreed() && self.gaps.has_vanished(peer));
            let absent: Vec<Peer> = stable.absent().map(|(peer, _)| peer).filter(may_run).cloned().collect();
            self.majority.cut_off.store(!absent.is_empty(), Ordering::Release);
            self.gaps.handle_minority(absent.clone());
            let changed = self.majority.lost.swap(lost, Ordering::AcqRel) != lost && !self.is_stopped();
            change = changed.then_some(reason);
            changed.then_some(if lost { Event::MajorityLost { absent } } else { Event::MajorityRegained })
        });
        let (scope, node) = (&self.scope, &self.node.me().node);
        match &change {
            // The transport has warned, with the seeds.
            Some(Some(Reason::StartedAlone)) | None => {}
            Some(Some(reason)) => tracing::warn!(scope, %node, %reason, "possible network split"),
            Some(None) => tracing::info!(scope, %node, "this node is in the majority again"),
        }
        if has_deaths {
            self.tell_of_deaths();
        }
        if change.is_some() || has_deaths {
            self.extensions().for_each(|extension| extension.view_changed(self));
        }
    }

    /// Tells the newcomers of new absences. Gives up the peers that the majority has missed for long enough, and those
    /// that a minority has replaced.
    pub(super) fn majority_timers(self: &Arc<Self>) {
        let (now, absences) = (self.now(), self.majority.stable.lock().absence_count());
        if self.majority.shared.swap(absences, Ordering::Relaxed) != absences {
            let is_newcomer =
                |session: &&Arc<Session>| self.majority.stable.lock().is_newcomer(&session.peer);
            self.sessions()
                .iter()
                .filter(is_newcomer)
                .for_each(|session| self.share_departures(session, &[]));
        }
        if self.majority.stable.lock().next_wake().is_some_and(|due| due <= now) {
            let lacks_nominations = |session: &Arc<Session>| {
                session.capabilities().is_some_and(|theirs| !theirs.has(Capability::CacheSplits))
            };
            let all_nominate = !self.sessions().iter().any(lacks_nominations);
            self.give_up(|stable| {
                let (is_agreed, has_majority) = (stable.is_agreed(), stable.has_majority());
                if has_majority && all_nominate {
                    let has_nominated = stable.nominate_overdue(self.node.me(), |_| is_agreed, now);
                    return (has_nominated, stable.give_up_nominated(self.node.me()));
                }
                let replaced = stable.is_replaced(now);
                (false, stable.handle_timeout(|_| is_agreed && (has_majority || replaced), now))
            });
        }
    }

    /// Makes this side the majority, in the scope and in every cache.
    pub(crate) fn accept_loss(self: &Arc<Self>) {
        self.majority.started_alone.store(false, Ordering::Release);
        self.give_up(|stable| (false, stable.give_up_absent()));
        self.extensions().for_each(|extension| extension.accept_loss(self));
    }

    /// Applies an input that returns whether it has nominated a peer, and those that it has given up. Tells the others.
    fn give_up(self: &Arc<Self>, input: impl FnOnce(&mut StableView) -> (bool, Vec<Peer>)) {
        let (mut has_nominated, mut given_up) = (false, Vec::new());
        self.update_majority(|stable| (has_nominated, given_up) = input(stable));
        for session in self.sessions().iter().filter(|_| has_nominated || !given_up.is_empty()) {
            self.share_departures(session, &given_up);
        }
    }

    /// Tells a peer of the absent nodes, and of those that have just been `given_up`.
    pub(super) fn share_departures(self: &Arc<Self>, session: &Arc<Session>, given_up: &[Peer]) {
        let departures =
            self.majority.stable.lock().departures(&session.peer, |peer| given_up.contains(peer));
        self.send_departures(session, departures);
    }

    fn send_departures(self: &Arc<Self>, session: &Arc<Session>, departures: Option<Departures>) {
        let understood = session.capabilities().is_some_and(|theirs| theirs.has(Capability::CacheSplits));
        let Some(Ok(request)) = departures.filter(|_| understood).as_ref().map(postcard::to_allocvec) else {
            return;
        };
        let request = Bytes::from(request);
        session.spawn(self, "departures", move |driver, session| {
            let request = request.clone();
            async move {
                let call = driver.call_until_answered(&session.peer, Service::Departures, request);
                session.while_open(Lane::Bulk, call).await;
            }
        });
    }

    pub(super) fn serve_departures(
        self: &Arc<Self>,
        from: &Peer,
        request: &Bytes,
    ) -> Result<Bytes, Declined> {
        let departures: Departures = postcard::from_bytes(request).map_err(|_| Declined::Malformed)?;
        let answer = self.majority.stable.lock().answer(from, &departures);
        if let Some(session) = self.session(from) {
            self.send_departures(&session, answer);
        }
        self.give_up(|stable| {
            let has_nominated = stable.handle_departures(self.node.me(), from, departures, self.now());
            (has_nominated, stable.give_up_nominated(self.node.me()))
        });
        Ok(Bytes::new())
    }
}
