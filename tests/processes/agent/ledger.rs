//! The delivery oracle: derives the required deliveries from the guarantee and compares them with the actual
//! ones.
//!
//! A member must receive a broadcast exactly once if its join returned before the call began and it had not
//! started to leave when the receipt arrived. There are two exceptions: the member's node was killed, or it
//! was disconnected from the origin during the call. The test declares disconnections ([`Ledger::lost`]); the
//! oracle does not consult the nodes' views.
//!
//! A broadcast with a receipt stays required if its origin is killed later. A duplicate or a failed call is
//! always a violation.

use std::collections::{BTreeMap, HashMap};

use super::words::*;

/// A node's name and incarnation.
pub type Life = (String, u64);

#[derive(Default)]
pub struct Ledger {
    members: BTreeMap<u32, Member>,
    casts: Vec<(Life, Cast)>,
    /// Arrival times by member, origin and broadcast number.
    got: HashMap<(u32, Life, u64), Vec<Micros>>,
    /// The intervals in which nodes were disconnected.
    lost: Vec<(Ends, Micros, Micros)>,
    /// The intervals in which a node was stalled. Its deliveries are still required, but may be late.
    frozen: Vec<(String, Micros, Micros)>,
}

/// Two nodes, or with `None`, one node and all others.
type Ends = (String, Option<String>);

struct Member {
    node: String,
    group: String,
    since: Micros,
    until: Micros,
}

/// The oracle's totals for a scenario.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Account {
    pub sent: usize,
    pub flooded: usize,
    pub expected: usize,
    pub delivered: usize,
    pub missed: usize,
    pub duplicated: usize,
    /// The longest time from a broadcast call to a required delivery, excluding stalled nodes.
    pub latest: Micros,
    /// A description of each violation.
    pub trouble: Vec<String>,
}

impl Ledger {
    pub fn joined(&mut self, member: u32, node: &str, group: &str, since: Micros) {
        let known = self
            .members
            .insert(member, Member { node: node.into(), group: group.into(), since, until: Micros::MAX });
        assert!(known.is_none(), "member id {member} is already in use");
    }

    /// Records that a member began to leave at `at`. Broadcasts that end later need not reach it.
    pub fn left(&mut self, member: u32, at: Micros) {
        let member = self.members.get_mut(&member).expect("the member never joined");
        member.until = member.until.min(at);
    }

    /// Records that all members on a node left at `at`.
    pub fn gone(&mut self, node: &str, at: Micros) {
        for member in self.members.values_mut().filter(|member| member.node == node) {
            member.until = member.until.min(at);
        }
    }

    /// Records a kill. The node's delivery log died with it, so no delivery to its members is required.
    pub fn crashed(&mut self, node: &str) {
        self.gone(node, 0);
    }

    /// Records that a node may have been disconnected from all others during this interval.
    pub fn lost(&mut self, node: &str, from: Micros, until: Micros) {
        self.lost.push(((node.into(), None), from, until));
    }

    /// Records that two nodes may have been disconnected from each other during this interval.
    pub fn lost_between(&mut self, one: &str, other: &str, from: Micros, until: Micros) {
        self.lost.push(((one.into(), Some(other.into())), from, until));
    }

    pub fn frozen(&mut self, node: &str, from: Micros, until: Micros) {
        self.frozen.push((node.into(), from, until));
    }

    pub fn casts(&mut self, node: &str, casts: impl IntoIterator<Item = Cast>) {
        self.casts.extend(casts.into_iter().map(|cast| ((node.to_owned(), cast.incarnation), cast)));
    }

    /// Records all deliveries of one process so far, replacing those of its earlier reports.
    pub fn reported(&mut self, report: &Report) {
        let mut got: HashMap<_, Vec<Micros>> = HashMap::new();
        for (member, origin, number, at) in &report.got {
            got.entry((*member, report.origins[*origin].clone(), *number)).or_default().push(*at);
        }
        self.got.extend(got);
    }

    pub fn was_frozen(&self, node: &str) -> bool {
        self.frozen.iter().any(|(frozen, ..)| frozen == node)
    }

