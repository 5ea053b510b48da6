//! The notice that an actor has *kept* a call's reply: it has taken the call and gone on without answering.
//!
//! Such a call occupies no queue, and may stay open for long. The notice travels back over the hops of the call. Each
//! hop returns the call's share of its budget, and the caller stops ordering its later calls behind it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::host::is_direct;
use super::wire::CallId;
use crate::driver::Driver;
use crate::requests::handlers::refund_current_request;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, Request};
use crate::runtime::sync::Mutex;
use crate::types::NodeId;

/// The handler to which the notices go. Their payload is a [`CallId`].
pub(super) const KEPT: &str = "muster.actors";
const NOTICE_TIMEOUT: Duration = Duration::from_secs(10);

/// A call, and the node at the other end of one of its hops.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hop {
    pub(super) call: CallId,
    pub(super) node: NodeId,
}

impl Hop {
    /// Sends the notice to the node from which the call came. It must run in the task that serves the call.
    pub(super) async fn report_kept(&self, driver: &Arc<Driver>) {
        if is_direct(driver, &self.node) {
            refund_current_request();
            let notice = encode(&self.call, b"");
            // Without the notice, the call only keeps its share of the caller's budget.
            drop(requests::request(driver, &self.node, KEPT.into(), notice, NOTICE_TIMEOUT).await);
        }
    }
}

/// The open calls of this node for which a notice may come.
#[derive(Default)]
pub(super) struct Notices(Mutex<BTreeMap<Hop, oneshot::Sender<()>>>);

impl Notices {
    /// Completes when the notice has come. Poll it before the call is sent.
    pub(super) async fn wait_for(&self, hop: Hop) {
        let (sender, notice) = oneshot::channel();
        self.0.lock().insert(hop.clone(), sender);
        let _registered = Registered { notices: self, hop };
        if notice.await.is_err() {
            std::future::pending().await
        }
    }

    pub(super) fn handle_notice(&self, request: Request) {
        let Some((call, _)) = decode(&request.payload) else { return };
        if let Some(sender) = self.0.lock().remove(&Hop { call, node: request.from }) {
            let _has_ended = sender.send(());
        }
    }
}

struct Registered<'a> {
    notices: &'a Notices,
    hop: Hop,
}

impl Drop for Registered<'_> {
    fn drop(&mut self) {
        self.notices.0.lock().remove(&self.hop);
    }
}
