//! Reads a partition's logs in pieces, for another replica.
//!
//! ```text
//!  snapshot   Opening, then for each log: Head, Run, Run, … (newest first), and then Keys, Keys, …
//!  offer               for each log that has changed: Head, Run, Run, … (oldest first), and then Keys, Keys, …
//! ```
//!
//! The logs change while a snapshot is read, and its receiver applies those operations in between. A head states the
//! log's last write, so the receiver can tell which operations it includes. The later ones extend the log at its end,
//! while the runs extend it at its beginning. So the pieces and the operations must arrive in the order of sending.

use super::{Log, Logs};
use crate::cache::logs::operation::ITEM_BYTES;
use crate::cache::logs::piece::Run;
use crate::cache::logs::{BATCH_BYTES, MessageId, Piece, Time};
use crate::types::Group;

/// The most unchanged logs that one chunk of an offer passes over.
const MAX_SKIPPED: usize = 4096;

/// The progress of one snapshot or offer.
#[derive(Debug)]
pub(crate) struct Transfer {
    purpose: Purpose,
    next: Next,
}

#[derive(Clone, Copy, Debug)]
enum Purpose {
    Snapshot,
    /// The receiver has the writes up to this sequence number.
    Offer {
        shared: u64,
    },
}

#[derive(Debug)]
enum Next {
    Opening,
    /// The head of the first log after this name.
    Head(Option<Group>),
    /// The run that ends at `offset` in a snapshot, or begins after it in an offer.
    Run {
        name: Group,
        id: u64,
        offset: u64,
    },
    /// The keys after this one.
    Keys(Option<MessageId>),
    Nothing,
}

/// Copies by a snapshot, because the accounts include the capacities of buffers, which their clones do not keep.
impl Clone for Logs {
    fn clone(&self) -> Self {
        let (mut copy, mut snapshot) = (Self::default(), Transfer::snapshot());
        while !snapshot.is_finished() {
            snapshot
                .next_chunk(self, BATCH_BYTES, Time(i64::MIN))
                .iter()
                .for_each(|piece| copy.install(piece));
        }
        copy
    }
}

impl Transfer {
    pub(crate) fn snapshot() -> Self {
        Self { purpose: Purpose::Snapshot, next: Next::Opening }
    }

    /// Begins the offer of the logs that have changed after the write `shared`. No write may follow.
    pub(crate) fn offer(shared: u64) -> Self {
        Self { purpose: Purpose::Offer { shared }, next: Next::Head(None) }
    }

    pub(crate) fn is_finished(&self) -> bool {
        matches!(self.next, Next::Nothing)
    }

    /// Returns the next pieces, which have about `max_bytes`. A larger one comes alone.
    pub(crate) fn next_chunk(&mut self, logs: &Logs, max_bytes: usize, now: Time) -> Vec<Piece> {
        let mut pieces = Vec::new();
        let (mut bytes, mut skipped) = (0, 0);
        while !self.is_finished() && bytes < max_bytes && skipped < MAX_SKIPPED {
            let (piece, next) = self.read(logs, max_bytes - bytes, now);
            bytes += piece.as_ref().map_or(0, Piece::wire_len);
            if bytes > max_bytes && !pieces.is_empty() {
                break;
            }
            skipped += usize::from(piece.is_none());
            pieces.extend(piece);
            self.next = next;
        }
        pieces
    }

    /// Returns the piece that is due, unless there is nothing to send, and what follows it.
    fn read(&self, logs: &Logs, max_bytes: usize, now: Time) -> (Option<Piece>, Next) {
        match &self.next {
            Next::Opening => (logs.opening().cloned().map(Piece::Opening), Next::Head(None)),
            Next::Head(after) => match logs.after(after.as_ref()).next() {
                Some((name, log)) => self.read_head(name, log, now),
                None => (None, Next::Keys(None)),
            },
            Next::Run { name, id, offset } => match logs.get(name) {
                Some(log) if log.id() == *id => {
                    let (run, rest) = self.read_run(logs, log, *offset, max_bytes, now);
                    (Some(Piece::Run(name.clone(), run)), Next::in_log(name, log, rest))
                }
                // A clear has replaced the log, or it was dropped and created again.
                Some(log) => self.read_head(name, log, now),
                None => (None, Next::Head(Some(name.clone()))),
            },
            Next::Keys(after) => {
                let count = (max_bytes / ITEM_BYTES).saturating_sub(1).max(1);
                let keys = Vec::from_iter(logs.keys().after(*after).take(count));
                match keys.last() {
                    Some(last) => {
                        let next = Next::Keys(Some(last.id));
                        (Some(Piece::Keys(keys)), next)
                    }
                    None => (None, Next::Nothing),
                }
            }
            Next::Nothing => (None, Next::Nothing),
        }
    }

    fn read_head(&self, name: &Group, log: &Log, now: Time) -> (Option<Piece>, Next) {
        let first_run = match self.purpose {
            Purpose::Snapshot => (log.len() > 0).then(|| log.extent().last),
            Purpose::Offer { shared } if log.seq() <= shared => return (None, Next::in_log(name, log, None)),
            // Even without messages, the run tells the merge how far the log reaches.
            Purpose::Offer { .. } => Some(log.extent().floor),
        };
        (Some(Piece::Head(name.clone(), Box::new(log.head(now)))), Next::in_log(name, log, first_run))
    }

    /// Returns a run, and the offset of the next one if there is any.
    fn read_run(
        &self,
        logs: &Logs,
        log: &Log,
        offset: u64,
        max_bytes: usize,
        now: Time,
    ) -> (Run, Option<u64>) {
        let extent = log.extent();
        if let Purpose::Snapshot = self.purpose {
            let run = log.run_through(offset, max_bytes);
            let rest = Some(run.after).filter(|after| *after > extent.floor);
            return (run, rest);
        }
        let mut run = Run { after: offset, through: extent.last, messages: Vec::new() };
        let mut bytes = 0;
        for entry in log.entries_from(offset + 1) {
            bytes += ITEM_BYTES + entry.bytes();
            if bytes > max_bytes && !run.messages.is_empty() {
                run.through = entry.offset - 1;
                break;
            }
            let mut message = entry.message();
            let key = logs.keys().get(entry.id, now).filter(|key| key.mark == extent.mark_at(entry.offset));
            message.key_deadline = key.map(|key| key.deadline);
            run.messages.push(message);
        }
        let rest = Some(run.through).filter(|through| *through < extent.last);
        (run, rest)
    }
}

impl Next {
    /// Continues with the run at `offset` of this log, or else with the next log.
    fn in_log(name: &Group, log: &Log, offset: Option<u64>) -> Self {
        match offset {
            Some(offset) => Self::Run { name: name.clone(), id: log.id(), offset },
            None => Self::Head(Some(name.clone())),
        }
    }
}
