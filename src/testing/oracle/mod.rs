//! A black-box checker for the delivery guarantees of the routing protocol. It knows the true membership and
//! nothing of how the cluster routes.
//!
//! The caller reports every successful join, leave, crash, broadcast and delivery. The oracle returns the
//! first violation, numbered as in the internals guide: P1 no missed delivery, P2 at most once, P3 order,
//! P4 precision and P9 delivered or told.
//!
//! A member must receive a broadcast if it had joined when the broadcast began, has not left, and its node
//! has stayed connected to the origin in one session, unless the origin skips it while it is suspect. Otherwise it
//! must receive the broadcast or be told of a gap; [`GapTally`] counts the outcomes. Order and precision are checked
//! only while the cluster is *calm*: all nodes are `Ready`, and no link is suspect, full or changing.

mod gaps;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use smallvec::SmallVec;

use gaps::GapOracle;
pub use gaps::GapTally;
pub(super) use gaps::Healed;

/// One incarnation of the node at one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Life {
    /// The node's position in the cluster.
    pub place: usize,
    /// The incarnation, counted from 1.
    pub life: u64,
}

impl fmt::Display for Life {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}#{}", self.place, self.life)
    }
}

/// A violated guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee: `"P1"` to `"P7"`, or the name of a check.
    pub promise: &'static str,
    /// A description of the violation.
    pub what: String,
}

impl Violation {
    /// Creates a violation of the guarantee `promise`.
    pub fn new(promise: &'static str, what: impl Into<String>) -> Self {
        Self { promise, what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.promise, self.what)
    }
}

impl std::error::Error for Violation {}

/// Identifies a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Joined {
    /// The incarnation that hosts the member.
    pub at: Life,
    /// The member's number on that node.
    pub number: u64,
}

/// A member that must receive a broadcast, with the session that connected it to the origin at the start.
#[derive(Clone, Copy, Debug)]
struct Required {
    member: Joined,
    /// The member is excused once it has left this group.
    group: usize,
    session: u32,
    received: bool,
}

/// Identifies a broadcast: its index in the order in which broadcasts began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CastId(pub usize);

/// The oracle's record of one broadcast.
#[derive(Clone, Debug)]
struct Broadcast {
    origin: Life,
    seq: u64,
    group: usize,
    /// The groups after the first, if the broadcast is to several groups.
    also: Vec<usize>,
    required: SmallVec<[Required; 4]>,
    /// Members that received it without being required to, such as those that joined later.
    others: SmallVec<[Joined; 2]>,
    /// The member that must not receive it.
    except: Option<Joined>,
    /// If set, only members on this incarnation may receive it.
    only: Option<Life>,
    /// The sender and receiver of each payload frame that was sent before the cluster stopped being calm.
    sent: SmallVec<[(usize, usize); 4]>,
    /// The calm period in which it began, if it began in one.
    calm: Option<u64>,
    /// It may be lost unless the cluster stays calm.
    at_most_once: bool,
}

/// The parameters of a broadcast, for [`Oracle::began`].
#[derive(Clone, Copy, Debug)]
pub struct NewCast {
    /// The incarnation that sends it.
    pub origin: Life,
    /// Its sequence number at the origin.
    pub seq: u64,
    /// The index of its group.
    pub group: usize,
    /// A member that must not receive it.
    pub except: Option<Joined>,
    /// If set, only members on this incarnation may receive it.
    pub only: Option<Life>,
    /// It may be lost unless the cluster stays calm.
    pub at_most_once: bool,
}

/// The oracle's counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Broadcasts that began.
    pub broadcasts: u64,
    /// Broadcasts that [`Oracle::judge`] has checked.
    pub checked: u64,
    /// Required deliveries of the checked broadcasts.
    pub expected: u64,
    /// All deliveries: `needed` plus `extra`.
    pub seen: u64,
    /// Required deliveries that happened.
    pub needed: u64,
    /// Deliveries that were allowed but not required: the member joined after the broadcast began, or its
    /// node was not connected then.
    pub extra: u64,
    /// Required deliveries that P1 does not cover, because of a crash, a leave, a lost link or at-most-once
    /// delivery. [`GapTally`] accounts for those whose member survived.
    pub excused: u64,
    /// Broadcasts with a required delivery that did not happen and has no excuse.
    pub missed: u64,
    /// Duplicate deliveries to a member.
    pub duplicated: u64,
    /// Deliveries whose order was checked.
    pub ordered: u64,
}

