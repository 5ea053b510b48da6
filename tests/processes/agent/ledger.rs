//! The delivery oracle: derives the required deliveries from the guarantee and compares them with the actual
//! ones.
//!
//! A member must receive a broadcast exactly once if its join returned before the call began and it had not
//! started to leave when the receipt arrived. There are two exceptions: the member's node was killed, or it
//! was disconnected from the origin during the call. The test declares disconnections
//! ([`Ledger::disconnected`]); the oracle does not consult the nodes' views.
//!
//! A broadcast with a receipt stays required if its origin is killed later. A duplicate or a failed call is
//! always a violation.

use std::collections::{BTreeMap, HashMap};

use super::protocol::*;

/// A node's name and incarnation.
pub type Origin = (String, u64);

#[derive(Default)]
pub struct Ledger {
    members: BTreeMap<u32, Member>,
    broadcasts: Vec<(Origin, BroadcastRecord)>,
    /// Arrival times by member, origin and broadcast number.
    got: HashMap<(u32, Origin, u64), Vec<Micros>>,
    /// The intervals in which nodes were disconnected.
    disconnected: Vec<(Endpoints, Micros, Micros)>,
    /// The intervals in which a node was stalled. Its deliveries are still required, but may be late.
    frozen: Vec<(String, Micros, Micros)>,
}

/// Two nodes, or with `None`, one node and all others.
type Endpoints = (String, Option<String>);

struct Member {
    node: String,
    group: String,
    since: Micros,
    until: Micros,
}

/// The oracle's totals for a scenario.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    pub sent: usize,
    pub flooded: usize,
    pub expected: usize,
    pub delivered: usize,
    pub missed: usize,
    pub duplicated: usize,
    /// The longest time from a broadcast call to a required delivery, excluding stalled nodes.
    pub slowest: Micros,
    /// A description of each violation.
    pub violations: Vec<String>,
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
    pub fn node_left(&mut self, node: &str, at: Micros) {
        for member in self.members.values_mut().filter(|member| member.node == node) {
            member.until = member.until.min(at);
        }
    }

    /// Records a kill. The node's delivery log died with it, so no delivery to its members is required.
    pub fn crashed(&mut self, node: &str) {
        self.node_left(node, 0);
    }

    /// Records that a node may have been disconnected from all others during this interval.
    pub fn disconnected(&mut self, node: &str, from: Micros, until: Micros) {
        self.disconnected.push(((node.into(), None), from, until));
    }

    /// Records that two nodes may have been disconnected from each other during this interval.
    pub fn disconnected_between(&mut self, one: &str, other: &str, from: Micros, until: Micros) {
        self.disconnected.push(((one.into(), Some(other.into())), from, until));
    }

    pub fn frozen(&mut self, node: &str, from: Micros, until: Micros) {
        self.frozen.push((node.into(), from, until));
    }

    pub fn record_broadcasts(&mut self, node: &str, broadcasts: impl IntoIterator<Item = BroadcastRecord>) {
        self.broadcasts.extend(
            broadcasts.into_iter().map(|broadcast| ((node.to_owned(), broadcast.incarnation), broadcast)),
        );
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
    pub fn audit(&self) -> Audit {
        let mut audit = Audit { sent: self.broadcasts.len(), ..Audit::default() };
        for ((member, origin, number), times) in &self.got {
            audit.duplicated += times.len() - 1;
            if times.len() > 1 {
                audit.note(format!(
                    "duplicated: {number} of {origin:?} reached member {member} on {} at {times:?}",
                    self.members[member].node
                ));
            }
        }
        for (origin, broadcast) in &self.broadcasts {
            audit.flooded += usize::from(broadcast.flooded);
            if let Some(error) = &broadcast.error {
                audit.note(format!(
                    "{} of {origin:?} at {} failed: {error}",
                    broadcast.number, broadcast.sent
                ));
                continue;
            }
            for (number, member) in
                self.members.iter().filter(|(_, m)| self.is_required(m, origin, broadcast))
            {
                self.check_delivery(&mut audit, *number, member, origin, broadcast);
            }
        }
        audit
    }

    /// True if the guarantee requires this broadcast to reach this member.
    fn is_required(&self, member: &Member, (origin, _): &Origin, broadcast: &BroadcastRecord) -> bool {
        let partitioned = self.disconnected.iter().any(|((one, other), from, until)| {
            let ends = match other {
                None => *one == member.node || one == origin,
                Some(other) => [(one, other), (other, one)].contains(&(&member.node, origin)),
            };
            ends && overlaps(broadcast, *from, *until)
        });
        member.group == broadcast.group
            && member.since < broadcast.sent
            && member.until > broadcast.ended
            && (member.node == *origin || !partitioned)
    }

    fn check_delivery(
        &self,
        audit: &mut Audit,
        number: u32,
        member: &Member,
        origin: &Origin,
        broadcast: &BroadcastRecord,
    ) {
        audit.expected += 1;
        let Some(times) = self.got.get(&(number, origin.clone(), broadcast.number)) else {
            audit.missed += 1;
            return audit.note(format!(
                "missed: {} of {origin:?} to {:?} (sent {}, receipt {}, flooded {}) by member {number} on {} \
                 (since {}, until {})",
                broadcast.number,
                broadcast.group,
                broadcast.sent,
                broadcast.ended,
                broadcast.flooded,
                member.node,
                member.since,
                member.until
            ));
        };
        audit.delivered += 1;
        let excused = |node: &str| {
            self.frozen
                .iter()
                .any(|(frozen, from, until)| frozen == node && overlaps(broadcast, *from, *until))
        };
        if !excused(&member.node) && !excused(&origin.0) {
            audit.slowest = audit.slowest.max(times[0].saturating_sub(broadcast.sent));
        }
    }
}

