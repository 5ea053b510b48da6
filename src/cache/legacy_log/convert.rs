//! Converts a caller's command for a log that is kept as records, and its result back.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::{Action, Append, Appended, HeaderTable, LogCommand, LogPage, Retention};
use crate::cache::logs::{self, Command, Page, Skip};
use crate::cache::operation::Outcome;

impl LogCommand {
    /// A log in records follows the `retention` of its publishers. Returns `None` if records have no such command.
    pub(crate) fn of(command: Command, retention: Retention) -> Option<Self> {
        let action = match command.action {
            logs::Action::AppendAt(..) => return None,
            logs::Action::Read(query) => Action::read(&query),
            logs::Action::Edit(edit) => Action::Edit(edit, retention),
            logs::Action::Append(logs::Append { number, drafts, .. }) => {
                let mut headers = HeaderTable::default();
                for (index, draft) in drafts.iter().enumerate() {
                    headers.insert(index, &draft.headers);
                }
                let messages = drafts.into_iter().map(|draft| (draft.key, draft.payload)).collect();
                Action::append(Append { number, messages, retention }, headers)
            }
        };
        Some(Self::new(Bytes::copy_from_slice(command.log.as_bytes()), command.writer, action))
    }
}

/// The result of a [`Command`], which can also come from a log in records.
pub(crate) trait FromRecords: DeserializeOwned {
    /// Decodes the outcome of [`LogCommand::of`] for a command with this `action`.
    fn from_records(outcome: &Outcome, action: &logs::Action) -> Option<Self>;

    /// Returns `false` if a faulty peer has sent fields that contradict each other.
    fn is_sound(&self) -> bool {
        true
    }
}

impl FromRecords for Page {
    fn from_records(outcome: &Outcome, action: &logs::Action) -> Option<Self> {
        let logs::Action::Read(query) = action else { return None };
        Some(LogCommand::result::<LogPage>(outcome)?.into_page(query))
    }

    fn is_sound(&self) -> bool {
        Page::is_sound(self)
    }
}

impl FromRecords for logs::Appended {
    fn from_records(outcome: &Outcome, _: &logs::Action) -> Option<Self> {
        let Appended { previous, end, duplicates } = LogCommand::result(outcome)?;
        let skipped = duplicates
            .iter()
            .map(|(index, original)| (*index, Skip::Repeat { mark: *original, is_in_log: true }))
            .collect();
        Some(Self { previous, end, skipped, channel: None })
    }
}

/// The result of an edit.
impl FromRecords for u64 {
    fn from_records(outcome: &Outcome, _: &logs::Action) -> Option<Self> {
        LogCommand::result(outcome)
    }
}
