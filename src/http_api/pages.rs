//! Limits the memory of the history pages that their callers have yet to read.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::failure::{Failure, Kind};

const BUDGET_BYTES: u32 = 64 << 20;
/// A shorter page is not counted, so that callers who do not read large ones cannot block it.
const FREE_BYTES: usize = 64 << 10;

/// One permit is one byte. It is apart from the budget of the requests, so that readers cannot block publishers.
pub(super) struct Pages(Arc<Semaphore>);

struct Counted {
    json: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.json.as_bytes()
    }
}

impl Pages {
    pub(super) fn new() -> Self {
        Self(Arc::new(Semaphore::new(BUDGET_BYTES as usize)))
    }

    /// Returns a body that counts until the server has written it. One above the budget takes all of that.
    pub(super) fn admit(&self, mut json: String) -> Result<Bytes, Failure> {
        if json.len() <= FREE_BYTES {
            return Ok(json.into());
        }
        let bytes = u32::try_from(json.len()).unwrap_or(u32::MAX).min(BUDGET_BYTES);
        let Ok(_permit) = self.0.clone().try_acquire_many_owned(bytes) else {
            let cause = "too many large pages are unread; try again later, or with a lower limit";
            return Err(Failure::new(Kind::Unavailable, cause));
        };
        json.shrink_to_fit();
        Ok(Bytes::from_owner(Counted { json, _permit }))
    }
}
