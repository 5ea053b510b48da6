//! Fuzz targets for the cache's untrusted input: terms, patterns, store contents, messages and session
//! tokens.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::{Input, peer};
use crate::cache::node::codec::body::{Body, BodyWriter};
use crate::cache::node::codec::compression::expand;
use crate::cache::node::{CacheEffect, CacheMessage, CacheNode, Message, Output, Shard, marked};
use crate::cache::operation::{
    Command, CompareAndSet, Increment, Key, Operation, Options, ReadCommand, ReadOp, Touch, WriteCommand,
    WriteOp,
};
use crate::cache::store::{Cursor, Entry, SnapshotHeader, Store, Write};
use crate::cache::{
    CacheConfig, Epoch, PartitionId, ReadMode, Record, RecordPattern, SessionToken, Table, Term, WriteMode,
    from_term, to_term,
};
use crate::record;
use crate::types::Peer;

/// Fuzzes the term decoder. A decoded term must re-encode to the same bytes and pass through serde unchanged.
pub fn cache_term(input: &[u8]) -> bool {
    let Ok(term) = Term::decode(input) else { return false };
    assert_eq!(term.encode().as_deref(), Ok(input), "the encoding must be canonical");
    assert_eq!(term.encoded_len(), input.len());
    assert_eq!(to_term(&term).as_ref(), Ok(&term));
    assert_eq!(from_term::<Term>(&term).as_ref(), Ok(&term));
    if let Ok(record) = Record::decode(input) {
        assert_eq!(record.stable_hash(), term.stable_hash(), "a record must hash as its tuple");
    }
    true
}

/// Fuzzes the pattern decoder. A decoded pattern must survive a round trip and match records consistently.
pub fn cache_pattern(input: &[u8]) -> bool {
    let Ok(pattern) = RecordPattern::decode(input) else { return false };
    assert_eq!(RecordPattern::decode(&pattern.encode()).as_ref(), Ok(&pattern));
    let records = [record![], record!["a"], record!["a", 1], record![1, ("a", [1, 1]), Term::Nil]];
    for record in records.iter().chain(&Record::decode(input).ok()) {
        let bound = pattern.bindings(record);
        assert_eq!(bound.is_some(), pattern.fits(record));
        assert!(bound.is_none_or(|values| values.len() == pattern.variables().len()));
    }
    true
}

/// Fuzzes a store with arbitrary replication input.
///
/// The first byte selects the table type. The rest is a list of commands: apply a write, install entries,
/// load a snapshot header, read a chunk, open an epoch, or advance time and purge tombstones. The store's
/// invariants are checked after each command.
pub fn cache_store(input: &[u8]) -> bool {
    let mut input = Input(input);
    let table = match input.next() % 4 {
        0 => Table::Set,
        1 => Table::OrderedSet,
        2 => Table::Bag,
        _ => Table::DuplicateBag,
    };
    let config = CacheConfig::new("fuzz").table(table);
    let Some(primary) = peer("a", 1) else { return false };
    let mut store = Store::new(&config);
    let mut now = Duration::ZERO;
    let mut accepted = false;
    while let Some(command) = input.byte() {
        accepted |= match command % 6 {
            0 => match postcard::from_bytes::<Write>(input.bytes()) {
                Ok(write) => {
                    store.next_version().is_some_and(|version| store.apply(&write, &version, now).is_ok())
                }
                Err(_) => false,
            },
            1 => match postcard::from_bytes::<Vec<Entry>>(input.bytes()) {
                Ok(entries) => store.install(&entries, now).is_ok(),
                Err(_) => false,
            },
            2 => {
                if let Ok(header) = postcard::from_bytes::<SnapshotHeader>(input.bytes())
                    && let Ok(loaded) = Store::from_header(&config, header)
                {
                    store = loaded;
                    true
                } else {
                    false
                }
            }
            3 => {
                let cursor = postcard::from_bytes::<Cursor>(input.bytes()).ok();
                let chunk = store.chunk(cursor.as_ref(), usize::from(input.next()) * 16);
                let mut copy = Store::new(&config);
                assert_eq!(copy.install(&chunk.entries, now), Ok(()), "a store's chunk must be installable");
                assert_eq!(copy.check_invariants(), Ok(()));
                cursor.is_some()
            }
            4 => {
                let counter = store.epoch().map_or(0, |epoch| epoch.counter).saturating_add(1);
                let base = store.applied().cloned();
                store.open_epoch(&Epoch::new(counter, primary.clone()), base.as_ref()).is_ok()
            }
            _ => {
                now += input.time();
                let all = store.applied().cloned();
                all.is_some_and(|all| store.purge(now, Duration::from_secs(1), &all, 8) > 0)
            }
        };
        assert_eq!(store.check_invariants(), Ok(()), "store invariant violated");
    }
    accepted
}

