//! The check's oracle: decides which deliveries were required, and compares them with the actual ones.
//!
//! The ledger does not inspect the cluster. A logical clock ticks at every client action and observation, and
//! the order of the ticks alone determines the required deliveries:
//!
//! * A **membership** is one user in one room over one connection. It is active from the client's reading of
//!   the join acknowledgement until its request to leave, or until a mark set just before its node crashes.
//! * A **message** is in flight from its last send until the client reads its receipt.
//! * A membership **must** receive a message of its room if it was active for that whole interval. It **must
//!   not** if its join was requested after the receipt. Otherwise the delivery is optional.

use std::collections::HashMap;

pub(crate) type Tick = u64;

/// One user in one room over one connection.
pub(crate) struct Membership {
    /// Zero-based index of its node.
    pub(crate) node: usize,
    room: usize,
    requested: Tick,
    since: Option<Tick>,
    until: Option<Tick>,
    /// Delivery count by message number.
    deliveries: HashMap<usize, u32>,
}

struct SentMessage {
    room: usize,
    sends: u32,
    sent: Tick,
    receipt: Option<Tick>,
    flooded: bool,
}

#[derive(Default)]
pub(crate) struct Ledger {
    clock: Tick,
    memberships: Vec<Membership>,
    messages: Vec<Option<SentMessage>>,
    confirmed: usize,
    violations: Vec<String>,
}

/// Delivery totals for the memberships of one node.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) memberships: u64,
    /// Required deliveries.
    pub(crate) expected: u64,
    /// Required deliveries that happened.
    pub(crate) delivered: u64,
    /// Optional deliveries that happened: the member joined or left while the message was in flight.
    pub(crate) optional: u64,
    /// Permitted repeats of messages that were resent because a crash lost their receipt.
    pub(crate) repeats: u64,
    pub(crate) missed: u64,
    pub(crate) duplicated: u64,
}

/// Totals per node, and a description of each violation.
#[derive(Debug, Default)]
pub(crate) struct Summary {
    pub(crate) rows: Vec<Tally>,
    pub(crate) sent: usize,
    pub(crate) flooded: usize,
    pub(crate) resent: usize,
    pub(crate) violations: Vec<String>,
}

impl Ledger {
    fn tick(&mut self) -> Tick {
        self.clock += 1;
        self.clock
    }

    pub(crate) fn record_violation(&mut self, what: String) {
        self.violations.push(what);
    }

    /// Records a join request and returns the new membership's index.
    pub(crate) fn record_join_request(&mut self, node: usize, room: usize) -> usize {
        let requested = self.tick();
        let deliveries = HashMap::new();
        self.memberships.push(Membership { node, room, requested, since: None, until: None, deliveries });
        self.memberships.len() - 1
    }

    pub(crate) fn joined(&mut self, membership: usize) {
        let now = self.tick();
        self.memberships[membership].since.get_or_insert(now);
    }

    /// Ends a membership: the client is about to leave, its node is about to crash, or its connection has
    /// closed. Only the first call counts.
    pub(crate) fn leaves(&mut self, membership: usize) {
        let now = self.tick();
        self.memberships[membership].until.get_or_insert(now);
    }

    pub(crate) fn sends(&mut self, message: usize, room: usize) {
        let sent = self.tick();
        if self.messages.len() <= message {
            self.messages.resize_with(message + 1, || None);
        }
        let record = self.messages[message].get_or_insert(SentMessage {
            room,
            sends: 0,
            sent,
            receipt: None,
            flooded: false,
        });
        record.sends += 1;
        record.sent = sent;
    }

    /// Records that the sender has read the message's receipt.
    pub(crate) fn confirmed(&mut self, message: usize, flooded: bool) {
        let now = self.tick();
        match self.messages.get_mut(message) {
            Some(Some(record)) if record.receipt.is_none() => {
                record.receipt = Some(now);
                record.flooded = flooded;
                self.confirmed += 1;
            }
            _ => self
                .violations
                .push(format!("unexpected receipt for message {message}, which was not in flight")),
        }
    }

    pub(crate) fn received(&mut self, membership: usize, room: usize, message: usize) {
        self.tick();
        let member = &mut self.memberships[membership];
        *member.deliveries.entry(message).or_default() += 1;
        let wrong = match self.messages.get(message).and_then(Option::as_ref) {
            None => "which was never sent",
            Some(record) if record.room != room || member.room != room => "which belongs to another room",
            Some(record) if record.receipt.is_some_and(|receipt| receipt < member.requested) => {
                "which was acknowledged before the join"
            }
            Some(_) => return,
        };
        self.violations.push(format!("membership {membership} received message {message}, {wrong}"));
    }

    pub(crate) fn confirmed_count(&self) -> usize {
        self.confirmed
    }

    /// Returns the number of required deliveries that have not happened yet.
    pub(crate) fn outstanding(&self) -> u64 {
        self.summary(0).rows.iter().map(|row| row.missed).sum()
    }

