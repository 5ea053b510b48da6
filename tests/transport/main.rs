//! Each transport against the conformance suite, and the faults that are particular to it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod endpoint;
mod memory;
mod memory_faults;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "nats")]
#[path = "../support/nats.rs"]
mod nats_server;
mod own_transport;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "tcp")]
mod tcp;
#[cfg(feature = "tcp")]
mod tcp_discovery;
#[cfg(feature = "tcp")]
mod tcp_security;
