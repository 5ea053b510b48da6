//! The address of a node: an IP address and port, or text that only the application's dial function reads.

use std::fmt;
use std::net::{SocketAddr, SocketAddrV4, SocketAddrV6};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::options::{canonical, unusable};
use crate::transport::tcp::preamble::MAX_ADVERTISE;

/// An address that can be dialled and reported to peers. The nodes of one mesh use either IP addresses or text.
///
/// The first two variants are encoded and ordered like those of [`SocketAddr`], which is part of the wire format.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Address {
    V4(SocketAddrV4),
    V6(SocketAddrV6),
    Text(Arc<str>),
}

impl Address {
    /// Returns the IP address and port, or `None` for text.
    pub(crate) fn socket(&self) -> Option<SocketAddr> {
        match self {
            Self::V4(address) => Some((*address).into()),
            Self::V6(address) => Some((*address).into()),
            Self::Text(_) => None,
        }
    }

    pub(crate) fn is_loopback(&self) -> bool {
        self.socket().is_some_and(|address| address.ip().to_canonical().is_loopback())
    }

    /// Returns `true` for an IP address and port off loopback, also as text. Other text may be local, such as a path.
    pub(crate) fn is_remote(&self) -> bool {
        match self {
            Self::Text(text) => text.parse().is_ok_and(|address: SocketAddr| Self::from(address).is_remote()),
            Self::V4(_) | Self::V6(_) => !self.is_loopback(),
        }
    }

    pub(super) fn is_text(&self) -> bool {
        matches!(self, Self::Text(_))
    }

    /// Converts an IPv4-mapped IPv6 address to IPv4, so that both notations compare equal.
    pub(super) fn canonical(self) -> Self {
        self.socket().map_or(self, |address| canonical(address).into())
    }

    /// Returns whether the address can be dialled. Text must also fit in the first handshake message, which advertises
    /// it, and be safe to log.
    pub(crate) fn is_usable(&self) -> bool {
        match self {
            Self::Text(text) => {
                !text.trim().is_empty() && text.len() <= MAX_ADVERTISE && !text.contains(char::is_control)
            }
            Self::V4(_) | Self::V6(_) => !self.socket().is_some_and(unusable),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        match address {
            SocketAddr::V4(address) => Self::V4(address),
            SocketAddr::V6(address) => Self::V6(address),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::V4(address) => address.fmt(f),
            Self::V6(address) => address.fmt(f),
            Self::Text(text) => f.write_str(text),
        }
    }
}
