//! Runs nodes as child processes, for tests that kill, freeze and disconnect them.
//!
//! ```text
//!   test ── Cluster ── Agent ── pipe, JSON lines ──▶ the test binary, running one node (child)
//!                └── Ledger: broadcasts, required deliveries and actual deliveries
//! ```
//!
//! A child is the test binary, started with only the test [`child::TEST`]. It exits when its standard input
//! closes, so it does not outlive its test.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "support code shared by several tests; a panic fails the test"
)]

pub mod child;
pub mod cluster;
pub mod handle;
pub mod protocol;
