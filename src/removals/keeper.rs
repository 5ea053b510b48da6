//! Carries the [kept](super::kept) removals to the nodes that have missed them, and applies those that this node has.
//!
//! ```text
//!  caller ── Service::Removals ──▶ one peer        both keep it; a drain passes it to two more
//!  either ── in its Introduction ──▶ returning node    applied before any frame of that session
//!         ── Service::Removals ────▶                   the answer confirms it
//! ```
//!
//! A removal applies only to the members that had joined before it, so applying it again does no harm.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::action::{Action, Batch};
use super::kept::{Change, Kept, Missed};
use super::vanished::Vanished;
use crate::driver::Driver;
use crate::runtime::sync::Mutex;
use crate::types::sort::sort_by_key;
use crate::types::{NodeId, Peer, VecSet};
use crate::view::Standing;
use crate::wire::calls::Service;

pub(super) struct Keeper {
    state: Mutex<State>,
}

struct State {
    kept: Kept,
    vanished: Vanished,
    /// The nodes whose confirmation is awaited.
    delivering: VecSet<NodeId>,
    is_passing_on: bool,
    /// When the members were last told to check their access, on the [clock of the joins](Driver::join_clock).
    checked_at: Option<Duration>,
}

impl Keeper {
    pub(super) fn new(max_frame: usize) -> Self {
        let kept = Kept::new(max_frame);
        Self {
            state: Mutex::new(State {
                kept,
                vanished: Vanished::default(),
                delivering: VecSet::new(),
                is_passing_on: false,
                checked_at: None,
            }),
        }
    }

    pub(super) fn is_passing_on(&self) -> bool {
        self.state.lock().is_passing_on
    }

    /// Returns the removals that a new peer has missed, and the vanished nodes. The bytes are empty if there are none.
    pub(super) fn introduce(&self, driver: &Driver, node: &NodeId) -> Bytes {
        let state = self.state.lock();
        let mut all = state.kept.owed_to(node, driver.now());
        all.extend(state.vanished.report(driver.now()).filter(|missed| !missed.owed.contains(node)));
        drop(state);
        if all.is_empty() { Bytes::new() } else { Missed::encode(&all) }
    }

    /// Brings the list of the vanished nodes up to date, and returns it.
    pub(super) fn refresh_vanished(&self, driver: &Driver) -> VecSet<NodeId> {
        let (absent, published) = (driver.majority.absent(), driver.node.published());
        let is_present = |node: &NodeId| published.view.peers().any(|peer| peer.node == *node);
        let mut state = self.state.lock();
        for peer in absent {
            state.vanished.insert(peer.node, Duration::ZERO, driver.now());
        }
        state.vanished.prune(is_present, driver.now());
        state.vanished.nodes()
    }

    pub(super) fn keep(&self, driver: &Driver, missed: Missed) {
        self.state.lock().kept.insert(vec![missed], driver.now());
    }

    /// Applies those of a peer's removals that this node has missed, and keeps those that others have.
    pub(super) fn receive(&self, driver: &Driver, mut all: Vec<Missed>) {
        let now = driver.join_clock();
        let mut batch = Batch::default();
        for missed in &mut all {
            let is_mine = missed.owed.remove(&driver.node.me().node);
            if missed.change == Change::Vanished {
                for node in std::mem::take(&mut missed.owed) {
                    self.state.lock().vanished.insert(node, missed.age, driver.now());
                }
            }
            // No member has joined before this node started.
            let Some(at) = now.checked_sub(missed.age).filter(|_| is_mine) else { continue };
            match &missed.change {
                Change::Apply { selected, action } => {
                    if let Some(action) = Action::decode(action) {
                        batch.apply(driver, &action, selected, at);
                    }
                }
                Change::Vanished => {}
                Change::Forgotten => {
                    let is_checked = self.state.lock().checked_at > Some(at);
                    if !is_checked {
                        driver.tell_of_missed_removals();
                    }
                }
            }
        }
        batch.finish(driver);
        self.state.lock().kept.insert(all, driver.now());
    }

    pub(super) fn handle_access_checked(&self, driver: &Driver) {
        self.state.lock().checked_at = Some(driver.join_clock());
    }

    /// Drops the removals that have expired, and sends the connected nodes those that they have missed.
    pub(super) fn deliver(self: &Arc<Self>, driver: &Arc<Driver>) {
        let mut state = self.state.lock();
        state.kept.drop_oldest(driver.now());
        let owed = state.kept.owed_nodes();
        drop(state);
        for session in owed.iter().filter_map(|node| driver.session_with(node)) {
            if session.capabilities().is_current()
                && self.state.lock().delivering.insert(session.peer.node.clone())
            {
                driver.tasks.spawn_reply(self.clone().deliver_to(driver.clone(), session.peer.clone()));
            }
        }
    }

    async fn deliver_to(self: Arc<Self>, driver: Arc<Driver>, peer: Peer) {
        let owed = self.state.lock().kept.owed_to(&peer.node, driver.now());
        let is_confirmed = send(&driver, &peer, &owed).await;
        let mut state = self.state.lock();
        if is_confirmed {
            state.kept.handle_confirmed(&peer.node, &owed.iter().map(|missed| missed.id).collect());
        }
        state.delivering.remove(&peer.node);
    }

    /// Passes all removals on to two peers, because this node drains. One of them may have had the second copy.
    pub(super) fn pass_on(self: &Arc<Self>, driver: &Arc<Driver>) {
        let mut state = self.state.lock();
        let all = state.kept.all(driver.now());
        if all.is_empty() || std::mem::replace(&mut state.is_passing_on, true) {
            return;
        }
        drop(state);
        let (keeper, scope) = (self.clone(), driver.clone());
        driver.tasks.spawn_reply(async move {
            copy_to_peers(&scope, &all, 2).await;
            keeper.state.lock().is_passing_on = false;
            scope.pulse.notify_waiters();
        });
    }
}

/// Has `count` peers keep these removals, or as many as answer. Those that drain are asked last.
pub(super) async fn copy_to_peers(driver: &Driver, all: &[Missed], mut count: usize) {
    let published = driver.node.published();
    let mut peers: Vec<&Peer> =
        published.connected.iter().filter(|it| !it.suspect).map(|it| &it.peer).collect();
    peers.retain(|peer| driver.session(peer).is_some_and(|session| session.capabilities().is_current()));
    sort_by_key(&mut peers, |peer| published.view.standing(peer) == Some(Standing::Draining));
    for peer in peers {
        count -= usize::from(send(driver, peer, all).await);
        if count == 0 {
            return;
        }
    }
}

async fn send(driver: &Driver, to: &Peer, all: &[Missed]) -> bool {
    driver.call(to, Service::Removals, Missed::encode(all), driver.config.rpc_timeout).await.is_ok()
}
