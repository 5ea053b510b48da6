//! Deterministic simulation of the cache: the production cache nodes on one thread in virtual time, with a
//! faulty network and an oracle. The nodes get their inputs through the entry points and the frame codec that the
//! driver uses.
//!
//! [`run`] draws a schedule from a seed and runs it in two phases. The first injects faults and checks the
//! guarantees at every response. The second ends all faults and requires every partition to regain its full
//! number of equal replicas. The guarantees depend on the faults, so there are three [`Kind`]s of run.
//!
//! | guarantee | runs |
//! |---|---|
//! | No acknowledged `Sync` write is lost, and no deleted record reappears. | `Whole` |
//! | No acknowledged `Async` write is lost unless a node crashes after it began. | `Whole` |
//! | A later primary read sees such a write or a newer one; a quorum read does for `Sync`. | `Whole` |
//! | A partition has at most one serving primary, which starts with all such writes. | `Whole` |
//! | A delete reports the number of records that it removed. | `Whole` |
//! | No acknowledged `Strong` write is lost, and later primary reads see it. | `Whole`, `Split` |
//! | A partition gives up data only as the loss policy allows. | all |
//! | An acknowledged write that is gone was overwritten or reported as lost. | `Split` |
//! | An epoch has one primary and one base, and a version identifies one write. | all |
//! | An active replica has every write in its history, unless that was overwritten or deleted. | all |
//! | An acknowledged `Sync` write is on a majority of owners and on `min_copies` replicas. | all |
//! | Such a write is acknowledged only in a view of more than half of `expected_nodes`. | all |
//! | A session reads its own writes or learns that they are lost. | all |
//! | An operation gets one response by its deadline, and a refused write is never visible. | all |
//! | A forwarded operation is not forwarded again, nothing loops, and queues are bounded. | all |
//! | In the end exactly the ring's owners have replicas, and these are equal. | all |
//! | In the end operations succeed from every node, and tombstones expire. | all |
//! | That takes no operator, unless the loss policy waits. | all |
//! | Where it takes `accept_loss`, one call per partition on any node is enough. | all |
//!
//! The seed also selects the loss policy, and whether the cache is `Strong` (one seed in 8, with the `consensus`
//! feature). The seeds from [`draw_zones`] give the nodes zones, which the final placement must respect.
//! Those from [`draw_majority`] leave `require_majority` unset, with or without `accept_replacements`, or set it to
//! `true`. All others set it to `false`.
//!
//! ```
//! use muster_router::testing::cache::{Options, run};
//! let report = run(&Options::of_seed(7).steps(200)).map_err(|failure| failure.to_string())?;
//! assert_eq!(report.tally.lost, 0);
//! # Ok::<(), String>(())
//! ```

mod cluster;
mod converge;
mod links;
mod majority;
mod oracle;
mod schedule;
mod step;
mod zones;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::cache::{CacheConfig, LossPolicy, Table, WriteMode};
use crate::testing::kit::{self, Checked, Simulation, catch_panic};
use crate::testing::oracle::Violation;
use crate::testing::sim::Random;

pub use crate::cache::operation::Outcome;
pub use crate::cache::replica::{Mutation, Rules};
pub use cluster::expiry::{ExpiryTally, run_with_expiry};
pub use cluster::fencing::written_behind_a_promise;
pub use cluster::harness::{Completion, Harness, KeyOp};
pub use majority::{accepts_replacements, draw_majority, majority_of, with_replacements};
pub use oracle::{Kind, Tally};
pub use step::{Place, ReadKind, Step, WriteKind};
pub use zones::{draw_zones, zone_of};

use cluster::{Cluster, Setup};
use schedule::{Profile, Scheduler};

/// The most replays that shrinking one failure may take.
const SHRINK_ATTEMPTS: usize = 3_000;

/// The parameters of a run. All others are drawn from the seed.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed. Equal options give equal runs.
    pub seed: u64,
    /// The number of places, clamped to 1 to 8. `None` draws it from 2 to 6. One seed in 16 uses 4 or 5
    /// replicas and raises the number to match.
    pub nodes: Option<usize>,
    /// The faults of the run. `None` draws the kind.
    pub kind: Option<Kind>,
    /// The number of steps in the fault phase.
    pub steps: usize,
    /// The protocol rules, of which a mutation test breaks one.
    pub rules: Rules,
    /// Whether to shrink a failing schedule, which takes up to 3,000 replays.
    pub shorten: bool,
}

