//! The simulated cluster for a checker outside this crate, which chooses the faults and judges the results.
//!
//! Such a checker cannot reach the driver's entry points by itself. The cluster still checks the nodes'
//! invariants after every input, and its timing is [erratic](Setup::erratic).

use super::*;
use crate::cache::operation::{
    CompareAndSet, Fill, Increment, Key, LeaseAction, LeaseRequest, LeaseStatus, ReadCommand, WriteCommand,
};
use crate::cache::pattern::{Pattern, RecordPattern};

/// An operation on one key, whose record is `[key, value]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyOp {
    /// Reads the record.
    Get,
    /// Writes this value.
    Put(i64),
    /// Deletes the record.
    Delete,
    /// Replaces the first value with the second, where `None` stands for no record. This is `put_if_absent`,
    /// `compare_and_set` or `compare_and_delete`.
    Swap(Option<i64>, Option<i64>),
    /// Adds to the value, which is 0 if there is no record.
    Increment(i64),
    /// Deletes the record by a pattern, which leaves no tombstone if there is none.
    DeleteMatch,
    /// Asks for the lease to load the key, as this holder. [`KeyOp::fence_of`] reads the response.
    BeginLoad(u64),
    /// Stores a loaded value under this fence.
    FinishLoad(i64, u64),
}

impl KeyOp {
    /// Returns the fence in the response to [`KeyOp::BeginLoad`], or `None` if the key has a record.
    pub fn fence_of(outcome: &Outcome) -> Option<u64> {
        LeaseStatus::from_outcome(outcome)?.fence
    }

    fn command(self, key: i64, config: &CacheConfig) -> Result<Command, CacheError> {
        let record = |value: i64| Record::new([Term::from(key), Term::from(value)]);
        Ok(match self {
            KeyOp::Get => Operation::Read(ReadOp::Get(key.into())).into(),
            KeyOp::Put(value) => Operation::Write(WriteOp::Put(vec![record(value)])).into(),
            KeyOp::Delete => Operation::Write(WriteOp::DeleteKeys(vec![key.into()])).into(),
            KeyOp::Swap(expected, new) => {
                let key = Key::alone(key.into(), config)?;
                let expected = expected.map(record);
                let new = new.map(record);
                WriteCommand::CompareAndSet(Box::new(CompareAndSet { key, expected, new, ttl: None })).into()
            }
            KeyOp::Increment(delta) => {
                let range = (i64::MIN, i64::MAX);
                let increment = Increment { initial: record(0), field: 1, delta, range, ttl: None };
                WriteCommand::Increment(Box::new(increment)).into()
            }
            KeyOp::DeleteMatch => {
                let pattern = RecordPattern::new([Pattern::Exact(key.into()), Pattern::Any])?;
                Operation::Write(WriteOp::DeleteMatch(pattern)).into()
            }
            KeyOp::BeginLoad(holder) => {
                let key = Key::alone(key.into(), config)?;
                let action = LeaseAction::Acquire;
                ReadCommand::Lease(Box::new(LeaseRequest { key, holder, action })).into()
            }
            KeyOp::FinishLoad(value, fence) => {
                let key = Key::alone(key.into(), config)?;
                let new = Some(record(value));
                let swap = CompareAndSet { key, expected: None, new, ttl: None };
                WriteCommand::Fill(Box::new(Fill { swap, fence: Some(fence) })).into()
            }
        })
    }
}

/// The ticket and the result of an operation that has ended.
pub type Completion = (u64, Result<Outcome, CacheError>);

/// A cluster of cache nodes, each identified by its place. A method that gives inputs to the nodes fails with the
/// first violation of the simulator's own checks.
///
/// If the environment variable `SIM_LOG` is set, it prints every message and event when it is dropped.
#[derive(Debug)]
pub struct Harness {
    cluster: Cluster,
    /// By ticket: the place and the incarnation that run each pending operation, and the deadline on their clock.
    pending: BTreeMap<u64, (usize, u64, Duration)>,
    /// The node that served each partition in each epoch. Outside `Strong` mode, both sides of a split can use
    /// the same epoch counter, so the key then includes the epoch's primary.
    served: BTreeMap<(PartitionId, u64, Option<Peer>), Peer>,
    dual_primaries: Option<String>,
}

impl Drop for Harness {
    fn drop(&mut self) {
        for line in self.cluster.log() {
            println!("{line}");
        }
    }
}

// Getters.
impl Harness {
    /// Starts `nodes` nodes, and gives them 3 s to form a cluster. `config` must be valid.
    pub fn new(nodes: usize, config: CacheConfig, rules: Rules, seed: u64) -> Result<Self, Violation> {
        let setup = Setup::scripted(nodes, config, rules, seed);
        let mut cluster = Cluster::new(Setup { erratic: true, oracle_knows_writes: false, ..setup });
        cluster.healing = true;
        if std::env::var_os("SIM_LOG").is_some() {
            cluster.keep_log();
        }
        for place in 0..nodes {
            cluster.start(place)?;
        }
        let mut harness =
            Self { cluster, pending: BTreeMap::new(), served: BTreeMap::new(), dual_primaries: None };
        harness.run_for(ms(3000))?;
        Ok(harness)
    }