impl Tally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Tally) {
        self.broadcasts += other.broadcasts;
        self.checked += other.checked;
        self.expected += other.expected;
        self.seen += other.seen;
        self.needed += other.needed;
        self.extra += other.extra;
        self.excused += other.excused;
        self.missed += other.missed;
        self.duplicated += other.duplicated;
        self.ordered += other.ordered;
    }
}

/// The checker. Groups and places are indices from 0.
#[derive(Clone, Debug, Default)]
pub struct Oracle {
    /// The current members, by group.
    members: Vec<Vec<Joined>>,
    broadcasts: Vec<Broadcast>,
    /// The index into `broadcasts`, by origin and sequence number.
    ids: BTreeMap<(Life, u64), usize>,
    /// The indices of the broadcasts that [`Oracle::judge`] has yet to check.
    open: Vec<usize>,
    /// The origin, sequence number and suspect node of each call of [`Oracle::skipped`].
    skipped: BTreeSet<(Life, u64, Life)>,
    /// The last sequence number delivered in this calm period, by origin, group, member and at-most-once
    /// flag.
    last: BTreeMap<(Life, usize, Joined, bool), u64>,
    /// The number of calm periods that have ended, which identifies the current one.
    disturbed: u64,
    calm: bool,
    /// True if groups may become hot, which makes an origin send directly to the nodes with members.
    hot: bool,
    tally: Tally,
    pub(super) gaps: GapOracle,
}

// Getters.
impl Oracle {
    /// Creates an oracle without members or broadcasts.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates an oracle for a cluster whose groups may become `hot`. There, a broadcast that began before a
    /// member joined may reach that member out of order.
    pub fn of_hot_groups(hot: bool) -> Self {
        Self { hot, ..Self::default() }
    }

    /// Returns the members of a group, in no particular order.
    pub fn members(&self, group: usize) -> &[Joined] {
        self.members.get(group).map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns true if this incarnation hosts a member of the group.
    pub fn holds(&self, group: usize, at: Life) -> bool {
        self.members(group).iter().any(|member| member.at == at)
    }

    /// Returns one more than the highest index of a group that has had a member.
    pub fn groups(&self) -> usize {
        self.members.len()
    }

    /// Returns the counters.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// Looks up a broadcast by its origin and sequence number.
    pub fn find(&self, origin: Life, seq: u64) -> Option<CastId> {
        self.ids.get(&(origin, seq)).copied().map(CastId)
    }

    /// Returns the member that must not receive the broadcast.
    pub fn except(&self, cast: CastId) -> Option<Joined> {
        self.broadcasts.get(cast.0).and_then(|cast| cast.except)
    }

    /// Returns the origin of the broadcast.
    pub fn origin(&self, cast: CastId) -> Option<Life> {
        self.broadcasts.get(cast.0).map(|cast| cast.origin)
    }

    /// Iterates over the current members that must still receive the broadcast, each with the session that
    /// connected it to the origin at the start.
    pub fn waiting(&self, cast: CastId) -> impl Iterator<Item = (Joined, u32)> {
        let cast = self.broadcasts.get(cast.0);
        cast.into_iter()
            .flat_map(|cast| cast.required.iter())
            .filter(move |required| {
                !required.received && self.members(required.group).contains(&required.member)
            })
            .map(|required| (required.member, required.session))
    }

    /// Returns the number of broadcasts that [`Oracle::judge`] has yet to check.
    pub fn open(&self) -> usize {
        self.open.len()
    }

    /// Returns true if the cluster has been calm ever since the broadcast began.
    pub fn is_calm_since(&self, cast: CastId) -> bool {
        self.broadcasts.get(cast.0).is_some_and(|cast| self.calm && cast.calm == Some(self.disturbed))
    }
}

// Events.
impl Oracle {
    /// Records a successful join.
    pub fn joined(&mut self, group: usize, member: Joined) {
        if self.members.len() <= group {
            self.members.resize_with(group + 1, Vec::new);
        }
        if !self.members[group].contains(&member) {
            self.members[group].push(member);
            self.gaps.joined(member);
        }
    }

    /// Records that a member has begun to leave.
    pub fn left(&mut self, group: usize, member: Joined) {
        if let Some(members) = self.members.get_mut(group) {
            members.retain(|other| *other != member);
        }
    }

    /// Records a crash, which removes the members on that incarnation.
    pub fn died(&mut self, life: Life) {
        for members in &mut self.members {
            members.retain(|member| member.at != life);
        }
    }