/// Returns the body of a frame with one group, which holds `messages` for shard 0.
fn body_of(messages: &[u8]) -> Vec<u8> {
    [&[0][..], &(messages.len() as u32).to_le_bytes(), messages].concat()
}

/// Returns the messages that the driver would pass to the only shard.
fn messages_of(body: &[u8]) -> Vec<Message> {
    let mut messages = Vec::new();
    if let Ok(body) = Body::new(body, 1) {
        body.decode(|_, message| messages.push(message));
    }
    messages
}

/// Converts a message to a `CacheMessage`, if it has that form. A lookup can be decoded in either of two forms, so a
/// round trip must compare converted messages.
fn normalized(message: Message) -> Message {
    message.clone().into_base().map_or(message, Message::Base)
}

/// Fuzzes the cache message decoder. Decoded messages must survive a round trip.
pub fn cache_message(input: &[u8]) -> bool {
    cache_frame(&body_of(input))
}

/// Fuzzes the decoder of a cache frame's body. The messages that it accepts must survive a round trip.
pub fn cache_frame(input: &[u8]) -> bool {
    const SHARDS: u8 = 16;
    let Ok(input) = expand(input) else { return false };
    let Ok(body) = Body::new(&input, SHARDS) else { return false };
    let mut writer = BodyWriter::with_capacity(input.len());
    let mut messages = Vec::new();
    let mut again = Vec::new();
    body.decode(|shard, message| {
        writer.add(shard, &message);
        messages.push((shard, normalized(message)));
    });
    let written = writer.finish_compressed();
    let written = expand(&written).unwrap_or_default();
    let read_back = Body::new(&written, SHARDS);
    let skipped =
        read_back.map(|body| body.decode(|shard, message| again.push((shard, normalized(message)))));
    assert_eq!((skipped, &again), (Ok(0), &messages));
    !messages.is_empty()
}

/// Fuzzes the decoders of a session token, as text and as bytes. A token must survive a round trip through its text.
pub fn session_token(input: &[u8]) -> bool {
    let from_text = std::str::from_utf8(input).ok().and_then(|text| text.parse().ok());
    let Some(token) = from_text.or_else(|| SessionToken::decode(input).ok()) else { return false };
    assert_eq!(token.to_string().parse(), Ok(token));
    true
}

/// Fuzzes a cache node whose peers send arbitrary messages.
///
/// The input is a list of commands: the view changes; peers connect, go down, or
/// send a `Hello` or raw bytes; local operations start; time advances. The node's invariants are checked after
/// each command, and no operation may complete twice. The top bit of the first byte selects a set, which has
/// atomic operations, instead of a bag.
pub fn cache_node(input: &[u8]) -> bool {
    let table = if Input(input).next() & 128 == 0 { Table::DuplicateBag } else { Table::Set };
    let config = CacheConfig::new("fuzz").partitions(2).replicas(2).table(table);
    CacheHarness::new(config).is_some_and(|harness| harness.run(input))
}

/// Runs [`cache_node`] in write mode `Strong`, which adds the consensus and strong replication messages.
#[cfg(feature = "consensus")]
pub fn cache_strong(input: &[u8]) -> bool {
    let config = CacheConfig::new("fuzz").partitions(2).replicas(2).expected_nodes(Some(3));
    CacheHarness::new(config.write_mode(WriteMode::Strong)).is_some_and(|harness| harness.run(input))
}

