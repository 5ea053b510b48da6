//! A cluster of node processes: starts nodes, applies load and faults, and records the outcome in a
//! [`Ledger`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use super::handle::Agent;
use super::protocol::*;
use crate::ledger::{Audit, Ledger};
use crate::process::WATCHDOG;
use crate::run_permit::RunPermit;

static CLUSTERS: AtomicU32 = AtomicU32::new(0);

const PORT: u16 = 7001;

/// The origin's name and incarnation, and the broadcast's number.
type BroadcastId = (String, u64, u64);

pub struct Cluster {
    pub agents: BTreeMap<String, Agent>,
    pub ledger: Ledger<BroadcastId>,
    scenario: &'static str,
    /// This cluster's number. It is part of the nodes' loopback addresses, which keeps the fixed port free.
    number: u32,
    setups: BTreeMap<String, Setup>,
    incarnations: BTreeMap<String, u64>,
    /// The longest scheduling delay reported by a node that was never frozen.
    lag: Micros,
    pub gossip: bool,
    /// The network namespaces of nodes that have one.
    pub namespaces: BTreeMap<String, String>,
    _permit: RunPermit,
}

/// A scenario's detection time from the fault, and its recovery time from the fault or the repair, in ms.
#[derive(Clone, Copy, Debug, Default)]
pub struct Times {
    pub detection: Option<u64>,
    pub recovery: Option<u64>,
}

pub fn millis_since(fault: Micros, at: Micros) -> u64 {
    at.saturating_sub(fault) / 1000
}

/// True if `MUSTER_TIMING=1` turns the time bounds on. They hold only on an otherwise idle machine.
fn timing_is_checked() -> bool {
    std::env::var("MUSTER_TIMING").as_deref() == Ok("1")
}

/// Prints a measured time beside its bound, and enforces the bound with `MUSTER_TIMING=1`. `lag` is the
/// longest scheduling delay that a node saw, and extends the bound.
pub fn check_time(what: &str, took: Micros, bound: Micros, lag: Micros) {
    let line =
        format!("{what}: {} ms (bound {} ms, scheduling lag {} ms)", took / 1000, bound / 1000, lag / 1000);
    println!("    {line}");
    assert!(!timing_is_checked() || took <= bound + lag, "{line}");
}

impl Cluster {
    pub fn new(scenario: &'static str) -> Self {
        let permit = RunPermit::exclusive();
        Self {
            agents: BTreeMap::new(),
            ledger: Ledger::default(),
            scenario,
            number: CLUSTERS.fetch_add(1, Ordering::SeqCst),
            setups: BTreeMap::new(),
            incarnations: BTreeMap::new(),
            lag: 0,
            gossip: false,
            namespaces: BTreeMap::new(),
            _permit: permit,
        }
    }

    /// Starts these nodes, each with all of them as seeds, and waits until they converge.
    pub fn converged<const N: usize>(scenario: &'static str, names: [&str; N]) -> Self {
        let mut cluster = Self::new(scenario);
        cluster.start_all(&names);
        cluster.until_converged(&names);
        cluster
    }

    /// Starts these nodes with gossip and the first as the only seed, and waits until they converge.
    pub fn gossiping<const N: usize>(scenario: &'static str, names: [&str; N]) -> Self {
        let mut cluster = Self::new(scenario);
        cluster.gossip = true;
        let seed = cluster.address(names[0]);
        for name in names {
            cluster.setup(name).seeds = vec![seed.clone()];
        }
        cluster.launch(&names);
        cluster.until_converged(&names);
        cluster
    }

    /// Prepares these nodes for a fault that must not take a link down. With the default timeouts, a stall of
    /// the machine could stretch the fault beyond them, so they apply only with `MUSTER_TIMING=1`.
    pub fn keep_links(&mut self, names: &[&str]) {
        if timing_is_checked() {
            return;
        }
        let watchdog = u64::try_from(WATCHDOG.as_millis()).ok();
        for name in names {
            let link = &mut self.setup(name).link;
            (link.ping_timeout, link.stall_timeout) = (watchdog, watchdog);
        }
    }

