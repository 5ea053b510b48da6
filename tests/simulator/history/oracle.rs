//! The properties of one group, checked against the records of its publishers and subscribers.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use muster_router::history::{HistoryEvent, HistoryMessage, NewMessage, Position, Reset, ResetCause};
use muster_router::testing::history::channel_epoch;

/// Returns the headers that go with `payload`: none, one or two, so that batches and pages mix them.
fn headers_of(payload: &Bytes) -> Vec<(String, Bytes)> {
    let count = payload.last().map_or(0, |digit| digit % 3);
    (0..count).map(|index| (format!("header {index}"), payload.clone())).collect()
}

pub(super) fn message_of(payload: &Bytes) -> NewMessage {
    NewMessage::new(payload.clone()).headers(headers_of(payload))
}

/// The items of one client, across its reconnections.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) start: Position,
    pub(super) events: Vec<HistoryEvent>,
}

impl Client {
    pub(super) fn position(&self) -> Position {
        self.events.last().map_or(self.start, HistoryEvent::position)
    }

    pub(super) fn resets(&self) -> impl Iterator<Item = &Reset> {
        self.events
            .iter()
            .filter_map(|event| if let HistoryEvent::Reset(reset) = event { Some(reset) } else { None })
    }
}

/// The record of one group. Payloads are unique, and all clients subscribed before the first publish.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// True if a clear may have taken effect, which resets the subscribers.
    pub(super) was_cleared: bool,
    pub(super) acknowledged: Vec<(Position, Bytes)>,
    /// The payloads that only one primary can have appended: they have no key, and met no change of the network.
    pub(super) appended_once: HashSet<Bytes>,
    /// The payloads whose publish reported that nothing was appended.
    pub(super) refused: HashSet<Bytes>,
    /// The payloads that a younger cluster has acknowledged. They move when it meets the older one.
    pub(super) of_newcomers: HashSet<Bytes>,
    /// The payloads that no running owner had when a process stopped.
    pub(super) destroyed: HashSet<Bytes>,
    pub(super) clients: Vec<Client>,
    /// The payloads that a removal or a clear may have taken, and those that it must have.
    pub(super) may_be_removed: HashSet<Bytes>,
    pub(super) removed: HashSet<Bytes>,
    /// The messages that a subscriber has received after their removal.
    pub(super) received_late: Vec<HistoryMessage>,
    /// The messages that consecutive pages have returned before a position.
    pub(super) scrolls: Vec<(Vec<HistoryMessage>, Position)>,
}

/// What a run may do to its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Allowed {
    Nothing,
    /// Messages may move, with a reset on the losing side.
    Moves,
    /// A node has counted a loss, and has a cause for it.
    Losses,
}

/// The relations that all observers must agree on.
#[derive(Default)]
struct Facts {
    /// A reader may skip these payloads.
    may_be_removed: HashSet<Bytes>,
    payloads: HashMap<Position, Bytes>,
    predecessors: HashMap<Position, Position>,
    /// The positions that have followed each one with the offset 0.
    first_messages: HashMap<Position, HashSet<Position>>,
    /// By channel epoch and offset, which is all that a client of Centrifugo's protocol resumes with.
    channel_payloads: HashMap<(u64, u64), Bytes>,
}

impl Facts {
    fn name(&mut self, position: Position, payload: &Bytes) -> Result<(), String> {
        match self.payloads.insert(position, payload.clone()) {
            Some(other) if other != payload => {
                Err(format!("ambiguous: {position:?} is {other:?} and {payload:?}"))
            }
            _ => Ok(()),
        }
    }

    fn see(&mut self, message: &HistoryMessage) -> Result<(), String> {
        if message.headers() != headers_of(message.payload()) {
            return Err(format!("headers: {message:?}"));
        }
        let place = (channel_epoch(message), message.position().offset());
        let other = self.channel_payloads.insert(place, message.payload().clone());
        if let Some(other) = other.filter(|other| other != message.payload()) {
            return Err(format!("channel: {place:?} is {other:?} and {message:?}"));
        }
        let mut positions = message.former_position().into_iter().chain([message.position()]);
        positions.try_for_each(|position| self.name(position, message.payload()))
    }

