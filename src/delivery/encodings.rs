//! The encodings of one message, which all its recipients on a node share.

use std::any::Any;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::OnceLock;

/// A list with one encoding for each format that a recipient has asked for. Most messages have one, or none.
#[derive(Default)]
pub(crate) struct Encodings(OnceLock<Box<Link>>);

struct Link {
    format: u64,
    encoding: Box<dyn Any + Send + Sync + UnwindSafe + RefUnwindSafe>,
    next: Encodings,
}

impl Encodings {
    /// Returns the encoding in `format`, and calls `encode` if there is none yet. Returns `None` if the format has
    /// been used with another type.
    ///
    /// `encode` may be the application's code, so it runs under no lock. Two threads can therefore both call it.
    pub(crate) fn get_or_encode<T>(&self, format: u64, encode: impl Fn() -> T) -> Option<&T>
    where
        T: Any + Send + Sync + UnwindSafe + RefUnwindSafe,
    {
        let mut rest = self;
        loop {
            let Some(link) = rest.0.get() else {
                let link = Link { format, encoding: Box::new(encode()), next: Self::default() };
                // If another thread was first, the loop goes on with that thread's link.
                drop(rest.0.set(Box::new(link)));
                continue;
            };
            if link.format == format {
                let encoding: &dyn Any = &*link.encoding;
                return encoding.downcast_ref();
            }
            rest = &link.next;
        }
    }

    pub(super) fn clear(&mut self) {
        self.0.take();
    }
}
