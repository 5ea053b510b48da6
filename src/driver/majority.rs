//! Feeds the scope's [`StableView`], and reports when this node loses or regains the majority.
//!
//! Lock order: the event hub, the stable view, the gap state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;

use super::Driver;
use super::events::Event;
use super::readiness::Reason;
use super::session::Session;
use crate::delivery::gaps::Support;
use crate::majority::{Audience, Ballot, Departures, Fate, Mandate, Observation, Shortfall, StableView};
use crate::node::{Published, Settings, Status};
use crate::runtime::sync::Mutex;
use crate::transport::Lane;
use crate::types::{NodeId, Peer, VecSet};
use crate::view::Standing;
use crate::wire::calls::{Declined, Service};

/// The scope's stable view, with flags that keep its lock off the path of a join.
pub(crate) struct Majority {
    stable: Mutex<StableView>,
    /// True from a start at which no seed answered, until this node meets another.
    started_alone: AtomicBool,
    /// The time until which a running cluster that this node does not know may still dial it.
    dialled_by: Mutex<Duration>,
    /// True if this node was outside the majority at the last [`Majority::update`].
    lost: AtomicBool,
    /// The mandate at the last [`Majority::update`].
    reported_mandate: Mutex<Mandate>,
    /// True while some absent peer must not be presumed dead.
    cut_off: AtomicBool,
    /// True if the stable view has had an input since the last timer tick. Getters such as [`Majority::awaited_voters`]
    /// give it the current view without reporting the result, so the next tick must do that.
    is_unreported: AtomicBool,
}

/// A change of this node's side of a split.
enum SideChange {
    Lost {
        reason: Reason,
        absent: Vec<Peer>,
    },
    /// `is_provisional` is true if this side continues only because new nodes have replaced the absent ones, which may
    /// still return. See [`StableView::is_provisional`].
    Regained {
        is_provisional: bool,
    },
}

impl SideChange {
    fn event(&self) -> Event {
        match self {
            Self::Lost { absent, .. } => Event::MajorityLost { absent: absent.clone() },
            Self::Regained { .. } => Event::MajorityRegained,
        }
    }

    fn log(&self, driver: &Driver) {
        let (scope, node) = (driver.scope.as_str(), &driver.node.me().node);
        match self {
            // The transport warns of the silent seeds, and names them.
            Self::Lost { reason: Reason::StartedAlone, .. } => {}
            // The reason's text suggests `accept_loss`, which is harmful in a short outage. The reminders have it.
            Self::Lost { absent, .. } => {
                let absent: Vec<&str> = absent.iter().map(|peer| peer.node.as_str()).collect();
                tracing::warn!(scope, %node, ?absent, "possible network split: this node has lost the majority");
            }
            Self::Regained { is_provisional: true } if !driver.config.accept_replacements => tracing::warn!(
                scope,
                %node,
                "new nodes have taken the place of the absent ones; caches, histories and actors still wait for those, or \
                 for Muster::accept_loss"
            ),
            Self::Regained { is_provisional: true } => tracing::warn!(
                scope,
                %node,
                "the absent nodes have been replaced; continuing without them, and without the data that only they had"
            ),
            Self::Regained { is_provisional: false } => {
                tracing::info!(scope, %node, "this node is in the majority again");
            }
        }
    }
}

/// The effects of an input, which are carried out once the locks are released.
#[derive(Default)]
struct Effects {
    change: Option<SideChange>,
    /// The peers that need this node's departures and ballot.
    audience: Option<Audience>,
    /// True if a peer is newly presumed dead, so that the members must be told of a gap.
    has_deaths: bool,
    has_new_mandate: bool,
}

impl Effects {
    fn carry_out(self, driver: &Driver) {
        if let Some(change) = &self.change {
            change.log(driver);
        }
        if let Some(audience) = self.audience {
            for session in &driver.sessions() {
                if audience.includes(&session.peer) {
                    session.schedule_departures();
                }
            }
            // A drain may be waiting for new voters.
            driver.pulse.notify_waiters();
        }
        if self.has_deaths {
            driver.gaps.tell_of_deaths(driver);
        }
        if self.change.is_some() || self.has_deaths || self.has_new_mandate {
            for extension in driver.extensions() {
                extension.view_changed(driver);
            }
        }
    }
}

