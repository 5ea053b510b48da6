//! The manual, one topic per page.
//!
//! * [`concepts`]: nodes, groups and replicas, and which feature to choose. Start here.
//! * [`rooms`]: a WebSocket chat on three processes.
//! * [`format`](mod@format): the JSON frames of that chat, for clients in other languages.
//! * [`inbox`]: receiving broadcasts if you serve the sockets yourself.
//! * [`sending`]: streams of broadcasts, and requests to other nodes.
//! * [`publishing`]: publishing from other processes over HTTP.
#![cfg_attr(feature = "presence", doc = "* [`presence`]: the users who are online.")]
#![cfg_attr(feature = "history", doc = "* [`history`]: ordered messages that clients can resume.")]
#![cfg_attr(feature = "history", doc = "* [`streams`]: answers that resume, and that can be cancelled.")]
#![cfg_attr(feature = "history", doc = "* [`database`]: a chat whose messages are in PostgreSQL.")]
#![cfg_attr(feature = "cache", doc = "* [`actors`]: one task for each room or document.")]
#![cfg_attr(feature = "cache", doc = "* [`owners`]: your own state for whole partitions of keys.")]
#![cfg_attr(feature = "cache", doc = "* [`cache`]: shared data, counters and database rows.")]
#![cfg_attr(feature = "cache", doc = "* [`strong`]: a linearizable cache.")]
//! * [`ring`]: your own cache or partitions on the ring.
//! * [`failures`]: crashes, pauses and network splits.
#![cfg_attr(feature = "cache", doc = "* [`zones`]: surviving the loss of a host or an availability zone.")]
//! * [`timeouts`]: the timeouts, and how they depend on each other.
#![cfg_attr(feature = "tcp-no-provider", doc = "* [`tcp`]: connecting machines directly.")]
#![cfg_attr(
    feature = "tcp-no-provider",
    doc = "* [`security`]: shared secrets, TLS, and the limits of clients."
)]
#![cfg_attr(feature = "nats-no-provider", doc = "* [`nats`]: connecting through NATS.")]
//! * [`own_transport`]: connecting over your own network.
//! * [`operations`]: probes, rollouts, Kubernetes and metrics.
//! * [`troubleshooting`]: causes and remedies, by symptom and by log line.
//! * [`alerts`]: alert rules for Prometheus.
//! * [`upgrade`]: upgrading a running cluster.
//! * [`performance`]: measurements, and costs by cluster size.
#![cfg_attr(feature = "centrifuge", doc = "* [`centrifuge`]: Centrifugo's SDKs and server API.")]
//! * [`clients`]: Phoenix, Supabase, Socket.IO and `EventSource` clients.
//! * [`simulation`]: testing your server under faults.
//! * [`dependencies`]: the cost of a build, the Rust version, TLS providers and `protoc`.
//! * [`internals`]: the source and the protocol, for contributors.
#![cfg_attr(
    feature = "cache",
    doc = "* [`heals`]: which side of a split wins in each layer, for contributors."
)]

// Each page is also read as Markdown in the repository. It therefore writes its links by reference, and defines them at
// its foot as relative paths. The definitions here come first, so rustdoc uses them instead. A link to an optional
// feature falls back to the list of features, and one to a private file leads to rustdoc's page of its source.
// `tests/api/manual/links.rs` checks that both sets agree.
//
// Code blocks have no hidden lines. Those marked `ignore` are compiled by the tests, which compare them with the page.

#[cfg(feature = "cache")]
pub mod actors {
    //! [`ServiceConfig`]: crate::owners::ServiceConfig
    //! [`Start`]: crate::actors::Start
    //! [actors-module]: crate::actors#failing-code
    //! [fencing-tokens]: crate::owners#fencing-tokens
    //! [majority]: crate::guide::failures#the-majority
    //! [probes]: crate::guide::operations#probes
    //! [shutdown-timeout]: crate::guide::operations#choosing-the-shutdowns-timeout
    //!
    #![doc = include_str!("actors.md")]
}

pub mod alerts {
    //! [metrics]: crate::guide::operations#metrics
    //! [troubleshooting]: crate::guide::troubleshooting
    //!
    #![doc = include_str!("alerts.md")]
}

