//! Keeps a closed client in its groups while its handler works through its last messages.
//!
//! A removal finds a client only through its memberships. Without them, a user could escape a kick by hanging up.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Context;

use tokio::time::timeout;

use super::connection::Connection;
use super::guards::Guards;
use super::state::MAX_WAIT;

/// Dropping it ends the memberships.
#[derive(Default)]
pub(super) struct Parting(Option<Pin<Box<dyn Future<Output = ()> + Send>>>);

impl Parting {
    /// Ends everything in `rooms` but the memberships.
    pub(super) fn begin(&mut self, connection: &Arc<Connection>, rooms: Vec<Guards>) {
        let memberships: Vec<_> = rooms.into_iter().filter_map(|guards| guards.membership).collect();
        if memberships.is_empty() {
            return;
        }
        let connection = connection.clone();
        self.0 = Some(Box::pin(async move {
            let handled = connection.until(|state, _| (!state.has_unhandled_input()).then_some(()));
            // By then, every unread message is stale.
            let _elapsed = timeout(MAX_WAIT, handled).await;
            drop(memberships);
        }));
    }

    pub(super) fn poll(&mut self, context: &mut Context<'_>) {
        self.0.take_if(|waiting| waiting.as_mut().poll(context).is_ready());
    }
}
