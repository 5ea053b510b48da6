//! The cache's public API on the memory transport.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod actors;
mod atomic;
mod bad_input;
mod cluster;
mod defaults;
mod documents;
mod expiry;
mod faults;
mod first_use;
mod gauges;
mod golden;
mod healing;
#[cfg(feature = "history")]
mod history;
#[cfg(feature = "consensus")]
mod linearizable;
mod link_times;
mod loads;
mod majority;
mod memory;
mod newcomers;
mod once;
mod operations;
mod owners;
mod replacements;
mod splits;
#[cfg(feature = "consensus")]
mod strong;
#[path = "../support/mod.rs"]
mod support;
mod values;
mod zones;
