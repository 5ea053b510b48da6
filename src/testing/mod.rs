//! Test support for this crate and for servers built on it: a conformance suite for transports, deterministic
//! simulators of the routing protocol and the cache with their oracles, and fuzz targets.
//!
//! The `conformance` feature enables only the suite; `testing` enables everything.

#[cfg(all(feature = "testing", feature = "cache"))]
pub mod cache;
pub mod conformance;
#[cfg(feature = "testing")]
pub mod fuzz;
#[cfg(all(feature = "testing", feature = "history"))]
pub mod history;
#[cfg(feature = "testing")]
mod kit;
#[cfg(feature = "testing")]
pub mod node;
#[cfg(feature = "testing")]
pub mod oracle;
#[cfg(all(feature = "testing", feature = "cache"))]
pub mod owners;
#[cfg(all(feature = "testing", feature = "presence"))]
pub mod presence;
#[cfg(feature = "testing")]
pub mod sim;

#[cfg(feature = "testing")]
use crate::{
    node::message::{DataMessage, Message},
    wire,
};

/// Encodes the head of a control or bulk frame in the wire format. Returns `None` if serialization fails,
/// which no current message does.
#[cfg(feature = "testing")]
pub fn control_head(message: &Message) -> Option<bytes::Bytes> {
    wire::encode_control(message)
}

/// Encodes the head of a data frame in the wire format. Returns `None` if serialization fails.
#[cfg(feature = "testing")]
pub fn data_head(message: &DataMessage) -> Option<bytes::Bytes> {
    wire::encode_data(message)
}
