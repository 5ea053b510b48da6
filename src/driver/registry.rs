//! This node's memberships and the number of guards that each has.
//!
//! ```text
//!   (none) ── join ──▶ Joining ── answered ──▶ Joined{guards} ── last guard, Closed, panic ──▶ (none)
//!                         └── refused, cancelled ──▶ (none)
//! ```
//!
//! The registry keeps a handle to every member for as long as the node might have one, so that a subscriber
//! is never dropped under one of the node's locks. All memberships of a group are in one shard.
//!
//! A *guard* is a handle that keeps a membership alive. Generations are unique, and assigned in the order in which the
//! joins begin.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hashbrown::HashTable;
use hashbrown::hash_table::Entry;
use tokio::sync::watch;

use super::member::{Member, Target};
use crate::delivery::{Mailbox, SHARDS, shard_of};
use crate::node::id_map::IdMap;
use crate::runtime::sync::Mutex;
use crate::types::Group;

/// A shard's table does not shrink below this many buckets.
const MIN_BUCKETS: usize = 16;

pub(crate) struct Registry {
    shards: Box<[Mutex<Shard>]>,
    /// Random, so that clients cannot choose group names that collide.
    seed: u64,
    generations: AtomicU64,
}

/// Slots are keyed by their member's group and number.
#[derive(Default)]
struct Shard {
    closed: bool,
    slots: HashTable<Slot>,
    /// The members of the slots whose join is in progress, by generation.
    joining: BTreeMap<u64, Member>,
    /// Dropped when the first join of that generation ends, which wakes the joins that want to share it.
    /// Separate from the slots, because that is rare.
    deciding: IdMap<watch::Sender<()>>,
    /// The inboxes, by member number. They close with the scope, also if they are in no group.
    inboxes: BTreeMap<u64, Arc<dyn RegisteredInbox>>,
    /// The number of guards from `Muster::join_as` that each member has, by member number.
    joined_as: BTreeMap<u64, u64>,
}

/// An inbox, as the registry and a removal need it.
pub(crate) trait RegisteredInbox: Send + Sync {
    fn mailbox(&self) -> Arc<Mailbox>;

    /// Returns the groups that the inbox has joined or is joining. The caller must hold no lock of the registry.
    fn groups(&self) -> Vec<Group>;
}

struct Slot {
    member: Member,
    /// 0 while the join is in progress.
    guards: u32,
    /// True if the subscriber closed or panicked before its join returned.
    ended: bool,
}

impl Slot {
    fn is(&self, group: &Group, number: u64) -> bool {
        self.member.id().number == number && self.member.group() == group
    }
}

/// The result of [`Registry::begin`].
pub(crate) enum Begin {
    /// The membership is new, and the caller must register the member with the node.
    New(Member),
    /// The membership exists, and the caller has another guard of it.
    Shared(Member),
    /// The first join is in progress. Try again when the channel closes.
    Wait(watch::Receiver<()>),
    /// The scope has stopped or is superseded.
    Closed,
}

/// Values that are removed under a shard's lock and must be dropped after it.
type Removed = (Option<Slot>, Option<watch::Sender<()>>);

/// Returns the hash of a membership and its shard.
fn locate(seed: u64, group: &Group, number: u64) -> (u64, usize) {
    let (hash, shard) = shard_of(seed, group);
    // Numbers come from this node's counter, so mixing their bits is enough.
    let mixed = (hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32), shard)
}

fn rehash(seed: u64) -> impl Fn(&Slot) -> u64 {
    move |slot| locate(seed, slot.member.group(), slot.member.id().number).0
}

impl Shard {
    /// Frees the table's memory once seven eighths of it are unused.
    fn trim(&mut self, seed: u64) {
        let buckets = self.slots.num_buckets();
        if buckets > MIN_BUCKETS && self.slots.len() < buckets / 8 {
            self.slots.shrink_to(2 * self.slots.len(), rehash(seed));
        }
    }