    /// Checks that a reader may go from `at` directly to `position`.
    fn step(&mut self, at: Position, position: Position) -> Result<(), String> {
        if position.offset() == at.offset() + 1 {
            if at.offset() == 0 {
                self.first_messages.entry(at).or_default().insert(position);
            }
            // A merge gives a log that has had no message those of another side, so two starts can lead to one message.
            // Their readers have missed nothing, unless one of the starts has led to another message too.
            let has_one_successor =
                |start: Position| self.first_messages.get(&start).is_some_and(|next| next.len() == 1);
            let other = self.predecessors.insert(position, at);
            let differs =
                |other: &Position| *other != at && !(has_one_successor(at) && has_one_successor(*other));
            return match other.filter(differs) {
                Some(other) => Err(format!("order: {position:?} follows both {at:?} and {other:?}")),
                None => Ok(()),
            };
        }
        let skipped = at.offset() + 1..position.offset();
        let is_missed = |(other, payload): (&Position, &Bytes)| {
            other.epoch() == position.epoch()
                && skipped.contains(&other.offset())
                && !self.may_be_removed.contains(payload)
        };
        match self.may_be_removed.is_empty() || skipped.is_empty() || self.payloads.iter().any(is_missed) {
            true => Err(format!("hole: {position:?} follows {at:?}")),
            false => Ok(()),
        }
    }

    /// Checks one client's stream, and returns the messages that it holds in the end.
    fn follow(&mut self, client: &Client) -> Result<HashMap<Bytes, Position>, String> {
        let (mut at, mut held) = (client.start, HashMap::<Bytes, Position>::new());
        for event in &client.events {
            let position = event.position();
            match event {
                HistoryEvent::Message(message) => {
                    self.step(at, position)?;
                    self.see(message)?;
                    if let Some(first) = held.insert(message.payload().clone(), position) {
                        return Err(format!(
                            "duplicate: {:?} at {first:?} and {position:?}",
                            message.payload()
                        ));
                    }
                }
                HistoryEvent::Reset(reset) if reset.cause() == ResetCause::Lost => {
                    // The position may be that of a removed message. Runs with edits trim nothing.
                    let is_known =
                        !self.may_be_removed.is_empty() || held.values().any(|held| *held == position);
                    held.retain(|_, held| is_known && held.offset() <= position.offset());
                }
                HistoryEvent::Reset(_) if position.offset() <= at.offset() => {
                    return Err(format!("reset: trimming leads back from {at:?} to {position:?}"));
                }
                // The client's position may have been in a lost epoch that is too old to be checked.
                HistoryEvent::Reset(_) => held.retain(|_, held| held.epoch() == position.epoch()),
            }
            at = position;
        }
        Ok(held)
    }
}

impl Ledger {
    /// Checks the record against `stored`, the whole history after the faults have ended, which ends at `end`.
    pub(super) fn check(
        &self,
        stored: &[HistoryMessage],
        end: Position,
        allowed: Allowed,
    ) -> Result<(), String> {
        let mut facts = Facts { may_be_removed: self.may_be_removed.clone(), ..Facts::default() };
        self.acknowledged.iter().try_for_each(|(position, payload)| facts.name(*position, payload))?;
        stored.iter().try_for_each(|message| facts.see(message))?;
        self.check_edits(&mut facts, stored)?;
        let held: Vec<_> =
            self.clients.iter().map(|client| facts.follow(client)).collect::<Result<_, _>>()?;
        if let Some(payload) = facts.payloads.values().find(|payload| self.refused.contains(*payload)) {
            return Err(format!("refused: {payload:?} was appended"));
        }
        for (client, held) in self.clients.iter().zip(held) {
            // A client gets no item for the removed messages at the end.
            let last_stored = stored.last().map_or(0, |message| message.position().offset());
            let is_past_stored = (last_stored..end.offset()).contains(&client.position().offset());
            if client.position() != end && (self.may_be_removed.is_empty() || !is_past_stored) {
                return Err(format!("stuck: at {:?}, but the end is {end:?}", client.position()));
            }
            let is_from_clear = |reset: &Reset| self.was_cleared && reset.cause() == ResetCause::Lost;
            if let Some(reset) =
                client.resets().find(|reset| allowed == Allowed::Nothing && !is_from_clear(reset))
            {
                return Err(format!("reset: {reset:?}"));
            }
            if client.resets().any(|reset| reset.cause() == ResetCause::Trimmed) {
                continue;
            }
            if let Some(message) = stored.iter().find(|it| held.get(it.payload()) != Some(&it.position())) {
                return Err(format!("missed: {message:?}"));
            }
            // Retention excuses nothing for a client that has followed the log from its start.
            let has_followed = allowed != Allowed::Losses && client.resets().next().is_none();
            if let Some(missed) = self.surviving().find(|it| has_followed && !held.contains_key(&it.1)) {
                return Err(format!("missed: {missed:?}"));
            }
        }
        self.check_stored(stored, allowed)
    }