#[cfg(feature = "cache")]
pub mod cache {
    //! [`Cache`]: crate::cache::Cache
    //! [`KeyValue`]: crate::cache::KeyValue
    //! [`LossPolicy`]: crate::cache::LossPolicy
    //! [`Session`]: crate::cache::Session
    //! [cache-module]: crate::cache
    //! [failure-limits]: crate::guide::failures#limits
    //! [majority]: crate::guide::failures#the-majority
    //! [minority-serves]: crate::guide::failures#letting-a-minority-serve
    //! [read-lease]: crate::guide::timeouts#the-read-lease
    //! [recovery]: crate::guide::failures#recovering-without-a-majority
    //! [replicas]: crate::guide::concepts#partitions-and-replicas
    //! [strong]: crate::guide::strong
    //! [zones]: crate::guide::zones
    //!
    #![doc = include_str!("cache.md")]
}

#[cfg(feature = "centrifuge")]
pub mod centrifuge {
    //! [`Application`]: crate::centrifuge::Application
    //! [`Channel`]: crate::centrifuge::Channel
    //! [`SocketOptions`]: crate::websocket::SocketOptions
    //! [`user_group`]: crate::centrifuge::user_group
    //! [exceptions]: crate::guide::failures#the-two-exceptions-to-the-guarantee
    //! [format]: crate::guide::format
    //! [history]: crate::guide::history
    //! [removal]: crate::guide::rooms#removing-a-user
    //! [rooms]: crate::guide::rooms
    #![cfg_attr(
        feature = "tcp-no-provider",
        doc = "[security]: crate::guide::security#what-clients-can-make-a-node-hold-or-do"
    )]
    //! [security]: crate#cargo-features
    //! [statuses]: crate::guide::publishing#errors
    //! [tokens]: crate::guide::clients#tokens
    //!
    #![doc = include_str!("centrifuge.md")]
}

pub mod clients {
    #![cfg_attr(feature = "centrifuge", doc = "[centrifuge]: crate::guide::centrifuge")]
    //! [centrifuge]: crate#cargo-features
    //! [history]: crate::guide::history
    //!
    #![doc = include_str!("clients.md")]
}

pub mod concepts {
    //! [`Muster`]: crate::Muster
    //! [actors]: crate::guide::actors
    //! [cache]: crate::guide::cache
    //! [database]: crate::guide::actors#with-a-database
    //! [failures]: crate::guide::failures
    //! [history]: crate::guide::history
    #![cfg_attr(feature = "nats-no-provider", doc = "[nats]: crate::guide::nats")]
    //! [nats]: crate#cargo-features
    //! [outbox]: crate::guide::database
    //! [own_transport]: crate::guide::own_transport
    //! [presence]: crate::guide::presence
    //! [rooms]: crate::guide::rooms
    #![cfg_attr(feature = "tcp-no-provider", doc = "[tcp]: crate::guide::tcp")]
    //! [tcp]: crate#cargo-features
    //!
    #![doc = include_str!("concepts.md")]
}

#[cfg(feature = "history")]
pub mod database {
    //! [actors]: crate::guide::actors
    //! [errors]: crate::guide::format#errors
    //! [history]: crate::guide::history
    //! [history-limits]: crate::guide::history#limits
    //! [resets]: crate::guide::history#resets
    //! [rooms]: crate::guide::rooms
    //! [three]: crate::guide::rooms#7-run-three-processes
    //! [tokens]: crate::guide::clients#tokens
    //!
    #![doc = include_str!("database.md")]
}

pub mod dependencies {
    //! [`Muster`]: crate::Muster#tokio-runtime
    //!
    #![doc = include_str!("dependencies.md")]
}

pub mod failures {
    //! [accept_loss]: crate::Muster::accept_loss
    //! [actors-splits]: crate::actors#splits
    //! [alerts]: crate::guide::alerts
    //! [cache-splits]: crate::cache#network-splits-and-pauses
    //! [database]: crate::guide::actors#with-a-database
    //! [gaps]: crate::guide::inbox#gaps
    #![cfg_attr(feature = "cache", doc = "[heals]: crate::guide::heals")]
    //! [heals]: crate#cargo-features
    //! [history-splits]: crate::history#network-splits
    //! [owners]: crate::guide::owners
    //! [probes]: crate::guide::operations#probes
    //! [read-lease]: crate::guide::timeouts#the-read-lease
    //! [removal]: crate::guide::rooms#removing-a-user
    //! [resets]: crate::guide::history#resets
    //! [silent-seeds]: crate::guide::operations#silent-seeds
    //! [stalled]: crate::guide::cache#losing-too-many-replicas
    //! [stopping]: crate::guide::operations#stopping-and-rollouts
    //! [strong]: crate::guide::strong
    //! [timeouts]: crate::guide::timeouts
    //! [zones]: crate::guide::zones
    //!
    #![doc = include_str!("failures.md")]
}

