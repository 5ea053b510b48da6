//! The node process: runs the test's commands, and reports state changes, events and completed broadcasts.

use std::collections::HashMap;
use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use muster_router::transport::link::LinkConfig;
use muster_router::transport::tcp::{Secret, TcpTransport};
use muster_router::{Decision, Event, Incarnation, Membership, Message, Muster, Peer, Status};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::protocol::*;

/// The test that serves as the entry point of a node process.
pub const TEST: &str = "agent::child::a_node_process";
/// The environment variable that makes [`TEST`] run a node.
pub const NODE_VAR: &str = "MUSTER_TEST_NODE";

/// The maximum number of broadcasts in flight on one node. More means that the cluster is overloaded.
const MAX_IN_FLIGHT: usize = 100_000;

/// The entry point of a node process. In an ordinary test run it does nothing.
#[test]
fn a_node_process() {
    if std::env::var_os(NODE_VAR).is_none() {
        return;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    runtime.block_on(run());
    // Exit without waiting for the remaining tasks: the test has closed standard input.
    std::process::exit(0);
}

async fn run() {
    crate::logging::init(crate::logging::LevelFilter::ERROR);
    let (output, outgoing) = mpsc::channel::<Output>();
    std::thread::spawn(move || write(&outgoing));
    let (commands, mut incoming) = tokio::sync::mpsc::unbounded_channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            let command: Command = serde_json::from_str(&line).expect("malformed command");
            if commands.send(command).is_err() {
                return;
            }
        }
    });
    let node = Arc::new(Node {
        output,
        instance: Mutex::default(),
        members: Mutex::default(),
        load: Load::default(),
    });
    while let Some(Command { re, act }) = incoming.recv().await {
        let node = node.clone();
        tokio::spawn(async move {
            let result = node.handle(act).await;
            node.emit(Output::Answer { re, result });
        });
    }
}

/// Writes one line per message, and all queued messages in one write.
fn write(outgoing: &mpsc::Receiver<Output>) {
    let mut out = std::io::stdout();
    // Terminate the line on which the test runner prints the test's name.
    let _ended = out.write_all(b"\n");
    while let Ok(message) = outgoing.recv() {
        let mut lines = Vec::new();
        for message in std::iter::once(message).chain(outgoing.try_iter()) {
            serde_json::to_writer(&mut lines, &message).unwrap();
            lines.push(b'\n');
        }
        if out.write_all(&lines).and_then(|()| out.flush()).is_err() {
            std::process::exit(0);
        }
    }
}

struct Node {
    output: mpsc::Sender<Output>,
    instance: Mutex<Option<Instance>>,
    members: Mutex<HashMap<usize, Membership>>,
    load: Load,
}

#[derive(Clone)]
struct Instance {
    muster: Muster,
    transport: Arc<TcpTransport>,
}

#[derive(Default)]
struct Load {
    /// The stop signal and task of each load generator.
    running: Mutex<Vec<(watch::Sender<bool>, tokio::task::JoinHandle<()>)>>,
    /// The number of the next broadcast.
    number: AtomicU64,
    in_flight: AtomicUsize,
    /// Notified when the last broadcast in flight returns.
    ended: Notify,
    got: Mutex<Deliveries>,
    lag: AtomicU64,
}

/// The deliveries to this node's members, in the format of [`Report`].
#[derive(Default)]
struct Deliveries {
    origins: Vec<Peer>,
    all: Vec<(usize, usize, u64, Micros)>,
}

impl Node {
    fn emit(&self, message: Output) {
        // A send fails only if the writer has ended, and the writer exits the process when its pipe closes.
        let _ended = self.output.send(message);
    }

    fn instance(&self) -> Result<Instance, String> {
        self.instance.lock().clone().ok_or_else(|| "the node is not started".into())
    }

