//! Deterministic simulation of the routing protocol: the production `Node`s on one
//! thread in virtual time, with a faulty network and an [oracle](super::oracle).
//!
//! [`run`] draws a schedule from a seed and runs it in two phases. The first injects faults and checks safety
//! at every step. The second ends all faults and requires the cluster to converge. A seed gives the same run
//! on every platform, and a failing schedule is shrunk.
//!
//! A scripted test drives a [`Cluster`] directly, and decides which frame arrives next and which is held
//! back.
//!
//! ```
//! use muster_router::testing::sim::{Options, run};
//! let report = run(&Options::of_seed(7).steps(2_000)).map_err(|failure| failure.to_string())?;
//! assert_eq!(report.tally.missed, 0);
//! # Ok::<(), String>(())
//! ```
//!
//! # Faults
//!
//! Nodes start, crash, restart and drain. Links break, go silent and recover, and one end may notice before the other.
//! In half of the runs, a broken link may refuse dials to a node that is running, as a stopped proxy does. Frames are
//! delayed, members join and leave, and every node broadcasts. An independent oracle checks each delivery. Then the
//! faults end, and the cluster must become `Ready` with exact routing tables. Every surviving member must have received
//! each broadcast or been told of a [gap](crate::Gap). [`run_fault_free`] only
//! starts, drains and shuts down nodes, and fails on any gap.
//!
//! One run in ten has 600 groups, and the others have 2 to 150.
//!
//! By default the simulator delivers frames directly. With `Options::links`, each node also runs its [link
//! layer](crate::transport::link) over simulated connections. Those are dialled from both ends at once, break with
//! packets in flight, go half-open or stall in one direction. The simulator then also checks the transport contract: a
//! peer is up before its first frame, frames arrive once and in order, no frame follows `peer_down` or crosses into
//! another session, and both ends close a session before the next begins.
//!
//! The simulator does not run the Tokio driver or a real transport. It also omits two faults:
//!
//! * **Wall-clock jumps.** The routing core sees only monotonic time. The wall clock only chooses an incarnation, and
//!   the link layer corrects one that went backwards before the core sees any peer. The `hazard_10_*` tests cover that
//!   in the link layer and with real processes.
//! * **Frames delayed beyond `tombstone_ttl`.** A link goes down before that and discards its frames, so virtual time
//!   does not advance past the age that a link allows. Scripted schedules can still inject such frames.
//!
//! # Scripted schedules
//!
//! To control the order of events, drive a [`Cluster`] directly. Each step returns the first violated guarantee as an
//! error, so `?` is the only check needed. This example delays a claim, shows that the join waits for it, and then
//! kills the router.
//!
//! ```
//! use muster_router::Config;
//! use muster_router::testing::node::Settings;
//! use muster_router::testing::sim::{CastKind, Cluster};
//! use muster_router::transport::Lane;
//!
//! let mut cluster = Cluster::new(3, 20, Settings::from(&Config::default()));
//! cluster.start_all(0..3)?;
//! cluster.run()?; // until no frame is in flight
//! assert!(cluster.is_ready());
//!
//! // Find a group that node 0 routes.
//! let group = (0..cluster.groups())
//!     .find(|group| {
//!         let name = cluster.group_name(*group).clone();
//!         cluster.node(0).is_some_and(|node| node.with_published(|p| p.router(name.as_bytes()) == node.me()))
//!     })
//!     .ok_or("node 0 routes none of the groups")?;
//!
//! cluster.hold(1, 0, Lane::Control, true);
//! cluster.join(1, group)?;
//! cluster.run()?;
//! assert_eq!(cluster.waiting_joins(), 1); // the claim has not reached the router
//! cluster.hold(1, 0, Lane::Control, false);
//! cluster.run()?;
//! assert_eq!(cluster.waiting_joins(), 0);
//!
//! cluster.cast(2, group, CastKind::All)?;
//! cluster.run()?;
//! cluster.judge()?; // checks that all due deliveries were made
//! assert_eq!(cluster.tally().seen, 1);
//!
//! cluster.kill(0)?; // the router crashes and its peers detect it
//! cluster.run()?;
//! cluster.cast(2, group, CastKind::All)?;
//! cluster.run()?;
//! cluster.judge()?;
//! assert_eq!(cluster.tally().missed, 0);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod cluster;
mod converge;
mod fault_free;
mod link_schedule;
mod links;
mod network;
mod pipes;
mod random;
mod schedule;
mod step;

