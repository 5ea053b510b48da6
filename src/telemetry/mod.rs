//! Read-only views of a scope and its extensions.

pub(crate) mod explain;
pub(crate) mod health;
pub(crate) mod links;
pub(crate) mod metrics;
#[cfg(feature = "websocket")]
pub(crate) mod redaction;
pub(crate) mod report;
mod slow_links;
mod summary;

pub use explain::Explanation;
pub use health::{Check, Health};
pub use summary::{Dump, Summary};