pub mod format {
    #![cfg_attr(feature = "websocket", doc = "[websocket-module]: crate::websocket")]
    //! [websocket-module]: crate#cargo-features
    //!
    #![doc = include_str!("format.md")]
}

#[cfg(feature = "cache")]
pub mod heals {
    //! [`Branch`]: ../../../src/muster_router/owners/branch.rs.html
    //! [`EpochRank`]: ../../../src/muster_router/cache/replica/rank.rs.html
    //! [`Term`]: ../../../src/muster_router/majority/term.rs.html
    //! [`actors/directory.rs`]: ../../../src/muster_router/actors/directory.rs.html
    //! [`actors/offers.rs`]: ../../../src/muster_router/actors/offers.rs.html
    //! [`cache/node/foundings.rs`]: ../../../src/muster_router/cache/node/foundings.rs.html
    //! [`cache/replica/follower.rs`]: ../../../src/muster_router/cache/replica/follower.rs.html
    //! [`cache/replica/merge.rs`]: ../../../src/muster_router/cache/replica/merge.rs.html
    //! [`cache/replica/split.rs`]: ../../../src/muster_router/cache/replica/split.rs.html
    //! [`cache/store/exchange.rs`]: ../../../src/muster_router/cache/store/exchange.rs.html
    //! [`majority/cluster_age.rs`]: ../../../src/muster_router/majority/cluster_age.rs.html
    //! [`majority/mod.rs`]: ../../../src/muster_router/majority/mod.rs.html
    //! [`majority/voters.rs`]: ../../../src/muster_router/majority/voters.rs.html
    //! [`owners/table/choice.rs`]: ../../../src/muster_router/owners/table/choice.rs.html
    //! [`owners/table/ranking.rs`]: ../../../src/muster_router/owners/table/ranking.rs.html
    //! [`owners/table/slot.rs`]: ../../../src/muster_router/owners/table/slot.rs.html
    //! [cache-splits]: crate::cache#network-splits-and-pauses
    //! [concepts]: crate::guide::concepts
    //! [failures]: crate::guide::failures#merging-two-sides
    //! [internals]: crate::guide::internals
    //! [vote]: crate::guide::internals#a-vote-step-by-step
    //!
    #![doc = include_str!("heals.md")]
}

#[cfg(feature = "history")]
pub mod history {
    //! [`HistoryConfig`]: crate::history::HistoryConfig
    //! [alerts]: crate::guide::alerts
    //! [database]: crate::guide::database
    //! [heal]: crate::guide::failures#merging-two-sides
    //! [history-module]: crate::history
    //! [rooms]: crate::guide::rooms#4-enter-a-room
    //! [sizing]: crate::guide::operations#sizing
    //! [streams]: crate::guide::streams
    //!
    #![doc = include_str!("history.md")]
}

pub mod inbox {
    //! [`Gap`]: crate::Gap
    //! [`Inbox`]: crate::Inbox
    //! [`Muster`]: crate::Muster
    //! [`Receipt`]: crate::Receipt
    //! [guarantees]: crate::guide::rooms#guarantees-and-limits
    #![cfg_attr(feature = "history", doc = "[history]: crate::guide::history")]
    //! [history]: crate#cargo-features
    #![cfg_attr(feature = "presence", doc = "[presence]: crate::guide::presence")]
    //! [presence]: crate#cargo-features
    //! [removal]: crate::guide::rooms#removing-a-user
    //! [rooms]: crate::guide::rooms
    //!
    #![doc = include_str!("inbox.md")]
}

