//! An HTTP API through which jobs and other services publish, as an [axum] router.
//!
//! The [publishing guide](crate::guide::publishing) has the routes, and `src/http_api/openapi.json` describes them for
//! tools.
//!
//! # Examples
//! ```
//! # use muster_router::{Muster, transport::memory::Network};
//! use muster_router::http_api::{Access, HttpApi};
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
//! # let token = "0123456789abcdef";
//! let api = HttpApi::new(&muster, Access::tokens([token])?);
//! let app: axum::Router = axum::Router::new().nest("/api", api.router());
//! # Ok(())
//! # }
//! ```
//!
//! # Limits
//! A payload can have [`Muster::max_payload_len`] bytes. A batch can have twice that, and at least 4 MiB. A body must
//! arrive within 30 s. All unfinished requests on a node can take 128 MiB, or the size of two batches if that is more;
//! further requests get status 503. That figure covers their bodies and the messages that wait to be sent, but not the
//! HTTP server's buffers. Pages and lists above 64 KiB have another 64 MiB until their callers have read them, and
//! further ones get status 503 too. A history's page counts from before the node fetches it, and waits up to 5 s for its
//! share. A node fetches 64 lists of groups or of presence at a time.
//!
//! A message can have 100,000 groups. Their names, with 3 bytes more for each, must fit in 32 KiB plus what the payload
//! leaves of its limit. A batch for a history can have 10,000 messages, and a request can count the members of 10,000
//! groups. A page has up to 1,000 entries.
//!
//! The body of a refused request is read and discarded, up to 64 MiB and for up to 10 s, so that the caller and any proxy
//! get the status. Beyond that, they may see a broken connection.

pub(crate) mod accepted;
mod batch;
pub(crate) mod bodies;
mod broadcasts;
mod data;
pub(crate) mod failure;
#[cfg(feature = "testing")]
pub(crate) mod fuzz;
mod groups;
mod headers;
#[cfg(feature = "history")]
pub(crate) mod histories;
#[cfg(feature = "history")]
mod history_batch;
pub(crate) mod intake;
mod messages;
pub(crate) mod pages;
mod query;
mod routes;

use std::fmt;

use axum::Router;

use self::routes::Routes;
use crate::Muster;
#[cfg(feature = "history")]
use crate::history::History;
pub use crate::{Access, TokenError};

/// Builds the router of the HTTP API.
#[must_use]
pub struct HttpApi(Routes);

impl HttpApi {
    /// Creates the API of this node. Like a clone of `muster`, it keeps the scope running.
    pub fn new(muster: &Muster, access: Access) -> Self {
        Self(Routes::new(muster.clone(), access))
    }

    /// Lets callers publish to `history`, read it and clear its groups, by its name. They cannot open a history themselves.
    #[cfg(feature = "history")]
    pub fn history(mut self, history: History) -> Self {
        self.0.add_history(history);
        self
    }

    /// Returns the router. It answers unknown paths too, so [nest](Router::nest) it under a prefix.
    pub fn router<S: Clone + Send + Sync + 'static>(self) -> Router<S> {
        self.0.into_router()
    }
}

impl fmt::Debug for HttpApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpApi").finish_non_exhaustive()
    }
}