    /// Returns the global time.
    pub fn now(&self) -> Duration {
        self.cluster.now
    }

    /// Returns a hash of every delivered message, with its arrival time.
    pub fn trace(&self) -> u64 {
        self.cluster.trace
    }

    /// Returns the places whose node runs.
    pub fn running(&self) -> Vec<usize> {
        (0..self.cluster.len()).filter(|place| self.cluster.is_running(*place)).collect()
    }

    /// True if no node drains and every running node reports that it is ready, possibly from stale knowledge.
    pub fn is_ready(&self) -> bool {
        !self.cluster.slots.iter().any(|slot| slot.running && slot.draining) && self.cluster.is_ready()
    }

    /// True if the cluster is ready, has no fault in effect, and every partition is on the ring's owners.
    pub fn is_stable(&self) -> bool {
        let cluster = &self.cluster;
        !(0..cluster.len()).any(|place| cluster.is_paused(place))
            && cluster.links_are_up()
            && cluster.is_fully_replicated()
            && self.is_ready()
    }

    /// Returns the places in the view of the node at `place`.
    pub fn view(&self, place: usize) -> Vec<usize> {
        let view = &self.cluster.slots[place].view;
        (0..self.cluster.len()).filter(|other| view.contains(&self.cluster.peer(*other))).collect()
    }

    /// True if the node at `place` takes its side for the majority.
    pub fn is_in_majority(&self, place: usize) -> bool {
        self.cluster.slots[place].nodes.iter().all(|node| node.shortfall().is_none())
    }

    /// Returns the running nodes that any node takes for a voter of the consensus group.
    pub fn voters(&self) -> BTreeSet<usize> {
        self.cluster.voters().flat_map(|(running, _)| running).collect()
    }

    /// Returns the number of voters, running or not, that the node at `place` knows.
    pub fn voter_count(&self, place: usize) -> usize {
        self.cluster.slots[place].nodes.first().map_or(0, |node| node.voters().len())
    }

    /// True if a consensus group has replaced the first one, and has inherited a partition from it.
    pub fn is_group_replaced(&self) -> bool {
        let statuses = |id| (0..self.cluster.len()).filter_map(move |place| self.cluster.status(place, id));
        let mut epochs = self.cluster.partitions().flat_map(statuses).filter_map(|status| status.epoch);
        epochs.any(|epoch| epoch.counter > u32::MAX.into())
    }

    /// Returns the running owners of a partition in its newest epoch, primary first.
    pub fn owners(&self, partition: PartitionId) -> Vec<usize> {
        let statuses = (0..self.cluster.len()).filter_map(|place| self.cluster.status(place, partition));
        let owners =
            statuses.max_by(|a, b| a.epoch.cmp(&b.epoch)).map(|status| status.owners).unwrap_or_default();
        let place_of = |owner| self.running().into_iter().find(|place| self.cluster.peer(*place) == owner);
        owners.into_iter().filter_map(place_of).collect()
    }

    /// Returns the newest epoch of a partition that the node at `place` knows.
    pub fn epoch(&self, place: usize, partition: PartitionId) -> Option<Epoch> {
        self.cluster.status(place, partition)?.epoch
    }

    /// Describes the first case in which two nodes served a partition in one epoch.
    pub fn dual_primaries(&self) -> Option<&str> {
        self.dual_primaries.as_deref()
    }

    /// Describes every node and replica, for a failure report.
    pub fn describe(&self) -> String {
        let voters: Vec<_> = self.cluster.voters().collect();
        format!("{}running and all voters, by node: {voters:?}", self.cluster.describe())
    }
}

// Commands.
impl Harness {
    /// Starts the next incarnation of a stopped node.
    pub fn start(&mut self, place: usize) -> Result<(), Violation> {
        self.cluster.start(place)
    }

    /// Crashes a node.
    pub fn crash(&mut self, place: usize) -> Result<(), Violation> {
        self.cluster.crash(place)
    }

    /// Closes the cache on a node, which says goodbye and keeps running.
    pub fn close(&mut self, place: usize) -> Result<(), Violation> {
        self.cluster.close(place)
    }

    /// Drains a node, which stops when it is done. Returns false if the node cannot begin, as during a pause.
    pub fn drain(&mut self, place: usize) -> Result<bool, Violation> {
        if !self.cluster.is_paused(place) {
            self.cluster.drain(place)?;
        }
        Ok(self.cluster.is_open(place) && self.cluster.is_draining(place))
    }

    /// Lets a drained node close its cache and keep running, so that its goodbye arrives. By default it stops at once.
    pub fn linger_after_drains(&mut self) {
        self.cluster.lingers = true;
    }

    /// Chooses whether cut links refuse dials, as behind a stopped proxy. By default they drop packets.
    pub fn refuse_dials(&mut self, refuses: bool) {
        self.cluster.refuses_dials = refuses;
    }

    /// Pauses a running node's process for at least `time`. Its clock keeps running.
    pub fn pause(&mut self, place: usize, time: Duration) {
        let slot = &mut self.cluster.slots[place];
        if slot.running {
            slot.paused_until = slot.paused_until.max(self.cluster.now + time);
        }
    }

