//! Read-only views of a scope and its extensions.

mod summary;

pub use summary::{Dump, Summary};
