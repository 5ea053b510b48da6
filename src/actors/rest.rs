//! Detects that the actors of the last serving nodes have all stopped.
//!
//! When every serving node drains, no successor would answer a stopping actor's calls. The nodes therefore keep their
//! partitions until no actor runs on any of them. One round of questions cannot show that, because an actor may start
//! another on a node that has already answered. So two rounds must find the nodes *at rest* (no actor runs, and no
//! actor's message is on its way), with no actor begun in between (Mattern's four-counter method).

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::Actors;
use crate::driver::Driver;
use crate::owners::Services;
use crate::owners::host::Host;
use crate::owners::wire::{Answer, Control};

/// The pause before each round. It also lets an actor start whose task has only been spawned.
const ROUND_INTERVAL: Duration = Duration::from_millis(10);

/// The wait that the partitions of one kind of actor share on a node.
#[derive(Default)]
pub(super) struct Rest {
    of_all_nodes: OnceCell<()>,
}

impl Rest {
    /// Completes once all serving nodes have been at rest, and this one still is.
    pub(super) async fn reached(&self, host: &Arc<Host>) {
        self.of_all_nodes.get_or_init(|| two_equal_rounds(host)).await;
        loop {
            sleep(ROUND_INTERVAL).await;
            if answer(&host.driver) != Answer::Refused {
                return;
            }
        }
    }
}

/// Returns this node's answer to [`Control::Rest`]: `AtRest` with the number of actors that have ever begun here, or
/// `Refused` while it is not at rest.
pub(super) fn answer(driver: &Driver) -> Answer {
    // A node that has only dropped one `Serving` guard keeps its other kinds of actors running. Waiting for them would
    // never end.
    let is_draining = driver.node.with_published(|published| published.draining);
    if !is_draining {
        return Answer::AtRest { begun: 0 };
    }
    let Some(actors) = driver.extension::<Actors>() else { return Answer::AtRest { begun: 0 } };
    let must_reclaim = driver.extension().is_some_and(Services::must_reclaim);
    if must_reclaim || !actors.are_at_rest() {
        return Answer::Refused;
    }
    Answer::AtRest { begun: actors.begun() }
}

/// Asks all serving nodes until two rounds in a row find them at rest with the same number of actors begun.
async fn two_equal_rounds(host: &Arc<Host>) {
    let mut previous = None;
    loop {
        sleep(ROUND_INTERVAL).await;
        let begun = round(host).await;
        if begun.is_some() && begun == previous {
            return;
        }
        previous = begun;
    }
}

/// Returns the number of actors that have begun on all serving nodes, if each is at rest.
async fn round(host: &Arc<Host>) -> Option<u64> {
    let Answer::AtRest { begun: mut total } = answer(&host.driver) else { return None };
    for answer in host.ask_members(Control::Rest).await {
        let Answer::AtRest { begun } = answer else { return None };
        total = total.wrapping_add(begun);
    }
    Some(total)
}
