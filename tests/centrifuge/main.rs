//! Centrifugo's client protocol and server API, on in-memory streams in virtual time. `tests/clients` has the SDKs.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

mod commands;
mod connections;
mod follower;
mod framing;
mod limits;
#[allow(dead_code, reason = "parts are used only by the layer's tests")]
#[path = "../websocket/peer.rs"]
mod peer;
mod protobuf;
mod recovery;
mod renewals;
mod sdk;
mod server;
mod server_api;
mod shared_rooms;
mod subscriptions;
#[path = "../support/mod.rs"]
mod support;
#[cfg(feature = "testing")]
mod upgrade;
