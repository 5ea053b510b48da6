//! What a log remembers of the messages that it no longer has, so that no retry and no merge brings them back.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{Mark, MessageId, Time};

/// The most epochs that a log remembers outside its extent.
const MAX_ABSORBED: usize = 32;
/// The most traces of a log. That exceeds the default `max_messages`, and they still fit in one frame.
pub(super) const MAX_TRACES: usize = 10_240;

/// One call that has cleared a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Clearing {
    /// The random number that the caller has chosen.
    pub(crate) id: u64,
    pub(crate) time: Time,
}

/// A mark whose message has been removed, or is stored under another mark without naming this one as its former.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Trace {
    pub(crate) mark: Mark,
    /// The ID and the publish time. A side of a split can remove a message that it has never had.
    pub(crate) message: Option<(MessageId, Time)>,
    pub(crate) is_removed: bool,
    pub(crate) deadline: Time,
}

impl Trace {
    pub(super) fn translate(&mut self, offset_us: i64) {
        self.deadline.translate(offset_us);
        if let Some((_, time)) = &mut self.message {
            time.translate(offset_us);
        }
    }
}

/// Most logs have none. Methods are getters and commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Past {
    /// The stamp of the last edit, or 0.
    pub(super) stamp: u64,
    /// The latest clear.
    pub(super) clearing: Option<Clearing>,
    /// The last mark of each epoch that the log has trimmed, cleared, or merged from another log. Oldest first. An
    /// earlier clear is among them, as its ID at offset 0.
    absorbed: Vec<Mark>,
    /// Oldest first.
    traces: VecDeque<Trace>,
}

// Getters.
impl Past {
    pub(super) const NONE: &Self =
        &Self { stamp: 0, clearing: None, absorbed: Vec::new(), traces: VecDeque::new() };

    pub(super) fn absorbed(&self) -> &[Mark] {
        &self.absorbed
    }

    pub(super) fn traces(&self) -> impl Iterator<Item = &Trace> + Clone {
        self.traces.iter()
    }

    /// Returns `true` if the clear with this ID has been applied to the log, or a later one has replaced it.
    pub(super) fn has_cleared(&self, id: u64) -> bool {
        self.clearing.is_some_and(|latest| latest.id == id)
            || self.absorbed.iter().any(|mark| mark.epoch == id)
    }

    pub(super) fn heap_bytes(&self) -> usize {
        size_of::<Self>()
            + self.absorbed.capacity() * size_of::<Mark>()
            + self.traces.capacity() * size_of::<Trace>()
    }
}

// Commands.
impl Past {
    /// Records that the log has had the messages up to `mark`, whatever becomes of its extent.
    pub(crate) fn absorb(&mut self, mut mark: Mark) {
        if let Some(index) = self.absorbed.iter().position(|known| known.epoch == mark.epoch) {
            mark.offset = mark.offset.max(self.absorbed.remove(index).offset);
        }
        self.absorbed.drain(..self.absorbed.len().saturating_sub(MAX_ABSORBED - 1));
        self.absorbed.reserve_exact(1);
        self.absorbed.push(mark);
    }

    pub(crate) fn clear(&mut self, clearing: Clearing) {
        if let Some(earlier) = self.clearing.replace(clearing) {
            self.absorb(Mark { epoch: earlier.id, offset: 0 });
        }
    }

    pub(crate) fn add_trace(&mut self, trace: Trace) {
        self.traces.drain(..self.traces.len().saturating_sub(MAX_TRACES - 1));
        self.traces.push_back(trace);
    }

    /// Drops the oldest traces, up to the first that has not expired.
    pub(super) fn expire(&mut self, now: Time) {
        while self.traces.front().is_some_and(|oldest| oldest.deadline <= now) {
            self.traces.pop_front();
        }
        if self.traces.capacity() > 4 * self.traces.len() {
            self.traces.shrink_to_fit();
        }
    }

    pub(super) fn translate(&mut self, offset_us: i64) {
        if let Some(clearing) = &mut self.clearing {
            clearing.time.translate(offset_us);
        }
        for trace in &mut self.traces {
            trace.translate(offset_us);
        }
    }
}
