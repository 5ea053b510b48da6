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
use crate::requests::wire::encode;
use crate::runtime::sync::Mutex;

const STOP_POLL: Duration = Duration::from_millis(10);
/// The size at which a page of a list ends. It leaves room in the message for one more key, and for the appendix.
const PAGE_BYTES: usize = CHUNK_LEN / 2;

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

fn actor_id(mailbox: &Mailbox) -> ActorId {
    ActorId { token: mailbox.token, key_hash: mailbox.key.stable_hash() }
}

/// See [`Substitutes::since`](super::substitutes::Substitutes::since).
fn substitute_since(mailbox: &Mailbox) -> Option<u64> {
    match mailbox.rank() {
        Rank::Regular => None,
        Rank::Substitute { since } => Some(since),
        // It sends no state, so the time decides nothing.
        Rank::Replaced => Some(mailbox.token),
    }
}

impl LeavingKeys {
    /// Returns the mailbox of a leaving actor that still runs.
    pub(super) fn running(&self, token: u64, key: &Term) -> Option<Arc<Mailbox>> {
        let keys = self.keys.lock();
        let running = keys.get(&(token, key.clone())).filter(|leaving| leaving.is_running)?;
        Some(running.mailbox.clone())
    }

    /// Returns a page of the partition's leaving keys as a directory, for a claimant that has found none, and the first
    /// actor of the next page. A later release has a higher token, so its actors come after those of earlier pages.
    ///
    /// Returns `None` if no actor runs, because the claimant then waits for nothing.
    pub(super) fn list(&self, partition: u32, from: ActorId) -> Option<(Bytes, Option<ActorId>)> {
        let mut appendix = Appendix::default();
        let mut mailboxes = Vec::new();
        for LeavingKey { mailbox, is_running } in self.keys.lock().values() {
            if mailbox.partition != partition {
                continue;
            }
            if *is_running {
                appendix.serving.insert(mailbox.token);
            }
            mailboxes.push(mailbox.clone());
        }
        if appendix.serving.is_empty() {
            return None;
        }
        mailboxes.retain(|mailbox| actor_id(mailbox) >= from);
        mailboxes.sort_by_cached_key(|mailbox| actor_id(mailbox));
        let mut directory = Directory::default();
        let mut bytes = 0;
        for mailbox in mailboxes {
            if bytes >= PAGE_BYTES {
                return Some((directory.encode(&appendix), Some(actor_id(&mailbox))));
            }
            let holder = mailbox.host.driver.node.me().clone();
            let entry = (mailbox.key.clone(), Predecessor { holder, token: mailbox.token, is_partial: true });
            let substitute_since = substitute_since(&mailbox);
            // The appendix repeats the key of a substitute.
            let copies = if substitute_since.is_some() { 2 } else { 1 };
            bytes += copies * encode(&entry, b"").len();
            appendix.substitutes.set(&mailbox.key, substitute_since);
            directory.leaving.push(entry);
        }
        Some((directory.encode(&appendix), None))
    }

    /// Tells the partition's leaving keys whether this node owns it again.
    pub(super) fn set_returned(&self, partition: u32, has_returned: bool) {
        let keys = self.keys.lock();
        let leaving = keys.values().map(|leaving| &leaving.mailbox);
        let mailboxes: Vec<_> = leaving.filter(|mailbox| mailbox.partition == partition).cloned().collect();
        drop(keys);
        for mailbox in mailboxes {
            mailbox.set_returned(has_returned);
        }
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
            if *is_running && mailbox.partition == partition && actors.contains(&actor_id(mailbox)) {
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
