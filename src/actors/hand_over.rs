//! The dealings of a key's former node with its next owner: the transfer of the state, and whether the key starts there.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::mailbox::{Mailbox, Rank};
use crate::cache::Term;
use crate::owners::Inherited;
use crate::owners::host::{Host, is_direct};
use crate::owners::leaving::LeavingActor;
use crate::owners::wire::{Answer, CHUNK_LEN, Control, Grant, Kind, Resume};
use crate::requests::handlers::{BUDGET_BYTES, MIN_CHARGE};
use crate::runtime::timing::exponential;
use crate::types::Peer;

/// The bytes of states that a node has on their way. They share a budget with the messages that renew its lease.
const OFFER_BYTES: usize = BUDGET_BYTES / 8;
/// The range of the pause after the next owner has refused a state, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);
/// The longest time for which a state that no owner takes keeps its turn.
const TURN_TIME: Duration = Duration::from_secs(5);
/// The time for the move of a partition and the start of a key, after which a test has no result.
const TEST_TIME: Duration = Duration::from_secs(40);
/// The time for a waiting call to start its key on a node behind a bridge, and for that node to report a failure.
const BRIDGED_TEST_TIME: Duration = Duration::from_secs(1);

/// Sends the states of one kind of actor.
pub(super) struct Offers {
    /// One permit for each byte that may be on its way.
    capacity: Semaphore,
}

impl Offers {
    pub(super) fn new() -> Self {
        Self { capacity: Semaphore::new(OFFER_BYTES) }
    }

    /// Offers the state to whichever node owns the partition next. Returns the grant of the owner that takes it, or
    /// `None` if the key has continued without it.
    pub(super) async fn deliver(
        &self,
        mailbox: &Mailbox,
        leaving: &LeavingActor,
        state: Inherited,
    ) -> Option<Grant> {
        if mailbox.rank() == Rank::Replaced {
            return None;
        }
        let (kind, bytes) = Kind::split(state);
        let repeat = async {
            let mut refusals: u32 = 0;
            loop {
                let successor = leaving.successor().await;
                match self.offer(mailbox, &successor.owner, kind, &bytes).await {
                    Answer::Done => return Some(successor),
                    Answer::Unexpected => return None,
                    _ => refusals = refusals.saturating_add(1),
                }
                sleep(exponential(MIN_BACK_OFF, MAX_BACK_OFF, refusals)).await;
            }
        };
        // The next owner may in turn be waiting for the actors that await their turns.
        let yield_turn = async {
            let partition = mailbox.partition;
            let is_blocked = mailbox.host.until_true(partition, |table| table.blocks_successor(partition));
            let _is_elapsed = timeout(TURN_TIME, is_blocked).await;
            drop(mailbox.take_turn());
            std::future::pending().await
        };
        tokio::select! {
            biased;
            taker = repeat => taker,
            never = yield_turn => never,
        }
    }

    /// Sends the state to `owner` in chunks, and returns the answer to the last chunk that was sent.
    async fn offer(&self, mailbox: &Mailbox, owner: &Peer, kind: Kind, bytes: &Bytes) -> Answer {
        let Mailbox { host, key, token, .. } = mailbox;
        let rank = if is_direct(&host.driver, &owner.node) { mailbox.rank() } else { Rank::Regular };
        let message = |resume| match rank {
            Rank::Substitute { since } => Control::ResumeSubstitute { resume, since },
            Rank::Regular | Rank::Replaced => Control::Resume(resume),
        };
        let mut offset = 0;
        loop {
            let chunk = &bytes[offset..bytes.len().min(offset + CHUNK_LEN)];
            // Taken for each chunk, so that large states do not hold up small ones.
            let _reserved = self.capacity.acquire_many(chunk.len().max(MIN_CHARGE) as u32).await;
            let from = host.driver.node.me().clone();
            let unused_since = mailbox.unused_since();
            let resume =
                Resume { key: key.clone(), from, token: *token, kind, offset: offset as u64, unused_since };
            let (answer, _) = host.ask_with(owner, &message(resume.into()), chunk).await;
            if answer != Answer::Done || chunk.len() < CHUNK_LEN {
                return answer;
            }
            offset += CHUNK_LEN;
        }
    }
}

/// Completes when the key's actor on `owner` has started or failed to, and at once if that node is behind a bridge.
pub(super) async fn until_started(host: &Host, owner: &Peer, key: &Term) {
    if is_direct(&host.driver, &owner.node) {
        host.ask_with(owner, &Control::Start { key: key.clone(), demand: false }, b"").await;
    }
}

/// Tests whether a key that fails here under `token` starts on the partition's next owner, and records the result.
pub(super) async fn test_elsewhere(host: Arc<Host>, key: Term, partition: u32, token: u64) {
    let question = Control::Start { key, demand: true };
    let starts = async {
        loop {
            let owner = host.until(partition, |table| table.successor(partition, token)).await.owner;
            if !is_direct(&host.driver, &owner.node) {
                sleep(BRIDGED_TEST_TIME).await;
                return !host.fails_starts(&owner);
            }
            if let (Answer::Started(has_started), _) = host.ask_with(&owner, &question, b"").await {
                return has_started;
            }
            sleep(MAX_BACK_OFF).await;
        }
    };
    let starts_elsewhere = timeout(TEST_TIME, starts).await.unwrap_or(false);
    host.failures.lock().handle_test(starts_elsewhere, host.driver.now());
}