    /// Compares every membership with every message of its room. The result has at least `nodes` rows.
    pub(crate) fn summary(&self, nodes: usize) -> Summary {
        let highest = self.memberships.iter().map(|member| member.node + 1).max().unwrap_or(0);
        let mut summary = Summary {
            rows: vec![Tally::default(); highest.max(nodes)],
            sent: self.messages.iter().flatten().count(),
            flooded: self.messages.iter().flatten().filter(|record| record.flooded).count(),
            resent: self.messages.iter().flatten().filter(|record| record.sends > 1).count(),
            violations: self.violations.clone(),
        };
        for (index, member) in self.memberships.iter().enumerate() {
            summary.rows[member.node].memberships += 1;
            for (message, record) in self.messages.iter().enumerate() {
                if let Some(record) = record.as_ref().filter(|record| record.room == member.room) {
                    tally_delivery(&mut summary, index, member, message, record);
                }
            }
        }
        summary
    }
}

fn tally_delivery(
    summary: &mut Summary,
    index: usize,
    member: &Membership,
    message: usize,
    record: &SentMessage,
) {
    let row = &mut summary.rows[member.node];
    let copies = member.deliveries.get(&message).copied().unwrap_or(0);
    let ended = member.until.unwrap_or(Tick::MAX);
    let required = member.since.is_some_and(|since| since < record.sent)
        && record.receipt.is_some_and(|receipt| receipt < ended);
    if required {
        row.expected += 1;
        row.delivered += u64::from(copies > 0);
        row.missed += u64::from(copies == 0);
    } else {
        row.optional += u64::from(copies > 0);
    }
    // A message may arrive once per send. The page drops such repeats by message id.
    row.repeats += u64::from(copies.min(record.sends).saturating_sub(1));
    row.duplicated += u64::from(copies.saturating_sub(record.sends));
    if required && copies == 0 {
        summary.violations.push(format!(
            "missed: message {message} in room {} (sent at {}, acknowledged at {:?}) \
             by membership {index} on n{} (joined at {:?}, left at {:?})",
            record.room,
            record.sent,
            record.receipt.unwrap_or_default(),
            member.node + 1,
            member.since.unwrap_or_default(),
            member.until,
        ));
    }
    if copies > record.sends {
        summary.violations.push(format!(
            "duplicated: message {message} (sent {} times) was delivered {copies} times \
             to membership {index} on n{}",
            record.sends,
            member.node + 1
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(ledger: &Ledger) -> Tally {
        ledger.summary(1).rows[0].clone()
    }

    #[test]
    fn a_member_counts_between_its_join_and_its_leave() {
        let mut ledger = Ledger::default();
        let early = ledger.record_join_request(0, 7);
        ledger.sends(0, 7);
        ledger.joined(early);
        ledger.confirmed(0, false);
        ledger.sends(1, 7);
        ledger.confirmed(1, false);
        ledger.sends(2, 7);
        ledger.leaves(early);
        ledger.confirmed(2, false);
        assert_eq!((rows(&ledger).expected, rows(&ledger).missed), (1, 1), "only message 1 is required");
        ledger.received(early, 7, 1);
        ledger.received(early, 7, 2);
        let row = rows(&ledger);
        assert_eq!((row.expected, row.delivered, row.optional, row.missed, row.duplicated), (1, 1, 1, 0, 0));
        assert!(ledger.summary(1).violations.is_empty());
    }

    #[test]
    fn missed_duplicate_and_stray_deliveries_are_detected() {
        let mut ledger = Ledger::default();
        let member = ledger.record_join_request(0, 7);
        ledger.joined(member);
        for message in 0..2 {
            ledger.sends(message, 7);
            ledger.confirmed(message, false);
        }
        ledger.received(member, 7, 0);
        ledger.received(member, 7, 0);
        let row = rows(&ledger);
        assert_eq!((row.expected, row.delivered, row.missed, row.duplicated), (2, 1, 1, 1));
        assert_eq!(ledger.summary(1).violations.len(), 2);
        let late = ledger.record_join_request(0, 7);
        ledger.received(late, 7, 1);
        ledger.received(member, 8, 1);
        ledger.received(member, 7, 9);
        assert_eq!(ledger.summary(1).violations.len(), 4, "{:?}", ledger.summary(1).violations);
    }

    #[test]
    fn a_message_sent_again_may_arrive_again() {
        let mut ledger = Ledger::default();
        let member = ledger.record_join_request(0, 7);
        ledger.joined(member);
        ledger.sends(0, 7);
        ledger.sends(0, 7);
        ledger.confirmed(0, true);
        ledger.received(member, 7, 0);
        ledger.received(member, 7, 0);
        let row = rows(&ledger);
        assert_eq!((row.expected, row.delivered, row.repeats, row.duplicated), (1, 1, 1, 0));
        ledger.received(member, 7, 0);
        assert_eq!(rows(&ledger).duplicated, 1);
    }
}