    /// Cuts each link whose two places, in ascending order, satisfy `is_cut`, and heals all others.
    pub fn set_cut(&mut self, is_cut: impl Fn(usize, usize) -> bool) {
        for (a, b) in self.cluster.links.pairs() {
            if is_cut(a, b) {
                self.cluster.sever(a, b);
            } else if self.cluster.is_cut(a, b) {
                self.cluster.heal(a, b);
            }
        }
    }

    /// Delays the frames from one node to another by `millis`, until their link is healed.
    pub fn slow(&mut self, from: usize, to: usize, millis: u16) -> Result<(), Violation> {
        self.cluster.apply(Step::Slow(from as Place, to as Place, millis))
    }

    /// Starts an operation and returns its ticket, or `None` if the node is stopped or paused.
    pub fn begin(
        &mut self,
        place: usize,
        key: i64,
        op: KeyOp,
        timeout: Duration,
    ) -> Result<Option<u64>, Violation> {
        let cluster = &mut self.cluster;
        if !cluster.is_open(place) || cluster.is_paused(place) {
            return Ok(None);
        }
        let config = cluster.setup.config.clone();
        let now = cluster.local(place);
        let command =
            op.command(key, &config).map_err(|error| Violation::new("schedule", error.to_string()))?;
        let options = Options { deadline: now + timeout, ..Options::of(&config, now) };
        cluster.tickets += 1;
        let ticket = FIRST_OWN_TICKET + cluster.tickets;
        self.pending.insert(ticket, (place, cluster.slots[place].incarnation, options.deadline));
        cluster.submit(place, ticket, config.partition_of(&key.into()), command, options)?;
        Ok(Some(ticket))
    }

    /// Runs until an operation ends or the time reaches `end`, and returns the operations that have ended. Those
    /// of a node that has stopped end with [`CacheError::Interrupted`].
    pub fn run_until(&mut self, end: Duration) -> Result<Vec<Completion>, Violation> {
        while self.cluster.completions.is_empty() {
            self.record_serving();
            if !self.cluster.step(end)? {
                self.cluster.now = self.cluster.now.max(end);
                break;
            }
        }
        self.record_serving();
        let mut ended = Vec::new();
        for (ticket, _, result) in std::mem::take(&mut self.cluster.completions) {
            if self.pending.remove(&ticket).is_none() {
                return Err(Violation::new("answers", format!("{ticket} ends twice: {result:?}")));
            }
            // As in the driver, which cannot tell whether the write of a closed shard was applied.
            let interrupt =
                |error| if error == CacheError::Stopped { CacheError::Interrupted } else { error };
            ended.push((ticket, result.map(|reply| reply.outcome).map_err(interrupt)));
        }
        for (ticket, (place, incarnation, deadline)) in self.pending.clone() {
            let slot = &self.cluster.slots[place];
            if !slot.running || slot.incarnation != incarnation {
                self.pending.remove(&ticket);
                ended.push((ticket, Err(CacheError::Interrupted)));
            } else if slot.global(deadline).max(slot.paused_until) + ms(1) < self.cluster.now {
                return Err(Violation::new("deadline", format!("{ticket} is pending on n{place}")));
            }
        }
        Ok(ended)
    }

    /// Advances time, and discards the results of operations.
    pub fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        let end = self.now() + time;
        while self.now() < end {
            self.run_until(end)?;
        }
        Ok(())
    }

    /// Returns the partitions for which a node has reported data loss since the last call, each with the number of records
    /// with which it has continued.
    pub fn take_reported_losses(&mut self) -> BTreeMap<PartitionId, u64> {
        std::mem::take(&mut self.cluster.loss_reported)
    }

    /// Checks that exactly the ring's owners have replicas and that these are equal. Returns the number of
    /// replicas compared with their primary's. Requires a stable cluster with no write in flight.
    pub fn compare_replicas(&mut self) -> Result<usize, Violation> {
        self.cluster.check_at_rest()?;
        Ok(self.cluster.partitions().map(|partition| self.cluster.wanted(partition).len() - 1).sum())
    }

    /// Records the partitions that are served by the nodes that have just had an input.
    fn record_serving(&mut self) {
        let cluster = &self.cluster;
        let nodes =
            cluster.slots.iter().filter(|slot| slot.last_input == cluster.now).flat_map(|slot| &slot.nodes);
        for (node, partition) in nodes.flat_map(|node| cluster.partitions().map(move |id| (node, id))) {
            let status = node.status(partition);
            let me = node.me();
            if !status.serving {
                continue;
            }
            let Some(epoch) = status.epoch else { continue };
            let side = if cluster.setup.is_strong() { None } else { Some(epoch.primary.clone()) };
            let known = self.served.entry((partition, epoch.counter, side)).or_insert_with(|| me.clone());
            if known != me && self.dual_primaries.is_none() {
                self.dual_primaries =
                    Some(format!("{known} and {me} have both served {partition} in {epoch}"));
            }
        }
    }
}