    /// Returns the slot of `member`. No two memberships have the same generation.
    fn slot(&mut self, hash: u64, member: &Member) -> Option<&mut Slot> {
        self.slots.find_mut(hash, |slot| slot.member.generation() == member.generation())
    }

    /// Removes the slot of `member`, if it has the same generation.
    fn remove(&mut self, seed: u64, hash: u64, member: &Member) -> Removed {
        let generation = member.generation();
        let entry = self.slots.find_entry(hash, |slot| slot.member.generation() == generation);
        let slot = entry.ok().map(|entry| entry.remove().0);
        self.joining.remove(&generation);
        self.trim(seed);
        (slot, self.deciding.remove(generation))
    }
}

impl Registry {
    pub(crate) fn new(seed: u64) -> Self {
        Self { shards: (0..SHARDS).map(|_| Mutex::default()).collect(), seed, generations: AtomicU64::new(1) }
    }

    /// Returns a number above the generations of all memberships so far, and not above that of any later one.
    pub(crate) fn next_generation(&self) -> u64 {
        self.generations.load(Ordering::Relaxed)
    }

    /// Gives the later joins generations that show `time`, on the [clock of the joins](super::Driver::join_clock).
    pub(super) fn advance_to(&self, time: Duration) {
        self.generations.fetch_max(Self::generation_at(time), Ordering::Relaxed);
    }

    /// Returns a generation above those of all joins up to `time`. It may also be above those within the next tick.
    pub(crate) fn generation_after(time: Duration) -> u64 {
        Self::generation_at(time.saturating_add(Duration::from_millis(1)))
    }

    /// Leaves room for a million joins in each millisecond.
    fn generation_at(time: Duration) -> u64 {
        u64::try_from(time.as_millis() << 20).unwrap_or(u64::MAX).min(u64::MAX / 2)
    }

    /// Returns the groups with a membership in one shard.
    pub(crate) fn groups_in_shard(&self, shard: usize) -> BTreeSet<Group> {
        let Some(shard) = self.shards.get(shard) else { return BTreeSet::new() };
        let mut groups: Vec<Group> = Vec::new();
        for slot in shard.lock().slots.iter() {
            // Skips most repeats of a large group.
            if groups.last() != Some(slot.member.group()) {
                groups.push(slot.member.group().clone());
            }
        }
        groups.into_iter().collect()
    }

    /// Returns the members whose joins are in progress. The node may not list them as local members yet.
    pub(crate) fn pending_joins(&self) -> Vec<Member> {
        let of_shard = |shard: &Mutex<Shard>| shard.lock().joining.values().cloned().collect::<Vec<_>>();
        self.shards.iter().flat_map(of_shard).collect()
    }

    /// Returns a generation below which every join has completed or failed.
    pub(crate) fn oldest_pending(&self) -> u64 {
        // Read first: a join that the scan misses has a later generation.
        let next = self.next_generation();
        self.shards
            .iter()
            .filter_map(|shard| shard.lock().joining.keys().next().copied())
            .fold(next, u64::min)
    }

    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn shard(&self, group: &Group, number: u64) -> (u64, &Mutex<Shard>) {
        let (hash, shard) = locate(self.seed, group, number);
        (hash, &self.shards[shard])
    }

    fn shard_of(&self, member: &Member) -> (u64, &Mutex<Shard>) {
        self.shard(member.group(), member.id().number)
    }

    /// Returns the shard that has the records of the member `number` which concern no single group.
    #[allow(clippy::indexing_slicing, reason = "the index is a remainder of the number of shards")]
    fn shard_of_number(&self, number: u64) -> &Mutex<Shard> {
        &self.shards[number as usize % SHARDS]
    }

    /// Registers an inbox, so that it closes with the scope. Returns `false`, and adds nothing, if the registry is
    /// closed.
    pub(crate) fn add_inbox(&self, number: u64, inbox: Arc<dyn RegisteredInbox>) -> bool {
        let mut shard = self.shard_of_number(number).lock();
        !shard.closed && shard.inboxes.insert(number, inbox).is_none()
    }