    async fn handle(self: &Arc<Self>, act: Action) -> Result<Response, String> {
        match act {
            Action::Start(setup) => self.start(setup).await,
            Action::Join { group, member } => self.join(group, member).await,
            Action::Leave { member } => {
                self.members.lock().remove(&member);
                Ok(Response::Done)
            }
            Action::Load { group, every, size } => {
                self.start_load(group, every, size)?;
                Ok(Response::Done)
            }
            Action::Rest => {
                let running = std::mem::take(&mut *self.load.running.lock());
                for (stop, generator) in running {
                    stop.send_replace(true);
                    generator.await.map_err(|error| error.to_string())?;
                }
                loop {
                    let ended = self.load.ended.notified();
                    tokio::pin!(ended);
                    ended.as_mut().enable();
                    if self.load.in_flight.load(Ordering::SeqCst) == 0 {
                        return Ok(Response::Done);
                    }
                    ended.await;
                }
            }
            Action::RoutedBy { node, prefix } => {
                let ring = self.instance()?.muster.ring();
                let routed = |group: &String| ring.router_for(group).is_some_and(|r| r.as_str() == node);
                let group = (0..100_000).map(|i| format!("{prefix}{i}")).find(routed);
                group.map(Response::Group).ok_or_else(|| format!("{node} routes no group with this prefix"))
            }
            Action::Report => Ok(Response::Report(self.report())),
            Action::Dump => {
                let instance = self.instance()?;
                Ok(Response::Text(format!("{}\n{:?}", instance.muster.dump(), instance.transport.stats())))
            }
            Action::Drain { millis } => {
                let muster = self.instance()?.muster;
                muster.drain(Duration::from_millis(millis)).await.map_err(|error| error.to_string())?;
                Ok(Response::Done)
            }
            Action::Shutdown => {
                let instance = self.instance.lock().take().ok_or("the node is not started")?;
                self.members.lock().clear();
                instance.muster.shutdown().await;
                Ok(Response::Done)
            }
        }
    }

    async fn start(self: &Arc<Self>, setup: Setup) -> Result<Response, String> {
        let transport = Arc::new(transport(&setup)?);
        let starting = Muster::builder("rooms").transport(transport.clone()).start();
        let muster = starting.await.map_err(|error| error.to_string())?;
        let address = transport.local_addr().map(|address| address.to_string()).unwrap_or_default();
        let incarnation = muster.peer().incarnation.get();
        tokio::spawn(report_states(self.clone(), muster.clone()));
        tokio::spawn(report_events(self.clone(), muster.clone()));
        *self.instance.lock() = Some(Instance { muster, transport });
        Ok(Response::Started { address, incarnation })
    }

    async fn join(self: &Arc<Self>, group: String, member: usize) -> Result<Response, String> {
        let muster = self.instance()?.muster;
        let node = self.clone();
        let joined = muster.join_fn(group, move |message| node.record_delivery(member, message)).await;
        let at = now();
        self.members.lock().insert(member, joined.map_err(|error| error.to_string())?);
        Ok(Response::Joined { at })
    }

    fn record_delivery(&self, member: usize, message: &Message) {
        let at = now();
        let number = message.payload().get(..8).and_then(|head| head.try_into().ok()).map(u64::from_le_bytes);
        let number = number.expect("the payload has no broadcast number");
        let mut got = self.load.got.lock();
        let origin = &message.id().origin;
        let index = got.origins.iter().position(|known| known == origin).unwrap_or_else(|| {
            got.origins.push(origin.clone());
            got.origins.len() - 1
        });
        got.all.push((member, index, number, at));
    }

    fn start_load(self: &Arc<Self>, group: String, every: Micros, size: usize) -> Result<(), String> {
        let muster = self.instance()?.muster;
        let mut running = self.load.running.lock();
        if running.is_empty() {
            self.load.lag.store(0, Ordering::SeqCst);
        }
        let (stop, stopped) = watch::channel(false);
        tokio::spawn(watch_lag(self.clone(), stopped.clone()));
        let generator = tokio::spawn(generate(self.clone(), muster, group, every, size, stopped));
        running.push((stop, generator));
        Ok(())
    }

    fn report(&self) -> Report {
        let got = self.load.got.lock();
        let (resident, peak) = memory();
        Report {
            origins: got.origins.iter().map(|o| (o.node.to_string(), o.incarnation.get())).collect(),
            got: got.all.clone(),
            lag: self.load.lag.load(Ordering::SeqCst),
            resident,
            peak,
        }
    }
}

fn transport(setup: &Setup) -> Result<TcpTransport, String> {
    let millis = |given: Option<u64>, default| given.map_or(default, Duration::from_millis);
    let default = LinkConfig::default();
    let link = LinkConfig {
        ping_timeout: millis(setup.link.ping_timeout, default.ping_timeout),
        stall_timeout: millis(setup.link.stall_timeout, default.stall_timeout),
        queue_bytes: setup.link.queue_bytes.unwrap_or(default.queue_bytes),
        ..default
    };
    let mut builder = TcpTransport::builder(&setup.name).listen(&setup.listen).seeds(&setup.seeds).link(link);
    builder = match &setup.secret {
        Some(secret) => builder.secret(Secret::new(secret.as_bytes()).map_err(|error| error.to_string())?),
        None => builder.insecure(),
    };
    if let Some(address) = &setup.advertise {
        builder = builder.advertise(address);
    }
    if let Some(name) = &setup.dns {
        builder = builder.dns(name, Duration::from_secs(1));
    }
    if let Some(incarnation) = setup.incarnation {
        builder = builder.incarnation(Incarnation::new(incarnation).ok_or("invalid incarnation")?);
    }
    #[cfg(feature = "gossip")]
    if setup.gossip {
        builder = builder.gossip(muster_router::transport::tcp::GossipOptions::default());
    }
    builder.build().map_err(|error| error.to_string())
}