    /// Records whether the cluster is calm.
    pub fn set_calm(&mut self, calm: bool) {
        if self.calm && !calm {
            self.disturbed += 1;
            self.last.clear();
        }
        self.calm = calm;
    }

    /// Records the start of a broadcast. `session` returns the number of the origin's session with an
    /// incarnation, or `None` if they are not connected. For the origin itself, any number will do.
    pub fn began(&mut self, new: NewCast, session: impl Fn(Life) -> Option<u32>) -> CastId {
        self.began_in_groups(new, Vec::new(), session)
    }

    /// Like [`Oracle::began`], for a broadcast that is `also` for further groups.
    pub(super) fn began_in_groups(
        &mut self,
        new: NewCast,
        also: Vec<usize>,
        session: impl Fn(Life) -> Option<u32>,
    ) -> CastId {
        let NewCast { origin, seq, group, except, only, at_most_once } = new;
        let mut required = SmallVec::<[Required; 4]>::new();
        for group in std::iter::once(group).chain(also.iter().copied()) {
            for &member in self.members.get(group).into_iter().flatten() {
                if Some(member) == except || only.is_some_and(|only| only != member.at) {
                    continue;
                }
                if !at_most_once {
                    self.gaps.owe(&NewCast { group, ..new }, member);
                }
                // A member of several of the groups must receive the broadcast only once.
                if let Some(session) = session(member.at)
                    && required.iter().all(|listed| listed.member != member)
                {
                    required.push(Required { member, group, session, received: false });
                }
            }
        }
        let calm = if self.calm { Some(self.disturbed) } else { None };
        let id = self.broadcasts.len();
        self.tally.broadcasts += 1;
        self.broadcasts.push(Broadcast {
            origin,
            seq,
            group,
            also,
            required,
            others: SmallVec::new(),
            except,
            only,
            sent: SmallVec::new(),
            calm,
            at_most_once,
        });
        self.ids.insert((origin, seq), id);
        self.open.push(id);
        CastId(id)
    }

    /// Records and checks a delivery to a member.
    ///
    /// # Errors
    /// Returns P2 for a duplicate, and P3 for a delivery out of order in a calm cluster. Returns `"except"`,
    /// `"audience"` or `"group"` for a wrong recipient, and `"unknown"` if no such broadcast began.
    pub fn delivered(
        &mut self,
        origin: Life,
        seq: u64,
        group: usize,
        member: Joined,
    ) -> Result<(), Violation> {
        let Some(id) = self.ids.get(&(origin, seq)).copied() else {
            return Err(Violation::new(
                "unknown",
                format!("{member:?} got {origin}:{seq}, which was never sent"),
            ));
        };
        self.tally.seen += 1;
        self.gaps.delivered(origin, seq, member);
        let calm = self.calm;
        let disturbed = self.disturbed;
        let cast = &mut self.broadcasts[id];
        if cast.group != group && !cast.also.contains(&group) {
            return Err(Violation::new(
                "group",
                format!("{origin}:{seq} to group {} arrived in group {group}", cast.group),
            ));
        }
        if cast.except == Some(member) {
            return Err(Violation::new("except", format!("{member:?} got {origin}:{seq} despite `except`")));
        }
        if cast.only.is_some_and(|only| only != member.at) {
            return Err(Violation::new(
                "audience",
                format!("{member:?} got {origin}:{seq}, meant for {:?}", cast.only),
            ));
        }
        let twice = match cast.required.iter_mut().find(|required| required.member == member) {
            Some(required) => std::mem::replace(&mut required.received, true),
            None => {
                let known = cast.others.contains(&member);
                cast.others.push(member);
                known
            }
        };
        if twice {
            self.tally.duplicated += 1;
            return Err(Violation::new(
                "P2",
                format!("{member:?} got {origin}:{seq} of group {group} twice"),
            ));
        }
        match cast.others.contains(&member) {
            true => self.tally.extra += 1,
            false => self.tally.needed += 1,
        }
        let precedes_join = self.hot && cast.others.contains(&member);
        // A broadcast to one node bypasses the router, so it is not ordered with the others.
        if calm && cast.calm == Some(disturbed) && cast.only.is_none() && !precedes_join {
            self.tally.ordered += 1;
            let last = self.last.entry((origin, group, member, cast.at_most_once)).or_default();
            if *last > seq {
                return Err(Violation::new(
                    "P3",
                    format!(
                        "{member:?} got {origin}:{seq} of group {group} after {origin}:{last} while calm"
                    ),
                ));
            }
            *last = seq;
        }
        Ok(())
    }