    /// Starts a second process with this node name at another address. The first keeps running as "old NAME".
    pub fn start_duplicate(&mut self, name: &str) {
        let there = self.agents.remove(name).expect("no running node has this name");
        self.agents.insert(format!("old {name}"), there);
        let elsewhere = self.address("impostor");
        self.setup(name).listen = elsewhere;
        self.launch(&[name]);
    }

    pub fn until_superseded(&mut self, name: &str) -> Micros {
        let seen = self.agent(name).wait("superseded", |log| {
            log.events.iter().find(|(_, what, _)| *what == EventKind::Superseded).map(|(at, ..)| *at)
        });
        seen.expect("the node exited before it was superseded")
    }

    /// Returns a node's listening address, which is allocated on first use and kept across restarts.
    pub fn address(&mut self, name: &str) -> String {
        let place = match self.setups.keys().position(|known| known == name) {
            Some(_) => return self.setups[name].listen.clone(),
            None => self.setups.len() as u32 + 1,
        };
        let process = std::process::id();
        let [.., high, low] = (process % 30_000).to_be_bytes();
        let [.., block] = (self.number % 8).to_be_bytes();
        let listen = format!("127.{}.{}.{}:{PORT}", 1 + high, low, u32::from(block) * 32 + place);
        let setup = Setup {
            name: name.into(),
            listen: listen.clone(),
            secret: Some("only for these tests".into()),
            ..Setup::default()
        };
        self.setups.insert(name.into(), setup);
        listen
    }

    /// Returns the configuration for the node's next start.
    pub fn setup(&mut self, name: &str) -> &mut Setup {
        self.address(name);
        self.setups.get_mut(name).unwrap()
    }

    /// Starts these nodes concurrently, each with all of them as seeds.
    pub fn start_all(&mut self, names: &[&str]) {
        let seeds: Vec<_> = names.iter().map(|name| self.address(name)).collect();
        for name in names {
            self.setup(name).seeds.clone_from(&seeds);
        }
        self.launch(names);
    }

    /// Starts these nodes concurrently, each with its stored configuration.
    pub fn launch(&mut self, names: &[&str]) {
        let mut starting = Vec::new();
        for name in names {
            let mut agent = Agent::spawn(name, self.namespaces.get(*name).map(String::as_str));
            let mut setup = self.setup(name).clone();
            setup.gossip = self.gossip;
            starting.push((*name, agent.send(Action::Start(setup))));
            self.agents.insert((*name).into(), agent);
        }
        for (name, re) in starting {
            match self.agent(name).wait_for_response(re) {
                Ok(Response::Started { incarnation, .. }) => {
                    self.incarnations.insert(name.into(), incarnation);
                }
                other => panic!("{name}: {other:?}"),
            }
        }
    }

    pub fn agent(&mut self, name: &str) -> &mut Agent {
        self.agents.get_mut(name).expect("no running node has this name")
    }

    pub fn incarnation(&self, name: &str) -> u64 {
        self.incarnations[name]
    }

    /// Waits until each node is `Ready` with a view of exactly these nodes, in their latest incarnations.
    /// Returns the time at which the last one reached that state.
    pub fn until_converged(&mut self, names: &[&str]) -> Micros {
        self.until_view(names, names)
    }

    /// Like [`Self::until_converged`], but waits only for the nodes in `observers`.
    pub fn until_view(&mut self, observers: &[&str], view: &[&str]) -> Micros {
        let mut wanted: Vec<_> =
            view.iter().map(|name| ((*name).to_owned(), self.incarnations[*name])).collect();
        wanted.sort();
        let converged = |name: &&str| {
            let seen = self.agents[*name].wait("`Ready` with the given view", |log| {
                log.states.last().filter(|state| state.ready && state.view == wanted).map(|state| state.at)
            });
            seen.unwrap_or_else(|| panic!("{name} has exited"))
        };
        observers.iter().map(converged).max().expect("no nodes were given")
    }

    /// Waits until each node in `observers` has reported the event for `node` at or after `since`. Returns
    /// the time of the last of these reports.
    pub fn until_event(&mut self, observers: &[&str], node: &str, what: EventKind, since: Micros) -> Micros {
        let saw = |name: &&str| {
            let seen = self.agents[*name].wait(&format!("{what:?} of {node}"), |log| {
                let fits = |(at, event, about): &&(Micros, EventKind, String)| {
                    *at >= since && *event == what && about == node
                };
                log.events.iter().find(fits).map(|(at, ..)| *at)
            });
            seen.unwrap_or_else(|| panic!("{name} has exited"))
        };
        observers.iter().map(saw).max().expect("no nodes were given")
    }

