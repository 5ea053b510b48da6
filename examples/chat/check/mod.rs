//! Websocket clients that exercise the chat server. The server does not depend on this module.
//!
//! * [`scenario`] (`--check`) sends messages while a node stops, crashes and restarts, and [`ledger`] decides
//!   which deliveries were required.
//! * [`replay`] (`--check --replay`) sends a recorded [`trace`] at full speed and verifies every delivery.
//! * [`drive`] (`--replay`) plays a trace at a chosen speed, so that it can be watched on the page.

mod client;
pub(crate) mod drive;
#[cfg(feature = "tcp")]
mod fleet;
mod ledger;
#[cfg(feature = "tcp")]
#[path = "../../support/process.rs"]
mod process;
pub(crate) mod replay;
pub(crate) mod scenario;
pub(crate) mod stage;
pub(crate) mod trace;

/// A small deterministic generator (splitmix64): the same choices in every run of the check.
pub(crate) struct Dice(u64);

impl Dice {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn roll(&mut self, sides: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((z ^ (z >> 31)) % sides.max(1) as u64) as usize
    }
}
