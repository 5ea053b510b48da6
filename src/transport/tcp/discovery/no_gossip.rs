//! Stand-ins for the gossip types when the `gossip` feature is off. They are uninhabited, so their methods
//! are unreachable and the address book needs no `cfg` attributes.

use std::net::SocketAddr;

use bytes::Bytes;

use super::exchange::Ignored;
use super::members::MemberState;
use super::{DiscoveryOptions, Time};
use crate::types::{NodeId, Peer};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GossipOptions {}

#[derive(Debug)]
pub(super) enum Gossip {}

#[derive(Debug)]
pub(super) struct Output {
    pub(super) sends: Vec<(NodeId, Bytes)>,
    pub(super) changed: bool,
}

impl Gossip {
    pub(super) fn new(
        options: &GossipOptions,
        _: &Peer,
        _: SocketAddr,
        _: &DiscoveryOptions,
        _: u64,
    ) -> Self {
        match *options {}
    }

    pub(super) fn member_states(&self) -> impl Iterator<Item = (&NodeId, SocketAddr, MemberState)> {
        match *self {}
        #[allow(unreachable_code, reason = "gives the opaque return type a concrete type")]
        std::iter::empty()
    }

    pub(super) fn handle_linked(&mut self, _: &NodeId, _: SocketAddr, _: Time) {
        match *self {}
    }

    pub(super) fn handle_message(&mut self, _: &NodeId, _: &[u8], _: Time) -> Result<(), Ignored> {
        match *self {}
    }

    pub(super) fn handle_identity(&mut self, _: &Peer, _: Time) {
        match *self {}
    }

    pub(super) fn handle_leaving(&mut self, _: Time) {
        match *self {}
    }

    pub(super) fn handle_timeout(&mut self, _: Time) {
        match *self {}
    }

    pub(super) fn poll_timeout(&self) -> Option<Time> {
        match *self {}
    }

    pub(super) fn take_output(&mut self) -> Output {
        match *self {}
    }
}
