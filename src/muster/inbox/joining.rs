//! The groups that an inbox is joining. Sans-IO.
//!
//! Concurrent calls share the entry of a group, so a join or a leave touches only its own groups. A leave removes the
//! entry, and the calls that have begun before then find their [`Ticket`]s void.
//!
//! `G` is the *guard* of a membership, whose drop leaves the group. A call *commits* its guards to the inbox once all
//! its joins have succeeded.

use std::collections::BTreeMap;

use crate::types::Group;

/// One call's share in the entry of a group.
pub(super) struct Ticket {
    group: Group,
    entry: u64,
}

impl Ticket {
    pub(super) fn group(&self) -> &Group {
        &self.group
    }
}

struct Entry<G> {
    /// Tells this entry from earlier ones of its group.
    id: u64,
    tickets: usize,
    /// The guard of the membership, from the first completed join until a call commits it.
    guard: Option<G>,
}

/// The joins in progress, by group. The methods return the guards that they remove, so that the caller can drop them
/// outside its lock.
pub(super) struct Joining<G> {
    entries: BTreeMap<Group, Entry<G>>,
    last_id: u64,
}

impl<G> Default for Joining<G> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), last_id: 0 }
    }
}

impl<G> Joining<G> {
    /// Records a join of `group`. The caller must pass the ticket to [`Joining::end`].
    pub(super) fn begin(&mut self, group: Group) -> Ticket {
        self.last_id += 1;
        let new = Entry { id: self.last_id, tickets: 0, guard: None };
        let entry = self.entries.entry(group.clone()).or_insert(new);
        entry.tickets += 1;
        Ticket { group, entry: entry.id }
    }

    /// Stores the guard of a completed join. Returns a guard that is not needed.
    pub(super) fn keep(&mut self, ticket: &Ticket, guard: G) -> Option<G> {
        match self.entry(ticket) {
            Some(entry) => entry.guard.replace(guard),
            None => Some(guard),
        }
    }

    /// Takes the guard for a call that has succeeded, unless the group was left or another call has taken it.
    pub(super) fn commit(&mut self, ticket: &Ticket) -> Option<G> {
        self.entry(ticket)?.guard.take()
    }

    /// Ends a call's share. The last one removes the entry.
    pub(super) fn end(&mut self, ticket: &Ticket) -> Option<G> {
        let entry = self.entry(ticket)?;
        entry.tickets -= 1;
        if entry.tickets > 0 {
            return None;
        }
        self.cancel(ticket.group.as_bytes())
    }

    pub(super) fn contains(&self, group: &[u8]) -> bool {
        self.entries.contains_key(group)
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = &Group> {
        self.entries.keys()
    }

    /// Voids all joins of `group` that are in progress.
    pub(super) fn cancel(&mut self, group: &[u8]) -> Option<G> {
        let entry = self.entries.remove(group)?;
        if self.entries.is_empty() {
            // An emptied map keeps its last node, which is larger than the rest of an inbox.
            self.entries = BTreeMap::new();
        }
        entry.guard
    }

    fn entry(&mut self, ticket: &Ticket) -> Option<&mut Entry<G>> {
        self.entries.get_mut(&ticket.group).filter(|entry| entry.id == ticket.entry)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Catches: a cancelled call that takes the membership from another, or that ends a join which began after a leave.
    #[test]
    fn a_call_affects_only_its_own_share() {
        let mut joining = Joining::default();
        let before_leave = joining.begin("g".into());
        assert_eq!(joining.cancel(b"g"), None);
        let cancelled = joining.begin("g".into());
        let successful = joining.begin("g".into());
        assert_eq!(joining.keep(&before_leave, 1), Some(1));
        assert_eq!(joining.keep(&successful, 2), None);
        assert_eq!(joining.commit(&before_leave), None);
        assert_eq!(joining.end(&before_leave), None);
        assert_eq!(joining.end(&cancelled), None);
        assert_eq!(joining.commit(&successful), Some(2));
        assert_eq!(joining.end(&successful), None);
        assert!(!joining.contains(b"g"));
    }
}
