//! A cluster with publishers and reconnecting subscribers, and the faults of each scenario.

mod edits;
mod newcomers;
mod platform;
mod splits;
mod upgrade;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use muster_router::cache::{Applied, CacheStats};
use muster_router::history::{History, HistoryConfig, HistoryEvent, Position, Start};
use muster_router::testing::cache::{accepts_replacements, majority_of, zone_of};
use muster_router::testing::history::{posing_as_older, stored_payloads};
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Config, Muster};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{Instant, sleep, timeout};

use super::oracle::{Allowed, Client, Ledger, message_of};

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const GROUPS: [&str; 3] = ["red", "green", "blue"];
const LIMIT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scenario {
    /// Only delays.
    Calm,
    /// Nodes drain and restart, one at a time.
    Rolling,
    /// Nodes crash and restart, one at a time.
    Crashes,
    /// One node at a time is cut off or frozen, and `expected_nodes` is set.
    Isolation,
    /// The same with default options, but only one node is isolated, and it never publishes.
    IdleIsolation,
    /// Overlapping faults of all kinds. Even seeds retain few messages.
    Chaos,
    /// Two to five nodes split two or three ways, and may split again during the merge. Every third seed has slow
    /// links, and every fourth retains few messages.
    Splits,
    /// The same with two sides of two nodes or more, and a crash during the merge.
    CrashInMerge,
    /// Like `Splits` with full retention and `require_majority`.
    RequiredMajority,
    /// Like `Crashes`, while clients remove messages and scroll back.
    EditsInCrashes,
    /// Like `Splits` with full retention, while clients also clear a group.
    EditsInSplits,
    /// All nodes are replaced under new names, beside a crashed node or one whose dials are refused.
    NewNames,
    /// Like `Splits` with full retention, but all nodes are cut off from each other.
    AllCutOff,
    /// Two to four new nodes form a cluster of their own, and then meet this one. Even seeds have `require_majority`.
    Newcomers,
    /// Like `RequiredMajority`, but an operator calls `accept_loss` on the smaller side.
    AcceptedLoss,
    /// Each node in turn is drained or crashes, and returns with this release. One more fault meets the import. Clients
    /// also remove messages and scroll back.
    Upgrade,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Release {
    Current,
    /// This build, posing as release 0.2.0.
    Older,
}

impl Scenario {
    fn is_about_splits(self) -> bool {
        matches!(
            self,
            Self::Splits
                | Self::CrashInMerge
                | Self::RequiredMajority
                | Self::EditsInSplits
                | Self::AllCutOff
                | Self::AcceptedLoss
        )
    }

    pub(super) fn has_edits(self) -> bool {
        matches!(self, Self::EditsInCrashes | Self::EditsInSplits | Self::Upgrade)
    }
}

pub(super) struct Report {
    pub(super) published: usize,
    pub(super) received: usize,
    pub(super) resets: usize,
    pub(super) moved: usize,
    pub(super) removed: usize,
}

pub(super) struct Failure {
    pub(super) seed: u64,
    pub(super) violation: String,
    log: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}: {}\n  {}", self.seed, self.violation, self.log.join("\n  "))
    }
}

struct Dice(Xoshiro256PlusPlus);

impl Dice {
    fn below(&mut self, bound: usize) -> usize {
        (self.0.next_u64() % bound as u64) as usize
    }

    fn millis(&mut self, bound: usize) -> Duration {
        Duration::from_millis(1 + self.below(bound) as u64)
    }

    fn fork(&mut self) -> Self {
        Self(Xoshiro256PlusPlus::seed_from_u64(self.0.next_u64()))
    }
}

struct World {
    seed: u64,
    scenario: Scenario,
    network: Network,
    /// The release of the nodes that start from now on.
    release: Cell<Release>,
    config: HistoryConfig,
    /// The name of the node at each place.
    names: RefCell<Vec<&'static str>>,
    nodes: RefCell<Vec<Option<(Muster, History)>>>,
    ledgers: [RefCell<Ledger>; GROUPS.len()],
    /// True once clients neither publish nor reconnect by choice, so that only the library can fill holes.
    quiet: Cell<bool>,
    /// The longest delay of a link.
    latency: Duration,
    /// Until this time the publishers hardly pause.
    busy_until: Cell<Duration>,
    /// The time of the last fault or repair.
    disturbed: Cell<Duration>,
    /// True while faults overlap, so that a process may stop with the last replica of a message.
    may_lose: Cell<bool>,
    /// True once a node of `NewNames` has been cut off, or a loss has been accepted.
    may_move: Cell<bool>,
    /// Every history that was opened, for its counters.
    opened: RefCell<Vec<History>>,
    errors: RefCell<Vec<String>>,
    /// By payload, the time from the first attempt to publish it until the end of the last.
    publishes: RefCell<HashMap<Bytes, Range<Duration>>>,
    /// The group and the time of each clear that may have been applied, and whether it was acknowledged.
    clears: RefCell<Vec<(usize, Range<Duration>, bool)>>,
    /// By process and payload, the start of each removal that has found its message.
    removed_on: RefCell<HashMap<(String, Bytes), Duration>>,
    /// The faults and the results of the publishes, for the report of a failure.
    log: RefCell<Vec<String>>,
    began: Instant,
}