    /// Like [`Self::until_event`], for either `Up` or `Resumed`.
    pub fn until_back(&mut self, observers: &[&str], node: &str, since: Micros) -> Micros {
        let saw = |name: &&str| {
            let seen = self.agents[*name].wait(&format!("Up or Resumed of {node}"), |log| {
                let back = |(at, what, about): &&(Micros, EventKind, String)| {
                    *at >= since && matches!(what, EventKind::Up | EventKind::Resumed) && about == node
                };
                log.events.iter().find(back).map(|(at, ..)| *at)
            });
            seen.unwrap_or_else(|| panic!("{name} has exited"))
        };
        observers.iter().map(saw).max().expect("no nodes were given")
    }

    /// Joins a new member on `node`, waits for the join and returns the member's id.
    pub fn join(&mut self, node: &str, group: &str) -> usize {
        let member = self.ledger.add_member(node, group);
        let joined = self.agent(node).ask(Action::Join { group: group.into(), member });
        let Response::Joined { at } = joined else { panic!("{joined:?}") };
        self.ledger.joined(member, at);
        member
    }

    /// Joins one new member on each node, concurrently.
    pub fn join_on(&mut self, nodes: &[&str], group: &str) {
        let mut waiting = Vec::new();
        for node in nodes {
            let member = self.ledger.add_member(node, group);
            let re = self.agent(node).send(Action::Join { group: group.into(), member });
            waiting.push((*node, member, re));
        }
        for (node, member, re) in waiting {
            match self.agent(node).wait_for_response(re) {
                Ok(Response::Joined { at }) => self.ledger.joined(member, at),
                other => panic!("{node}: {other:?}"),
            }
        }
    }

    pub fn leave(&mut self, node: &str, member: usize) {
        self.ledger.leaves(member, now());
        self.agent(node).ask(Action::Leave { member });
    }

    /// Starts a load of `per_second` broadcasts per second on each node.
    pub fn load(&mut self, nodes: &[&str], group: &str, per_second: u64, size: usize) {
        for node in nodes {
            self.agent(node).ask(Action::Load { group: group.into(), every: 1_000_000 / per_second, size });
        }
    }

    /// Stops the nodes' loads and waits for their broadcasts in flight.
    pub fn stop_load(&mut self, nodes: &[&str]) {
        let waiting: Vec<_> = nodes.iter().map(|node| (*node, self.agent(node).send(Action::Rest))).collect();
        for (node, re) in waiting {
            let answer = self.agent(node).wait_for_response(re);
            if answer.is_err() {
                self.fail(&format!("{node}: {answer:?}"));
            }
        }
    }

    pub fn routed_by(&mut self, asked: &str, node: &str, prefix: &str) -> String {
        match self.agent(asked).ask(Action::RoutedBy { node: node.into(), prefix: prefix.into() }) {
            Response::Group(group) => group,
            other => panic!("{other:?}"),
        }
    }

    /// Sleeps while the load continues.
    pub fn run_for(&self, millis: u64) {
        std::thread::sleep(Duration::from_millis(millis));
    }

    /// Kills a node with `SIGKILL` and returns the time of the fault.
    pub fn kill(&mut self, name: &str) -> Micros {
        let mut agent = self.agents.remove(name).expect("no running node has this name");
        let fault = now();
        let id = |number| (name.to_owned(), self.incarnations[name], number);
        self.ledger.crashed(name, id(0)..=id(u64::MAX));
        agent.kill();
        record_broadcasts(&mut self.ledger, &agent);
        fault
    }

    /// Drains a node, shuts it down and waits for its exit. Its load must be stopped first. Returns the time
    /// of the shutdown request.
    pub fn stop(&mut self, name: &str) -> Micros {
        self.agent(name).ask(Action::Drain { millis: 20_000 });
        let at = now();
        self.ledger.node_leaves(name, at);
        self.agent(name).ask(Action::Shutdown);
        self.record_deliveries(name);
        let mut agent = self.agents.remove(name).expect("no running node has this name");
        agent.end();
        record_broadcasts(&mut self.ledger, &agent);
        at
    }