impl Options {
    /// Returns the defaults for `seed`: 1,000 steps, all rules intact and shrinking on.
    pub fn of_seed(seed: u64) -> Self {
        Self { seed, nodes: None, kind: None, steps: 1_000, rules: Rules::all(), shorten: true }
    }

    /// Sets the number of steps in the fault phase.
    #[must_use]
    pub fn steps(mut self, steps: usize) -> Self {
        self.steps = steps;
        self
    }

    /// Sets the faults of the run.
    #[must_use]
    pub fn kind(mut self, kind: Kind) -> Self {
        self.kind = Some(kind);
        self
    }

    /// Turns off the shrinking of a failing schedule.
    #[must_use]
    pub fn unshortened(mut self) -> Self {
        self.shorten = false;
        self
    }

    /// Sets the protocol rules.
    #[must_use]
    pub fn rules(mut self, rules: Rules) -> Self {
        self.rules = rules;
        self
    }
}

/// The statistics of a run without a violation.
#[derive(Clone, Debug)]
pub struct Report {
    /// The faults of the run.
    pub kind: Kind,
    /// The number of inputs that the nodes handled.
    pub steps: u64,
    /// The oracle's counters.
    pub tally: Tally,
    /// The virtual time from the end of the faults until every partition had its full number of active
    /// owners.
    pub heal_to_whole: Duration,
    /// A hash of every delivered message, with its arrival time, and of every response.
    pub trace: u64,
}

/// A violated guarantee, with the run that violated it and the shortest failing schedule found.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The options of the run.
    pub options: Options,
    /// The violation in the original run.
    pub violation: Violation,
    /// The number of inputs that the nodes had handled before the violation.
    pub steps: u64,
    /// A description of the initial conditions.
    pub setup: String,
    /// The fault phase of the failing schedule, shrunk if [`Options::shorten`] is set.
    pub schedule: Vec<Step>,
    /// The violation that `schedule` causes.
    pub shortened: Violation,
    /// Every step, message and response of `schedule`. Empty if shrinking is off.
    pub log: Vec<String>,
    /// The state of the nodes at that violation. Empty if shrinking is off.
    pub stand: String,
}

impl Failure {
    /// Returns the shell command that replays the run in this repository.
    pub fn replay(&self) -> String {
        kit::replay_command("cache", self.options.seed, self.options.nodes, self.options.steps)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.violation)?;
        writeln!(f, "replay with: {}", self.replay())?;
        writeln!(f, "{}", self.setup)?;
        kit::write_schedule(f, &self.schedule, &self.shortened)?;
        write!(f, "{}", self.stand)
    }
}

impl std::error::Error for Failure {}

fn setup(options: &Options, random: &mut Random) -> Setup {
    let kind = options.kind.unwrap_or([Kind::Whole, Kind::Whole, Kind::Split, Kind::Wild][random.below(4)]);
    let most = [3, 4, 6][random.below(3)];
    let places = options.nodes.unwrap_or(random.between(2, most)).clamp(1, 8);
    let few = [1, 2, 2, 2, 3, 3, 3][random.below(7)];
    // Some runs have 4 or 5 replicas, where a majority and a read quorum can differ in size. Drawing a number
    // for this would change every known seed.
    let many = options.seed % 16 == 11;
    let replicas = if many { 4 + (options.seed / 16 % 2) as usize } else { few };
    let places = if many { places.max(replicas) } else { places };
    let partitions = [1, 2, 3, 6][random.below(4)];
    let shards = random.between(1, 3.min(partitions)) as u32;
    let table = [Table::Set, Table::Set, Table::OrderedSet, Table::Bag, Table::DuplicateBag][random.below(5)];
    let padding = [0, 40, 300][random.below(3)];
    let mut config = CacheConfig::new("sim")
        .table(table)
        .partitions(partitions as u32)
        .replicas(replicas)
        .max_record_len(400)
        .max_log_bytes([400, 1500, 1 << 20][random.below(3)])
        .chunk_bytes([1 << 10, 1 << 16][random.below(2)])
        .transfer_rate([64 << 10, 64 << 20][random.below(2)])
        .tombstone_ttl(Duration::from_secs([1, 4, 600][random.below(3)]))
        .min_copies([1, 1, 1, replicas.min(2)][random.below(4)]);
    if random.one_in(6) {
        config = config.expected_nodes(Some(places.max(replicas)));
    }
    // The loss policy, its grace period and `Strong` also follow from the seed without a draw, to keep known seeds valid.
    let policies =
        [LossPolicy::Wait, LossPolicy::Auto, LossPolicy::Auto, LossPolicy::Majority, LossPolicy::AnySide];
    config = config.loss_grace(Duration::from_millis([300, 2_000, 6_000][(options.seed % 3) as usize]));
    let strong = cfg!(feature = "consensus") && options.seed % 8 == 6;
    let places = if strong { places.max(2 * replicas - 1) } else { places };
    config = match strong {
        true => config.write_mode(WriteMode::Strong).expected_nodes(Some(places)),
        false => config.loss_policy(policies[(options.seed % 5) as usize]),
    };
    config.require_majority = majority_of(options.seed, false).filter(|_| !strong);
    config.node_accepts_replacements = accepts_replacements(options.seed);
    let first = random.between(1, places).max(places.min(2));
    Setup {
        kind,
        places,
        first: if strong { places } else { first },
        keys: [3, 8, 24][random.below(3)],
        sessions: [2, 4, 10][random.below(3)],
        shards,
        config: Arc::new(config),
        timeout_ms: [400, 1500, 4000][random.below(3)],
        padding,
        delay: [2, 10, 40][random.below(3)],
        view_delay: [10, 100, 500][random.below(3)],
        erratic: false,
        oracle_knows_writes: true,
        rules: options.rules,
        zone_seed: options.seed,
        seed: random.next(),
    }
}