pub(super) fn run(
    release: Release,
    scenario: Scenario,
    seed: u64,
    mutate: &dyn Fn(HistoryConfig) -> HistoryConfig,
) -> Result<Report, Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let mut dice = Dice(Xoshiro256PlusPlus::seed_from_u64(seed));
        let size = match scenario {
            Scenario::Splits | Scenario::EditsInSplits => 2 + dice.below(4),
            Scenario::Newcomers => 2 + dice.below(2),
            Scenario::CrashInMerge => 4 + dice.below(2),
            _ => 3 + dice.below(3),
        };
        let is_strict =
            matches!(scenario, Scenario::RequiredMajority | Scenario::AcceptedLoss | Scenario::Upgrade)
                || (scenario == Scenario::Newcomers && seed.is_multiple_of(2));
        let require_majority = majority_of(seed, is_strict);
        let retains_all =
            scenario.has_edits() || require_majority != Some(false) || scenario == Scenario::AllCutOff;
        let retains_few = (scenario == Scenario::Chaos && seed.is_multiple_of(2))
            || (scenario.is_about_splits() && !retains_all && seed.is_multiple_of(4));
        let is_slow = scenario.is_about_splits() && seed.is_multiple_of(3);
        let mut config = HistoryConfig::new("sim")
            .replicas(2 + dice.below(2))
            .max_messages(if retains_few { 12 } else { 10_000 })
            .expected_nodes((scenario == Scenario::Isolation).then_some(size));
        config.require_majority = require_majority;
        let world = Rc::new(World {
            seed,
            scenario,
            network: Network::builder().link(LinkConfig::default()).seed(seed).build(),
            release: Cell::new(release),
            log: RefCell::new(vec![format!("{size} nodes of {release:?}, {} replicas", config.replicas)]),
            config: mutate(config),
            names: RefCell::new(NAMES[..size].to_vec()),
            nodes: RefCell::new(vec![None; size]),
            ledgers: Default::default(),
            quiet: Cell::new(false),
            latency: Duration::from_millis(if is_slow { 150 } else { 25 }),
            busy_until: Cell::default(),
            disturbed: Cell::default(),
            may_lose: Cell::new(false),
            may_move: Cell::new(false),
            opened: RefCell::default(),
            errors: RefCell::default(),
            publishes: RefCell::default(),
            clears: RefCell::default(),
            removed_on: RefCell::default(),
            began: Instant::now(),
        });
        let result = world.play(&mut dice, 1 + seed.saturating_sub(1) % 3).await;
        result.map_err(|violation| Failure { seed, violation, log: world.log.take() })
    })
}

// The run.
impl World {
    async fn play(self: &Rc<Self>, dice: &mut Dice, rounds: u64) -> Result<Report, String> {
        self.network.rule("*", "*", Fault::Reorder(Duration::from_millis(1)..self.latency));
        self.recover().await?;
        // A subscriber's reads would start the merge of the last group.
        let followed = GROUPS.len() - usize::from(self.scenario.is_about_splits());
        for (group, name) in GROUPS.into_iter().enumerate().take(followed) {
            for number in 0..self.size() {
                let start = self.history(number).unwrap().read(name, Start::Now, 0).await.unwrap().next;
                self.ledgers[group].borrow_mut().clients.push(Client { start, events: Vec::new() });
                spawn_local(self.clone().subscriber(group, number, dice.fork()));
            }
        }
        let count = if self.scenario.is_about_splits() { self.size() * GROUPS.len() } else { 6 };
        let mut publishers: Vec<_> =
            (0..count).map(|id| spawn_local(self.clone().publisher(id, dice.fork()))).collect();
        let moderators = (0..self.size()).filter(|_| self.scenario.has_edits());
        publishers.extend(moderators.map(|node| spawn_local(self.clone().moderator(node, dice.fork()))));
        for round in 1..=rounds {
            sleep(dice.millis(1500)).await;
            self.inject(dice, round == rounds).await?;
        }
        self.quiet.set(true);
        for publisher in publishers {
            publisher.await.unwrap();
        }
        self.recover().await?;
        // Shorter than the interval of the periodic check, which must not be needed.
        sleep(Duration::from_secs(15)).await;
        self.check_placement()?;
        self.verdict().await
    }

