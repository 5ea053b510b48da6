//! Requests to named handlers, on one node or on every node that holds a group.
//!
//! A node [serves](crate::Muster::serve) a handler. A caller sends a [request](crate::Muster::request) to one node, or
//! [to all holders](crate::Muster::request_group) of a group. Each request is sent once and runs at most once, and
//! [`RequestError::may_have_run`] tells whether a failed one can be repeated safely. A handler that is
//! [given to the builder](crate::MusterBuilder::serve) is served before any peer can ask for it.
//!
//! ```
//! use std::time::Duration;
//! # use muster_router::{Muster, transport::memory::Network};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let network = Network::new();
//! # let a = Muster::builder("rooms").transport(network.node("a")).start().await?;
//! # let b = Muster::builder("rooms").transport(network.node("b")).start().await?;
//! # a.until(Duration::from_secs(10), |state| state.view.len() == 2).await?;
//! // Serves until the guard is dropped.
//! let _shout = b.serve("shout", |request| async move { request.payload.to_ascii_uppercase() })?;
//! assert_eq!(a.request("b", "shout", "hello", Duration::from_secs(1)).await?, "HELLO");
//!
//! let _member = b.subscribe("room:42").await?;
//! let all = a.request_group("room:42", "shout", "hi", Duration::from_secs(1)).await?;
//! assert_eq!((all.replies.len(), all.failed.len()), (1, 0));
//! # Ok(())
//! # }
//! ```
//!
//! # Limits
//!
//! Each request runs in its own task, so requests have no order, and a handler that awaits delays nothing else. Like
//! any task, it must not block its thread. It is not cancelled when its caller gives up, but only when the scope
//! stops; [`Request::deadline`] tells it how long the caller waits. A [drain](crate::Muster::drain) waits for the
//! requests that were running when it began. A [graceful shutdown](crate::Muster::graceful_shutdown) then refuses
//! further ones with [`RequestError::ShuttingDown`], and waits for all that it has accepted.
//!
//! A handler has a budget of 32 MiB for each calling node. A request counts with its payload, or with 8 KiB if that is
//! more, until its reply has been sent. So 4,096 small requests of one node can run at once, and the next one fails
//! with [`RequestError::Busy`]. Requests and replies are limited by `max_payload_len`, and share a link's bulk lane.

mod call;
mod error;
pub(crate) mod handlers;
mod outcomes;
pub(crate) mod wire;

pub use call::Replies;
#[cfg(feature = "cache")]
pub(crate) use call::request_and_report;
pub(crate) use call::{request, request_holders};
pub use error::{RequestError, ServeError};
pub use handlers::{Handler, Request};
pub(crate) use handlers::{HandlerFn, Handlers, serve};
pub(crate) use outcomes::Outcomes;

/// The maximum length of a handler's name, in bytes.
const MAX_NAME_LEN: usize = 255;

/// Returns `true` for the name of one of the library's own handlers.
fn is_reserved(handler: &str) -> bool {
    handler.starts_with("muster.")
}
