//! Clusters of real processes that are killed, frozen, partitioned and upgraded.

mod agent;
mod example_node;
#[cfg(feature = "nats")]
mod nats;
#[cfg(feature = "nats")]
#[path = "../support/nats.rs"]
mod nats_server;
mod netns;
mod relay;
mod tcp;