    /// Records that `origin` has stopped sending its broadcast `seq` to the suspect node `at`. The members on that node
    /// need not receive the broadcast (P1), but must then be told of a gap (P9).
    pub(super) fn skipped(&mut self, origin: Life, seq: u64, at: Life) {
        self.skipped.insert((origin, seq, at));
    }

    /// Records that one place sent the payload of a broadcast to another.
    ///
    /// # Errors
    /// Returns P4 if the same sender has sent it to the same receiver before, and the cluster has been calm
    /// since the broadcast began. Two different senders are allowed: the router and the origin both send when
    /// a group becomes hot.
    pub fn payload_sent(&mut self, origin: Life, seq: u64, from: usize, to: usize) -> Result<(), Violation> {
        let Some(id) = self.ids.get(&(origin, seq)).copied() else { return Ok(()) };
        let calm = self.calm;
        let disturbed = self.disturbed;
        let cast = &mut self.broadcasts[id];
        if !calm || cast.calm != Some(disturbed) {
            return Ok(());
        }
        if cast.sent.contains(&(from, to)) {
            return Err(Violation::new("P4", format!("{origin}:{seq} was sent to n{to} twice while calm")));
        }
        cast.sent.push((from, to));
        Ok(())
    }

    /// Returns the receiver of each payload frame that was sent before the cluster stopped being calm.
    pub fn sent_to(&self, cast: CastId) -> Vec<usize> {
        let cast = self.broadcasts.get(cast.0);
        cast.into_iter().flat_map(|cast| cast.sent.iter().map(|(_, to)| *to)).collect()
    }

    /// Checks a broadcast whose origin has issued the receipt. `reachable(origin, host, session)` must return
    /// true if that session is still up and not suspect.
    ///
    /// # Errors
    /// Returns P1 if a reachable member lacks the broadcast.
    pub fn settled(
        &mut self,
        cast: CastId,
        reachable: impl Fn(Life, Life, u32) -> bool,
    ) -> Result<(), Violation> {
        let Some(cast) = self.broadcasts.get(cast.0) else { return Ok(()) };
        match self.missing(cast, &reachable) {
            Some(missed) => Err(self.miss(cast, missed, "when it was settled")),
            None => Ok(()),
        }
    }

    /// Checks all unchecked broadcasts. Call it only when no frame is in flight. `kept(origin, host,
    /// session)` must return true if that session is still up.
    ///
    /// # Errors
    /// Returns P1 if a member missed a broadcast without an excuse.
    pub fn judge(&mut self, kept: impl Fn(Life, Life, u32) -> bool) -> Result<(), Violation> {
        for id in std::mem::take(&mut self.open) {
            let Some(cast) = self.broadcasts.get(id) else { continue };
            self.tally.checked += 1;
            self.tally.expected += cast.required.len() as u64;
            self.tally.excused += cast.required.iter().filter(|required| !required.received).count() as u64;
            if cast.at_most_once && cast.calm != Some(self.disturbed) {
                continue;
            }
            if let Some(missed) = self.missing(cast, &kept) {
                let violation = self.miss(cast, missed, "");
                self.tally.missed += 1;
                return Err(violation);
            }
        }
        Ok(())
    }

    /// Checks P9 for all broadcasts so far.
    pub(super) fn judge_gaps(&mut self, healed: &Healed<'_>) -> Result<(), Violation> {
        self.gaps.judge(&self.members, healed)
    }

    /// Returns a member that lacks the broadcast without an excuse: it is still in the group, the origin has not
    /// skipped its node, and `kept` is true for its session.
    fn missing(&self, cast: &Broadcast, kept: impl Fn(Life, Life, u32) -> bool) -> Option<Joined> {
        let is_missed = |required: &&Required| {
            !required.received
                && !self.skipped.contains(&(cast.origin, cast.seq, required.member.at))
                && self.members(required.group).contains(&required.member)
                && kept(cast.origin, required.member.at, required.session)
        };
        cast.required.iter().find(is_missed).map(|required| required.member)
    }

