//! The messages of one call, checked against the limits of a history.

use std::ops::Deref;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{HistoryConfig, HistoryError, MAX_PAYLOAD_LEN, NewMessage};
use crate::cache::logs::{BATCH_BYTES, BATCH_LEN, Draft};
use crate::muster::{MAX_HEADERS_LEN, headers_len};

/// Messages that fit in one append.
#[derive(Default)]
pub(crate) struct Drafts {
    drafts: SmallVec<[Draft; 1]>,
    bytes: usize,
}

/// The limits of one append. A single message may exceed that of the bytes.
#[derive(Clone, Copy)]
pub(super) struct BatchLimits {
    pub(super) messages: usize,
    pub(super) bytes: usize,
}

impl BatchLimits {
    /// An append stays within the retention limits, or it would trim its own messages.
    pub(super) fn of(config: &HistoryConfig) -> Self {
        Self { messages: BATCH_LEN.min(config.max_messages), bytes: BATCH_BYTES.min(config.max_bytes) }
    }

    pub(super) fn error(self) -> HistoryError {
        HistoryError::BatchSize { max_messages: self.messages, max_bytes: self.bytes }
    }
}

impl Drafts {
    /// Returns the bytes of the payloads and the headers.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a message with its idempotency key, unless it is too large by itself or together with the earlier ones.
    pub(crate) fn push(
        &mut self,
        key: Option<Bytes>,
        message: NewMessage,
        config: &HistoryConfig,
    ) -> Result<(), HistoryError> {
        let NewMessage { payload, headers } = message;
        let given = payload.len();
        let max = config.max_bytes.min(MAX_PAYLOAD_LEN);
        if given > max {
            return Err(HistoryError::PayloadTooLarge { given, max });
        }
        let given = headers_len(&headers);
        if given > MAX_HEADERS_LEN {
            return Err(HistoryError::HeadersTooLarge { given, max: MAX_HEADERS_LEN });
        }
        let draft = Draft { key, payload, headers: headers.into() };
        let bytes = self.bytes + draft.payload.len() + draft.headers.bytes();
        let limits = BatchLimits::of(config);
        if !self.is_empty() && (self.len() == limits.messages || bytes > limits.bytes) {
            return Err(limits.error());
        }
        self.drafts.push(draft);
        self.bytes = bytes;
        Ok(())
    }
}

impl Deref for Drafts {
    type Target = [Draft];

    fn deref(&self) -> &[Draft] {
        &self.drafts
    }
}