    /// Returns the acknowledged messages that no edit may have taken.
    fn kept(&self) -> impl Iterator<Item = &(Position, Bytes)> {
        self.acknowledged.iter().filter(|(_, payload)| !self.may_be_removed.contains(payload))
    }

    /// Returns the kept messages that no crash has destroyed.
    fn surviving(&self) -> impl Iterator<Item = &(Position, Bytes)> {
        self.kept().filter(|(_, payload)| !self.destroyed.contains(payload))
    }

    /// Checks that removed messages stay away, and that pages neither repeat nor skip a message.
    fn check_edits(&self, facts: &mut Facts, stored: &[HistoryMessage]) -> Result<(), String> {
        if let Some(message) = stored.iter().find(|message| self.removed.contains(message.payload())) {
            return Err(format!("returned: {message:?}"));
        }
        if let Some(message) = self.received_late.first() {
            return Err(format!("buffered: {message:?} was received after its removal"));
        }
        for (messages, anchor) in &self.scrolls {
            let positions = messages.iter().map(HistoryMessage::position).chain([*anchor]);
            for (message, next) in messages.iter().zip(positions.skip(1)) {
                facts.see(message)?;
                facts.step(message.position(), next).map_err(|error| format!("page: {error}"))?;
            }
        }
        Ok(())
    }

    /// Checks that each acknowledged message is stored once, and each moved one marked and in its order.
    fn check_stored(&self, stored: &[HistoryMessage], allowed: Allowed) -> Result<(), String> {
        let (mut by_payload, mut last_moved) = (HashMap::new(), HashMap::new());
        for message in stored {
            if let Some(first) = by_payload.insert(message.payload(), message) {
                return Err(format!("duplicate: {first:?} and {message:?}"));
            }
            if let Some(former) = message.former_position()
                && last_moved.insert(former.epoch(), former.offset()) > Some(former.offset())
            {
                return Err(format!("order: {message:?} has moved behind a later message"));
            }
        }
        let is_trimmed = self.may_be_removed.is_empty()
            && stored.first().is_some_and(|first| first.position().offset() > 1);
        for (position, payload) in self.kept() {
            let Some(message) = by_payload.get(payload) else {
                let has_cause = allowed == Allowed::Losses || self.destroyed.contains(payload);
                match has_cause || (allowed == Allowed::Moves && is_trimmed) {
                    true => continue,
                    false => return Err(format!("lost: {payload:?} at {position:?}")),
                }
            };
            let must_stay = allowed == Allowed::Nothing && !self.of_newcomers.contains(payload);
            if must_stay && message.position() != *position {
                return Err(format!("missed: {position:?} is now {message:?}"));
            }
            let first = message.former_position().unwrap_or(message.position());
            if self.appended_once.contains(payload) && first != *position {
                return Err(format!("unmarked: {message:?} was acknowledged at {position:?}"));
            }
        }
        Ok(())
    }
}
