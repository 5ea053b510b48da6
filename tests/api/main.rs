//! The public API on the memory transport.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod bad_input;
mod compatibility;
mod congestion;
mod data_frames;
mod explain;
mod first_broadcast;
mod gaps;
mod groups;
mod handle;
mod hazard_index;
mod health;
mod hops;
#[cfg(all(feature = "http-api", feature = "history", feature = "presence"))]
mod http_api;
mod inbox;
mod isolation;
mod kept_removals;
mod large_group;
mod lifecycle;
mod majority;
mod manual;
mod metrics;
mod missing;
mod options;
mod order;
mod outdated;
#[cfg(feature = "presence")]
mod presence;
mod publisher;
mod publisher_window;
mod readers;
mod removals;
mod requests;
mod ring;
#[cfg(feature = "cache")]
mod rollouts;
mod sessions;
mod silent_seeds;
#[path = "../support/mod.rs"]
mod support;
