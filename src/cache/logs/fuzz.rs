//! The fuzz target for a partition's logs; see [`crate::testing::fuzz`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{
    Command, Evicted, Level, LogOptions, Logs, Merge, Opening, Operation, Page, Piece, Planner, Retention,
    Time, Transfer, Victim,
};
use crate::cache::version::Epoch;
use crate::types::{Group, Incarnation, NodeId, Peer};

/// Something that a peer sends to a replica.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Input {
    Operation(Operation),
    Snapshot(Piece),
    Offer(Piece),
    Command(Command),
    Victims(Vec<(Group, Victim)>),
    Page(Page),
}

/// Fuzzes the decoders of a history's operations, pieces, commands and pages.
///
/// The input is a list of them, each of which must survive a round trip. A replica takes them all, and must keep its
/// invariants. In the end, it must be able to evict, and its snapshot must have all its messages.
pub fn history_log(mut input: &[u8]) -> bool {
    let mut replica = Replica::new();
    let mut has_decoded = false;
    while let Ok((decoded, rest)) = postcard::take_from_bytes::<Input>(input) {
        (input, has_decoded) = (rest, true);
        let again = postcard::to_stdvec(&decoded).and_then(|bytes| postcard::from_bytes::<Input>(&bytes));
        assert_eq!(again.as_ref(), Ok(&decoded), "an input must survive a round trip");
        replica.handle(decoded);
        assert_eq!(replica.logs.check_invariants(), Ok(()));
    }
    let (mut copy, mut snapshot) = (Logs::default(), Transfer::snapshot());
    while !snapshot.is_finished() {
        snapshot.next_chunk(&replica.logs, 256, replica.now()).iter().for_each(|piece| copy.install(piece));
    }
    assert_eq!((copy.check_invariants(), copy.message_count()), (Ok(()), replica.logs.message_count()));
    let level = Level { is_only_small: false, min_weight: i128::MIN };
    replica.handle(Input::Victims(replica.logs.victims(level, u64::MAX, replica.now()).logs));
    has_decoded
}

struct Replica {
    logs: Logs,
    options: LogOptions,
    merge: Merge,
    seq: u64,
}

impl Replica {
    fn new() -> Self {
        let second = Duration::from_secs(1);
        let retention =
            Retention { max_messages: 8, max_bytes: 256, max_age: 20 * second, key_ttl: 5 * second };
        let options = LogOptions { retention, ..LogOptions::default() };
        let mut replica = Self { logs: Logs::default(), options, merge: Merge::default(), seq: 0 };
        if let Some((node, incarnation)) = NodeId::new("a").ok().zip(Incarnation::new(1)) {
            let epoch = Epoch::new(1, Peer::new(node, incarnation));
            replica.apply(&Operation::Open(Opening { epoch, seed: 1, generation: 1 }));
        }
        replica
    }

    /// Each write takes a second.
    fn now(&self) -> Time {
        Time::at(Duration::from_secs(self.seq))
    }

    fn planner(&self) -> Option<Planner<'_>> {
        Planner::new(&self.logs, &self.options, self.seq + 1, self.now())
    }

    fn apply(&mut self, operation: &Operation) {
        self.seq += 1;
        self.logs.apply(operation, self.seq, self.now());
    }

    fn handle(&mut self, input: Input) -> Option<()> {
        match input {
            Input::Operation(operation) => self.apply(&operation),
            Input::Snapshot(piece) => self.logs.install(&piece),
            Input::Offer(piece) => {
                let mut merge = std::mem::take(&mut self.merge);
                merge.handle_piece(piece);
                while let Some(operation) = merge.poll_operation(&self.planner()?) {
                    self.apply(&operation);
                }
                self.merge = merge;
            }
            Input::Command(command) => {
                let (operations, result) = self.planner()?.plan(&command).ok()?;
                if command.is_read() {
                    assert!(postcard::from_bytes::<Page>(&result).is_ok_and(|page| page.is_sound()));
                }
                operations.iter().for_each(|operation| self.apply(operation));
            }
            Input::Victims(victims) => {
                let operation = self.planner()?.evict(&victims, &mut Evicted::default());
                self.apply(&operation);
            }
            Input::Page(page) => assert!(!page.is_sound() || page.split_after(page.through).1.is_empty()),
        }
        let expiry = self.planner()?.expire()?;
        self.apply(&expiry);
        Some(())
    }
}
