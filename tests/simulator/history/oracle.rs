//! The properties of one group, checked against the records of its publishers and subscribers.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use muster_router::history::{HistoryEvent, HistoryPage, Position, ResetCause};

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

    pub(super) fn resets(&self) -> usize {
        self.events.iter().filter(|event| matches!(event, HistoryEvent::Reset(_))).count()
    }
}

/// The record of one group. Payloads are unique, and all clients subscribed before the first publish.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) acknowledged: Vec<(Position, Bytes)>,
    /// The payloads whose publish reported that nothing was appended.
    pub(super) refused: HashSet<Bytes>,
    pub(super) clients: Vec<Client>,
}

/// The relations that all observers must agree on.
#[derive(Default)]
struct Facts {
    payloads: HashMap<Position, Bytes>,
    predecessors: HashMap<Position, Position>,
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

    /// Checks one client's stream, and returns the messages that it holds in the end.
    fn follow(&mut self, client: &Client) -> Result<HashMap<Bytes, Position>, String> {
        let (mut at, mut held) = (client.start, HashMap::<Bytes, Position>::new());
        for event in &client.events {
            let position = event.position();
            match event {
                HistoryEvent::Message(message) => {
                    if position.offset() != at.offset() + 1 {
                        return Err(format!("hole: {position:?} follows {at:?}"));
                    }
                    self.name(position, message.payload())?;
                    if let Some(other) = self.predecessors.insert(position, at).filter(|other| *other != at) {
                        return Err(format!("order: {position:?} follows both {at:?} and {other:?}"));
                    }
                    if let Some(first) = held.insert(message.payload().clone(), position) {
                        return Err(format!(
                            "duplicate: {:?} at {first:?} and {position:?}",
                            message.payload()
                        ));
                    }
                }
                HistoryEvent::Reset(reset) if reset.cause() == ResetCause::Lost => {
                    let is_known = held.values().any(|held| *held == position);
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
    /// Checks the record against `stored`, the whole history after the faults have ended. If `lossless`, no
    /// reset is allowed. Otherwise a client may miss a message with a reset, or one whose epoch has lost.
    pub(super) fn check(&self, stored: &HistoryPage, lossless: bool) -> Result<(), String> {
        let mut facts = Facts::default();
        self.acknowledged.iter().try_for_each(|(position, payload)| facts.name(*position, payload))?;
        stored.messages.iter().try_for_each(|message| facts.name(message.position(), message.payload()))?;
        let held: Vec<_> =
            self.clients.iter().map(|client| facts.follow(client)).collect::<Result<_, _>>()?;
        if let Some(payload) = facts.payloads.values().find(|payload| self.refused.contains(*payload)) {
            return Err(format!("refused: {payload:?} was appended"));
        }
        let survivors: HashSet<Position> = stored.messages.iter().map(|message| message.position()).collect();
        for (client, held) in self.clients.iter().zip(held) {
            if client.position() != stored.next {
                return Err(format!("stuck: at {:?}, but the end is {:?}", client.position(), stored.next));
            }
            if let Some(reset) = client.events.iter().find(|event| matches!(event, HistoryEvent::Reset(_))) {
                if lossless {
                    return Err(format!("reset: {reset:?}"));
                }
                continue;
            }
            let mut due =
                self.acknowledged.iter().filter(|(position, _)| lossless || survivors.contains(position));
            if let Some((position, payload)) =
                due.find(|(position, payload)| held.get(payload) != Some(position))
            {
                return Err(format!("missed: {payload:?} at {position:?}"));
            }
        }
        Ok(())
    }
}
