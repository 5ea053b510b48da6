//! The chat server: the cluster's nodes, and the page and websocket that each one serves.
//!
//! ```text
//! browser or check ── websocket ── session ── Muster of that node ── network ── the other nodes
//!                                     │
//!                                     └ room: follows the presence and the history of a room
//! ```
//!
//! A room is a group, a websocket has one inbox for all its rooms, and a message is a broadcast. Each message is also
//! appended to the room's history, which gives all pages one order and the messages that they have missed. Start
//! with [`session`] and [`room`], which make those calls, and [`cluster`], which starts and stops nodes.

pub(crate) mod cluster;
mod http;
#[cfg(feature = "nats")]
pub(crate) mod nats;
pub(crate) mod outbox;
mod recipients;
mod room;
mod session;
#[cfg(feature = "tcp")]
pub(crate) mod single_node;
#[cfg(feature = "tcp")]
pub(crate) mod tcp;
pub(crate) mod wire;

/// An error that is only displayed to the user.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Like [`tokio::spawn`], but boxes the future. Tokio's task code is compiled again for every future type, so
/// a single type shortens the build.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::spawn(futures_util::FutureExt::boxed(task))
}
