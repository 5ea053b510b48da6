//! Test support for this crate and for servers built on it: a conformance suite for transports, deterministic
//! simulators of the routing protocol and the cache with their oracles, and fuzz targets.

#[cfg(feature = "cache")]
pub mod cache;
pub mod conformance;
pub mod fuzz;
mod kit;
pub mod oracle;
pub mod sim;

use crate::node::message::{DataMessage, Message};
use crate::transport::wire;

/// Encodes the head of a control or bulk frame in the wire format. Returns `None` if serialization fails,
/// which no current message does.
pub fn control_head(message: &Message) -> Option<bytes::Bytes> {
    wire::encode_control(message)
}

/// Encodes the head of a data frame in the wire format. Returns `None` if serialization fails.
pub fn data_head(message: &DataMessage) -> Option<bytes::Bytes> {
    wire::encode_data(message)
}
