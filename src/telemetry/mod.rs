//! Read-only views of a scope and its extensions.

mod health;
mod summary;

pub use health::{Check, Health};
pub use summary::{Dump, Summary};