/// Runs one seed: the fault phase, then convergence.
///
/// # Errors
/// Returns the first violation. A panic in a node counts as one.
pub fn run(options: &Options) -> Result<Report, Box<Failure>> {
    let mut random = Random::new(options.seed);
    let setup = setup(options, &mut random);
    let mut schedule = Vec::with_capacity(options.steps);
    let mut steps = 0;
    let outcome = catch_panic(|| attempt(options, &setup, &mut random, &mut schedule, &mut steps));
    outcome.map_err(|violation| Box::new(failure(options, &setup, violation, schedule, steps)))
}

/// Builds the report of a failed run, and shrinks its schedule if the options ask for that.
fn failure(
    options: &Options,
    setup: &Setup,
    violation: Violation,
    mut schedule: Vec<Step>,
    steps: u64,
) -> Failure {
    let mut shortened = violation.clone();
    let mut log = Vec::new();
    let mut stand = String::new();
    if options.shorten {
        let build = || {
            let mut cluster = Cluster::new(setup.clone());
            catch_panic(|| cluster.boot()).ok().map(|()| cluster)
        };
        schedule = kit::shrink(build, schedule, options.seed, violation.promise, SHRINK_ATTEMPTS);
        // Only this last replay keeps a log, because formatting every message is slow.
        let mut cluster = Cluster::new(setup.clone());
        cluster.keep_log();
        let at_boot = catch_panic(|| cluster.boot()).err();
        if let Some(violation) =
            at_boot.or_else(|| Some(kit::replay(&mut cluster, &schedule, options.seed)?.1))
        {
            shortened = violation;
            log = cluster.log().to_vec();
            stand = cluster.describe();
        }
    }
    let setup = format!("{setup:?}");
    Failure { options: options.clone(), violation, steps, setup, schedule, shortened, log, stand }
}

impl Simulation for Cluster {
    type Step = Step;

    /// Checks all replicas after every 20th step.
    fn apply_nth(&mut self, index: usize, step: Step) -> Checked {
        self.apply(step)?;
        if index % 20 == 19 { self.check_replicas() } else { Ok(()) }
    }

    fn converge(&mut self, seed: u64) -> Result<Duration, Violation> {
        converge::converge(self, seed)
    }

    fn merge(first: Step, second: Step) -> Option<Step> {
        let Step::Time(first) = first else { return None };
        let Step::Time(second) = second else { return None };
        first.checked_add(second).map(Step::Time)
    }
}

fn attempt(
    options: &Options,
    setup: &Setup,
    random: &mut Random,
    schedule: &mut Vec<Step>,
    steps: &mut u64,
) -> Result<Report, Violation> {
    let mut cluster = Cluster::new(setup.clone());
    cluster.boot()?;
    let profile = Profile::draw(random);
    let mut scheduler = Scheduler::new(random.clone(), profile);
    for index in 0..options.steps {
        let step = scheduler.next(&cluster);
        schedule.push(step);
        let outcome = cluster.apply_nth(index, step);
        *steps = cluster.inputs();
        outcome?;
    }
    let outcome = cluster.converge(options.seed);
    *steps = cluster.inputs();
    let heal_to_whole = outcome?;
    Ok(Report {
        kind: setup.kind,
        steps: cluster.inputs(),
        tally: cluster.tally(),
        heal_to_whole,
        trace: cluster.trace(),
    })
}
