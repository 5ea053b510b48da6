//! Runs in which records expire and are evicted, under the faults and clock offsets of an ordinary run.
//!
//! The main oracle requires acknowledged writes to stay, so it sees these puts only as writes of unknown
//! outcome, to keys of their own. This module checks them against the global clock instead.
//!
//! | guarantee | runs |
//! |---|---|
//! | No read returns a record after its deadline. | all |
//! | No replica holds a record with a later deadline than it was given, or a much earlier one. | all |
//! | A value that a `Sync` put replaced does not return when that put expires or is evicted. | `Whole` |
//! | A `Sync` put is readable until shortly before its deadline, unless it is evicted. | `Whole` |

use super::*;
use crate::testing::cache::schedule::{Profile, Scheduler};
use crate::testing::cache::{Options as RunOptions, converge, setup};
use crate::testing::kit::catch_panic;
use crate::testing::sim::Random;

/// Keys from this one up are unknown to the main oracle's reads.
const FIRST_KEY: i64 = 1_000;
/// The times to live. The long one outlasts a run.
const TTLS: [Option<Duration>; 5] =
    [Some(ms(50)), Some(ms(400)), Some(ms(3_000)), Some(ms(86_400_000)), None];
/// How much earlier a deadline may become: a few slow hops. Clocks differ by up to 900 s.
const MAX_EARLY: Duration = Duration::from_secs(10);

/// The counts of the events that a run with expiry has exercised.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ExpiryTally {
    /// Records with a deadline that reads returned.
    pub read: u64,
    /// Records that expired on the nodes that run at the end.
    pub expired: u64,
    /// Keys that those nodes evicted.
    pub evicted: u64,
}

/// A put, or a read if `number` is `None`. Times are global.
#[derive(Debug)]
struct Call {
    key: i64,
    number: Option<i64>,
    /// True for a `Sync` put and for a read at the primary.
    is_strict: bool,
    begun: Duration,
    acknowledged: Option<Duration>,
    expires: Duration,
}

/// The calls of a run, by ticket.
#[derive(Debug, Default)]
struct Calls {
    all: Vec<Call>,
    /// The index in `all` of each record number.
    puts: Vec<usize>,
    tally: ExpiryTally,
}

impl Calls {
    fn put_of(&self, record: &Record) -> &Call {
        &self.all[self.puts[record.get(1).and_then(Term::as_int).unwrap_or(-1) as usize]]
    }

    fn check_read(&self, read: &Call, records: &[Record], cluster: &Cluster) -> Checked {
        if let Some(record) = records.iter().find(|record| self.put_of(record).expires <= read.begun) {
            return broken("expiry", format!("{read:?} returns {record} of {:?}", self.put_of(record)));
        }
        let Setup { kind, config, .. } = &cluster.setup;
        let puts = || self.all.iter().filter(|put| put.key == read.key && put.number.is_some());
        let before = |put: &Call, time: Duration| put.acknowledged.is_some_and(|at| at < time);
        let safe = puts().rfind(|put| put.is_strict && before(put, read.begun));
        let Some(safe) = safe else { return Ok(()) };
        if *kind != Kind::Whole || !read.is_strict {
            return Ok(());
        }
        if config.table.is_set() && records.iter().any(|record| before(self.put_of(record), safe.begun)) {
            return broken("resurrected", format!("{read:?} returns {records:?}, replaced by {safe:?}"));
        }
        let lives = puts().all(|put| before(put, safe.begun) || put.expires > cluster.now + MAX_EARLY);
        if records.is_empty() && lives && config.max_memory.is_none() {
            return broken("lost", format!("{read:?} misses {safe:?}"));
        }
        Ok(())
    }
}

/// Runs one seed with times to live, and with evictions if the seed is odd.
///
/// # Errors
/// Returns the first violation. A panic in a node counts as one.
pub fn run_with_expiry(options: &RunOptions) -> Result<ExpiryTally, Violation> {
    catch_panic(|| {
        let mut random = Random::new(options.seed);
        let mut setup = setup(options, &mut random);
        let max_memory = if options.seed % 2 == 1 { Some(1 << 20) } else { None };
        setup.config = Arc::new(CacheConfig::clone(&setup.config).max_memory(max_memory));
        let mut cluster = Cluster::new(setup);
        let mut calls = Calls::default();
        cluster.boot()?;
        let profile = Profile::draw(&mut random);
        let mut scheduler = Scheduler::new(random.clone(), profile);
        for _ in 0..options.steps {
            let step = scheduler.next(&cluster);
            cluster.apply_with_expiry(step, &mut calls, &mut random)?;
            cluster.check_replies(&mut calls)?;
            cluster.check_stored_deadlines(&calls)?;
        }
        // Replicas are compared at the end, so the short-lived records must be gone.
        cluster.run_for(ms(4_000))?;
        converge::converge(&mut cluster, options.seed)?;
        cluster.check_replies(&mut calls)?;
        cluster.check_stored_deadlines(&calls)?;
        for node in cluster.slots.iter().flat_map(|slot| &slot.nodes) {
            calls.tally.expired += node.expirations();
            calls.tally.evicted += node.evictions();
        }
        Ok(calls.tally)
    })
}