use std::fmt;

use crate::config::Config;
use crate::node::{Rules, Settings, Time};
use crate::testing::kit::{self, Checked, Simulation, catch_panic};
use crate::testing::oracle::{GapTally, Tally, Violation};
use crate::transport::link::{LinkConfig, LinkRules};

pub use cluster::Cluster;
pub use fault_free::run_fault_free;
pub use links::LinkTally;
pub use random::Random;
pub use step::{CastKind, LinkStep, Place, Seen, Step};

use schedule::{Profile, Scheduler};

/// The most replays that shrinking one failure may take.
const SHRINK_ATTEMPTS: usize = 5_000;

/// The parameters of a run. All others are drawn from the seed.
#[derive(Clone, Debug)]
pub struct Options {
    /// The seed. Equal options give equal runs.
    pub seed: u64,
    /// The number of places in the cluster. `None` draws it from 3 to 7.
    pub nodes: Option<usize>,
    /// The number of steps in the fault phase.
    pub steps: usize,
    /// The protocol rules, of which a mutation test breaks one.
    pub rules: Rules,
    /// Whether to shrink a failing schedule, which takes up to 5,000 replays.
    pub shorten: bool,
    /// If set, each node runs a link layer with these rules, above raw connections that can fail.
    pub links: Option<LinkRules>,
}

impl Options {
    /// Returns the defaults for `seed`: 6,000 steps, all rules intact, shrinking on and no link layers.
    pub fn of_seed(seed: u64) -> Self {
        Self { seed, nodes: None, steps: 6_000, rules: Rules::all(), shorten: true, links: None }
    }

    /// Sets the number of places.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = Some(nodes);
        self
    }

    /// Sets the number of steps in the fault phase.
    #[must_use]
    pub fn steps(mut self, steps: usize) -> Self {
        self.steps = steps;
        self
    }

    /// Turns off the shrinking of a failing schedule.
    #[must_use]
    pub fn unshortened(mut self) -> Self {
        self.shorten = false;
        self
    }

    /// Gives each node a link layer with these rules, above raw connections that can fail.
    #[must_use]
    pub fn links(mut self, rules: LinkRules) -> Self {
        self.links = Some(rules);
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
    /// The number of inputs that the nodes handled.
    pub steps: u64,
    /// The oracle's counters.
    pub tally: Tally,
    /// The virtual time from the end of the faults until every node was `Ready`.
    pub heal_to_ready: Time,
    /// `heal_to_ready` in heartbeat intervals.
    pub heal_beats: f64,
    /// The longest time that a join waited for its result.
    pub longest_join: Time,
    /// A hash of every step and every delivered frame head.
    pub trace: u64,
    /// The counters of the link layers, or zeros in a run without them.
    pub links: LinkTally,
}

/// A violated guarantee, with the run that violated it and the shortest failing schedule found.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The options of the run.
    pub options: Options,
    /// The violation in the original run.
    pub violation: Violation,
    /// The number of places in the cluster.
    pub nodes: usize,
    /// The number of inputs that the nodes had handled before the violation.
    pub steps: u64,
    /// The fault phase of the failing schedule, shrunk if [`Options::shorten`] is set.
    pub schedule: Vec<Step>,
    /// The violation that `schedule` causes.
    pub shortened: Violation,
    /// The state of the nodes at that violation. Empty if shrinking is off.
    pub stand: String,
}

impl Failure {
    /// Returns the shell command that replays the run in this repository.
    pub fn replay(&self) -> String {
        let Options { seed, nodes, steps, links, .. } = self.options;
        let links = if links.is_some() { "SIM_LINKS=1 " } else { "" };
        format!("{links}{}", kit::replay_command("routing", seed, nodes, steps))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{} (after {} node steps of {} nodes)", self.violation, self.steps, self.nodes)?;
        writeln!(f, "replay with: {}", self.replay())?;
        kit::write_schedule(f, &self.schedule, &self.shortened)?;
        write!(f, "{}", self.stand)
    }
}

