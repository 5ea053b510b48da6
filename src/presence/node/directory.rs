//! The directory role: tells the nodes that watch a group which nodes own entries of it.
//!
//! A directory stores no entries, and accepts any group: the senders decide where to register.
//!
//! A lookup also returns the nodes that have not promised the asker's placement, because they may have entries without
//! being registered here.

use std::collections::BTreeMap;

use super::Mutation;
use super::link_map::LinkMap;
use super::links::{LinkId, Links, Placement, Topic};
use super::message::{Answer, Lookup, Message};
use crate::types::{Group, VecSet};

#[derive(Debug, Default)]
struct Listing {
    owners: VecSet<LinkId>,
    /// The watching nodes, each with its unanswered lookup.
    watchers: LinkMap<Option<Lookup>>,
}

impl Listing {
    /// Registers or unregisters an owner. If that is a change, queues the new list of owners for each watching node.
    fn set_owner(&mut self, links: &mut Links, group: &Group, owner: LinkId, registered: bool) {
        let changed = if registered { self.owners.insert(owner) } else { self.owners.remove(&owner) };
        if changed && !links.breaks(Mutation::NewOwnerNotReported) {
            for watcher in self.watchers.keys() {
                links.mark(*watcher, Topic::Owners, group);
            }
        }
    }

    fn is_unused(&self) -> bool {
        self.owners.is_empty() && self.watchers.is_empty()
    }
}

#[derive(Debug, Default)]
pub(super) struct Directory {
    groups: BTreeMap<Group, Listing>,
}

impl Directory {
    /// Returns the number of stored records, for the simulator's check for leaks.
    pub(super) fn len(&self) -> usize {
        self.groups
            .values()
            .map(|listing| (listing.owners.len() + listing.watchers.values().len()).max(1))
            .sum()
    }

    pub(super) fn handle_registration(
        &mut self,
        links: &mut Links,
        from: LinkId,
        group: &Group,
        registered: bool,
    ) {
        self.edit(group, |listing| listing.set_owner(links, group, from, registered));
    }

    /// Adds a watching node or replaces its lookup, and queues the list of owners for it.
    pub(super) fn handle_watch(
        &mut self,
        links: &mut Links,
        from: LinkId,
        group: &Group,
        lookup: Option<Lookup>,
    ) {
        self.edit(group, |listing| *listing.watchers.get_or_insert(from, None) = lookup);
        links.mark(from, Topic::Owners, group);
    }

    pub(super) fn handle_unwatch(&mut self, from: LinkId, group: &Group) {
        self.edit(group, |listing| listing.watchers.remove(from));
    }

    pub(super) fn handle_link_down(&mut self, links: &mut Links, gone: LinkId) {
        self.groups.retain(|group, listing| {
            listing.watchers.remove(gone);
            listing.set_owner(links, group, gone, false);
            !listing.is_unused()
        });
    }

    /// Returns the group's owners for the watching node `to`, with the answer to its lookup if one is open.
    pub(super) fn poll_owners(&mut self, links: &Links, to: LinkId, group: &Group) -> Option<Message> {
        let listing = self.groups.get_mut(group)?;
        let lookup = listing.watchers.get_mut(to)?.take();
        let answer = lookup
            .map(|lookup| Answer { round: lookup.round, unpromised: unpromised(links, lookup.placement) });
        Some(Message::Owners { owners: listing.owners.iter().copied().collect(), answer })
    }

    /// Returns the nodes that a query must ask, or `None` for all: the owners, the nodes without a promise of
    /// `placement`, and with `watchers` also the watching nodes.
    pub(super) fn nodes(
        &self,
        links: &Links,
        group: &Group,
        placement: Placement,
        watchers: bool,
    ) -> Option<Vec<LinkId>> {
        let ignores_promises = links.breaks(Mutation::QueryIgnoresPromises);
        let mut nodes = if ignores_promises { Vec::new() } else { unpromised(links, placement)? };
        if let Some(listing) = self.groups.get(group) {
            nodes.extend(&listing.owners);
            if watchers {
                nodes.extend(listing.watchers.keys());
            }
        }
        Some(nodes)
    }

    fn edit(&mut self, group: &Group, edit: impl FnOnce(&mut Listing)) {
        let listing = self.groups.entry(group.clone()).or_default();
        edit(listing);
        if listing.is_unused() {
            self.groups.remove(group);
        }
    }
}

/// Returns the nodes that may have entries without being registered here, or `None` for all.
fn unpromised(links: &Links, placement: Placement) -> Option<Vec<LinkId>> {
    // With another placement, the asking node may have peers that this node does not know.
    if placement != links.placement && !links.breaks(Mutation::PlacementNotCompared) {
        return None;
    }
    if links.breaks(Mutation::DirectoryIgnoresPromises) {
        return Some(Vec::new());
    }
    Some(links.unpromised(placement).collect())
}
