//! The recent membership events of a scope, for the status page.
//!
//! The log is fed by the scope's `Extension` callbacks and does not read [`Events`](crate::Events), where a burst of
//! group events would push out the few that an operator needs.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use crate::driver::Driver;
use crate::driver::extension::Extension;
use crate::driver::session::Session;
use crate::node::Status;
use crate::runtime::sync::Mutex;
use crate::types::{NodeId, Peer};

const MAX_EVENTS: usize = 50;
const MAX_DEPARTED: usize = 20;
/// How long the page keeps showing a node that has gone.
const DEPARTED_TTL: Duration = Duration::from_secs(10 * 60);

#[derive(Default)]
pub(crate) struct EventLog(Mutex<State>);

/// A node that was connected and no longer is.
#[derive(Clone)]
pub(super) struct Departed {
    pub(super) node: NodeId,
    /// True if it shut down in order.
    pub(super) orderly: bool,
    at: Duration,
}

#[derive(Default)]
struct State {
    /// Each event with its time since the scope started, newest first.
    events: VecDeque<(Duration, String)>,
    departed: VecDeque<Departed>,
    /// The peers that have said goodbye and are about to be reported down.
    leaving: Vec<Peer>,
    suspects: Vec<Peer>,
    /// The number of nodes when this node was last ready, or `None` if it is not ready now.
    ready_with: Option<usize>,
}

impl State {
    fn record(&mut self, driver: &Driver, text: String) {
        self.events.push_front((driver.now(), text));
        self.events.truncate(MAX_EVENTS);
    }
}

impl EventLog {
    pub(super) fn events(&self) -> Vec<(Duration, String)> {
        self.0.lock().events.iter().cloned().collect()
    }

    pub(super) fn departed(&self, now: Duration) -> Vec<Departed> {
        let state = self.0.lock();
        state.departed.iter().filter(|gone| now.saturating_sub(gone.at) < DEPARTED_TTL).cloned().collect()
    }
}

impl Extension for EventLog {
    fn peer_up(&self, driver: &Arc<Driver>, session: &Arc<Session>) {
        let mut state = self.0.lock();
        state.departed.retain(|gone| gone.node != session.peer.node);
        state.record(driver, format!("{} connected", session.peer.node));
    }

    fn peer_left(&self, _driver: &Driver, peer: &Peer) {
        self.0.lock().leaving.push(peer.clone());
    }

    fn peer_down(&self, driver: &Driver, peer: &Peer) {
        let mut state = self.0.lock();
        let orderly = state.leaving.contains(peer);
        state.leaving.retain(|other| other != peer);
        state.suspects.retain(|other| other != peer);
        state.departed.push_front(Departed { node: peer.node.clone(), orderly, at: driver.now() });
        state.departed.truncate(MAX_DEPARTED);
        state.record(driver, format!("{} {}", peer.node, if orderly { "shut down" } else { "was lost" }));
    }

    fn suspicion_changed(&self, driver: &Driver) {
        let mut state = self.0.lock();
        let suspects = driver.suspects();
        let before = std::mem::replace(&mut state.suspects, suspects.clone());
        for peer in suspects.iter().filter(|peer| !before.contains(peer)) {
            state.record(driver, format!("{} stopped responding", peer.node));
        }
        for peer in before.iter().filter(|peer| !suspects.contains(peer)) {
            state.record(driver, format!("{} responds again", peer.node));
        }
    }

    fn view_changed(&self, driver: &Driver) {
        let mut state = self.0.lock();
        let ready_with = driver.node.with_published(|published| {
            if driver.readiness.status_of(published) == Status::Ready {
                Some(published.view.len())
            } else {
                None
            }
        });
        if ready_with == state.ready_with {
            return;
        }
        state.ready_with = ready_with;
        if let Some(nodes) = ready_with {
            state.record(driver, format!("ready in a cluster of {nodes}"));
        }
    }
}