    /// Requires each partition to have replicas in two zones, unless one zone has all nodes.
    fn check_placement(&self) -> Result<(), String> {
        let all_nodes = format!(" {}", self.size());
        for (muster, _) in self.nodes.borrow().iter().flatten() {
            let text = muster.prometheus_text();
            let has = |name, value| text.lines().any(|line| line.starts_with(name) && line.ends_with(value));
            if !has("muster_cache_single_zone_partitions", " 0") && !has("muster_zone_nodes", &all_nodes) {
                return Err(format!("placement: a partition is in one zone\n{}", muster.dump()));
            }
        }
        Ok(())
    }

    async fn verdict(&self) -> Result<Report, String> {
        let mut report = Report { published: 0, received: 0, resets: 0, moved: 0, removed: 0 };
        self.account_for_clears();
        let merged = self.count(|stats| stats.messages_reappended);
        let history = self.history(0).unwrap();
        for (group, ledger) in GROUPS.iter().zip(&self.ledgers) {
            let page = history.read(*group, Start::Last(usize::MAX), usize::MAX).await;
            let mut page = page.map_err(|error| format!("unavailable: {error}"))?;
            // A merge can leave holes among the oldest messages.
            while page.has_more {
                page = history.read(*group, Start::After(page.next), usize::MAX).await.unwrap();
            }
            let ledger = ledger.borrow();
            ledger
                .check(&page.messages, page.next, self.allowed())
                .map_err(|error| format!("{error} in {group}"))?;
            report.removed += ledger.acknowledged.iter().filter(|it| ledger.removed.contains(&it.1)).count();
            report.published += ledger.acknowledged.len();
            report.received += ledger.clients.iter().map(|client| client.events.len()).sum::<usize>();
            report.resets += ledger.clients.iter().flat_map(Client::resets).count();
            report.moved += page.messages.iter().filter(|it| it.former_position().is_some()).count();
        }
        if self.count(|stats| stats.messages_reappended) != merged {
            return Err("unmerged: a group waited for a read".into());
        }
        let must_succeed = matches!(
            self.scenario,
            Scenario::Calm | Scenario::Rolling | Scenario::Crashes | Scenario::EditsInCrashes
        );
        match self.errors.borrow().first().filter(|_| must_succeed) {
            Some(error) => Err(format!("failed: {error}")),
            None => Ok(report),
        }
    }

    fn count(&self, counter: fn(CacheStats) -> u64) -> u64 {
        self.opened.borrow().iter().map(|history| counter(history.stats())).sum()
    }

    /// A counted loss is allowed only with a cause: a limit that the publishers reach.
    fn allowed(&self) -> Allowed {
        let has_cause = self.config.max_messages < 10_000;
        if has_cause && self.count(|stats| stats.messages_lost) > 0 {
            Allowed::Losses
        } else if self.scenario == Scenario::Chaos
            || self.may_move.get()
            || (self.scenario.is_about_splits() && self.config.require_majority == Some(false))
        {
            Allowed::Moves
        } else {
            Allowed::Nothing
        }
    }

    fn size(&self) -> usize {
        self.nodes.borrow().len()
    }

    fn name(&self, node: usize) -> &'static str {
        self.names.borrow()[node]
    }

    fn history(&self, node: usize) -> Option<History> {
        self.nodes.borrow()[node].as_ref().map(|(_, history)| history.clone())
    }

    /// Returns the first running node from `node` on, with its number.
    fn running_from(&self, node: usize) -> Option<(usize, History)> {
        (0..self.size()).map(|step| (node + step) % self.size()).find_map(|at| Some((at, self.history(at)?)))
    }
}

