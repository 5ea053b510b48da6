//! Read-only views of a scope and its extensions.

pub(crate) mod explain;
mod health;
pub(crate) mod metrics;
pub(crate) mod report;
mod summary;

pub use explain::Explanation;
pub use health::{Check, Health};
pub use summary::{Dump, Summary};
