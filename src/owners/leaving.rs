//! An actor that outlasts the ownership of its partition, seen from its own node and from the next owner.
//!
//! A partition moves without waiting for its actors, so that a slow one delays no other. The state of the partition
//! lists them, and each sends its own state to the next owner once it has stopped. The lease of their node covers them
//! as it covers an owner.

use std::sync::Arc;

use super::host::Host;
use super::wire::{Answer, Control, Grant};
use crate::types::{Peer, VecSet};

/// A guard that makes this node count an actor as not yet handed over, from the release of its partition until the
/// drop. A drain waits for these.
pub(crate) struct LeavingActor {
    host: Arc<Host>,
    partition: u32,
    token: u64,
    has_stopped: bool,
}

impl LeavingActor {
    pub(crate) fn new(host: &Arc<Host>, partition: u32, token: u64) -> Self {
        host.table.lock().leaving_actors_mut().add(partition, token);
        Self { host: host.clone(), partition, token, has_stopped: false }
    }

    /// Records that none of the actor's code runs any more.
    pub(crate) fn handle_stopped(&mut self) {
        if !self.has_stopped {
            self.has_stopped = true;
            self.host.table.lock().leaving_actors_mut().handle_stopped(self.partition, self.token);
        }
    }

    /// Waits until a later owner is known, and returns its grant. It may not have acquired yet.
    pub(crate) async fn successor(&self) -> Grant {
        self.host.until(self.partition, |table| table.successor(self.partition, self.token)).await
    }

    /// Records that the actor's state has arrived at `successor`, so that a drain waits for its
    /// [receipt](super::receipt).
    pub(crate) fn handle_taken(&self, successor: &Grant) {
        self.host.table.lock().handle_state_taken(self.partition, successor);
    }
}

impl Drop for LeavingActor {
    fn drop(&mut self) {
        self.handle_stopped();
        let mut table = self.host.table.lock();
        table.leaving_actors_mut().remove(self.partition, self.token);
        if table.leaving_actors().includes(self.partition) {
            return;
        }
        let may_end_drain = table.facts().draining;
        drop(table);
        self.host.wake(self.partition);
        if may_end_drain {
            self.host.driver.pulse.notify_waiters();
        }
    }
}

/// Returns `true` if no actor of the partition runs on `holder`, their former node, and no state will come from there.
/// The new owner then stops waiting.
pub(crate) async fn has_nothing_left(host: &Arc<Host>, partition: u32, holder: &Peer) -> bool {
    let (members, hash, is_eligible) = {
        let table = host.table.lock();
        (table.facts().members.clone(), table.facts().members_hash, table.is_eligible())
    };
    if holder == host.driver.node.me() || members.contains_key(holder) {
        let (answer, _) = host.ask(holder, &Control::Leaving { partition }).await;
        return answer == Answer::Done;
    }
    // The holder is no member. As in a takeover, its lease has ended if this node and all members would support a
    // claim.
    let poll = Control::Claim { partition, members: hash, demand: false };
    is_eligible && !host.ask_all(&members, poll).await.contains(&Answer::Refused)
}

/// Returns `true` if a member or this node, other than the `listed` ones, may have actors of the partition that it has
/// yet to hand over.
pub(crate) async fn is_any_left(host: &Arc<Host>, partition: u32, listed: &VecSet<Peer>) -> bool {
    let mut members = host.table.lock().facts().members.clone();
    members.retain(|peer, _| !listed.contains(peer));
    let answers = host.ask_all(&members, Control::Leaving { partition }).await;
    let has_own =
        !listed.contains(host.driver.node.me()) && host.table.lock().leaving_actors().includes(partition);
    has_own || answers.iter().any(|answer| *answer != Answer::Done)
}
