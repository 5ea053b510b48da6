//! Bounds on memory, allocations and instructions. A binary of its own, because it replaces the allocator.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

#[cfg(feature = "cache")]
mod actors;
mod budget;
#[cfg(feature = "cache")]
mod cache;
#[cfg(all(feature = "history", feature = "http-api", feature = "presence"))]
mod greedy;
#[cfg(feature = "history")]
mod history;
#[cfg(feature = "http-api")]
mod http_api;
mod instructions;
mod joins;
mod memory;
#[cfg(feature = "presence")]
mod presence;
#[cfg(all(feature = "history", feature = "presence"))]
mod rooms;