    pub(crate) fn remove_inbox(&self, number: u64) {
        let removed = self.shard_of_number(number).lock().inboxes.remove(&number);
        drop(removed);
    }

    /// Returns the member with this number if it is an inbox.
    pub(crate) fn inbox(&self, number: u64) -> Option<Arc<dyn RegisteredInbox>> {
        self.shard_of_number(number).lock().inboxes.get(&number).cloned()
    }

    /// Counts a guard from `Muster::join_as`.
    pub(crate) fn add_joined_as(&self, number: u64) {
        *self.shard_of_number(number).lock().joined_as.entry(number).or_default() += 1;
    }

    /// Reverses [`Registry::add_joined_as`].
    pub(crate) fn remove_joined_as(&self, number: u64) {
        let joined_as = &mut self.shard_of_number(number).lock().joined_as;
        if let Some(guards) = joined_as.remove(&number).filter(|guards| *guards > 1) {
            joined_as.insert(number, guards - 1);
        }
    }

    /// True if the member has a guard from `Muster::join_as`. Only a scan finds all groups of such a member.
    pub(crate) fn has_joined_as(&self, number: u64) -> bool {
        self.shard_of_number(number).lock().joined_as.contains_key(&number)
    }

    /// Returns the memberships in one shard of the members with these numbers.
    pub(crate) fn memberships_in_shard(&self, shard: usize, numbers: &BTreeSet<u64>) -> Vec<Member> {
        let Some(shard) = self.shards.get(shard).map(Mutex::lock) else { return Vec::new() };
        let members = shard.slots.iter().map(|slot| &slot.member);
        members.filter(|member| numbers.contains(&member.id().number)).cloned().collect()
    }

    /// True until the membership ends, even if the same member then joins the group again.
    pub(crate) fn contains(&self, member: &Member) -> bool {
        let (hash, shard) = self.shard_of(member);
        shard.lock().slot(hash, member).is_some()
    }

    /// Returns the member with this number in `group`.
    pub(crate) fn member(&self, group: &Group, number: u64) -> Option<Member> {
        let (hash, shard) = self.shard(group, number);
        shard.lock().slots.find(hash, |slot| slot.is(group, number)).map(|slot| slot.member.clone())
    }

    /// Reserves the slot of a membership, or shares it. `make` receives the generation. It runs under the
    /// shard's lock, so it must not call application code.
    pub(crate) fn begin(&self, group: &Group, number: u64, make: impl FnOnce(u64) -> Member) -> Begin {
        let (hash, shard) = self.shard(group, number);
        let mut shard = shard.lock();
        let shard = &mut *shard;
        if shard.closed {
            return Begin::Closed;
        }
        match shard.slots.entry(hash, |slot| slot.is(group, number), rehash(self.seed)) {
            Entry::Vacant(place) => {
                let member = make(self.generations.fetch_add(1, Ordering::Relaxed));
                place.insert(Slot { member: member.clone(), guards: 0, ended: false });
                shard.joining.insert(member.generation(), member.clone());
                Begin::New(member)
            }
            Entry::Occupied(mut slot) => {
                let slot = slot.get_mut();
                if slot.guards > 0 {
                    slot.guards = slot.guards.saturating_add(1);
                    return Begin::Shared(slot.member.clone());
                }
                let decided =
                    shard.deciding.get_or_insert_with(slot.member.generation(), || watch::Sender::new(()));
                Begin::Wait(decided.subscribe())
            }
        }
    }

    /// Gives a successful join its first guard. Returns `false` if the registry was closed meanwhile.
    pub(crate) fn joined(&self, member: &Member) -> bool {
        let (hash, shard) = self.shard_of(member);
        let mut shard = shard.lock();
        let Some(slot) = shard.slot(hash, member) else { return false };
        slot.guards = 1;
        let removed = if slot.ended {
            shard.remove(self.seed, hash, member)
        } else {
            shard.joining.remove(&member.generation());
            (None, shard.deciding.remove(member.generation()))
        };
        drop(shard);
        drop(removed);
        true
    }