/// True if the broadcast call overlaps the interval.
fn overlaps(broadcast: &BroadcastRecord, from: Micros, until: Micros) -> bool {
    broadcast.ended >= from && broadcast.sent <= until
}

impl Audit {
    fn note(&mut self, what: String) {
        self.violations.push(what);
    }

    pub fn check(&self, scenario: &str) {
        let shown: Vec<_> = self.violations.iter().take(20).collect();
        assert!(self.violations.is_empty(), "{scenario}: {self:?}\n{shown:#?}");
        assert!(self.expected > 0, "{scenario}: no delivery was required");
        assert_eq!((self.missed, self.duplicated, self.delivered), (0, 0, self.expected), "{scenario}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broadcast(number: u64, sent: Micros, ended: Micros) -> BroadcastRecord {
        let group = "g".into();
        BroadcastRecord { incarnation: 1, group, number, sent, ended, flooded: false, error: None }
    }

    fn report(got: &[(u32, u64, Micros)]) -> Report {
        let got = got.iter().map(|(member, number, at)| (*member, 0, *number, *at)).collect();
        Report { origins: vec![("a".into(), 1)], got, ..Report::default() }
    }

    #[test]
    fn the_oracle_detects_missed_and_duplicate_deliveries() {
        let mut ledger = Ledger::default();
        ledger.joined(1, "b", "g", 10);
        ledger.joined(2, "c", "g", 35);
        ledger.record_broadcasts(
            "a",
            [broadcast(0, 5, 20), broadcast(1, 20, 30), broadcast(2, 40, 50), broadcast(3, 60, 70)],
        );
        ledger.left(1, 65);
        ledger.reported(&report(&[(1, 1, 25), (1, 1, 26), (2, 3, 90)]));
        let audit = ledger.audit();
        // Member 1 must get 1 and 2; 0 began before its join and 3 overlaps its leave. Member 2 must get 2
        // and 3.
        assert_eq!((audit.expected, audit.delivered, audit.missed, audit.duplicated), (4, 2, 2, 1));
        assert_eq!((audit.violations.len(), audit.slowest), (3, 30));
    }

    #[test]
    fn the_oracle_excuses_only_while_two_nodes_were_apart() {
        let mut ledger = Ledger::default();
        ledger.joined(1, "b", "g", 0);
        ledger.record_broadcasts("a", [broadcast(0, 10, 20), broadcast(1, 30, 40), broadcast(2, 50, 60)]);
        ledger.disconnected("b", 25, 35);
        let audit = ledger.audit();
        assert_eq!((audit.expected, audit.missed), (2, 2));
        ledger.disconnected("a", 15, 55);
        assert_eq!(ledger.audit().expected, 0);
    }
}
