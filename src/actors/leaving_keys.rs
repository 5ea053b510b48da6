//! The keys of a node's released partitions, until their states have reached a later owner.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::directory::{Appendix, Directory, Predecessor};
use super::mailbox::{Mailbox, Rank};
use crate::cache::Term;
use crate::owners::wire::{ActorId, CHUNK_LEN};
use crate::runtime::sync::Mutex;

const STOP_POLL: Duration = Duration::from_millis(10);

struct LeavingKey {
    mailbox: Arc<Mailbox>,
    /// False once the actor has ended, and only its state is left.
    is_running: bool,
}

#[derive(Default)]
pub(super) struct LeavingKeys {
    /// By the token of the ownership, and the key.
    keys: Mutex<BTreeMap<(u64, Term), LeavingKey>>,
}

fn id_of(mailbox: &Mailbox) -> (u64, Term) {
    (mailbox.token, mailbox.key.clone())
}

impl LeavingKeys {
    /// Returns the mailbox of a leaving actor that still runs.
    pub(super) fn running(&self, token: u64, key: &Term) -> Option<Arc<Mailbox>> {
        let keys = self.keys.lock();
        let running = keys.get(&(token, key.clone())).filter(|leaving| leaving.is_running)?;
        Some(running.mailbox.clone())
    }

    /// Returns a directory of the partition's leaving keys, for a claimant that has found none.
    ///
    /// Returns `None` if no actor runs, because the claimant then waits for nothing. It does so too for a directory
    /// that exceeds one message, and for substitutes, which only their states' arrival can rank.
    pub(super) fn list(&self, partition: u32) -> Option<Bytes> {
        let mut directory = Directory::default();
        let mut appendix = Appendix::default();
        let keys = self.keys.lock();
        for LeavingKey { mailbox, is_running } in keys.values() {
            if mailbox.partition != partition {
                continue;
            }
            if mailbox.rank() != Rank::Regular {
                return None;
            }
            if *is_running {
                appendix.serving.insert(mailbox.token);
            }
            let holder = mailbox.host.driver.node.me().clone();
            let predecessor = Predecessor { holder, token: mailbox.token, is_partial: true };
            directory.leaving.push((mailbox.key.clone(), predecessor));
        }
        drop(keys);
        if appendix.serving.is_empty() {
            return None;
        }
        Some(directory.encode(&appendix)).filter(|bytes| bytes.len() <= CHUNK_LEN)
    }

    pub(super) fn handle_release(&self, mailbox: &Arc<Mailbox>) {
        self.keys.lock().insert(id_of(mailbox), LeavingKey { mailbox: mailbox.clone(), is_running: true });
    }

    pub(super) fn handle_stopped(&self, mailbox: &Mailbox) {
        if let Some(leaving) = self.keys.lock().get_mut(&id_of(mailbox)) {
            leaving.is_running = false;
        }
    }

    /// Forgets a key whose state a later owner has taken or turned down.
    pub(super) fn handle_gone(&self, mailbox: &Mailbox) {
        self.keys.lock().remove(&id_of(mailbox));
    }

    /// Stops these actors without turns, because their states are not needed. Completes once they have stopped.
    pub(super) async fn dismiss(&self, partition: u32, actors: BTreeSet<ActorId>) {
        let mut named = Vec::new();
        for LeavingKey { mailbox, is_running } in self.keys.lock().values() {
            let id = ActorId { token: mailbox.token, key_hash: mailbox.key.stable_hash() };
            if *is_running && mailbox.partition == partition && actors.contains(&id) {
                named.push(mailbox.clone());
            }
        }
        for mailbox in &named {
            mailbox.dismiss();
        }
        for mailbox in &named {
            while self.running(mailbox.token, &mailbox.key).is_some() {
                sleep(STOP_POLL).await;
            }
        }
    }
}