    /// Frees the slot of a join that failed or was cancelled.
    pub(crate) fn abandon(&self, member: &Member) {
        let (hash, shard) = self.shard_of(member);
        let removed = shard.lock().remove(self.seed, hash, member);
        drop(removed);
    }

    /// Drops one guard, and calls `leave` if it was the last. `leave` runs under the lock, so that it cannot
    /// undo a new join of the same member. Its result is dropped after the lock.
    pub(crate) fn release<R>(&self, group: &Group, number: u64, generation: u64, leave: impl FnOnce() -> R) {
        let (hash, shard) = self.shard(group, number);
        let removed = {
            let mut shard = shard.lock();
            let entry = shard.slots.find_entry(hash, |slot| slot.member.generation() == generation);
            let removed = entry.ok().and_then(|mut entry| {
                let slot = entry.get_mut();
                slot.guards = slot.guards.saturating_sub(1);
                if slot.guards > 0 {
                    return None;
                }
                let (slot, _) = entry.remove();
                Some((slot, leave()))
            });
            shard.trim(self.seed);
            removed
        };
        drop(removed);
    }

    /// Ends a membership regardless of its guards. Returns `false` if it had ended already.
    pub(crate) fn end<R>(&self, member: &Member, leave: impl FnOnce() -> R) -> bool {
        let (hash, shard) = self.shard_of(member);
        let removed = {
            let mut shard = shard.lock();
            let Some(slot) = shard.slot(hash, member).filter(|slot| !slot.ended) else { return false };
            if slot.guards > 0 {
                (shard.remove(self.seed, hash, member), leave())
            } else {
                slot.ended = true;
                ((None, None), leave())
            }
        };
        drop(removed);
        true
    }

    /// Removes all memberships and inboxes, and refuses further ones. Returns the members, and the mailboxes to close.
    pub(crate) fn close(&self) -> (Vec<Member>, Vec<Arc<Mailbox>>) {
        let mut members = Vec::new();
        let mut mailboxes = Vec::new();
        for shard in &self.shards {
            let old = std::mem::replace(&mut *shard.lock(), Shard { closed: true, ..Shard::default() });
            members.extend(old.slots.into_iter().map(|slot| slot.member));
            mailboxes.extend(old.inboxes.values().map(|inbox| inbox.mailbox()));
        }
        for member in &members {
            if let Some(Target::Mailbox(mailbox)) = member.target() {
                mailboxes.push(mailbox.clone());
            }
        }
        (members, mailboxes)
    }

    /// Returns the number of memberships.
    pub(crate) fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().slots.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, MemberId, NodeId, Peer};

    // Catches: tables that keep their peak size
    #[test]
    fn the_registry_frees_its_memory_when_groups_leave() {
        let (registry, me) = (Registry::new(1), Peer::new(NodeId::new("a").unwrap(), Incarnation::MIN));
        let bytes =
            || registry.shards.iter().map(|shard| shard.lock().slots.allocation_size()).sum::<usize>();
        for _ in 0..3 {
            let join = |number: u64| {
                let (group, id) = (Group::from(format!("g{number}")), MemberId::new(me.clone(), number));
                let make = |generation| Member::new(id, group.clone(), generation, None, Default::default());
                let Begin::New(member) = registry.begin(&group, number, make) else { panic!("not new") };
                assert!(registry.joined(&member));
                member
            };
            let members: Vec<Member> = (0..20_000).map(join).collect();
            let peak = bytes();
            for member in members {
                registry.release(member.group(), member.id().number, member.generation(), || ());
            }
            assert!(registry.len() == 0 && bytes() < peak / 10, "{} of {peak} bytes", bytes());
        }
    }
}