impl Majority {
    pub(super) fn new(me: Peer, settings: &Settings) -> Self {
        let stable = Mutex::new(StableView::of_scope(me, settings.tombstone_ttl));
        Self {
            stable,
            started_alone: AtomicBool::new(false),
            dialled_by: Mutex::default(),
            lost: AtomicBool::new(false),
            reported_mandate: Mutex::default(),
            cut_off: AtomicBool::new(false),
            is_unreported: AtomicBool::new(false),
        }
    }

    /// Returns the former view members that may still be running.
    pub(crate) fn absent(&self) -> Vec<Peer> {
        self.stable.lock().absent().map(|(peer, _)| peer.clone()).collect()
    }

    /// Tells the stable view that the session with `peer` has ended. The peer sends its departures and ballot again in
    /// the next one.
    pub(super) fn link_down(&self, peer: &Peer) {
        self.stable.lock().handle_link_down(peer);
    }

    /// True while some absent peer may be running across a split, so that a new member may miss its broadcasts.
    pub(super) fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Acquire)
    }

    /// Returns the reason why a node with this view is outside the majority, if it is.
    fn reason(&self, stable: &StableView) -> Option<Reason> {
        if self.started_alone.load(Ordering::Acquire) {
            return Some(Reason::StartedAlone);
        }
        let Shortfall { present, needed } = stable.minority()?;
        if !stable.was_agreed() {
            return None;
        }
        Some(Reason::Minority {
            present,
            needed,
            absent: stable.absent().map(|(peer, _)| peer.clone()).collect(),
        })
    }

    /// Returns the reason why this node is outside the majority, if it is.
    pub(crate) fn minority(&self) -> Option<Reason> {
        self.reason(&self.stable.lock())
    }

    /// True if this node is outside the majority in the current view, even if that change has not been reported yet.
    #[cfg(feature = "presence")]
    pub(super) fn is_minority_now(&self, driver: &Driver) -> bool {
        let mut stable = self.stable.lock();
        self.follow_view(driver, &mut stable);
        self.reason(&stable).is_some()
    }

    /// Like [`Majority::reason`], but `None` for a node that is stopping: it loses all its peers, which is no split.
    fn reason_while_running(&self, driver: &Driver, stable: &StableView) -> Option<Reason> {
        let reason = self.reason(stable)?;
        if driver.is_stopped() { None } else { Some(reason) }
    }

    /// Notes that no seed answered at the start. The node is then outside the majority until it meets another.
    pub(super) fn set_started_alone(&self) {
        self.started_alone.store(true, Ordering::Release);
    }

    /// Notes that nodes which knew an earlier process at this address may dial it until `time`.
    pub(super) fn expect_dials_until(&self, time: Duration) {
        *self.dialled_by.lock() = time;
    }

    /// Returns the current view, and this node's side in that view.
    #[cfg(feature = "cache")]
    pub(super) fn view_and_side(&self, driver: &Driver) -> (Arc<Published>, crate::majority::Side) {
        let mut stable = self.stable.lock();
        let published = self.follow_view(driver, &mut stable);
        let (minority, absent) = match self.reason_while_running(driver, &stable) {
            Some(Reason::Minority { present, needed, absent }) => {
                (Some(Shortfall { present, needed }), absent)
            }
            Some(_) => (Some(Shortfall::UNKNOWN_VOTERS), Vec::new()),
            None => (None, Vec::new()),
        };
        let disputed = !stable.is_agreed();
        let joined_in_dispute = driver.readiness.is_past_waiting();
        let dead = driver.gaps.dead_peers();
        (
            published,
            crate::majority::Side {
                disputed,
                joined_in_dispute,
                minority,
                absent,
                dead,
                mandate: stable.mandate(),
                replaced: stable.replaced_voters(),
            },
        )
    }

    /// Passes the node's current view to the stable view, and returns the snapshot that it was read from.
    fn follow_view(&self, driver: &Driver, stable: &mut StableView) -> Arc<Published> {
        let published = driver.node.published();
        let view: VecSet<Peer> = published.view.peers().cloned().collect();
        let is_alone = view.len() <= 1;
        // A peer announces its shutdown before it leaves the view, and has no vote from then on.
        let ended: VecSet<&Peer> = stable.with_fate(Fate::Ended).collect();
        let members: VecSet<Peer> = view.iter().filter(|peer| !ended.contains(peer)).cloned().collect();
        let is_draining = |peer: &&Peer| {
            published.view.standing(peer) == Some(Standing::Draining)
                || (published.draining && *peer == driver.node.me())
        };
        let seen = Observation {
            draining: members.iter().filter(is_draining).cloned().collect(),
            view,
            members,
            is_agreed: driver.readiness.status_of(&published) == Status::Ready,
            joined_in_dispute: driver.readiness.is_past_waiting(),
        };
        if stable.handle_observation(seen, driver.now()) {
            self.is_unreported.store(true, Ordering::Release);
        }
        if !is_alone {
            self.started_alone.store(false, Ordering::Release);
        }
        published
    }

    /// Returns the nodes that a peer may be reaching although this one does not, while the nodes disagree about the
    /// view: the voters, and the nodes that were given up without a sign of their death.
    pub(super) fn disputed_nodes(&self, driver: &Driver) -> Vec<NodeId> {
        let mut stable = self.stable.lock();
        self.follow_view(driver, &mut stable);
        if stable.is_agreed() {
            return Vec::new();
        }
        let given_up = stable.with_fate(Fate::GivenUp).filter(|peer| driver.gaps.has_vanished(peer));
        let voters = stable.missing_voters();
        let outside = given_up.chain(&voters).filter(|peer| stable.in_view(&peer.node).is_none());
        outside.map(|peer| peer.node.clone()).collect()
    }

    /// See [`StableView::knows_cluster`].
    pub(super) fn knows_cluster(&self) -> bool {
        self.stable.lock().knows_cluster()
    }

    /// See [`StableView::awaits_own_vote`].
    pub(crate) fn awaits_own_vote(&self) -> bool {
        self.stable.lock().awaits_own_vote()
    }

    /// Returns the nodes whose votes a drain waits for, because they would lose the majority if this node left now.
    pub(super) fn awaited_voters(&self, driver: &Driver) -> Vec<NodeId> {
        let mut stable = self.stable.lock();
        let published = self.follow_view(driver, &mut stable);
        if !stable.delays_drain() {
            return Vec::new();
        }
        published
            .view
            .peers()
            .filter(|peer| *peer != driver.node.me())
            .map(|peer| peer.node.clone())
            .collect()
    }

    /// Returns `true` if a seed or a former member of the view may still be running, and has not been given up,
    /// or if a cluster may be about to dial this node.
    #[cfg(feature = "cache")]
    pub(super) fn misses_nodes(&self, driver: &Driver) -> bool {
        let published = self.follow_view(driver, &mut self.stable.lock());
        let has_joined = published.view.len() > 1 && driver.readiness.status_of(&published) == Status::Ready;
        (!has_joined && driver.now() < *self.dialled_by.lock())
            || self.started_alone.load(Ordering::Acquire)
            || self.absent().iter().any(|peer| !driver.gaps.is_dead(peer))
    }

    /// Gives the stable view the current view, and reports a change of sides.
    pub(super) fn refresh(&self, driver: &Driver) {
        self.update(driver, |_| {});
    }

    /// Makes the next timer tick call [`Majority::refresh`].
    pub(super) fn refresh_soon(&self) {
        self.is_unreported.store(true, Ordering::Release);
    }

    /// Notes that `peer` has shut down in order.
    pub(super) fn handle_goodbye(&self, driver: &Driver, peer: &Peer) {
        self.update(driver, |stable| stable.handle_goodbye(peer, driver.now()));
    }

    /// Gives the stable view an input and then the current view, and reports a change of sides.
    fn update(&self, driver: &Driver, input: impl FnOnce(&mut StableView)) {
        let mut effects = Effects::default();
        // Under the event hub's lock, so that the events keep the order of the changes.
        driver.events.publish_all(|| {
            let mut stable = self.stable.lock();
            input(&mut stable);
            effects = self.decide_side(driver, &mut stable);
            effects.change.as_ref().map(SideChange::event)
        });
        effects.carry_out(driver);
    }

    /// Decides this node's side in the current view, and tells the gap tracker which absent peers may be running.
    fn decide_side(&self, driver: &Driver, stable: &mut StableView) -> Effects {
        let published = self.follow_view(driver, stable);
        let audience = stable.poll_audience();
        let is_provisional = stable.is_provisional();
        let reason = self.reason_while_running(driver, stable);
        let is_lost = reason.is_some();

        let support = Support { is_agreed: stable.is_agreed(), is_majority: !is_lost };
        // A node that has restarted is left out, because the session with its new incarnation raises a gap.
        let has_ended = |peer: &Peer| {
            stable.in_view(&peer.node).is_none() && stable.with_fate(Fate::Ended).any(|ended| ended == peer)
        };
        let has_deaths = driver.gaps.confirm_deaths(driver, &published.view, support, has_ended);

        // The nodes disagree for as long as one of them reaches an absent peer.
        let may_run = |peer: &&Peer| is_lost || (!stable.is_agreed() && driver.gaps.has_vanished(peer));
        let absent: Vec<Peer> = stable.absent().map(|(peer, _)| peer).filter(may_run).cloned().collect();
        // A peer may also reach a node that this one has given up, or has never met.
        let mut running = driver.readiness.unreached();
        if driver.readiness.misses_cluster(driver.now()) {
            running.extend(stable.missing_voters());
        }
        running.retain(|peer| stable.in_view(&peer.node).is_none() && !has_ended(peer));
        running.extend(absent.iter().cloned());
        self.cut_off.store(!running.is_empty(), Ordering::Release);
        driver.gaps.handle_minority(running.into_iter().collect());

        let was_lost = self.lost.swap(is_lost, Ordering::AcqRel);
        let mut change = None;
        if is_lost != was_lost && !driver.is_stopped() {
            change = Some(match reason {
                Some(reason) => SideChange::Lost { reason, absent },
                None => SideChange::Regained { is_provisional },
            });
        }
        let mandate = stable.mandate();
        let has_new_mandate = std::mem::replace(&mut *self.reported_mandate.lock(), mandate) != mandate;
        Effects { change, audience, has_deaths, has_new_mandate }
    }

    /// Decides this node's side again if a timer of the stable view is due, or if the result of an input has not been
    /// reported yet.
    pub(super) fn handle_timeout(&self, driver: &Driver) {
        let is_due = self.stable.lock().poll_timeout().is_some_and(|due| due <= driver.now());
        if self.is_unreported.swap(false, Ordering::AcqRel) || is_due {
            self.refresh(driver);
        }
    }

    /// Makes this side the majority of the scope, because the operator has declared that the absent nodes will not
    /// return.
    pub(super) fn accept_loss(&self, driver: &Driver) {
        self.started_alone.store(false, Ordering::Release);
        self.update(driver, |stable| stable.accept_loss(driver.now()));
    }

    /// Returns the request that tells `peer` of this node's departures and ballot.
    fn ballot_request(&self, driver: &Driver, peer: &Peer) -> Bytes {
        let stable = self.stable.lock();
        // A new node's caches compare them with the nodes that they have known.
        let replaced = stable.replaced_voters();
        let message = (stable.departures(peer, |gone| replaced.contains(gone)), stable.ballot(driver.now()));
        // Encoding these types into a vector cannot fail.
        postcard::to_allocvec(&message).unwrap_or_default().into()
    }

    /// Handles a peer's departures and ballot.
    pub(super) fn serve_ballot(
        &self,
        driver: &Driver,
        from: &Peer,
        request: &Bytes,
    ) -> Result<Bytes, Declined> {
        let (departures, ballot): (Departures, Ballot) =
            postcard::from_bytes(request).map_err(|_| Declined::Malformed)?;
        self.update(driver, |stable| stable.handle_ballot(from, departures, ballot, driver.now()));
        if driver.readiness.awaits_seeds() {
            driver.publish_change();
        }
        Ok(Bytes::new())
    }
}

/// Sends this node's departures and ballot whenever they are due. One call at a time keeps them in order.
pub(super) async fn share_departures(driver: Arc<Driver>, session: Arc<Session>) {
    loop {
        session.departures_due().await;
        let request = driver.majority.ballot_request(&driver, &session.peer);
        let call = driver.calls.call_until_answered(&driver, &session.peer, Service::Ballot, request);
        session.while_open(Lane::Bulk, call).await;
    }
}
