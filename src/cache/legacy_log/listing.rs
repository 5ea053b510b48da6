//! Lists the logs of a partition with the cache's [`Page`] command.
//!
//! The heads sort last in a partition, and those of one log are adjacent, so the pages cover no message.

use bytes::Bytes;

use super::head::Head;
use super::{bytes_of, decode, encode, log_of_head};
use crate::cache::operation::Page;
use crate::cache::pattern::{RecordPattern, var};
use crate::cache::store::Cursor;
use crate::cache::term::Term;

/// The progress of a listing in one partition. Sans-IO.
#[derive(Debug)]
pub(crate) struct Listing {
    /// The cursor of the next page, or `None` after the last.
    after: Option<Term>,
    /// The log of the last result. A log can have several heads, on different pages.
    last: Option<Bytes>,
}

/// Returns the log at which a cursor points.
fn log_at(cursor: &Term) -> Option<Bytes> {
    log_of_head(bytes_of(decode::<Cursor>(cursor)?.key())).map(Bytes::copy_from_slice)
}

impl Listing {
    pub(crate) fn new() -> Self {
        Self { after: Some(encode(&Cursor::at(encode(&true)))), last: None }
    }

    /// Returns the command for the next page, or `None` at the end of the partition.
    pub(crate) fn next_page(&self) -> Option<Page> {
        let pattern = RecordPattern::try_from(vec![var(1), var(2)]).ok()?;
        Some(Page { pattern, whole_records: true, after: Some(self.after.clone()?) })
    }

    /// Takes the rows of a page, and returns its logs that have had a message since they were last cleared.
    pub(crate) fn handle_page(&mut self, mut rows: Vec<Vec<Term>>) -> Vec<Bytes> {
        let next = rows.pop().and_then(|mut row| row.pop());
        self.after = next.map(|next| self.rewind(next));
        let mut logs = Vec::new();
        for row in rows {
            let [Term::Bytes(key), value] = row.as_slice() else { continue };
            let Some(log) = log_of_head(key) else { continue };
            let has_messages = decode::<Head>(value).is_some_and(|head| head.extent.last > 0);
            if has_messages && self.last.as_deref() != Some(log) {
                let log = Bytes::copy_from_slice(log);
                self.last = Some(log.clone());
                logs.push(log);
            }
        }
        logs
    }

    /// Moves a cursor back to the first head of its log, because a head's key contains the partition's epoch, and a new
    /// epoch can move the head to an earlier key. A page that has not left its first log continues where it ended.
    fn rewind(&self, next: Term) -> Term {
        let first = self.after.as_ref().and_then(log_at);
        match log_at(&next) {
            Some(log) if first.as_ref() != Some(&log) => encode(&Cursor::at(encode(&(true, log)))),
            Some(_) | None => next,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::Slot;
    use super::*;

    // Catches: a cursor that passes a head which a new epoch writes, a page that repeats for good, and a log listed twice.
    #[test]
    fn a_page_starts_at_the_first_head_of_the_last_log() {
        let log = Bytes::from("g");
        let key = Slot::Head(None).key(&log);
        let mut head = Head::empty(1);
        head.extent.last = 1;
        let cursor = encode(&Cursor::at(key.clone()));
        let rows = vec![vec![key, encode(&head)], vec![cursor.clone()]];
        let mut listing = Listing::new();
        assert_eq!(listing.handle_page(rows.clone()), std::slice::from_ref(&log));
        assert_eq!(listing.after, Some(encode(&Cursor::at(encode(&(true, &log))))));
        assert!(listing.handle_page(rows).is_empty());
        assert_eq!(listing.after, Some(cursor));
        assert!(listing.handle_page(vec![Vec::new()]).is_empty());
        assert_eq!(listing.next_page(), None);
    }
}