    /// Compares the required deliveries with those reported so far.
    pub fn account(&self) -> Account {
        let mut account = Account { sent: self.casts.len(), ..Account::default() };
        for ((member, origin, number), times) in &self.got {
            account.duplicated += times.len() - 1;
            if times.len() > 1 {
                account.note(format!(
                    "duplicated: {number} of {origin:?} reached member {member} on {} at {times:?}",
                    self.members[member].node
                ));
            }
        }
        for (origin, cast) in &self.casts {
            account.flooded += usize::from(cast.flooded);
            if let Some(error) = &cast.error {
                account.note(format!("{} of {origin:?} at {} failed: {error}", cast.number, cast.sent));
                continue;
            }
            for (number, member) in self.members.iter().filter(|(_, m)| self.must(m, origin, cast)) {
                self.settle(&mut account, *number, member, origin, cast);
            }
        }
        account
    }

    /// True if the guarantee requires this broadcast to reach this member.
    fn must(&self, member: &Member, (origin, _): &Life, cast: &Cast) -> bool {
        let apart = self.lost.iter().any(|((one, other), from, until)| {
            let ends = match other {
                None => *one == member.node || one == origin,
                Some(other) => [(one, other), (other, one)].contains(&(&member.node, origin)),
            };
            ends && under_way(cast, *from, *until)
        });
        member.group == cast.group
            && member.since < cast.sent
            && member.until > cast.ended
            && (member.node == *origin || !apart)
    }

    fn settle(&self, account: &mut Account, number: u32, member: &Member, origin: &Life, cast: &Cast) {
        account.expected += 1;
        let Some(times) = self.got.get(&(number, origin.clone(), cast.number)) else {
            account.missed += 1;
            return account.note(format!(
                "missed: {} of {origin:?} to {:?} (sent {}, receipt {}, flooded {}) by member {number} on {} \
                 (since {}, until {})",
                cast.number,
                cast.group,
                cast.sent,
                cast.ended,
                cast.flooded,
                member.node,
                member.since,
                member.until
            ));
        };
        account.delivered += 1;
        let excused = |node: &str| {
            self.frozen.iter().any(|(frozen, from, until)| frozen == node && under_way(cast, *from, *until))
        };
        if !excused(&member.node) && !excused(&origin.0) {
            account.latest = account.latest.max(times[0].saturating_sub(cast.sent));
        }
    }
}

/// True if the broadcast call overlaps the interval.
fn under_way(cast: &Cast, from: Micros, until: Micros) -> bool {
    cast.ended >= from && cast.sent <= until
}

impl Account {
    fn note(&mut self, what: String) {
        self.trouble.push(what);
    }

    pub fn check(&self, scenario: &str) {
        let shown: Vec<_> = self.trouble.iter().take(20).collect();
        assert!(self.trouble.is_empty(), "{scenario}: {self:?}\n{shown:#?}");
        assert!(self.expected > 0, "{scenario}: no delivery was required");
        assert_eq!((self.missed, self.duplicated, self.delivered), (0, 0, self.expected), "{scenario}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cast(number: u64, sent: Micros, ended: Micros) -> Cast {
        let group = "g".into();
        Cast { incarnation: 1, group, number, sent, ended, flooded: false, error: None }
    }

    fn report(got: &[(u32, u64, Micros)]) -> Report {
        let got = got.iter().map(|(member, number, at)| (*member, 0, *number, *at)).collect();
        Report { origins: vec![("a".into(), 1)], got, ..Report::default() }
    }

    #[test]
    fn the_oracle_finds_what_is_missed_and_what_came_twice() {
        let mut ledger = Ledger::default();
        ledger.joined(1, "b", "g", 10);
        ledger.joined(2, "c", "g", 35);
        ledger.casts("a", [cast(0, 5, 20), cast(1, 20, 30), cast(2, 40, 50), cast(3, 60, 70)]);
        ledger.left(1, 65);
        ledger.reported(&report(&[(1, 1, 25), (1, 1, 26), (2, 3, 90)]));
        let account = ledger.account();
        // Member 1 must get 1 and 2; 0 began before its join and 3 overlaps its leave. Member 2 must get 2
        // and 3.
        assert_eq!((account.expected, account.delivered, account.missed, account.duplicated), (4, 2, 2, 1));
        assert_eq!((account.trouble.len(), account.latest), (3, 30));
    }

    #[test]
    fn the_oracle_excuses_only_while_two_nodes_were_apart() {
        let mut ledger = Ledger::default();
        ledger.joined(1, "b", "g", 0);
        ledger.casts("a", [cast(0, 10, 20), cast(1, 30, 40), cast(2, 50, 60)]);
        ledger.lost("b", 25, 35);
        let account = ledger.account();
        assert_eq!((account.expected, account.missed), (2, 2));
        ledger.lost("a", 15, 55);
        assert_eq!(ledger.account().expected, 0);
    }
}
