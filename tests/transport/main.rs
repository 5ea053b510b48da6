//! Each transport against the conformance suite, and the faults that are particular to it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod calls;
mod endpoint;
mod exits;
mod logs;
mod memory;
mod memory_faults;
#[cfg(feature = "nats")]
mod nats;
mod options;
mod outages;
mod own_transport;
mod problems;
#[cfg(feature = "cache")]
mod slow_nodes;
#[cfg(feature = "tcp")]
mod sockets;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "tcp")]
mod tcp;
#[cfg(feature = "tcp")]
mod tcp_discovery;
#[cfg(feature = "tcp")]
mod tcp_security;
#[cfg(feature = "cache")]
mod uneven_zones;
mod warnings;
mod zone_warnings;

use std::time::Duration;

/// The reconnect grace for the conformance rule that runs on the calling thread.
///
/// The rules below wait for the grace to expire, so they get `short`. The others must not see it expire, even
/// if a thread stalls.
fn grace_for_current_rule(short: Duration) -> Duration {
    const WAIT_FOR_EXPIRY: [&str; 6] = [
        "crash_is_down_for_the_others",
        "cut_is_down_for_both",
        "nothing_of_a_closed_session_in_the_next",
        "nothing_for_an_earlier_life_reaches_the_next",
        "no_link_while_down_is_reported",
        "sessions_that_replace_one_another_share_no_frame",
    ];
    if WAIT_FOR_EXPIRY.into_iter().any(is_current_rule) { short } else { support::LONG_STALL }
}

/// A harness is not told its rule, but the test runner names each thread after its test.
fn is_current_rule(rule: &str) -> bool {
    std::thread::current().name().is_some_and(|test| test.ends_with(rule))
}
