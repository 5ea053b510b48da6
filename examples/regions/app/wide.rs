//! A simulated wide-area network, in place of TCP or a message queue between the regions.
//!
//! It provides unreliable request and response: a gateway calls one remote node, and may get no response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use muster_router::{NodeId, View, ViewHash};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::hop::Hop;

/// Capacity of a node's request queue.
const WAITING: usize = 256;
/// A request without a response fails after this time.
const PATIENCE: Duration = Duration::from_secs(1);

/// A request to distribute a hop in the receiver's region.
pub(crate) struct Question {
    pub(crate) hop: Hop,
    /// Hash of the view from which the gateway chose this node, or [`ViewHash::UNSETTLED`] for a fallback.
    pub(crate) tag: ViewHash,
    pub(crate) answer: oneshot::Sender<Answer>,
}

/// Acknowledges a hop, and carries the responder's view to update the gateway's ring.
pub(crate) struct Answer {
    pub(crate) view: View,
}

/// A handle to the network. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Wide(Arc<Shared>);

#[derive(Default)]
struct Shared {
    doors: Mutex<BTreeMap<NodeId, mpsc::Sender<Question>>>,
    asked: AtomicU64,
    /// One in this many responses is dropped. Zero disables the loss.
    lose: AtomicU64,
}

impl Wide {
    pub(crate) fn lose_one_answer_in(&self, many: u64) {
        self.0.lose.store(many, Ordering::Relaxed);
    }

    pub(crate) fn open(&self, node: &NodeId) -> mpsc::Receiver<Question> {
        let (sender, receiver) = mpsc::channel(WAITING);
        self.0.doors.lock().insert(node.clone(), sender);
        receiver
    }

    /// Sends a request to `node`. Returns `None` if the node is down, the request times out or the response
    /// is lost. The node may have processed the request anyway.
    pub(crate) async fn ask(&self, node: &NodeId, hop: &Hop, tag: ViewHash) -> Option<Answer> {
        let door = self.0.doors.lock().get(node).cloned()?;
        let (answer, answered) = oneshot::channel();
        let question = Question { hop: hop.clone(), tag, answer };
        let asked = async {
            door.send(question).await.ok()?;
            answered.await.ok()
        };
        let answer = timeout(PATIENCE, asked).await.ok()??;
        let lose = self.0.lose.load(Ordering::Relaxed);
        let lost = lose > 0 && self.0.asked.fetch_add(1, Ordering::Relaxed) % lose == lose - 1;
        (!lost).then_some(answer)
    }
}
