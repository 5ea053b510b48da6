//! The forwarded operations that wait for the end of a primary's short pause, such as a hand-over, or for its
//! [lease](super::read_lease).
//!
//! A refusal would make the origin ask again, a round trip later, and often too early once more. On a slow link, two or
//! three such trips use up its timeout. A deferred operation is executed, or redirected to the successor, as soon as
//! that is possible.
//!
//! # Invariants
//! * A deferred operation has had no effect, and is checked anew when it resumes. To the protocol it is a message that
//!   is still on its way, and like one it is lost with its link.
//! * The wait counts against the operation's timeout, and lasts at most [`MAX_WAIT`].

use std::time::Duration;

use super::commands::ForwardCommand;
use crate::cache::partition::PartitionId;
use crate::runtime::timing::earliest;
use crate::types::{Peer, VecMap};

/// The longest wait, after which the operation is refused. It covers a round trip on a link that lags by a second.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// The most bytes that wait in a shard, apart from the last operation. Further operations are refused at once.
const MAX_BYTES: usize = 1 << 20;

/// A forwarded operation that is about to be served.
#[derive(Debug)]
pub(super) struct Resumed {
    pub(super) from: Peer,
    pub(super) forward: ForwardCommand,
    pub(super) arrived_at: Duration,
}

#[derive(Debug)]
struct Entry {
    from: Peer,
    forward: ForwardCommand,
    since: Duration,
    until: Duration,
    bytes: usize,
}

/// See the [module documentation](self).
#[derive(Debug, Default)]
pub(super) struct Deferred {
    /// In the order of arrival. No list is empty.
    by_partition: VecMap<PartitionId, Vec<Entry>>,
    bytes: usize,
    /// No later than the end of any wait.
    wake: Option<Duration>,
}

impl Deferred {
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn len(&self) -> usize {
        self.by_partition.values().map(Vec::len).sum()
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.by_partition.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= MAX_BYTES
    }

    #[inline]
    pub(super) fn poll_timeout(&self) -> Option<Duration> {
        self.wake
    }

    pub(super) fn push(&mut self, from: &Peer, forward: ForwardCommand, now: Duration) {
        let timeout = Duration::from_millis(forward.options.patience_ms.into());
        let until = now.saturating_add(timeout.min(MAX_WAIT));
        let bytes = size_of::<Entry>() + forward.command.wire_len();
        self.bytes += bytes;
        self.wake = earliest(self.wake, Some(until));
        let entry = Entry { from: from.clone(), forward, since: now, until, bytes };
        self.by_partition.entry(entry.forward.partition).or_default().push(entry);
    }

    /// Drops the operations of `peer`, whose link has lost its messages.
    pub(super) fn forget_peer(&mut self, peer: &Peer) {
        self.take_from_all(|entry| entry.from == *peer);
    }

    /// Drops the earlier attempt that `resend` replaces. The origin takes a refusal of the resend to mean that no attempt
    /// will be executed here.
    pub(super) fn forget_attempt(&mut self, from: &Peer, resend: &ForwardCommand) {
        self.take(resend.partition, |entry| entry.from == *from && entry.forward.request == resend.request);
    }

    /// Removes the operations of `partition` that need not wait any longer, and returns them. `must_wait` is also given
    /// the time at which an operation has arrived.
    pub(super) fn take_ready(
        &mut self,
        partition: PartitionId,
        now: Duration,
        mut must_wait: impl FnMut(&ForwardCommand, Duration) -> bool,
    ) -> Vec<Resumed> {
        let ready = self.take(partition, |entry| !must_wait(&entry.forward, entry.since));
        ready.into_iter().map(|entry| entry.resume(now)).collect()
    }

    /// Removes the operations whose wait has timed out, and returns them.
    pub(super) fn take_overdue(&mut self, now: Duration) -> Vec<Resumed> {
        if self.wake.is_none_or(|wake| now < wake) {
            return Vec::new();
        }
        let overdue = self.take_from_all(|entry| entry.until <= now);
        self.wake = self.by_partition.values().flatten().map(|entry| entry.until).min();
        overdue.into_iter().map(|entry| entry.resume(now)).collect()
    }

    fn take_from_all(&mut self, is_taken: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        let partitions: Vec<PartitionId> = self.by_partition.keys().copied().collect();
        partitions.into_iter().flat_map(|partition| self.take(partition, &is_taken)).collect()
    }

    fn take(&mut self, partition: PartitionId, mut is_taken: impl FnMut(&Entry) -> bool) -> Vec<Entry> {
        let Some(entries) = self.by_partition.get_mut(&partition) else { return Vec::new() };
        let taken: Vec<Entry> = entries.extract_if(.., |entry| is_taken(entry)).collect();
        if entries.is_empty() {
            self.by_partition.remove(&partition);
        }
        if self.is_empty() {
            self.wake = None;
        }
        self.bytes -= taken.iter().map(|entry| entry.bytes).sum::<usize>();
        taken
    }
}

impl Entry {
    /// Returns the operation with the rest of its timeout.
    fn resume(mut self, now: Duration) -> Resumed {
        let waited_ms = u32::try_from(now.saturating_sub(self.since).as_millis()).unwrap_or(u32::MAX);
        let options = &mut self.forward.options;
        options.patience_ms = options.patience_ms.saturating_sub(waited_ms).max(1);
        Resumed { from: self.from, forward: self.forward, arrived_at: self.since }
    }
}
