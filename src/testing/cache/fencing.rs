//! A scripted test of epoch fencing: an owner that has promised a later epoch must not acknowledge a write of
//! an earlier one.
//!
//! Random runs do not expose a violation of this rule. It needs an old primary that survives behind a broken
//! link, and the merge after the split then adopts or reports that primary's writes, which hides the fault.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use crate::cache::node::{CacheEffect, CacheMessage, CacheNode, Shard};
use crate::cache::replica::Rules;
use crate::cache::{CacheConfig, Operation, Options, PartitionId, Record, Term, WriteMode, WriteOp};
use crate::testing::oracle::Violation;
use crate::transport::Lane;
use crate::types::{Incarnation, NodeId, Peer};

/// Three nodes whose messages stay queued until the script delivers them.
struct ThreeNodes {
    config: Arc<CacheConfig>,
    nodes: BTreeMap<Peer, CacheNode>,
    queues: BTreeMap<(Peer, Peer, Lane), VecDeque<CacheMessage>>,
    cut: BTreeSet<(Peer, Peer)>,
    confirmed: BTreeSet<u64>,
    now: Duration,
}

fn script_error(what: impl Into<String>) -> Violation {
    Violation::new("schedule", what)
}

impl ThreeNodes {
    fn new(rules: Rules) -> Result<Self, Violation> {
        let config = CacheConfig::new("fencing").partitions(1).replicas(3).write_mode(WriteMode::Sync);
        let config = Arc::new(config);
        let mut peers = BTreeSet::new();
        for name in ["a", "b", "c"] {
            let node = NodeId::new(name).map_err(|error| script_error(error.to_string()))?;
            peers.insert(Peer::new(node, Incarnation::MIN));
        }
        let now = Duration::from_secs(1);
        let node = |(peer, seed): (&Peer, u64)| {
            let node = CacheNode::new(peer.clone(), config.clone(), Shard::ALL, seed, now).with_rules(rules);
            (peer.clone(), node)
        };
        let nodes = peers.iter().zip(1..).map(node).collect();
        let (queues, cut, confirmed) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        let mut cluster = Self { config, nodes, queues, cut, confirmed, now };
        for me in &peers {
            let others: Vec<_> = peers.iter().filter(|peer| *peer != me).collect();
            cluster.with(me, |node, now| others.iter().for_each(|peer| node.handle_peer_up(peer, now)));
        }
        let all: Vec<_> = peers.iter().collect();
        peers.iter().for_each(|me| cluster.see(me, &all));
        cluster.settle()?;
        Ok(cluster)
    }

    fn with(&mut self, me: &Peer, act: impl FnOnce(&mut CacheNode, Duration)) {
        let Some(node) = self.nodes.get_mut(me) else { return };
        act(node, self.now);
        while let Some(effect) = node.poll_effect() {
            match effect {
                CacheEffect::Send { to, lane, message } => {
                    if !self.cut.contains(&(me.clone(), to.clone())) {
                        self.queues.entry((me.clone(), to, lane)).or_default().push_back(message);
                    }
                }
                CacheEffect::Done { ticket, result } => {
                    if result.is_ok() {
                        self.confirmed.insert(ticket);
                    }
                }
                CacheEffect::Event(_) | CacheEffect::Changed => {}
            }
        }
    }

    fn see(&mut self, me: &Peer, view: &[&Peer]) {
        let view: Vec<Peer> = view.iter().copied().cloned().collect();
        self.with(me, |node, now| node.handle_view(&view, true, now));
    }

    fn cut(&mut self, a: &Peer, b: &Peer) {
        for (me, other) in [(a, b), (b, a)] {
            self.cut.insert((me.clone(), other.clone()));
            self.queues.retain(|(from, to, _), _| (from, to) != (me, other));
            self.with(me, |node, now| node.handle_peer_down(other, now));
        }
    }

    /// Delivers the messages now queued from one node to another, but none that these cause.
    fn carry(&mut self, from: &Peer, to: &Peer) {
        let queues = self.queues.iter_mut().filter(|((a, b, _), _)| (a, b) == (from, to));
        let messages: Vec<CacheMessage> = queues.flat_map(|(_, queue)| queue.drain(..)).collect();
        for message in messages {
            self.with(to, |node, now| node.handle_message(from, message, now));
        }
    }

    /// Delivers all messages and runs timers until every node is ready and no message is queued.
    fn settle(&mut self) -> Result<(), Violation> {
        for _ in 0..10_000 {
            let busy = self.queues.iter().find(|(_, queue)| !queue.is_empty()).map(|(key, _)| key.clone());
            if let Some((from, to, _)) = busy {
                self.carry(&from, &to);
                continue;
            }
            if self.nodes.values().all(|node| node.readiness().is_ready()) {
                return Ok(());
            }
            let next =
                self.nodes.iter().filter_map(|(me, node)| Some((node.poll_timeout()?, me.clone()))).min();
            let Some((at, me)) = next else { break };
            self.now = self.now.max(at);
            self.with(&me, CacheNode::handle_timeout);
        }
        Err(script_error("three nodes without faults never become ready"))
    }
}

/// Checks that an owner rejects a write from an old primary after promising a later epoch.
///
/// The old primary and its successor are disconnected, and the third owner is connected to both. The third
/// owner promises the successor's epoch and reports its log position. Then the old primary sends it a write.
///
/// # Errors
/// Returns `"fencing"` if the write is acknowledged, because the successor takes over from a position that
/// lacks it. Returns `"schedule"` if the script does not reach the intended state.
pub fn written_behind_a_promise(rules: Rules) -> Result<(), Violation> {
    let (mut cluster, partition) = (ThreeNodes::new(rules)?, PartitionId::new(0));
    let owners = cluster.nodes.values().next().map(|node| node.status(partition).owners).unwrap_or_default();
    let [old, next, third] = &owners[..] else {
        return Err(script_error(format!("not three owners: {owners:?}")));
    };
    cluster.cut(old, next);
    cluster.see(next, &[next, third]);
    cluster.carry(next, third);
    let write = WriteOp::Put(vec![Record::new(vec![Term::from(1), Term::from("late")])]);
    let options = Options::of(&cluster.config, cluster.now);
    cluster.with(old, |node, now| node.operate(1, partition, Operation::Write(write), options, now));
    cluster.carry(old, third);
    cluster.carry(third, old);
    if cluster.confirmed.contains(&1) {
        let what = format!("{third} acknowledged a write of {old} after its promise to {next}");
        return Err(Violation::new("fencing", what));
    }
    // The successor takes over from the position that the third owner reported before the write.
    for _ in 0..4 {
        cluster.carry(third, next);
        cluster.carry(next, third);
    }
    let status = cluster.nodes.get(next).map(|node| node.status(partition));
    match status.is_some_and(|status| status.serving && status.records == 0) {
        true => Ok(()),
        false => Err(script_error("the next primary does not serve without the write")),
    }
}