pub mod internals {
    //! [`actors/task.rs`]: ../../../src/muster_router/actors/task.rs.html
    //! [`cache/node/read_lease.rs`]: ../../../src/muster_router/cache/node/read_lease.rs.html
    //! [`cache/logs/planner/append.rs`]: ../../../src/muster_router/cache/logs/planner/append.rs.html
    //! [`cache/replica/writes.rs`]: ../../../src/muster_router/cache/replica/writes.rs.html
    //! [`cache/replica/takeover.rs`]: ../../../src/muster_router/cache/replica/takeover.rs.html
    //! [`delivery/admission.rs`]: ../../../src/muster_router/delivery/admission.rs.html
    //! [`delivery/gaps/presumed_death.rs`]: ../../../src/muster_router/delivery/gaps/presumed_death.rs.html
    //! [`delivery/inline.rs`]: ../../../src/muster_router/delivery/inline.rs.html
    //! [`delivery/mod.rs`]: ../../../src/muster_router/delivery/mod.rs.html
    //! [`driver/broadcasts.rs`]: ../../../src/muster_router/driver/broadcasts.rs.html
    //! [`driver/fanout/mod.rs`]: ../../../src/muster_router/driver/fanout/mod.rs.html
    //! [`driver/gate.rs`]: ../../../src/muster_router/driver/gate.rs.html
    //! [`driver/out.rs`]: ../../../src/muster_router/driver/out.rs.html
    //! [`majority/mod.rs`]: ../../../src/muster_router/majority/mod.rs.html
    //! [`majority/voters.rs`]: ../../../src/muster_router/majority/voters.rs.html
    //! [`node/broadcasts.rs`]: ../../../src/muster_router/node/broadcasts.rs.html
    //! [`node/claims.rs`]: ../../../src/muster_router/node/claims.rs.html
    //! [`node/coordinator.rs`]: ../../../src/muster_router/node/coordinator.rs.html
    //! [`node/mod.rs`]: ../../../src/muster_router/node/mod.rs.html
    //! [`node/occupancy.rs`]: ../../../src/muster_router/node/occupancy.rs.html
    //! [`node/published.rs`]: ../../../src/muster_router/node/published.rs.html
    //! [`node/relay/completion.rs`]: ../../../src/muster_router/node/relay/completion.rs.html
    //! [`node/relay/mod.rs`]: ../../../src/muster_router/node/relay/mod.rs.html
    //! [`node/relay/receiver.rs`]: ../../../src/muster_router/node/relay/receiver.rs.html
    //! [`node/relay/router.rs`]: ../../../src/muster_router/node/relay/router.rs.html
    //! [`node/routing.rs`]: ../../../src/muster_router/node/routing.rs.html
    //! [`owners/table/choice.rs`]: ../../../src/muster_router/owners/table/choice.rs.html
    //! [`presence/node/mod.rs`]: ../../../src/muster_router/presence/node/mod.rs.html
    //! [`ring.rs`]: ../../../src/muster_router/ring.rs.html
    //! [concepts]: crate::guide::concepts
    #![cfg_attr(feature = "cache", doc = "[heals]: crate::guide::heals")]
    //! [heals]: crate#cargo-features
    //!
    #![doc = include_str!("internals.md")]
}

#[cfg(feature = "nats-no-provider")]
pub mod nats {
    //! [failures]: crate::guide::failures
    //! [nats-module]: crate::transport::nats
    //! [timeouts]: crate::guide::timeouts
    //!
    #![doc = include_str!("nats.md")]
}

pub mod operations {
    //! [`Health`]: crate::Health
    //! [alerts]: crate::guide::alerts
    //! [apart]: crate::guide::failures#two-clusters-that-formed-apart
    //! [crash]: crate::guide::failures#one-node-crashes
    //! [majority]: crate::guide::failures#the-majority
    //! [performance]: crate::guide::performance
    //! [recovery]: crate::guide::failures#recovering-without-a-majority
    //! [shared-options]: crate::guide::upgrade#options-that-must-be-equal-on-all-nodes
    //! [strong]: crate::guide::strong
    //! [troubleshooting]: crate::guide::troubleshooting
    //! [zones]: crate::guide::zones
    //!
    #![doc = include_str!("operations.md")]
}

pub mod own_transport {
    #![cfg_attr(feature = "conformance", doc = "[`Harness`]: crate::testing::conformance::Harness")]
    //! [`Harness`]: crate#cargo-features
    //! [`Transport`]: crate::transport::Transport
    #![cfg_attr(
        feature = "tcp-no-provider",
        doc = "[`build_with`]: crate::transport::tcp::TcpBuilder::build_with"
    )]
    //! [`build_with`]: crate#cargo-features
    //! [`first_hop`]: crate::Muster::first_hop
    #![cfg_attr(
        feature = "tcp-no-provider",
        doc = "[`on_start`]: crate::transport::tcp::TcpBuilder::on_start"
    )]
    //! [`on_start`]: crate#cargo-features
    #![cfg_attr(
        feature = "tcp-no-provider",
        doc = "[`report_offline`]: crate::transport::tcp::TcpTransport::report_offline"
    )]
    //! [`report_offline`]: crate#cargo-features
    //! [endpoint-module]: crate::transport::endpoint
    #![cfg_attr(feature = "nats-no-provider", doc = "[nats]: crate::guide::nats")]
    //! [nats]: crate#cargo-features
    //!
    #![doc = include_str!("own_transport.md")]
}

