//! Clusters of real processes that are killed, frozen, partitioned and upgraded.
//!
//! The tests assert counts and print times. `MUSTER_TIMING=1` also enforces their time bounds.

// The tests use signals, `/proc`, network namespaces and loopback addresses other than 127.0.0.1.
#![cfg(target_os = "linux")]

mod agent;
mod delay_proxy;
mod example_node;
#[cfg(all(feature = "history", feature = "presence"))]
mod example_rooms;
mod example_server;
mod harness;
#[path = "../../examples/support/ledger.rs"]
mod ledger;
#[path = "../../examples/support/logging.rs"]
mod logging;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "nats")]
#[path = "../support/nats.rs"]
mod nats_server;
mod netns;
#[path = "../../examples/support/process.rs"]
mod process;
#[cfg(all(feature = "history", feature = "presence"))]
mod quiet_logs;
mod run_permit;
mod tcp;
#[cfg(feature = "consensus")]
mod upgrade;
