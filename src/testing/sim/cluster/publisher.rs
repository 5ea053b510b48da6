//! Runs the production publisher window beside a node.

use super::*;
use crate::node::relay::{Conditions, Credit, LinkMeasurements, PublisherWindow};

/// The number of busy publishers that the window is told of. It is so high that the publisher's share of credit starts
/// at its minimum, about seven broadcasts, and a short run reaches the limit.
const BUSY_PUBLISHERS: usize = 1000;

/// The publisher of one incarnation.
#[derive(Clone, Debug)]
pub(super) struct Publisher {
    window: PublisherWindow,
    credit: Credit,
    /// The broadcasts that have no receipt yet.
    outstanding: usize,
    /// True from a refusal until the window or a timer tick wakes the publisher.
    is_asleep: bool,
}

impl Publisher {
    fn new(now: Time) -> Self {
        Self {
            window: PublisherWindow::new(0, now),
            credit: Credit::initial(),
            outstanding: 0,
            is_asleep: false,
        }
    }

    /// Renews the credit if it is used up. Returns false if the publisher must wait for receipts.
    fn may_send(&mut self, links: LinkMeasurements, now: Time) -> bool {
        if !self.is_asleep && self.credit.is_used_up() {
            let conditions = Conditions { busy_publishers: BUSY_PUBLISHERS, links };
            self.window.renew(&mut self.credit, conditions, now);
            self.is_asleep = self.credit.is_used_up();
        }
        !self.is_asleep
    }

    pub(super) fn handle_started(&mut self, seq: u64, cast: &NewCast) {
        self.credit.spend(seq, Credit::cost_of(cast));
        self.outstanding += 1;
    }

    pub(super) fn handle_receipt(&mut self, seq: u64, now: Time) {
        self.outstanding -= 1;
        let wakes = self.window.handle_receipt(seq, || now);
        if wakes {
            self.is_asleep = false;
        }
    }

    pub(super) fn handle_tick(&mut self) {
        self.is_asleep = false;
    }
}

impl Cluster {
    /// Broadcasts through the publisher at `place`, which must be the only caller there. Returns `false` if the
    /// publisher has to wait.
    ///
    /// # Errors
    /// As [`Cluster::apply`], or P6 if the publisher waits although it has all its receipts.
    pub fn publish(&mut self, place: usize, group: usize) -> Result<bool, Violation> {
        let now = self.now;
        let Some(Slot { node: Some(node), queues, .. }) = self.slots.get_mut(place) else { return Ok(false) };
        if queues.has_unstarted() {
            return Ok(false);
        }
        let publisher = queues.publisher.get_or_insert_with(|| Publisher::new(now));
        if publisher.may_send(node.link_measurements(), now) {
            self.cast(place, group, CastKind::All)?;
            return Ok(true);
        }
        if publisher.outstanding == 0 {
            return Err(Violation::new("P6", format!("the publisher of n{place} waits for nothing")));
        }
        Ok(false)
    }
}