/// Boundary values that are likely to cause an overflow.
const BOUNDARY_VALUES: [u64; 8] =
    [0, 1, u64::MAX / 2 - 1, u64::MAX / 2, u64::MAX / 2 + 1, 3 << 61, u64::MAX - 1, u64::MAX];

/// Replaces the varint at offset `at` with `number`. Random mutation alone rarely produces a large varint.
fn with_number(bytes: &[u8], at: u8, mut number: u64) -> Vec<u8> {
    let at = usize::from(at) % bytes.len().max(1);
    let mut changed = bytes.get(..at).unwrap_or_default().to_vec();
    while number >= 0x80 {
        changed.push(number as u8 | 0x80);
        number >>= 7;
    }
    changed.push(number as u8);
    // Skip all bytes of the old varint.
    let old = bytes.iter().skip(at).take_while(|byte| **byte >= 0x80).count();
    changed.extend(bytes.iter().skip(at + old + 1));
    changed
}

impl CacheHarness {
    fn run(mut self, input: &[u8]) -> bool {
        let mut input = Input(input);
        while let Some(command) = input.byte() {
            self.command(command, &mut input);
            self.drain_effects();
        }
        self.accepted > 0
    }
}

/// A cache node and its simulated environment.
struct CacheHarness {
    node: CacheNode,
    now: Duration,
    peers: Vec<Peer>,
    up: BTreeSet<Peer>,
    /// The tickets of the operations that have not completed.
    pending: BTreeSet<u64>,
    /// The ticket of the latest operation.
    tickets: u64,
    /// The number of fuzzed messages that were decoded and passed to the node.
    accepted: u64,
}

impl CacheHarness {
    fn new(config: CacheConfig) -> Option<Self> {
        let now = Duration::from_secs(1);
        let node = CacheNode::new(peer("a", 1)?, Arc::new(config), Shard::ALL, 7, now);
        let peers = vec![peer("b", 1)?, peer("c", 1)?, peer("b", 2)?];
        Some(Self {
            node,
            now,
            peers,
            up: BTreeSet::new(),
            pending: BTreeSet::new(),
            tickets: 0,
            accepted: 0,
        })
    }

    /// Runs one command. The low four bits select the action, and the high four the peer.
    fn command(&mut self, command: u8, input: &mut Input<'_>) {
        let Some(peer) = self.peers.get(usize::from(command >> 4) % self.peers.len()).cloned() else {
            return;
        };
        let now = self.now;
        match command & 15 {
            0 => {
                // Only one incarnation of a node may be up at a time.
                if !self.up.iter().any(|up| up.node == peer.node) {
                    self.up.insert(peer.clone());
                    self.node.handle_peer_up(&peer, None, now);
                }
            }
            1 => {
                if self.up.remove(&peer) {
                    self.node.handle_peer_down(&peer, now);
                }
            }
            2 => {
                let drawn = input.next();
                let others = self.peers.iter().enumerate().filter(|(at, _)| drawn >> at & 1 == 1);
                let mut view: Vec<Peer> = others.map(|(_, peer)| peer.clone()).collect();
                view.push(self.node.me().clone());
                self.node.handle_view(&view, drawn & 128 == 0, now);
            }
            3 if self.up.contains(&peer) => {
                let drawn = input.next();
                let terms = self.node.config().terms();
                let hello = CacheMessage::Hello {
                    terms: if drawn & 128 == 0 { marked(terms) } else { terms },
                    shards: 1,
                    life: u32::from(drawn & 3),
                    draining: command & 128 != 0,
                    heard: true,
                };
                self.node.receive(&peer, Message::Founding(Box::default()), now);
                self.node.receive(&peer, hello.into(), now);
                self.node.handle_timeout(now);
            }
            4..=7 if self.up.contains(&peer) => self.receive(&peer, input.bytes()),
            8 | 9 if self.up.contains(&peer) => {
                let at = input.next();
                let which = input.next();
                let number = BOUNDARY_VALUES.iter().cycle().nth(which.into()).copied().unwrap_or_default();
                self.receive(&peer, &with_number(input.bytes(), at, number));
            }
            10 | 11 => {
                self.now += input.time();
                self.node.handle_timeout(self.now);
            }
            12 | 13 => self.operate(command & 1 == 1, input),
            14 => self.node.cancel(self.tickets),
            _ => match input.next() {
                0 => self.node.drain(now),
                1 => self.node.close(now),
                2..=9 => drop(self.node.accept_loss(PartitionId::new(u32::from(command >> 4) & 1), now)),
                40..=49 => _ = self.node.evict(0.5, 0, now),
                _ => {}
            },
        }
    }

