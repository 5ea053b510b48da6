//! Actors: their life cycle and errors.

pub(crate) mod busy;
mod closing;
mod failing_nodes;
mod moves;
mod newcomers;
mod real_time;
mod scale;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use muster_router::Muster;
use muster_router::actors::{Actor, ActorError, ActorRef, Context, Event, Start, StopReason};
use muster_router::owners::{CallError, ServiceConfig, Serving};
use muster_router::transport::memory::{Fault, Network};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use self::busy::BusyApplication;
use crate::support::{metric, start};

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: Duration = Duration::from_secs(20);

/// An actor whose state is a list of numbers. It replies with that list.
struct List;

impl Actor for List {
    type Message = Command;
    type Reply = Vec<u32>;
    type Error = String;
    type State = State;
}

#[derive(Debug, Serialize, Deserialize)]
enum Command {
    Get,
    Push(u32),
    /// Appends this many zeros, and replies with an empty list.
    Grow(usize),
    Sleep(Duration),
    /// Is answered after the next `Push`.
    AwaitPush,
    /// Calls another key, and replies with its reply.
    Call(String),
    /// Sets what the actor does when it stops.
    OnStop {
        takes: Duration,
        calls: Option<String>,
    },
    Refuse,
    Fail,
    Panic,
    Undecodable(#[serde(deserialize_with = "panic_in_serde")] ()),
}

fn panic_in_serde<'de, D: serde::Deserializer<'de>>(_: D) -> Result<(), D::Error> {
    panic!("as told")
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct State {
    list: Vec<u32>,
    stop_takes: Duration,
    stop_calls: Option<String>,
}

/// One call of the actor function.
#[derive(Clone, Debug)]
struct Life {
    key: String,
    node: String,
    token: u64,
    start: Start<()>,
    stop: Option<StopReason>,
    has_ended: bool,
}

#[derive(Default)]
struct Record {
    lives: Vec<Life>,
    /// The actors that began while another of their key ran.
    overlaps: usize,
}

/// Ends a life on drop.
struct Alive(Arc<Mutex<Record>>, usize);

impl Drop for Alive {
    fn drop(&mut self) {
        self.0.lock().lives[self.1].has_ended = true;
    }
}

/// What the actors of one node are given.
#[derive(Clone)]
struct Node {
    muster: Muster,
    record: Arc<Mutex<Record>>,
    is_broken: Arc<AtomicBool>,
}

impl Node {
    fn begin(&self, context: &Context<List>, start: &Start<State>) -> Alive {
        let key = context.key().as_str().unwrap().to_owned();
        let start = match start {
            Start::Fresh => Start::Fresh,
            Start::Moved(_) => Start::Moved(()),
            Start::Lost => Start::Lost,
            Start::Partial(_) => Start::Partial(()),
        };
        let mut record = self.record.lock();
        record.overlaps += record.lives.iter().filter(|life| life.key == key && !life.has_ended).count();
        let node = self.muster.node().to_string();
        record.lives.push(Life { key, node, token: context.token(), start, stop: None, has_ended: false });
        Alive(self.record.clone(), record.lives.len() - 1)
    }

    /// Keys that begin with `slow` take 3 s to start, those with `bad` never do, and those with `poisoned` only without a state.
    async fn run(self, mut context: Context<List>, start: Start<State>) -> Result<State, String> {
        let key = context.key().as_str().unwrap().to_owned();
        if key.starts_with("bad") || self.is_broken.load(Ordering::Relaxed) {
            return Err("no database".into());
        }
        if key.starts_with("poisoned") && matches!(start, Start::Moved(_)) {
            return Err("invalid state".into());
        }
        let alive = self.begin(&context, &start);
        if key.starts_with("slow") {
            sleep(3 * SECOND).await;
        }
        let mut state = start.into_state().unwrap_or_default();
        let mut deferred = Vec::new();
        let reason = loop {
            let (command, reply) = match context.next().await {
                Event::Message(command, reply) => (command, reply),
                Event::Stop(reason) => break reason,
            };
            match command {
                Command::Get | Command::Undecodable(()) => {}
                Command::Push(number) => {
                    state.list.push(number);
                    for waiting in deferred.drain(..) {
                        muster_router::actors::Reply::<List>::send(waiting, Ok(state.list.clone()));
                    }
                }
                Command::Grow(count) => {
                    state.list.resize(state.list.len() + count, 0);
                    reply.send(Ok(Vec::new()));
                    continue;
                }
                Command::Sleep(time) => sleep(time).await,
                Command::AwaitPush => {
                    deferred.push(reply);
                    continue;
                }
                Command::Call(other) => {
                    reply.send(
                        list(&self.muster, &other)
                            .call(Command::Get)
                            .await
                            .map_err(|error| error.to_string()),
                    );
                    continue;
                }
                Command::OnStop { takes, calls } => (state.stop_takes, state.stop_calls) = (takes, calls),
                Command::Refuse => {
                    reply.send(Err("refused".into()));
                    continue;
                }
                Command::Fail => return Err("failed".into()),
                Command::Panic => panic!("as told"),
            }
            reply.send(Ok(state.list.clone()));
        };
        self.record.lock().lives[alive.1].stop = Some(reason);
        sleep(state.stop_takes).await;
        if let Some(other) = &state.stop_calls {
            list(&self.muster, other).call(Command::Push(1)).await.map_err(|error| error.to_string())?;
        }
        Ok(state)
    }
}

fn list(from: &Muster, key: &str) -> ActorRef<List> {
    from.actor("lists", key)
}

async fn leave(node: &Muster) {
    assert!(node.graceful_shutdown(LIMIT).await.unwrap().discarded_caches.is_empty());
}

struct World {
    network: Network,
    config: ServiceConfig,
    record: Arc<Mutex<Record>>,
    nodes: BTreeMap<&'static str, (Node, Serving)>,
}

fn config(partitions: u32) -> ServiceConfig {
    ServiceConfig::new("lists").partitions(partitions)
}

impl World {
    async fn new(config: ServiceConfig, names: &[&'static str]) -> Self {
        let mut world =
            Self { network: Network::new(), config, record: Arc::default(), nodes: BTreeMap::new() };
        world.network.rule("*", "*", Fault::Delay(SECOND / 1000..SECOND / 200));
        for name in names {
            world.join(name).await;
        }
        sleep(SECOND).await;
        world
    }

    /// Returns the flag that makes every start on the new node fail.
    async fn join(&mut self, name: &'static str) -> Arc<AtomicBool> {
        let muster = start(&self.network, name).await;
        let node = Node { muster, record: self.record.clone(), is_broken: Arc::default() };
        let shared = node.clone();
        let serving = node
            .muster
            .serve_actors(self.config.clone(), move |context, start| shared.clone().run(context, start));
        self.nodes.insert(name, (node.clone(), serving.unwrap()));
        node.is_broken
    }

    fn node(&self, name: &str) -> Muster {
        self.nodes[name].0.muster.clone()
    }

    fn lives(&self, key: &str) -> Vec<Life> {
        self.record.lock().lives.iter().filter(|life| life.key == key).cloned().collect()
    }

    fn starts(&self, key: &str) -> Vec<Start<()>> {
        self.lives(key).into_iter().map(|life| life.start).collect()
    }

    /// Returns the node on which the key has last run.
    fn place_of(&self, key: &str) -> &'static str {
        self.nodes.get_key_value(self.lives(key).pop().unwrap().node.as_str()).unwrap().0
    }

    fn overlaps(&self) -> usize {
        self.record.lock().overlaps
    }
}

// Catches: keys that share a task with their partition.
#[tokio::test(start_paused = true)]
async fn no_key_waits_for_another_of_its_partition() {
    let world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    let timed = async |key: &str, command| {
        let began = Instant::now();
        list(&a, key).call(command).await.unwrap();
        began.elapsed().as_secs()
    };
    let times = tokio::join!(
        timed("slow", Command::Get),
        timed("sleeping", Command::Sleep(2 * SECOND)),
        timed("calling", Command::Call("quick".into())),
        timed("quick", Command::Get),
    );
    assert_eq!(times, (3, 2, 0, 0));
    assert_eq!(metric(&a, "muster_service_actors"), 4);
}

#[tokio::test(start_paused = true)]
async fn a_deferred_reply_holds_back_no_later_message() {
    let world = World::new(config(1), &["a"]).await;
    let gateway = start(&world.network, "gateway").await;
    let room = list(&gateway, "room");
    let waiters = join_all((0..300).map(|_| room.call(Command::AwaitPush)));
    let later = async {
        sleep(SECOND).await;
        assert_eq!(room.call(Command::Get).await, Ok(vec![]));
        room.send(Command::Push(7)).await.unwrap().await.unwrap();
    };
    assert!(tokio::join!(waiters, later).0.iter().all(|reply| *reply == Ok(vec![7])));
}

#[tokio::test(start_paused = true)]
async fn each_failure_is_typed_and_concerns_only_its_key() {
    struct OtherVersion;

    impl Actor for OtherVersion {
        type Message = serde_json::Value;
        type Reply = String;
        type Error = String;
        type State = ();
    }

    let world = World::new(config(1), &["a"]).await;
    let a = world.node("a");
    let node = a.node().clone();
    list(&a, "bystander").call(Command::Push(1)).await.unwrap();
    let room = list(&a, "room");
    assert_eq!(room.call(Command::Refuse).await, Err(ActorError::Replied("refused".into())));
    let own_key = ActorError::<String>::OwnKey.to_string();
    assert_eq!(room.call(Command::Call("room".into())).await, Err(ActorError::Replied(own_key)));
    for fatal in [Command::Fail, Command::Panic] {
        let (failed, queued) = tokio::join!(room.call(fatal), room.call(Command::Push(2)));
        assert_eq!((failed, queued), (Err(ActorError::NoReply { node: node.clone() }), Ok(vec![2])));
    }
    room.call(Command::Panic).await.unwrap_err();
    sleep(SECOND).await;
    assert_eq!(room.call(Command::Get).await, Ok(vec![]));
    assert_eq!(world.starts("room"), [Start::Fresh, Start::Lost, Start::Lost, Start::Lost]);

    let not_started = list(&a, "bad").call(Command::Get).await.unwrap_err();
    assert!(!not_started.may_have_run());
    assert_eq!(not_started, ActorError::NotStarted { node, error: Some("no database".into()) });
    let other = a.actor::<OtherVersion>("lists", "room");
    assert!(
        matches!(other.call("Unknown".into()).await, Err(ActorError::BadMessage(text)) if text.contains("Unknown"))
    );
    assert!(matches!(other.call("Get".into()).await, Err(ActorError::BadReply(_))));
    let too_large = other.call("x".repeat(2 << 20).into()).await.unwrap_err();
    assert!(too_large.to_string().contains("max_payload_len") && !too_large.may_have_run());
    let unserved = a.actor::<List>("other", 1).timeout(SECOND).call(Command::Get).await;
    assert_eq!(unserved, Err(CallError::NotServed { service: "other".into() }.into()));
    assert_eq!(list(&a, "bystander").call(Command::Get).await, Ok(vec![1]));
    assert!(a.health().started.ok);
}

// Catches: a one-way message to a misspelt kind, which would wait for good.
#[tokio::test(start_paused = true)]
async fn a_one_way_message_fails_if_nobody_serves_its_kind_for_a_minute() {
    let a = start(&Network::new(), "a").await;
    let delivery = a.actor::<List>("other", 1).send(Command::Get).await.unwrap();
    let not_served = CallError::NotServed { service: "other".into() };
    assert_eq!(tokio::time::timeout(61 * SECOND, delivery).await, Ok(Err(not_served.into())));
}

// Catches: a message whose decoding ends the actor, and with it the state.
#[tokio::test(start_paused = true)]
async fn a_panic_in_serde_fails_only_its_message() {
    let world = World::new(config(1), &["a"]).await;
    let room = list(&world.node("a"), "room");
    room.call(Command::Push(1)).await.unwrap();
    let undecodable = room.call(Command::Undecodable(())).await;
    assert_eq!(undecodable, Err(ActorError::BadMessage("serde panicked: as told".into())));
    assert_eq!(room.call(Command::Get).await, Ok(vec![1]));
}

// Catches: a key that stays dead because its start hangs.
#[tokio::test(start_paused = true)]
async fn a_start_that_takes_too_long_fails() {
    let world = World::new(config(1).hook_timeout(2 * SECOND), &["a"]).await;
    let a = world.node("a");
    list(&a, "quick").call(Command::Get).await.unwrap();
    let error = list(&a, "slow").call(Command::Get).await.unwrap_err();
    assert_eq!(error, ActorError::NotStarted { node: a.node().clone(), error: None });
    assert_eq!(metric(&a, "muster_service_actors"), 1);
}

#[tokio::test(start_paused = true)]
async fn an_idle_actor_stops_and_a_call_during_its_stop_reaches_the_next() {
    let world = World::new(config(1).idle_timeout(2 * SECOND), &["a"]).await;
    let a = world.node("a");
    let room = list(&a, "room");
    room.call(Command::OnStop { takes: SECOND, calls: None }).await.unwrap();
    sleep(3 * SECOND / 2).await;
    room.call(Command::Push(1)).await.unwrap();
    sleep(5 * SECOND / 2).await;
    assert_eq!(room.call(Command::Get).await, Ok(vec![]));
    sleep(3 * SECOND).await;
    let stops: Vec<_> = world.lives("room").iter().map(|life| life.stop).collect();
    assert_eq!(stops, [Some(StopReason::Idle); 2]);
    assert_eq!((metric(&a, "muster_service_actors"), world.overlaps()), (0, 0));
}

// Catches: one-way messages that a shutdown drops although it returns `Ok`.
#[tokio::test(start_paused = true)]
async fn a_shutdown_waits_for_one_way_messages_or_counts_them() {
    let world = World::new(config(1), &["a"]).await;
    for (name, timeout, left) in [("patient", 10, 0), ("hasty", 1, 3)] {
        let gateway = start(&world.network, name).await;
        let room = list(&gateway, &format!("slow {name}"));
        for number in 0..3 {
            room.send(Command::Push(number)).await.unwrap();
        }
        let result = gateway.graceful_shutdown(timeout * SECOND).await;
        assert_eq!(result.err().map_or(0, |error| error.requests), left);
        assert!(!room.send(Command::Get).await.unwrap_err().may_have_run());
    }
    let a = world.node("a");
    assert_eq!(list(&a, "slow patient").call(Command::Get).await, Ok(vec![0, 1, 2]));
    list(&a, "bad").send(Command::Get).await.unwrap();
    assert_eq!(a.graceful_shutdown(LIMIT).await.unwrap_err().lost_messages, 1);
}