    fn report(&mut self, name: &str) -> Report {
        match self.agent(name).ask(Action::Report) {
            Response::Report(report) => report,
            other => panic!("{other:?}"),
        }
    }

    /// Fetches a node's deliveries and records the new ones in the ledger.
    fn record_deliveries(&mut self, name: &str) {
        let report = self.report(name);
        let recorded = std::mem::replace(&mut self.agent(name).recorded, report.got.len());
        for &(member, origin, number, at) in &report.got[recorded..] {
            let (origin, incarnation) = report.origins[origin].clone();
            self.ledger.received(member, (origin, incarnation, number), at);
        }
        if !self.ledger.was_frozen(name) {
            self.lag = self.lag.max(report.lag);
        }
    }

    /// Returns a node's current and peak resident memory, in KiB.
    pub fn memory(&mut self, name: &str) -> (u64, u64) {
        let report = self.report(name);
        (report.resident, report.peak)
    }

    /// Returns a node's state dump and transport statistics, for a failure message.
    pub fn dump(&mut self, name: &str) -> String {
        match self.agent(name).ask(Action::Dump) {
            Response::Text(text) => text,
            other => panic!("{other:?}"),
        }
    }

    fn fail(&mut self, why: &str) -> ! {
        let names: Vec<_> = self.agents.keys().cloned().collect();
        for name in names {
            let dump = self.dump(&name);
            let history = self.agents[&name].history();
            eprintln!("== {name}\n{dump}\n{history}");
        }
        panic!("{}: {why}", self.scenario);
    }

    /// Ends the scenario, whose loads must be stopped. Prints a summary, and panics if a broadcast failed or
    /// the ledger finds a violation. Returns the totals and the scheduling lag.
    ///
    /// `MUSTER_HISTORY=1` also prints each node's states and events.
    pub fn finish(mut self, times: Times) -> (Audit, Micros) {
        let names: Vec<_> = self.agents.keys().cloned().collect();
        self.agents.values().for_each(|agent| record_broadcasts(&mut self.ledger, agent));
        // A receipt does not wait for a suspect node, so a delivery can follow it. Poll for those.
        let deadline = Instant::now() + WATCHDOG;
        loop {
            for name in &names {
                self.record_deliveries(name);
            }
            if self.ledger.audit().total.missed == 0 || Instant::now() > deadline {
                break;
            }
            self.run_for(100);
        }
        if std::env::var_os("MUSTER_HISTORY").is_some() {
            for name in &names {
                eprintln!("== {name}\n{}", self.agents[name].history());
            }
        }
        let audit = self.ledger.audit();
        let show = |time: Option<u64>| time.map_or("-".into(), |time| time.to_string());
        let line = format!(
            "{}: {} sent, {} flooded, {} expected, {} delivered, missed {}, duplicated {}, slowest {} ms, \
             detection {} ms, recovery {} ms",
            self.scenario,
            audit.sent,
            audit.flooded,
            audit.total.expected,
            audit.total.delivered,
            audit.total.missed,
            audit.total.duplicated,
            audit.slowest / 1000,
            show(times.detection),
            show(times.recovery)
        );
        println!("{line}");
        if !audit.violations.is_empty() {
            let shown = audit.violations.iter().take(10).cloned().collect::<Vec<_>>().join("\n");
            self.fail(&shown);
        }
        assert!(audit.total.expected > 0, "{}: no delivery was required", self.scenario);
        (audit, self.lag)
    }
}

/// Records all broadcasts of a process that has ended or stopped its load. A failed call is a violation.
fn record_broadcasts(ledger: &mut Ledger<BroadcastId>, agent: &Agent) {
    for call in agent.with_output(|log| log.broadcasts.clone()) {
        let id = (agent.name.clone(), call.incarnation, call.number);
        ledger.sends(id.clone(), &agent.name, &call.group, call.sent);
        match call.error {
            None => ledger.confirmed(&id, call.flooded, call.ended),
            Some(error) => ledger.record_violation(format!("{id:?} at {} failed: {error}", call.sent)),
        }
    }
}