    /// Decodes `bytes` as messages from `peer`, and passes them to the node.
    fn receive(&mut self, peer: &Peer, bytes: &[u8]) {
        for mut message in messages_of(&body_of(bytes)) {
            self.accepted += 1;
            // The node drops a replication message with another session number, which the fuzzer would rarely guess.
            let current = self.node.session(peer);
            match &mut message {
                Message::Base(CacheMessage::Replica { session, .. }) => {
                    *session = current.unwrap_or(*session)
                }
                #[cfg(feature = "consensus")]
                Message::Base(CacheMessage::Strong { session, .. }) => *session = current.unwrap_or(*session),
                _ => {}
            }
            self.node.receive(peer, message, self.now);
        }
    }

    /// Starts an operation: a basic one, or with `is_extended` another command.
    fn operate(&mut self, is_extended: bool, input: &mut Input<'_>) {
        let key = [Term::from(1), Term::from(2)][usize::from(input.next() & 1)].clone();
        let config = self.node.config().clone();
        let partition = config.partition_of(&key);
        let kind = input.next();
        let record = Record::new([key.clone(), Term::from(kind)]);
        let Ok(scoped) = Key::of(&record, &config) else { return };
        let ttl = if kind & 16 != 0 { Some(Duration::from_secs(1)) } else { None };
        let command: Command = match (is_extended, kind % 4) {
            (false, 0) => Operation::Read(ReadOp::Get(key)).into(),
            (false, 1) => Operation::Write(WriteOp::DeleteKeys(vec![key])).into(),
            (false, 2) => Operation::Write(WriteOp::DeleteAll).into(),
            (false, _) => Operation::Write(WriteOp::Put(vec![record])).into(),
            (true, 0) => ReadCommand::Count(None).into(),
            (true, 1) => WriteCommand::Touch(Box::new(Touch { key: scoped, ttl })).into(),
            (true, 2) => {
                let swap = CompareAndSet { key: scoped, expected: None, new: Some(record), ttl };
                WriteCommand::CompareAndSet(Box::new(swap)).into()
            }
            (true, _) => {
                let increment = Increment { initial: record, field: 1, delta: 1, range: (0, 255), ttl };
                WriteCommand::Increment(Box::new(increment)).into()
            }
        };
        let mut options = Options::of(&config, self.now);
        options.read_mode =
            [ReadMode::Local, ReadMode::Primary, ReadMode::Quorum, ReadMode::Quorum][usize::from(kind >> 6)];
        if kind & 32 != 0 {
            options.write_mode = WriteMode::Async;
        }
        self.tickets += 1;
        self.pending.insert(self.tickets);
        self.node.execute_command(self.tickets, partition, command, options, self.now);
    }

    /// Takes and checks the node's outputs, and then checks its invariants.
    fn drain_effects(&mut self) {
        while let Some(output) = self.node.poll_output() {
            match output {
                Output::Effect(CacheEffect::Done { ticket, .. }) => {
                    assert!(self.pending.remove(&ticket), "{ticket} completed twice")
                }
                Output::Send { to, message, .. } => {
                    assert!(self.up.contains(&to), "{message:?} to {to}, which is not up");
                    let mut body = BodyWriter::with_capacity(0);
                    body.add(0, &message);
                    let decoded: Vec<_> = messages_of(&body.finish()).into_iter().map(normalized).collect();
                    assert_eq!(decoded, [normalized(message)], "a sent message must round-trip");
                }
                Output::Effect(_) => {}
            }
        }
        assert_eq!(self.node.check_invariants(), Ok(()), "node invariant violated");
        assert!(self.node.footprint() < 4096, "the node's state must stay bounded");
    }
}
