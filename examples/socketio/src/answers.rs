//! The serving side of a call: this server's answers, until the caller has collected them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, Fuse};
use futures_util::{FutureExt, StreamExt};
use socketioxide_core::Sid;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use crate::wire::{self, Answer, Reply};
use crate::{Error, unpoisoned};

/// The longest wait for an answer. It bounds how long a slow client's call occupies the handler's budget.
const MAX_WAIT: Duration = Duration::from_millis(250);

/// The open calls, by id.
#[derive(Clone, Default)]
pub(crate) struct Answers(Arc<Mutex<HashMap<Sid, Entry>>>);

struct Entry {
    source: Arc<tokio::sync::Mutex<Source>>,
    expiry: AbortHandle,
}

struct Source {
    answers: Fuse<BoxStream<'static, Answer>>,
    /// The bytes that did not fit in the last chunk.
    rest: Bytes,
}

impl Answers {
    pub(crate) fn insert(&self, id: Sid, lifetime: Duration, answers: BoxStream<'static, Answer>) {
        let source = Arc::new(Source { answers: answers.fuse(), rest: Bytes::new() }.into());
        let this = self.clone();
        let mut entries = unpoisoned(self.0.lock());
        let expiry = tokio::spawn(sleep(lifetime).map(move |()| this.remove(id))).abort_handle();
        entries.insert(id, Entry { source, expiry });
    }

    fn remove(&self, id: Sid) {
        let entry = unpoisoned(self.0.lock()).remove(&id);
        if let Some(entry) = entry {
            entry.expiry.abort();
        }
    }

    /// Returns the next chunk, which fits `max_payload_len`, or `None` if the call is not open.
    pub(crate) async fn collect(&self, id: Sid, max_payload_len: usize) -> Result<Option<Reply>, Error> {
        let chunk_len = max_payload_len.saturating_sub(wire::CHUNK_OVERHEAD);
        let source = unpoisoned(self.0.lock()).get(&id).map(|entry| entry.source.clone());
        let Some(source) = source else { return Ok(None) };
        let Source { answers, rest } = &mut *source.lock().await;
        if rest.is_empty() {
            let mut bytes = Vec::new();
            let mut next = timeout(MAX_WAIT, answers.next()).await.ok();
            while let Some(Some(answer)) = next {
                wire::append(&answer, &mut bytes)?;
                next = if bytes.len() < chunk_len { answers.next().now_or_never() } else { None };
            }
            *rest = bytes.into();
        }
        let bytes = rest.split_to(rest.len().min(chunk_len));
        let last = rest.is_empty() && answers.is_done();
        if last {
            self.remove(id);
        }
        Ok(Some(Reply::Chunk { bytes, last }))
    }
}
