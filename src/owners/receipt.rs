//! Follows the states that this node has handed over, until the application's code on a later owner has accepted them.
//!
//! A state that has only arrived can still be dropped, if no node can acquire it or start its actor. So a drain waits
//! for the owner's [receipt](super::wire::Receipt), and reports the states that it shows to be lost. The question goes
//! to whichever node owns the partition at the time, because a state that fails on one node moves on to the next.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::host::Host;
use super::wire::{Answer, Control};
use crate::cache::Term;
use crate::runtime::timing::exponential;
use crate::types::Peer;

/// The range of the pause before each question, which doubles each time.
const MIN_PAUSE: Duration = Duration::from_millis(2);
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Asks the partition's owner for a receipt whenever this node awaits one, with back-off. Runs until the scope stops.
pub(super) async fn collect(host: Arc<Host>, partition: u32) {
    let mut refusals: u32 = 0;
    loop {
        host.until(partition, |table| table.awaited_receipt(partition)).await;
        sleep(exponential(MIN_PAUSE, MAX_PAUSE, refusals.saturating_add(1))).await;
        if ask_owner(&host, partition).await {
            refusals = 0;
            host.driver.pulse.notify_waiters();
        } else {
            refusals = refusals.saturating_add(1);
        }
    }
}

/// Asks the owner once, and reports the losses that its receipt shows. Returns `true` if the wait has ended.
async fn ask_owner(host: &Host, partition: u32) -> bool {
    let Some((owner, handed)) = host.table.lock().awaited_receipt(partition) else { return false };
    let question = Control::Receipt { partition, since: handed.since() };
    let (Answer::Receipt(receipt), keys) = host.ask(&owner, &question).await else { return false };
    report_losses(host, partition, handed.lost_by(receipt));
    report_failing_keys(host, &owner, &keys);
    // After the report, because this may end a drain.
    host.table.lock().handle_receipt(partition, handed);
    true
}

fn report_losses(host: &Host, partition: u32, states: usize) {
    if states > 0 {
        let service = host.config.name.text.as_str();
        tracing::error!(service, partition, states, "states that this node has handed over are lost");
        host.handle_losses(states);
    }
}

fn report_failing_keys(host: &Host, owner: &Peer, encoded: &[u8]) {
    let service = host.config.name.text.as_str();
    for key in postcard::from_bytes::<Vec<Term>>(encoded).unwrap_or_default() {
        tracing::warn!(service, %owner, ?key, "an actor that this node has handed over does not start; its state is kept");
    }
}