// Clients.
impl World {
    /// Publishes in bursts: plainly, with a key and retries, or with a future that may be dropped.
    async fn publisher(self: Rc<Self>, id: usize, mut dice: Dice) {
        let nodes = self.size() - usize::from(self.scenario == Scenario::IdleIsolation);
        for number in 0.. {
            let pause = if self.began.elapsed() < self.busy_until.get() { 20 } else { 1200 };
            sleep(if number % 4 == 0 { dice.millis(pause) } else { Duration::ZERO }).await;
            if self.quiet.get() {
                return;
            }
            // Each node has a publisher for each group, so that one unavailable group stalls no other.
            let home = self.scenario.is_about_splits().then_some((id / GROUPS.len(), id % GROUPS.len()));
            let group = home.map_or_else(|| dice.below(GROUPS.len()), |(_, group)| group);
            let payload = Bytes::from(format!("{id}.{number}"));
            let style = dice.below(4);
            for attempt in 0..if style == 0 { 3 } else { 1 } {
                let node = home.filter(|_| attempt == 0).map_or_else(|| dice.below(nodes), |(node, _)| node);
                let Some((node, history)) = self.running_from(node) else { break };
                let began = self.began.elapsed();
                // Until the call returns, the message may still be appended at any time.
                let span = |end| {
                    self.publishes.borrow_mut().entry(payload.clone()).or_insert(began..end).end = end;
                };
                span(began + LIMIT);
                let result = match style {
                    0 => history.publish_once(GROUPS[group], &payload, message_of(&payload)).await,
                    1 => {
                        match timeout(dice.millis(80), history.publish(GROUPS[group], message_of(&payload)))
                            .await
                        {
                            Ok(result) => result,
                            Err(_) => break,
                        }
                    }
                    _ => history.publish(GROUPS[group], message_of(&payload)).await,
                };
                self.log(format!(
                    "{} {payload:?} on {} since {began:?}: {result:?}",
                    GROUPS[group],
                    self.name(node)
                ));
                span(self.began.elapsed());
                let mut ledger = self.ledgers[group].borrow_mut();
                let is_undisturbed = self.disturbed.get() + Duration::from_secs(4) < began;
                ledger.appended_once.extend((style != 0 && is_undisturbed).then(|| payload.clone()));
                match result {
                    Ok(position) => ledger.acknowledged.push((position, payload.clone())),
                    Err(error) => {
                        ledger
                            .refused
                            .extend((style != 0 && error.applied() == Applied::No).then(|| payload.clone()));
                        self.errors
                            .borrow_mut()
                            .extend(error.is_retryable().then(|| format!("{node}: {error}")));
                    }
                }
            }
        }
    }

    /// Follows a group, and resumes on another node when its own stops. Odd clients also pause and move.
    async fn subscriber(self: Rc<Self>, group: usize, number: usize, mut dice: Dice) {
        let mut node = number;
        loop {
            let position = self.ledgers[group].borrow().clients[number].position();
            let start = Start::After(position.to_string().parse().unwrap());
            if let Some((_, history)) = self.running_from(node)
                && let Ok(mut subscription) = history.subscribe(GROUPS[group], start).await
            {
                while let Some(event) = subscription.recv().await {
                    self.check_received(&history, group, &event);
                    self.ledgers[group].borrow_mut().clients[number].events.push(event);
                    if self.scenario.has_edits() && !self.quiet.get() && dice.below(20) == 0 {
                        // Messages wait in the buffers meanwhile.
                        sleep(dice.millis(3000)).await;
                    }
                    if number % 2 == 1 && !self.quiet.get() && dice.below(20) == 0 {
                        sleep(dice.millis(4000)).await;
                        break;
                    }
                }
            }
            sleep(dice.millis(200)).await;
            node = dice.below(self.size());
        }
    }
}

// Faults.
impl World {
    fn log(&self, line: String) {
        self.log.borrow_mut().push(format!("{:?}: {line}", self.began.elapsed()));
    }

    fn disturb(&self, line: String) {
        self.disturbed.set(self.began.elapsed());
        self.log(line);
    }

    fn separate(&self, side: &[&str]) {
        self.disturb(format!("split off {side:?}"));
        for rest in NAMES.iter().filter(|rest| !side.contains(rest)) {
            side.iter().for_each(|name| self.network.cut(name, rest));
        }
    }

    /// Injects the faults of one round. In the last one, the publishers stop before the faults do.
    async fn inject(&self, dice: &mut Dice, is_last: bool) -> Result<(), String> {
        let count = if self.scenario == Scenario::Chaos { 1 + dice.below(3) } else { 1 };
        for _ in 0..count {
            let node = if self.scenario == Scenario::IdleIsolation {
                self.size() - 1
            } else {
                dice.below(self.size())
            };
            let kind = match self.scenario {
                Scenario::Calm => return Ok(()),
                Scenario::NewNames => return self.replace_nodes(dice).await,
                Scenario::Newcomers => return self.meet_newcomers(dice).await,
                Scenario::Upgrade => return self.upgrade(dice, is_last).await,
                Scenario::Rolling => 0,
                Scenario::Crashes | Scenario::EditsInCrashes => 1,
                Scenario::Isolation | Scenario::IdleIsolation => 2 + dice.below(2),
                Scenario::Chaos => dice.below(8),
                Scenario::Splits
                | Scenario::CrashInMerge
                | Scenario::RequiredMajority
                | Scenario::AllCutOff
                | Scenario::AcceptedLoss
                | Scenario::EditsInSplits => {
                    return self.split_and_heal(dice, is_last).await;
                }
            };
            self.may_lose.set(kind == 5 || count > 1);
            self.fault(kind, node, dice).await?;
            if count > 1 {
                sleep(dice.millis(3000)).await;
            }
        }
        let pause =
            if matches!(self.scenario, Scenario::Isolation | Scenario::IdleIsolation | Scenario::Chaos) {
                12_000
            } else {
                4000
            };
        if is_last {
            sleep(dice.millis(pause / 2)).await;
            self.quiet.set(true);
        }
        sleep(dice.millis(pause)).await;
        self.recover().await
    }

