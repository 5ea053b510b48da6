//! The faults in force on one test network, and the connections that they apply to.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use super::valve::{Flow, Valve};
use crate::runtime::sync::Mutex;
use crate::transport::tcp::Socket;

#[derive(Default)]
pub(super) struct Faults(Mutex<State>);

#[derive(Default)]
struct State {
    cuts: BTreeSet<[String; 2]>,
    frozen: BTreeSet<String>,
    /// The ends that have not been broken or silenced.
    ends: Vec<End>,
}

/// The end that `node` has of a connection to `peer`.
struct End {
    node: String,
    peer: String,
    valve: Weak<Valve>,
}

impl End {
    fn set(&self, flow: Flow) {
        if let Some(valve) = self.valve.upgrade() {
            valve.set(flow);
        }
    }
}

fn pair(a: &str, b: &str) -> [String; 2] {
    [a.min(b).to_owned(), a.max(b).to_owned()]
}

impl State {
    /// Sets the flow at the ends that `node` has of its connections to `peer`, for the rest of their lives.
    fn fail(&mut self, node: &str, peer: &str, flow: Flow) {
        for end in self.ends.extract_if(.., |end| end.node == node && end.peer == peer) {
            end.set(flow);
        }
    }

    /// Sets the flow at all the ends that `node` has.
    fn set_all(&self, node: &str, flow: Flow) {
        for end in self.ends.iter().filter(|end| end.node == node) {
            end.set(flow);
        }
    }
}

impl Faults {
    /// Subjects the end that `node` has of a new connection to the faults. Returns `None` if the pair is cut.
    pub(super) fn admit(&self, node: &str, peer: &str, socket: Socket) -> Option<Socket> {
        let mut state = self.0.lock();
        if state.cuts.contains(&pair(node, peer)) {
            return None;
        }
        let valve = Arc::new(Valve::default());
        if state.frozen.contains(node) {
            valve.set(Flow::Stalled);
        }
        state.ends.push(End { node: node.to_owned(), peer: peer.to_owned(), valve: Arc::downgrade(&valve) });
        Some(valve.fit(socket))
    }

    pub(super) fn blip(&self, a: &str, b: &str) {
        let mut state = self.0.lock();
        state.fail(a, b, Flow::Broken);
        state.fail(b, a, Flow::Broken);
    }

    pub(super) fn cut(&self, a: &str, b: &str) {
        self.0.lock().cuts.insert(pair(a, b));
        self.blip(a, b);
    }

    pub(super) fn cut_seen_by(&self, a: &str, b: &str) {
        let mut state = self.0.lock();
        state.cuts.insert(pair(a, b));
        // In the other order, `b` could see `a` close the connection.
        state.fail(b, a, Flow::Stalled);
        state.fail(a, b, Flow::Broken);
    }

    pub(super) fn heal(&self, a: &str, b: &str) {
        self.0.lock().cuts.remove(&pair(a, b));
    }

    pub(super) fn freeze(&self, node: &str) {
        let mut state = self.0.lock();
        state.frozen.insert(node.to_owned());
        state.set_all(node, Flow::Stalled);
    }

    pub(super) fn thaw(&self, node: &str) {
        let mut state = self.0.lock();
        state.frozen.remove(node);
        state.set_all(node, Flow::Open);
    }
}