impl std::error::Error for Failure {}

/// The initial conditions of a run, drawn from its seed.
#[derive(Clone, Debug)]
struct Setup {
    nodes: usize,
    groups: usize,
    settings: Settings,
    /// The number of nodes that begin connected and `Ready`.
    ready: usize,
    profile: Profile,
    /// The capacity of a data lane, in frames.
    lane_capacity: usize,
    /// True if the nodes queue deliveries and refused broadcasts; see [`Cluster::defer_deliveries`].
    deferring: bool,
    /// True if the nodes have congestion control.
    windows: bool,
    /// The configuration and rules of the link layers, and the capacity of a raw connection in frames.
    links: Option<(LinkConfig, LinkRules, usize)>,
}

impl Setup {
    fn draw(options: &Options, random: &mut Random) -> Self {
        let most = [3, 4, 7][random.below(3)];
        let nodes = options.nodes.unwrap_or(random.between(3, most)).max(1);
        let few = [2, 4, 12, 40, 150][random.below(5)];
        // A tenth of the runs have many groups. Drawing a number for this would change every known seed.
        let groups = if options.seed % 10 == 7 { 600 } else { few };
        let mut settings = settings(random);
        settings.rules = options.rules;
        let ready = if random.one_in(3) { 0 } else { random.between(nodes / 2, nodes) };
        let profile = Profile::draw(random, groups);
        let lane_capacity = [1, 4, 1000, 1000][random.below(4)];
        let links = options.links.map(|rules| {
            let (config, connection_capacity) = link_config(random, lane_capacity);
            (config, rules, connection_capacity)
        });
        // These follow from the seed too, because a further draw would change every known seed.
        let deferring = options.seed.is_multiple_of(10);
        let windows = options.seed.is_multiple_of(20);
        Self { nodes, groups, settings, ready, profile, lane_capacity, deferring, windows, links }
    }

    /// Builds the cluster in the state in which the fault phase begins.
    fn build(&self) -> Result<Cluster, Violation> {
        let mut cluster = Cluster::new(self.nodes, self.groups, self.settings.clone());
        if let Some((config, rules, connection_capacity)) = self.links.clone() {
            cluster.link_layers(config, rules, connection_capacity);
        }
        cluster.windows = self.windows;
        cluster.start_all(0..self.ready)?;
        cluster.run()?;
        cluster.set_room(self.lane_capacity);
        if self.deferring {
            cluster.defer_deliveries();
        }
        Ok(cluster)
    }
}

/// Draws short timeouts and small work budgets, so that a few steps reach many protocol states.
fn settings(random: &mut Random) -> Settings {
    let ms = Time::from_millis;
    let mut settings = Settings::from(&Config::default());
    settings.ring.vnodes = [1, 4, 16][random.below(3)];
    settings.shards = random.between(1, 3);
    settings.vacancy_cooldown = ms([0, 200, 1000][random.below(3)]);
    settings.flush_interval = ms([50, 300][random.below(2)]);
    settings.heartbeat_interval = ms(2000);
    settings.singleton_timeout = ms(1000);
    settings.rpc_timeout = ms(1500);
    settings.join_timeout = ms([2000, 6000][random.below(2)]);
    settings.tombstone_ttl = ms(9000);
    settings.sweep_interval = ms([500, 5000][random.below(2)]);
    settings.work_step = [1, 3, 50][random.below(3)];
    settings.chunk_groups = [1, 3, 50][random.below(3)];
    settings.dedupe_window = [8, 64, 1 << 20][random.below(3)];
    settings.max_unacknowledged = [16, 100, 1 << 20][random.below(3)];
    settings.hash_seed = random.next();
    // Derived from `hash_seed`, because a further draw would change every known seed.
    settings.beat_peers = [64, 2, 1][(settings.hash_seed % 3) as usize];
    settings.run_from = if (settings.hash_seed >> 8).is_multiple_of(4) { 0 } else { settings.run_from };
    settings.hot_from = [0, 1, settings.hot_from, usize::MAX][(settings.hash_seed >> 16) as usize % 4];
    settings
}