impl Cluster {
    /// Applies a step. Puts get a time to live, and deletes become evictions.
    fn apply_with_expiry(&mut self, step: Step, calls: &mut Calls, random: &mut Random) -> Checked {
        let (place, key, mode) = match step {
            Step::Write(place, _, WriteKind::Put(key) | WriteKind::Batch(key, _), mode) => {
                (place, key, Ok(mode))
            }
            Step::Read(place, _, ReadKind::Get(key) | ReadKind::All(key), mode, _) => (place, key, Err(mode)),
            Step::Write(place, ..) if self.setup.config.max_memory.is_some() => {
                return self.input(usize::from(place) % self.len(), |node, now| _ = node.evict(0.3, 0, now));
            }
            Step::Write(..) => return Ok(()),
            step => return self.apply(step),
        };
        let place = usize::from(place) % self.len();
        let key = FIRST_KEY + i64::from(key);
        let partition = self.setup.config.partition_of(&key.into());
        let mut options = Options::of(&self.setup.config, self.local(place));
        options.deadline = self.local(place) + ms(self.setup.timeout_ms);
        let is_strict = matches!(mode, Ok(WriteMode::Sync) | Err(ReadMode::Primary));
        let mut call = Call {
            key,
            number: None,
            is_strict,
            begun: self.now,
            acknowledged: None,
            expires: Duration::MAX,
        };
        let operation = match mode {
            Ok(mode) => {
                let number = self.oracle.next_record();
                let ttl = TTLS[random.below(TTLS.len())];
                let op =
                    self.oracle.begin(Op::new(place, partition.get(), 0, OpKind::Put(vec![(key, number)])));
                self.oracle.abandon(op);
                calls.puts.push(calls.all.len());
                call.number = Some(number);
                call.expires = ttl.map_or(Duration::MAX, |ttl| self.now + ttl);
                options.write_mode = mode;
                let record = Record::new([key.into(), number.into(), "x".repeat(self.setup.padding).into()]);
                Operation::Write(WriteOp::Put(vec![
                    record.with_deadline(ttl.map(|ttl| self.local(place) + ttl)),
                ]))
            }
            Err(mode) => {
                options.read_mode = mode;
                Operation::Read(ReadOp::Get(key.into()))
            }
        };
        let ticket = FIRST_OWN_TICKET + calls.all.len() as u64;
        calls.all.push(call);
        self.submit(place, ticket, partition, operation.into(), options)
    }

    fn check_replies(&mut self, calls: &mut Calls) -> Checked {
        for (ticket, at, result) in std::mem::take(&mut self.completions) {
            let Ok(reply) = result else { continue };
            let index = (ticket - FIRST_OWN_TICKET) as usize;
            calls.all[index].acknowledged = Some(at);
            if let Outcome::Records(records) = reply.outcome {
                calls.tally.read +=
                    records.iter().filter(|record| record.deadline().is_some()).count() as u64;
                calls.check_read(&calls.all[index], &records, self)?;
            }
        }
        Ok(())
    }

    fn check_stored_deadlines(&self, calls: &Calls) -> Checked {
        for (place, slot) in self.slots.iter().enumerate() {
            let stores = self.partitions().filter_map(|partition| self.store(place, partition));
            for record in stores.flat_map(|(store, _)| store.records_from(Some(&FIRST_KEY.into()))) {
                let put = calls.put_of(&record);
                let held = record.deadline().map_or(Duration::MAX, |deadline| slot.clock_origin + deadline);
                if !(put.expires.saturating_sub(MAX_EARLY)..=put.expires).contains(&held) {
                    return broken("expiry", format!("n{place} holds {record} until {held:?}: {put:?}"));
                }
            }
        }
        Ok(())
    }
}