    async fn fault(&self, kind: usize, node: usize, dice: &mut Dice) -> Result<(), String> {
        let (name, other) = (NAMES[node], NAMES[(node + 1 + dice.below(self.size() - 1)) % self.size()]);
        match kind {
            0 => self.drain(node).await?,
            1 => self.crash(name),
            2 => self.separate(&[name]),
            3 => {
                self.disturb(format!("freeze {name}"));
                self.network.freeze(name);
            }
            4 => self.separate(&[name, other]),
            5 => [name, other].into_iter().for_each(|name| self.crash(name)),
            6 => {
                self.disturb(format!("cut {name} from {other}"));
                self.network.cut(name, other);
            }
            _ => {
                self.disturb(format!("cut {name} to {other}, one way"));
                self.network.cut_one_way(name, other);
            }
        }
        Ok(())
    }

    fn crash(&self, name: &str) {
        self.disturb(format!("crash {name}"));
        self.network.crash(name);
        let node = self.names.borrow().iter().position(|other| *other == name).unwrap();
        self.take_out(node);
    }

    /// Takes a stopping process out, and records the messages that end with it.
    fn take_out(&self, node: usize) {
        self.nodes.borrow_mut()[node] = None;
        if !self.may_lose.get() {
            return;
        }
        for (group, ledger) in GROUPS.iter().zip(&self.ledgers) {
            let running = (0..self.size()).filter_map(|node| self.history(node));
            let held: HashSet<Bytes> = running.flat_map(|history| stored_payloads(&history, group)).collect();
            let publishes = self.publishes.borrow();
            let destroyed = publishes.keys().filter(|payload| !held.contains(*payload));
            ledger.borrow_mut().destroyed.extend(destroyed.cloned());
        }
    }

    async fn drain(&self, node: usize) -> Result<(), String> {
        self.disturb(format!("drain {}", self.name(node)));
        let Some((muster, _)) = self.nodes.borrow()[node].clone() else { return Ok(()) };
        let drained = muster.drain(Duration::from_secs(20)).await;
        self.take_out(node);
        muster.shutdown().await;
        if matches!(self.scenario, Scenario::Rolling | Scenario::NewNames) {
            drained.map_err(|error| format!("drain: {error}"))?;
        }
        Ok(())
    }

    fn node_config(&self) -> Config {
        match self.release.get() {
            Release::Current => Config::default(),
            Release::Older => posing_as_older(Config::default()),
        }
    }

    async fn start(&self, node: usize) -> Muster {
        let transport = self.network.node(self.name(node));
        let mut config = self.node_config().accept_replacements(accepts_replacements(self.seed));
        config.zone = zone_of(self.seed, node, self.opened.borrow().len() as u64);
        self.log(format!("start {} in zone {:?}", self.name(node), config.zone));
        let muster = Muster::builder("sim").config(config).transport(transport).start().await.unwrap();
        let history = muster.history(self.config.clone()).await.unwrap();
        self.opened.borrow_mut().push(history.clone());
        self.nodes.borrow_mut()[node] = Some((muster.clone(), history));
        muster
    }

    /// Ends all faults, restarts the stopped nodes, and waits until every message has its replicas.
    async fn recover(&self) -> Result<(), String> {
        self.disturb("recover".into());
        self.network.heal_all();
        for node in 0..self.size() {
            self.network.thaw(self.name(node));
            if self.history(node).is_none() {
                self.start(node).await;
            }
        }
        let nodes: Vec<_> = self.nodes.borrow().iter().flatten().cloned().collect();
        for (muster, history) in &nodes {
            let whole = muster.until(LIMIT, |state| state.view.len() == nodes.len()).await;
            whole.map_err(|error| format!("unavailable: {error}"))?;
            history.until_ready(LIMIT).await.map_err(|error| format!("unavailable: {error}"))?;
        }
        Ok(())
    }
}
