//! One step of a pattern match that is read by cursor.
//!
//! A page covers a bounded range of the partition, however few records in it match, which bounds both the response and
//! the time for which the node holds the lock on the partition's data. The replica keeps no state between pages, so any
//! replica can continue a cursor.

use serde::{Deserialize, Serialize};

use super::{Outcome, scope};
use crate::cache::config::CacheConfig;
use crate::cache::error::CacheError;
use crate::cache::pattern::RecordPattern;
use crate::cache::store::{Cursor, Entry, Store};
use crate::cache::term::{Term, TermError};

/// The bytes of records that one page examines.
const PAGE_BYTES: usize = 256 << 10;

/// Reads the matching records that follow a cursor.
///
/// The outcome is `Bindings`, with one row per record and a last row for the next cursor. That row is empty
/// at the end of the partition.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Page {
    pub(crate) pattern: RecordPattern,
    /// `true` for each record's fields, `false` for the values of the pattern's variables.
    pub(crate) whole_records: bool,
    /// The cursor from the previous page, which only the store interprets.
    pub(crate) after: Option<Term>,
}

impl Page {
    pub(super) fn wire_len(&self) -> usize {
        self.pattern.wire_len() + self.after.as_ref().map_or(0, Term::encoded_len)
    }

    pub(super) fn read(&self, store: &Store, config: &CacheConfig) -> Result<Outcome, CacheError> {
        let invalid = |_| TermError::malformed("invalid cursor");
        let after: Option<Cursor> = match &self.after {
            Some(Term::Bytes(bytes)) => Some(postcard::from_bytes(bytes).map_err(invalid)?),
            Some(_) => return Err(TermError::malformed("invalid cursor").into()),
            None => None,
        };
        let chunk = store.chunk(after.as_ref(), PAGE_BYTES);
        let row = |entry: Entry| {
            let Entry::Put { record, .. } = entry else { return None };
            let record = scope::user_form(record, config);
            if !self.whole_records {
                return self.pattern.bindings(&record);
            }
            if self.pattern.fits(&record) { Some(record.fields().to_vec()) } else { None }
        };
        let mut rows: Vec<Vec<Term>> = chunk.entries.into_iter().filter_map(row).collect();
        let next = chunk.next.as_ref().map(postcard::to_stdvec).transpose().map_err(invalid)?;
        rows.push(next.map(|bytes| Term::Bytes(bytes.into())).into_iter().collect());
        Ok(Outcome::Bindings(rows))
    }
}