/// Draws link timeouts as short as those of the nodes, and the capacity of a raw connection in frames.
fn link_config(random: &mut Random, lane_capacity: usize) -> (LinkConfig, usize) {
    let ms = Time::from_millis;
    let config = LinkConfig {
        suspect_after: ms([150, 400][random.below(2)]),
        ping_interval: [Some(ms(400)), Some(ms(800)), None][random.below(3)],
        ping_timeout: ms([1000, 1500][random.below(2)]),
        reconnect_grace: ms([100, 400, 1000][random.below(3)]),
        stall_timeout: ms([1500, 2500][random.below(2)]),
        handshake_timeout: ms([500, 1500][random.below(2)]),
        queue_frames: lane_capacity,
        queue_bytes: [400, 1 << 20][random.below(2)],
        piece_bytes: [usize::MAX, usize::MAX, 16, 64][random.below(4)],
        ..LinkConfig::default()
    };
    (config, [1, 8, usize::MAX, usize::MAX][random.below(4)])
}

/// Runs one seed: the fault phase, then convergence.
///
/// # Errors
/// Returns the first violation. A panic in a node counts as one.
pub fn run(options: &Options) -> Result<Report, Box<Failure>> {
    run_counting_gaps(options).map(|(report, _)| report)
}

/// Like [`run`], but also returns how many deliveries were made, and how many were reported as gaps.
///
/// # Errors
/// As [`run`].
pub fn run_counting_gaps(options: &Options) -> Result<(Report, GapTally), Box<Failure>> {
    let mut random = Random::new(options.seed);
    let setup = Setup::draw(options, &mut random);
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
    let mut stand = String::new();
    if options.shorten {
        let build = || catch_panic(|| setup.build()).ok();
        schedule = kit::shrink(build, schedule, options.seed, violation.promise, SHRINK_ATTEMPTS);
        if let Some(mut cluster) = build()
            && let Some((_, violation)) = kit::replay(&mut cluster, &schedule, options.seed)
        {
            shortened = violation;
            stand = cluster.describe();
        }
    }
    Failure { options: options.clone(), violation, nodes: setup.nodes, steps, schedule, shortened, stand }
}

impl Simulation for Cluster {
    type Step = Step;

    fn apply_nth(&mut self, _: usize, step: Step) -> Checked {
        self.apply(step)
    }

    fn converge(&mut self, seed: u64) -> Result<Time, Violation> {
        converge::converge(self, seed)
    }

    fn merge(first: Step, second: Step) -> Option<Step> {
        let Step::Time(first) = first else { return None };
        let Step::Time(second) = second else { return None };
        first.checked_add(second).map(Step::Time)
    }
}

/// Runs both phases. Records the drawn steps in `schedule` and the number of node inputs in `steps`, so that the caller
/// has both after a violation or a panic.
fn attempt(
    options: &Options,
    setup: &Setup,
    random: &mut Random,
    schedule: &mut Vec<Step>,
    steps: &mut u64,
) -> Result<(Report, GapTally), Violation> {
    let mut cluster = setup.build()?;
    let mut scheduler = Scheduler::new(random.clone(), setup.profile.clone());
    for _ in 0..options.steps {
        let step = scheduler.next(&cluster);
        schedule.push(step);
        let outcome = cluster.apply(step);
        *steps = cluster.steps();
        outcome?;
    }
    let converged = cluster.converge(options.seed);
    *steps = cluster.steps();
    let heal_to_ready = converged?;
    let report = Report {
        steps: cluster.steps(),
        tally: cluster.tally(),
        heal_to_ready,
        heal_beats: heal_to_ready.as_secs_f64() / setup.settings.heartbeat_interval.as_secs_f64(),
        longest_join: cluster.longest_join(),
        trace: cluster.trace(),
        links: cluster.link_tally(),
    };
    Ok((report, cluster.gap_tally()))
}