    /// Builds the P1 violation for a member that lacks the broadcast.
    fn miss(&self, cast: &Broadcast, missed: Joined, when: &str) -> Violation {
        let what = format!(
            "member {} of group {} on {} missed {}:{} {when}",
            missed.number, cast.group, missed.at, cast.origin, cast.seq
        );
        Violation::new("P1", what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Life = Life { place: 0, life: 1 };
    const B: Life = Life { place: 1, life: 1 };
    const M: Joined = Joined { at: B, number: 1 };

    fn cast(seq: u64, except: Option<Joined>) -> NewCast {
        NewCast { origin: A, seq, group: 0, except, only: None, at_most_once: false }
    }

    fn with_member() -> Oracle {
        let mut oracle = Oracle::new();
        oracle.joined(0, M);
        oracle
    }

    #[test]
    fn a_missed_delivery_is_found_and_a_leave_a_death_or_a_lost_link_excuse_it() {
        let begin = |oracle: &mut Oracle| oracle.began(cast(1, None), |_| Some(7));
        let mut oracle = with_member();
        begin(&mut oracle);
        assert_eq!(oracle.judge(|_, _, session| session == 7).unwrap_err().promise, "P1");
        let mut oracle = with_member();
        begin(&mut oracle);
        assert!(oracle.judge(|_, _, _| false).is_ok());
        let mut oracle = with_member();
        begin(&mut oracle);
        oracle.left(0, M);
        assert!(oracle.judge(|_, _, _| true).is_ok());
        let mut oracle = with_member();
        begin(&mut oracle);
        oracle.died(B);
        assert!(oracle.judge(|_, _, _| true).is_ok());
    }

    #[test]
    fn disconnected_and_late_members_need_not_receive_a_broadcast() {
        let mut oracle = with_member();
        oracle.began(cast(1, None), |_| None);
        oracle.joined(0, Joined { at: B, number: 2 });
        assert!(oracle.judge(|_, _, _| true).is_ok());
        assert_eq!(oracle.tally().expected, 0);
    }

    #[test]
    fn duplicate_wrong_group_and_excluded_member_deliveries_are_detected() {
        let mut oracle = with_member();
        oracle.began(cast(1, None), |_| Some(1));
        oracle.began(cast(2, Some(M)), |_| Some(1));
        assert!(oracle.delivered(A, 1, 0, M).is_ok());
        assert_eq!(oracle.delivered(A, 1, 0, M).unwrap_err().promise, "P2");
        assert_eq!(oracle.delivered(A, 1, 1, M).unwrap_err().promise, "group");
        assert_eq!(oracle.delivered(A, 2, 0, M).unwrap_err().promise, "except");
        assert_eq!(oracle.delivered(A, 3, 0, M).unwrap_err().promise, "unknown");
    }

    #[test]
    fn a_payload_is_sent_once_per_link_in_a_calm_cluster() {
        let mut oracle = with_member();
        oracle.set_calm(true);
        oracle.began(cast(1, None), |_| Some(1));
        assert!(oracle.payload_sent(A, 1, 0, 1).is_ok());
        assert_eq!(oracle.payload_sent(A, 1, 0, 1).unwrap_err().promise, "P4");
        assert!(oracle.payload_sent(A, 1, 2, 1).is_ok(), "another sender may send it too");
        oracle.set_calm(false);
        assert!(oracle.payload_sent(A, 1, 0, 1).is_ok());
    }

    #[test]
    fn order_is_checked_only_in_a_calm_cluster() {
        let mut oracle = with_member();
        oracle.set_calm(true);
        (1..5).for_each(|seq| {
            oracle.began(cast(seq, None), |_| Some(1));
        });
        assert!(oracle.delivered(A, 2, 0, M).is_ok());
        assert_eq!(oracle.delivered(A, 1, 0, M).unwrap_err().promise, "P3");
        oracle.set_calm(false);
        assert!(oracle.delivered(A, 4, 0, M).is_ok());
        assert!(oracle.delivered(A, 3, 0, M).is_ok());
    }

    #[test]
    fn with_hot_groups_a_broadcast_from_before_the_join_may_arrive_late() {
        let late = |hot: bool| {
            let mut oracle = Oracle::of_hot_groups(hot);
            oracle.set_calm(true);
            oracle.began(cast(1, None), |_| Some(1));
            oracle.joined(0, M);
            (2..5).for_each(|seq| {
                oracle.began(cast(seq, None), |_| Some(1));
            });
            assert!(oracle.delivered(A, 3, 0, M).is_ok());
            assert_eq!(
                oracle.delivered(A, 2, 0, M).unwrap_err().promise,
                "P3",
                "the member had already joined"
            );
            oracle.delivered(A, 1, 0, M)
        };
        assert!(late(true).is_ok());
        assert_eq!(late(false).unwrap_err().promise, "P3");
    }
}
