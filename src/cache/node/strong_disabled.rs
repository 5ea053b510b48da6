//! Takes the place of `strong_dispatch.rs` in a build without the feature `consensus`, in which no cache is `Strong`.

use std::marker::PhantomData;
use std::time::Duration;

use super::shared::Shared;
use crate::types::Peer;

pub(super) struct StrongDispatch<'a>(PhantomData<&'a mut Shared>);

impl<'a> StrongDispatch<'a> {
    pub(super) fn new(_: &'a mut Shared, _: Duration) -> Self {
        Self(PhantomData)
    }

    #[cfg(feature = "testing")]
    pub(super) fn handle_rules(self) {}

    pub(super) fn handle_link_up(self, _: &Peer) {}

    pub(super) fn handle_peer_up(self, _: &Peer) {}

    pub(super) fn handle_peer_down(self, _: &Peer) {}

    pub(super) fn handle_members(self) {}

    pub(super) fn handle_timeout(self) {}

    pub(super) fn step(self) -> bool {
        false
    }
}
