//! The cache's public API on the memory transport.

mod bad_input;
mod cluster;
mod faults;
mod operations;
mod splits;
#[cfg(feature = "consensus")]
mod strong;
#[path = "../support/mod.rs"]
mod support;
