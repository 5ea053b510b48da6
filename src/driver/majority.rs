//! Feeds the scope's [`StableView`], and reports when this node loses or regains the majority.
//!
//! Lock order: the event hub, the stable view, the gap state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::events::Event;
use super::readiness::Reason;
use super::session::Session;
use crate::delivery::gaps::Support;
use crate::majority::{Ballot, Departures, Fate, Observation, StableView, Voting};
use crate::node::{Published, Settings, Status};
use crate::sync::Mutex;
use crate::transport::Lane;
use crate::types::{NodeId, Peer};
use crate::view::Standing;
use crate::wire::calls::{Declined, Service};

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
    /// True if the stable view has had an input since the last timer. A getter's input may have consumed a timeout.
    is_unreported: AtomicBool,
}

impl Majority {
    pub(super) fn new(me: Peer, settings: &Settings) -> Self {
        let stable = Mutex::new(StableView::new(me, settings.tombstone_ttl, true));
        Self {
            stable,
            started_alone: AtomicBool::new(false),
            dialled_by: Mutex::default(),
            lost: AtomicBool::new(false),
            cut_off: AtomicBool::new(false),
            is_unreported: AtomicBool::new(false),
        }
    }

    /// Returns the former view members that may still be running.
    #[cfg(feature = "cache")]
    fn absent(&self) -> Vec<Peer> {
        self.stable.lock().absent().map(|(peer, _)| peer.clone()).collect()
    }

    pub(super) fn link_down(&self, peer: &Peer) {
        self.stable.lock().handle_link_down(peer);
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
        let is_alone = view.len() <= 1;
        // A goodbye precedes the view change.
        let ended: BTreeSet<&Peer> = stable.with_fate(Fate::Ended).collect();
        let members: BTreeMap<Peer, Voting> = view
            .iter()
            .filter(|peer| !ended.contains(peer))
            .map(|peer| (peer.clone(), self.voting(peer)))
            .collect();
        let is_draining = |peer: &&Peer| {
            published.view.standing(peer) == Some(Standing::Draining)
                || (published.draining && *peer == self.node.me())
        };
        let seen = Observation {
            draining: members.keys().filter(is_draining).cloned().collect(),
            view,
            members,
            is_agreed: self.status_of(&published) == Status::Ready,
            joined_in_dispute: self.is_past_waiting(),
        };
        if stable.handle_observation(seen, self.now()) {
            self.majority.is_unreported.store(true, Ordering::Release);
        }
        if !is_alone {
            self.majority.started_alone.store(false, Ordering::Release);
        }
        published
    }

    fn voting(&self, peer: &Peer) -> Voting {
        Voting::of(self.session(peer).and_then(|session| session.capabilities()))
    }

    /// Returns the nodes whose votes a drain waits for, because they would lose the majority with this node.
    pub(crate) fn awaited_voters(&self) -> Vec<NodeId> {
        let mut stable = self.majority.stable.lock();
        let published = self.follow_view(&mut stable);
        if !stable.delays_drain() {
            return Vec::new();
        }
        published.view.peers().filter(|peer| *peer != self.node.me()).map(|peer| peer.node.clone()).collect()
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
        let mut audience = None;
        let mut is_provisional = false;
        self.events.publish_all(|| {
            let mut stable = self.majority.stable.lock();
            input(&mut stable);
            let published = self.follow_view(&mut stable);
            audience = stable.poll_audience();
            is_provisional = stable.is_provisional();
            // A node that stops loses all its peers.
            let reason = self.majority.reason(&stable).filter(|_| !self.is_stopped());
            let lost = reason.is_some();
            let support = Support { is_agreed: stable.is_agreed(), is_majority: !lost };
            // The session with a later incarnation raises a gap of its own.
            let has_ended = |peer: &Peer| {
                stable.in_view(&peer.node).is_none()
                    && stable.with_fate(Fate::Ended).any(|ended| ended == peer)
            };
            has_deaths = self.confirm_deaths(&published.view, support, has_ended);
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
            Some(None) if is_provisional => tracing::warn!(
                scope,
                %node,
                "the absent nodes have been replaced; continuing without them, and without the data that only they had"
            ),
            Some(None) => tracing::info!(scope, %node, "this node is in the majority again"),
        }
        if let Some(audience) = audience {
            for session in self.sessions().iter().filter(|session| audience.includes(&session.peer)) {
                session.departures_due.notify_one();
            }
            // A drain may be waiting for new voters.
            self.pulse.notify_waiters();
        }
        if has_deaths {
            self.tell_of_deaths();
        }
        if change.is_some() || has_deaths {
            self.extensions().for_each(|extension| extension.view_changed(self));
        }
    }

    /// Acts on a timeout of the stable view, and on what a getter has changed by giving it the current view.
    pub(super) fn majority_timers(&self) {
        let is_due = self.majority.stable.lock().poll_timeout().is_some_and(|due| due <= self.now());
        if self.majority.is_unreported.swap(false, Ordering::AcqRel) || is_due {
            self.update_majority(|_| {});
        }
    }

    /// Makes this side the majority, in the scope and in every cache.
    pub(crate) fn accept_loss(&self) {
        self.majority.started_alone.store(false, Ordering::Release);
        self.update_majority(|stable| stable.accept_loss(self.now()));
        self.extensions().for_each(|extension| extension.accept_loss(self));
    }

    /// Returns the call that tells `peer` of this node's departures and ballot, unless it reads or needs neither.
    fn departures_call(&self, peer: &Peer) -> Option<(Service, Bytes)> {
        let voting = self.voting(peer);
        let stable = self.majority.stable.lock();
        let departures = stable.departures(peer, |_| false);
        let (service, request) = match voting {
            Voting::Ballots => {
                (Service::Ballot, postcard::to_allocvec(&(departures, stable.ballot(self.now()))))
            }
            Voting::Nominations if departures != Departures::default() => {
                (Service::Departures, postcard::to_allocvec(&departures))
            }
            Voting::Nominations | Voting::Silent | Voting::Unknown => return None,
        };
        Some((service, request.ok()?.into()))
    }

    pub(super) fn serve_departures(&self, from: &Peer, request: &Bytes) -> Result<Bytes, Declined> {
        let departures: Departures = postcard::from_bytes(request).map_err(|_| Declined::Malformed)?;
        self.update_majority(|stable| stable.handle_message(from, departures, None, self.now()));
        Ok(Bytes::new())
    }

    pub(super) fn serve_ballot(&self, from: &Peer, request: &Bytes) -> Result<Bytes, Declined> {
        let (departures, ballot): (Departures, Ballot) =
            postcard::from_bytes(request).map_err(|_| Declined::Malformed)?;
        self.update_majority(|stable| stable.handle_message(from, departures, Some(ballot), self.now()));
        Ok(Bytes::new())
    }
}

/// Sends this node's departures and ballot whenever they are due. One call at a time keeps them in order.
pub(super) async fn share_departures(driver: Arc<Driver>, session: Arc<Session>) {
    loop {
        session.departures_due.notified().await;
        if let Some((service, request)) = driver.departures_call(&session.peer) {
            let call = driver.call_until_answered(&session.peer, service, request);
            session.while_open(Lane::Bulk, call).await;
        }
    }
}
