//! The manual, one topic per page. Its examples are doc tests.
//!
//! * [`protocol`]: how broadcasts are routed while the cluster changes, and the exact guarantees.
//! * [`gaps`]: how members learn that they have missed broadcasts, and how to resynchronize.
#![cfg_attr(feature = "cache", doc = "* [`cache`]: the cache's modes, guarantees, limits and errors.")]
#![cfg_attr(feature = "cache", doc = "* [`owners`]: your own partitioned state, with one owner per key.")]
#![cfg_attr(
    feature = "cache",
    doc = "* [`actors`]: one task per key, for rooms with their own timers and database."
)]
#![cfg_attr(feature = "presence", doc = "* [`presence`]: tracking the users online in a group.")]
#![cfg_attr(feature = "history", doc = "* [`history`]: ordered groups, and resuming after a disconnect.")]
//! * [`discovery`]: how to set up a TCP mesh, and how its nodes find each other.
#![cfg_attr(feature = "tcp-no-provider", doc = "* [`security`]: shared secrets and TLS for the TCP mesh.")]
#![cfg_attr(feature = "nats-no-provider", doc = "* [`nats`]: running over an existing NATS cluster.")]
//! * [`own_transport`]: running over another network.
//! * [`clients`]: serving Phoenix, Supabase and `EventSource` clients.
//! * [`regions`]: broadcasting across several clusters.
//! * [`operations`]: probes, rollouts, sizing, metrics and Kubernetes.
//! * [`dependencies`]: choosing a TLS provider, build tools and security advisories.
//! * [`upgrade`]: compatibility between releases, and rolling upgrades.
//! * [`growth`]: formulas for messages, bytes and memory by cluster size.
//! * [`performance`]: measurements, with their commands and hardware.
#![cfg_attr(feature = "testing", doc = "* [`simulation`]: testing your server or transport under faults.")]
//! * [`architecture`]: the source layout for contributors, and the glossary.

#[cfg(feature = "cache")]
pub mod actors {
    #![doc = include_str!("actors.md")]
}

pub mod architecture {
    #![doc = include_str!("architecture.md")]
}

#[cfg(feature = "cache")]
pub mod cache {
    #![doc = include_str!("cache.md")]
}

pub mod clients {
    #![doc = include_str!("clients.md")]
}

/// The former name of [`performance`], kept because module paths are public API.
#[doc(hidden)]
pub mod cost {}

pub mod dependencies {
    #![doc = include_str!("dependencies.md")]
}

pub mod discovery {
    #![doc = include_str!("discovery.md")]
}

pub mod gaps {
    #![doc = include_str!("gaps.md")]
}

pub mod growth {
    #![doc = include_str!("growth.md")]
}

#[cfg(feature = "history")]
pub mod history {
    #![doc = include_str!("history.md")]
}

#[cfg(feature = "nats-no-provider")]
pub mod nats {
    #![doc = include_str!("nats.md")]
}

pub mod operations {
    #![doc = include_str!("operations.md")]
}

pub mod own_transport {
    #![doc = include_str!("own_transport.md")]
}

#[cfg(feature = "cache")]
pub mod owners {
    #![doc = include_str!("owners.md")]
}

pub mod performance {
    #![doc = include_str!("performance.md")]
}

#[cfg(feature = "presence")]
pub mod presence {
    #![doc = include_str!("presence.md")]
}

pub mod protocol {
    #![doc = include_str!("protocol.md")]
}

pub mod regions {
    #![doc = include_str!("regions.md")]
}

#[cfg(feature = "tcp-no-provider")]
pub mod security {
    #![doc = include_str!("security.md")]
}

#[cfg(feature = "testing")]
pub mod simulation {
    #![doc = include_str!("simulation.md")]
}

pub mod upgrade {
    #![doc = include_str!("upgrade.md")]
}