async fn report_states(node: Arc<Node>, muster: Muster) {
    let mut changes = muster.changes();
    let mut last = State::default();
    loop {
        let (ready, view, stopped) = {
            let state = changes.borrow_and_update();
            let view = state.view.peers().map(|p| (p.node.to_string(), p.incarnation.get())).collect();
            (state.status == Status::Ready, view, state.stopped)
        };
        let state = State { at: now(), ready, superseded: muster.summary().superseded, view };
        if stopped {
            return;
        }
        if (state.ready, &state.view) != (last.ready, &last.view) {
            node.emit(Output::State(state.clone()));
            last = state;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

async fn report_events(node: Arc<Node>, muster: Muster) {
    let mut events = muster.events();
    let me = muster.node().clone();
    drop(muster);
    while let Some(event) = events.recv().await {
        let (what, subject) = match event {
            Event::NodeUp(peer) => (EventKind::Up, peer.node),
            Event::NodeDown(peer) => (EventKind::Down, peer.node),
            Event::NodeSuspect(peer) => (EventKind::Suspect, peer.node),
            Event::NodeResumed(peer) => (EventKind::Resumed, peer.node),
            Event::Superseded { by } => (EventKind::Superseded, by.node),
            Event::Partitioned { missing, .. } => (EventKind::Partitioned, missing),
            Event::MajorityLost { .. } => (EventKind::MajorityLost, me.clone()),
            _ => continue,
        };
        node.emit(Output::Event { at: now(), what, node: subject.to_string() });
    }
}

/// Generates an open-loop load: each broadcast starts on schedule, whether or not earlier ones have returned.
async fn generate(
    node: Arc<Node>,
    muster: Muster,
    group: String,
    every: Micros,
    size: usize,
    mut stopped: watch::Receiver<bool>,
) {
    let began = Instant::now();
    for step in 0u64.. {
        let due = began + Duration::from_micros(every * step);
        tokio::select! {
            biased;
            _ = stopped.wait_for(|stopped| *stopped) => return,
            () = tokio::time::sleep_until(due) => {}
        }
        let in_flight = node.load.in_flight.fetch_add(1, Ordering::SeqCst);
        assert!(in_flight < MAX_IN_FLIGHT, "too many broadcasts in flight: the cluster is overloaded");
        tokio::spawn(broadcast_once(node.clone(), muster.clone(), group.clone(), size));
    }
}

async fn broadcast_once(node: Arc<Node>, muster: Muster, group: String, size: usize) {
    let number = node.load.number.fetch_add(1, Ordering::SeqCst);
    let mut payload = number.to_le_bytes().to_vec();
    payload.resize(size.max(8), b'.');
    let sent = now();
    let result = muster.broadcast(group.clone(), payload).await;
    let ended = now();
    let incarnation = muster.peer().incarnation.get();
    let flooded = matches!(&result, Ok(receipt) if receipt.decision == Decision::Flooded);
    let error = result.err().map(|error| error.to_string());
    node.emit(Output::Cast(BroadcastRecord { incarnation, group, number, sent, ended, flooded, error }));
    if node.load.in_flight.fetch_sub(1, Ordering::SeqCst) == 1 {
        node.load.ended.notify_waiters();
    }
}

/// Records the scheduling lag as the longest overshoot of a 10 ms sleep. This must be a task on the node's
/// runtime: the kernel favours a mostly idle thread, which would see no delay.
async fn watch_lag(node: Arc<Node>, stopped: watch::Receiver<bool>) {
    const INTERVAL: Duration = Duration::from_millis(10);
    while !*stopped.borrow() {
        let due = tokio::time::Instant::now() + INTERVAL;
        tokio::time::sleep_until(due).await;
        let late = due.elapsed();
        node.load.lag.fetch_max(u64::try_from(late.as_micros()).unwrap(), Ordering::SeqCst);
    }
}

/// Returns the current and the peak resident memory, in KiB.
fn memory() -> (u64, u64) {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let field = |name: &str| {
        let line = status.lines().find(|line| line.starts_with(name)).unwrap();
        line.split_whitespace().nth(1).unwrap().parse().unwrap()
    };
    (field("VmRSS:"), field("VmHWM:"))
}
