//! The body of a data frame. The relay only refers to long payloads, which are copied after it has been unlocked.

use std::hash::{Hash, Hasher};
use std::panic::UnwindSafe;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;

/// The longest payload that a batch copies at once. Sharing one costs an allocation and two atomic operations.
const MAX_COPIED_LEN: usize = 256;

type Assembly = LazyLock<Bytes, Box<dyn FnOnce() -> Bytes + Send + UnwindSafe>>;

/// The body of a data frame, which may have yet to be assembled. Clones share the result.
#[derive(Clone, Debug)]
pub struct Body(Content);

#[derive(Clone, Debug)]
enum Content {
    Ready(Bytes),
    Lazy { len: usize, bytes: Arc<Assembly> },
}

impl Body {
    /// Returns the bytes. The first call may copy the payloads of a batch.
    #[inline]
    pub fn bytes(&self) -> &Bytes {
        match &self.0 {
            Content::Ready(bytes) => bytes,
            Content::Lazy { bytes, .. } => bytes,
        }
    }

    pub(crate) fn ready(bytes: Bytes) -> Self {
        Self(Content::Ready(bytes))
    }

    fn lazy(len: usize, assemble: impl FnOnce() -> Bytes + Send + UnwindSafe + 'static) -> Self {
        Self(Content::Lazy { len, bytes: Arc::new(Assembly::new(Box::new(assemble))) })
    }

    pub(super) fn len(&self) -> usize {
        match &self.0 {
            Content::Ready(bytes) => bytes.len(),
            Content::Lazy { len, .. } => *len,
        }
    }
}

impl PartialEq for Body {
    fn eq(&self, other: &Self) -> bool {
        self.bytes() == other.bytes()
    }
}

impl Eq for Body {}

impl Hash for Body {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.bytes().hash(state);
    }
}

/// The payloads of a batch that can still grow. Short ones are copied at once, and long ones when the body is read.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Payloads {
    short: Vec<u8>,
    /// Each long payload, with the length of `short` before it.
    long: Vec<(usize, Bytes)>,
    len: usize,
}

impl Payloads {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(super) fn push(&mut self, payload: &Bytes) {
        self.len += payload.len();
        if payload.len() <= MAX_COPIED_LEN {
            self.short.extend_from_slice(payload);
        } else {
            self.long.push((self.short.len(), payload.clone()));
        }
    }

    pub(super) fn into_body(self) -> Body {
        let Self { short, long, len } = self;
        if long.is_empty() {
            return Body::ready(short.into());
        }
        Body::lazy(len, move || {
            let mut all = Vec::with_capacity(len);
            let mut start = 0;
            for (end, payload) in long {
                all.extend_from_slice(short.get(start..end).unwrap_or_default());
                all.extend_from_slice(&payload);
                start = end;
            }
            all.extend_from_slice(short.get(start..).unwrap_or_default());
            all.into()
        })
    }
}

/// The bodies that a router has queued. They are copied when this value is dropped, because a slice would keep the
/// transport's whole read buffer alive.
#[derive(Default)]
pub(super) struct Copies(Vec<Body>);

impl Copies {
    /// Returns a body for `slice` that is copied at its first read, or when `self` is dropped at the latest.
    pub(super) fn add(&mut self, slice: Bytes) -> Body {
        let body = Body::lazy(slice.len(), move || Bytes::copy_from_slice(&slice));
        self.0.push(body.clone());
        body
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        for body in &self.0 {
            // The first read makes the copy.
            body.bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn long_payloads_are_shared_until_the_body_is_read(lengths in proptest::collection::vec(1..600usize, 0..9)) {
            let all: Vec<Bytes> = lengths.iter().zip(0..).map(|(len, byte)| vec![byte; *len].into()).collect();
            let mut payloads = Payloads::default();
            all.iter().for_each(|payload| payloads.push(payload));
            let body = payloads.into_body();
            assert!(all.iter().all(|payload| payload.is_unique() == (payload.len() <= MAX_COPIED_LEN)));
            assert_eq!((body.len(), &body.bytes()[..]), (lengths.iter().sum(), &all.concat()[..]));
            assert!(all.iter().all(Bytes::is_unique));
        }
    }

    #[test]
    fn a_queued_body_lets_go_of_the_read_buffer() {
        let (buffer, mut copies) = (Bytes::from(b"a frame".to_vec()), Copies::default());
        let body = copies.add(buffer.slice(2..));
        assert!(!buffer.is_unique());
        drop(copies);
        assert!(buffer.is_unique() && body.bytes() == "frame");
    }
}
