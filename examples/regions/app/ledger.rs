//! The check's oracle: decides which deliveries were required, and compares them with the actual ones.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// The timestamp of an event that has not happened.
const NEVER: u64 = u64::MAX;

/// Orders events by a logical clock. A member must receive every broadcast to its group that began after its
/// join returned, and succeeded before it began to leave.
#[derive(Default)]
pub(crate) struct Ledger {
    clock: AtomicU64,
    broadcasts: Mutex<Vec<Broadcast>>,
    sent: AtomicU64,
    members: Mutex<Vec<Arc<Member>>>,
}

#[derive(Clone)]
struct Broadcast {
    region: usize,
    group: String,
    began: u64,
    /// The time at which the broadcast returned `Ok`, or [`NEVER`].
    ended: u64,
}

pub(crate) struct Member {
    region: usize,
    group: String,
    joined: AtomicU64,
    left: AtomicU64,
    /// Delivery count by broadcast number.
    deliveries: Mutex<BTreeMap<u64, u32>>,
}

impl Ledger {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Records the start of a broadcast, and returns the number to send as its payload.
    pub(crate) fn begin(&self, region: usize, group: &str) -> u64 {
        let mut broadcasts = self.broadcasts.lock();
        broadcasts.push(Broadcast { region, group: group.to_owned(), began: self.now(), ended: NEVER });
        broadcasts.len() as u64 - 1
    }

    /// Records that a broadcast returned `Ok`.
    pub(crate) fn end(&self, broadcast: u64) {
        let mut broadcasts = self.broadcasts.lock();
        let now = self.now();
        if let Some(broadcast) = broadcasts.get_mut(broadcast as usize) {
            broadcast.ended = now;
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of successful broadcasts.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Registers a member before its join.
    pub(crate) fn member(&self, region: usize, group: &str) -> Arc<Member> {
        let member = Arc::new(Member {
            region,
            group: group.to_owned(),
            joined: AtomicU64::new(NEVER),
            left: AtomicU64::new(NEVER),
            deliveries: Mutex::default(),
        });
        self.members.lock().push(member.clone());
        member
    }

    pub(crate) fn joined(&self, member: &Member) {
        member.joined.store(self.now(), Ordering::SeqCst);
    }

    /// Records that the member is about to leave, or its node to stop. Only the first call counts.
    pub(crate) fn leaves(&self, member: &Member) {
        let _ = member.left.compare_exchange(NEVER, self.now(), Ordering::SeqCst, Ordering::SeqCst);
    }

    pub(crate) fn count(&self) -> Totals {
        let (broadcasts, members) = (self.broadcasts.lock().clone(), self.members.lock().clone());
        let sent = broadcasts.iter().filter(|broadcast| broadcast.ended != NEVER).count() as u64;
        let mut totals = Totals { sent, ..Totals::default() };
        for member in members {
            let joined = member.joined.load(Ordering::SeqCst);
            let left = member.left.load(Ordering::SeqCst);
            let deliveries = member.deliveries.lock();
            totals.duplicated += deliveries.values().map(|copies| u64::from(copies - 1)).sum::<u64>();
            for (number, broadcast) in (0u64..).zip(&broadcasts) {
                let expected =
                    broadcast.group == member.group && broadcast.began > joined && broadcast.ended < left;
                if !expected || broadcast.ended == NEVER {
                    continue;
                }
                totals.expected += 1;
                totals.cross_region += u64::from(broadcast.region != member.region);
                totals.missed += u64::from(!deliveries.contains_key(&number));
            }
        }
        totals
    }
}

impl Member {
    pub(crate) fn record_delivery(&self, broadcast: u64) {
        *self.deliveries.lock().entry(broadcast).or_default() += 1;
    }
}

/// Delivery totals over both regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    pub(crate) sent: u64,
    pub(crate) expected: u64,
    /// Required deliveries whose origin is in the other region.
    pub(crate) cross_region: u64,
    pub(crate) missed: u64,
    pub(crate) duplicated: u64,
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { sent, expected, cross_region, missed, duplicated } = self;
        let delivered = expected - missed;
        write!(f, "{sent} sent, {delivered} of {expected} deliveries ({cross_region} between regions), ")?;
        write!(f, "{missed} missed, {duplicated} duplicated")
    }
}