#[cfg(feature = "cache")]
pub mod owners {
    //! [actors]: crate::guide::actors
    //! [cache]: crate::guide::cache
    //! [failures]: crate::guide::failures
    //! [owners-module]: crate::owners
    //! [ring]: crate::guide::ring
    //!
    #![doc = include_str!("owners.md")]
}

pub mod performance {
    #![doc = include_str!("performance.md")]
}

#[cfg(feature = "presence")]
pub mod presence {
    //! [`Watcher`]: crate::presence::Watcher
    //! [failures]: crate::guide::failures
    //! [pings]: crate::guide::inbox#pings
    //! [presence-module]: crate::presence#group-events
    //! [receive-messages]: crate::guide::inbox#receiving
    //! [rooms]: crate::guide::rooms
    //!
    #![doc = include_str!("presence.md")]
}

pub mod publishing {
    #![cfg_attr(feature = "http-api", doc = "[`HttpApi`]: crate::http_api::HttpApi")]
    //! [`HttpApi`]: crate#cargo-features
    //! [history-limits]: crate::guide::history#limits
    //! [removal]: crate::guide::rooms#removing-a-user
    #![cfg_attr(feature = "history", doc = "[streams]: crate::guide::streams")]
    //! [streams]: crate#cargo-features
    //!
    #![doc = include_str!("publishing.md")]
}

pub mod ring {
    //! [`Ring`]: crate::Ring
    #![cfg_attr(feature = "cache", doc = "[actors]: crate::guide::actors")]
    //! [actors]: crate#cargo-features
    //! [apart]: crate::guide::failures#two-clusters-that-formed-apart
    #![cfg_attr(feature = "cache", doc = "[cache]: crate::guide::cache")]
    //! [cache]: crate#cargo-features
    #![cfg_attr(feature = "cache", doc = "[owners]: crate::guide::owners")]
    //! [owners]: crate#cargo-features
    //! [requests-module]: crate::requests
    //!
    #![doc = include_str!("ring.md")]
}

pub mod rooms {
    //! [`Config`]: crate::Config
    #![cfg_attr(feature = "websocket", doc = "[`SocketOptions`]: crate::websocket::SocketOptions")]
    //! [`SocketOptions`]: crate#cargo-features
    #![cfg_attr(feature = "websocket", doc = "[`Sockets`]: crate::websocket::Sockets")]
    //! [`Sockets`]: crate#cargo-features
    //! [cache]: crate::guide::cache
    //! [concepts]: crate::guide::concepts
    #![cfg_attr(feature = "history", doc = "[database]: crate::guide::database")]
    //! [database]: crate#cargo-features
    //! [errors]: crate::guide::format#errors
    //! [exceptions]: crate::guide::failures#the-two-exceptions-to-the-guarantee
    //! [failures]: crate::guide::failures
    //! [format]: crate::guide::format
    //! [gaps]: crate::guide::inbox#gaps
    //! [history]: crate::guide::history
    //! [metrics]: crate::guide::operations#metrics
    //! [missing]: crate::guide::failures#missing-nodes
    //! [probes]: crate::guide::operations#probes
    //! [publishing]: crate::guide::publishing
    #![cfg_attr(feature = "tcp-no-provider", doc = "[security]: crate::guide::security")]
    //! [security]: crate#cargo-features
    //! [slow-links]: crate::guide::timeouts#clients-on-slow-links
    //! [split]: crate::guide::failures#the-network-splits
    //! [stop-delay]: crate::guide::operations#the-stop-delay
    //! [streams]: crate::guide::sending#sending-a-stream
    //! [tokens]: crate::guide::clients#tokens
    #![cfg_attr(feature = "websocket", doc = "[websocket-module]: crate::websocket")]
    //! [websocket-module]: crate#cargo-features
    //!
    #![doc = include_str!("rooms.md")]
}

