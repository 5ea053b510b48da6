//! A chat on a cluster: the nodes and the page that they serve.
//!
//! ```text
//! browser or check ── websocket ── session ── Muster of that node ── network ── the other nodes
//!                                     │
//!                                     └ hub: who is in a room, and what was said lately
//! ```

pub(crate) mod cluster;
mod http;
mod hub;
#[cfg(feature = "nats")]
pub(crate) mod nats;
#[cfg(feature = "tcp")]
pub(crate) mod one;
mod outbox;
mod session;
#[cfg(feature = "tcp")]
pub(crate) mod tcp;
pub(crate) mod wire;

/// What stops the program, in words for whoever started it.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Like [`tokio::spawn`], but boxes the future. Tokio's task code is compiled again for every future type, so
/// a single type shortens the build.
pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) -> tokio::task::JoinHandle<()> {
    tokio::spawn(futures_util::FutureExt::boxed(task))
}
