//! Clusters of real processes that are killed, frozen, partitioned and upgraded.

mod agent;
mod example_node;
mod harness;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "nats")]
#[path = "../support/nats.rs"]
mod nats_server;
mod netns;
#[path = "../../examples/support/process.rs"]
mod process;
mod relay;
mod tcp;
mod turn;