#[cfg(feature = "tcp-no-provider")]
pub mod security {
    #![cfg_attr(feature = "centrifuge", doc = "[centrifuge]: crate::guide::centrifuge")]
    //! [centrifuge]: crate#cargo-features
    //! [tcp]: crate::guide::tcp
    //! [tcp-module]: crate::transport::tcp#security
    //!
    #![doc = include_str!("security.md")]
}

pub mod sending {
    //! [`Publisher`]: crate::Publisher
    //! [actors]: crate::guide::actors
    //! [gaps]: crate::guide::inbox#gaps
    //! [guarantees]: crate::guide::rooms#guarantees-and-limits
    //! [requests-module]: crate::requests
    //!
    #![doc = include_str!("sending.md")]
}

pub mod simulation {
    //! [`Network`]: crate::transport::memory::Network
    //!
    #![doc = include_str!("simulation.md")]
}

#[cfg(feature = "history")]
pub mod streams {
    //! [crash]: crate::guide::failures#one-node-crashes
    //! [history]: crate::guide::history
    //! [history-limits]: crate::guide::history#limits
    //! [publishing]: crate::guide::publishing
    //!
    #![doc = include_str!("streams.md")]
}

#[cfg(feature = "cache")]
pub mod strong {
    //! [`WriteMode`]: crate::cache::WriteMode
    //! [consensus]: crate::guide::dependencies#the-consensus-feature
    //! [failure-limits]: crate::guide::failures#limits
    //!
    #![doc = include_str!("strong.md")]
}

#[cfg(feature = "tcp-no-provider")]
pub mod tcp {
    //! [apart]: crate::guide::failures#two-clusters-that-formed-apart
    //! [log-lines]: crate::guide::troubleshooting#nodes-and-links
    //! [no-seeds]: crate::guide::operations#a-node-without-seeds
    //! [security]: crate::guide::security
    //! [silent-seeds]: crate::guide::operations#silent-seeds
    //! [tcp-module]: crate::transport::tcp
    //!
    #![doc = include_str!("tcp.md")]
}

pub mod timeouts {
    //! [`Config`]: crate::Config
    //! [`LinkConfig`]: crate::transport::link::LinkConfig
    //! [broken-link]: crate::guide::failures#one-link-breaks
    //! [detection]: crate::guide::failures#how-a-failure-is-detected
    //! [failures]: crate::guide::failures
    //!
    #![doc = include_str!("timeouts.md")]
}

pub mod troubleshooting {
    //! [alerts]: crate::guide::alerts
    //! [apart]: crate::guide::failures#two-clusters-that-formed-apart
    //! [broken-link]: crate::guide::failures#one-link-breaks
    //! [crash]: crate::guide::failures#one-node-crashes
    //! [failing-actors]: crate::guide::actors#failing-code
    //! [merge]: crate::guide::failures#merging-two-sides
    //! [minority-serves]: crate::guide::failures#letting-a-minority-serve
    //! [older-clusters]: crate::guide::upgrade#older-clusters
    //! [probes]: crate::guide::operations#probes
    //! [recovery]: crate::guide::failures#recovering-without-a-majority
    #![cfg_attr(feature = "tcp-no-provider", doc = "[refusals]: crate::guide::security#refused-connections")]
    //! [refusals]: crate#cargo-features
    //! [shared-options]: crate::guide::upgrade#options-that-must-be-equal-on-all-nodes
    //! [silent-seeds]: crate::guide::operations#silent-seeds
    //! [sizing]: crate::guide::operations#sizing
    //! [split]: crate::guide::failures#the-network-splits
    //! [stalled]: crate::guide::cache#losing-too-many-replicas
    //! [stop-delay]: crate::guide::operations#the-stop-delay
    //! [streams]: crate::guide::sending#sending-a-stream
    //! [timeouts]: crate::guide::timeouts
    //! [zones]: crate::guide::zones
    //!
    #![doc = include_str!("troubleshooting.md")]
}

pub mod upgrade {
    //! [recovery]: crate::guide::failures#recovering-without-a-majority
    //!
    #![doc = include_str!("upgrade.md")]
}

#[cfg(feature = "cache")]
pub mod zones {
    //! [crash]: crate::guide::failures#one-node-crashes
    //! [majority]: crate::guide::failures#the-majority
    //!
    #![doc = include_str!("zones.md")]
}
