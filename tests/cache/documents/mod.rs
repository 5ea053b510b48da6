//! A document server on actors, with default options, 1 ms links and a database behind a connection pool.

mod bystanders;
mod changed_values;
mod defaults;
mod failures;
mod jobs;
mod out_of_time;
mod outages;
mod pace;
mod serde_code;
mod splits;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use muster_router::actors::{Actor, ActorError, ActorRef, Context, Event, Reply, Start, StopReason};
use muster_router::owners::{ServiceConfig, Serving};
use muster_router::transport::memory::{Fault, Network};
use muster_router::{Muster, MusterBuilder};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::actors::busy::BusyApplication;

const SECOND: Duration = Duration::from_secs(1);
const MILLI: Duration = Duration::from_millis(1);
const NODES: [&str; 3] = ["a", "b", "c"];
/// The documents with these keys do not load.
const DELETED: Range<i64> = -20..0;
/// The documents with these keys start without the database.
const DRAFTS: Range<i64> = -100..-20;

/// An actor that replies with the number of its edits.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Document {
    edits: u32,
    /// The number of saves that this state includes.
    revision: u32,
    /// True if the successor returns before it asks for an event.
    is_expired: bool,
}

impl Actor for Document {
    type Message = Command;
    type Reply = u32;
    type Error = String;
    type State = Self;
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Command {
    Read,
    Edit,
    Save,
    Close,
    Expire,
    Hang,
    /// Is an `Edit` that takes this time.
    Work(Duration),
    /// Is answered after the next `Edit`.
    Poll,
    /// Is answered by another task, after this time.
    ReadAfter(Duration),
}

#[derive(Default)]
struct Database {
    rows: BTreeMap<i64, Document>,
    load_time: Duration,
    save_time: Duration,
    /// The nodes that cannot reach it.
    unreachable_from: BTreeSet<&'static str>,
    /// True if a failed save makes a stopping actor fail.
    must_save: bool,
    /// True if a stopping actor waits for its save until it is cancelled.
    ignores_time: bool,
    /// The keys that no longer load, beside those in [`DELETED`].
    deleted: BTreeSet<i64>,
    /// The key whose load never ends.
    hung: Option<i64>,
    /// True if nothing is stored, so that a document has only its actor's state.
    is_unused: bool,
    /// The node and the kind of each call of the actor function, by key.
    starts: BTreeMap<i64, Vec<(&'static str, Start<()>)>>,
}

/// One node's connections to the database.
#[derive(Clone)]
struct Pool {
    node: &'static str,
    database: Arc<Mutex<Database>>,
    connections: Arc<Semaphore>,
}

impl Pool {
    async fn query(&self, time: fn(&Database) -> Duration) -> Result<(), String> {
        let time = time(&self.database.lock());
        if !time.is_zero() {
            let _connection = self.connections.acquire().await;
            sleep(time).await;
        }
        let is_unreachable = self.database.lock().unreachable_from.contains(self.node);
        if is_unreachable { Err("no database".into()) } else { Ok(()) }
    }

    async fn load(&self, key: i64) -> Result<Document, String> {
        if DRAFTS.contains(&key) {
            return Ok(Document::default());
        }
        self.query(|database| database.load_time).await?;
        if self.database.lock().hung == Some(key) {
            return std::future::pending().await;
        }
        if DELETED.contains(&key) || self.database.lock().deleted.contains(&key) {
            return Err("no such document".into());
        }
        Ok(self.database.lock().rows.get(&key).copied().unwrap_or_default())
    }

    async fn save(&self, key: i64, document: &mut Document) -> Result<(), String> {
        self.query(|database| database.save_time).await?;
        let mut database = self.database.lock();
        if !database.is_unused {
            document.revision = database.rows.get(&key).map_or(0, |row| row.revision) + 1;
            database.rows.insert(key, *document);
        }
        Ok(())
    }

    /// Chooses between the inherited and the stored state as the guide advises.
    async fn open(&self, key: i64, start: Start<Document>) -> Result<Document, String> {
        let kind = match start {
            Start::Fresh => Start::Fresh,
            Start::Moved(_) => Start::Moved(()),
            Start::Lost => Start::Lost,
            Start::Partial(_) => Start::Partial(()),
        };
        self.database.lock().starts.entry(key).or_default().push((self.node, kind));
        let stored = self.load(key).await?;
        Ok(match start {
            Start::Moved(document) => document,
            Start::Partial(document) if document.revision == stored.revision => document,
            Start::Fresh | Start::Lost | Start::Partial(_) => stored,
        })
    }

    async fn run(self, mut context: Context<Document>, start: Start<Document>) -> Result<Document, String> {
        let key = context.key().as_int().unwrap();
        let mut document = self.open(key, start).await?;
        if document.is_expired {
            return Ok(document);
        }
        let mut polls: Vec<Reply<Document>> = Vec::new();
        loop {
            let (command, reply) = match context.next().await {
                Event::Message(command, reply) => (command, reply),
                Event::Stop(StopReason::Idle) => continue,
                Event::Stop(_) => break,
            };
            match command {
                Command::Read | Command::Close => {}
                Command::Edit => {
                    document.edits += 1;
                    for poll in polls.drain(..) {
                        poll.send(Ok(document.edits));
                    }
                }
                Command::Save => self.save(key, &mut document).await?,
                Command::Expire => document.is_expired = true,
                Command::Hang => std::future::pending().await,
                Command::Work(time) => {
                    sleep(time).await;
                    document.edits += 1;
                }
                Command::Poll => {
                    polls.push(reply);
                    continue;
                }
                Command::ReadAfter(time) => {
                    tokio::spawn(async move {
                        sleep(time).await;
                        reply.send(Ok(document.edits));
                    });
                    continue;
                }
            }
            reply.send(Ok(document.edits));
            if matches!(command, Command::Close) {
                return Ok(document);
            }
        }
        let ignores_time = self.database.lock().ignores_time;
        let saved = tokio::select! {
            biased;
            saved = self.save(key, &mut document) => saved,
            () = context.out_of_time(), if !ignores_time => Err("out of time".into()),
        };
        if self.database.lock().must_save {
            saved?;
        }
        Ok(document)
    }
}

fn document(from: &Muster, key: i64) -> ActorRef<Document> {
    from.actor("documents", key)
}

/// Sends the command to all keys at once, and returns how often each reply came.
async fn call_all(
    from: &Muster,
    keys: impl IntoIterator<Item = i64>,
    command: Command,
) -> BTreeMap<u32, i64> {
    let mut calls = JoinSet::new();
    for key in keys {
        let actor = document(from, key);
        calls.spawn(async move { actor.call(command).await.unwrap() });
    }
    let mut counts = BTreeMap::new();
    for reply in calls.join_all().await {
        *counts.entry(reply).or_default() += 1;
    }
    counts
}

async fn time_of(from: &Muster, key: i64, command: Command) -> Duration {
    let began = Instant::now();
    document(from, key).call(command).await.unwrap();
    began.elapsed()
}

struct Cluster {
    network: Network,
    config: ServiceConfig,
    database: Arc<Mutex<Database>>,
    min_nodes: usize,
    accepts_replacements: bool,
    /// The size of each new node's pool.
    connections: usize,
    /// The pool that new nodes use instead of their own.
    shared_pool: Option<Arc<Semaphore>>,
    nodes: BTreeMap<&'static str, (Muster, Serving)>,
}

impl Cluster {
    /// Starts three nodes, and edits each of the first `keys` documents once. Nothing is stored.
    async fn new(keys: i64) -> Self {
        Self::with(|config| config, keys).await
    }

    /// Like [`Cluster::new`], but a minority takes over after its grace period.
    async fn lenient(keys: i64) -> Self {
        Self::with(|config| config.require_majority(false), keys).await
    }

    fn empty(config: ServiceConfig) -> Self {
        let network = Network::with_seed(1);
        network.rule("*", "*", Fault::Delay(MILLI..2 * MILLI));
        let database = Arc::new(Mutex::new(Database { is_unused: true, ..Database::default() }));
        Self {
            network,
            config,
            database,
            min_nodes: 1,
            accepts_replacements: false,
            connections: 10,
            shared_pool: None,
            nodes: BTreeMap::new(),
        }
    }

    async fn with(adjust: impl FnOnce(ServiceConfig) -> ServiceConfig, keys: i64) -> Self {
        Self::start(adjust(ServiceConfig::new("documents")), false, keys).await
    }

    async fn start(config: ServiceConfig, accepts_replacements: bool, keys: i64) -> Self {
        let mut cluster = Self { min_nodes: 2, accepts_replacements, ..Self::empty(config) };
        for name in NODES {
            cluster.join(name).await;
        }
        sleep(2 * SECOND).await;
        call_all(&cluster.node("a"), 0..keys, Command::Edit).await;
        cluster
    }

    fn builder(&self, name: &str) -> MusterBuilder {
        let builder = Muster::builder("server").accept_replacements(self.accepts_replacements);
        builder.min_nodes(self.min_nodes).transport(self.network.node(name))
    }

    async fn join(&mut self, node: &'static str) -> Muster {
        let muster = self.builder(node).start().await.unwrap();
        self.serve(node, muster)
    }

    fn serve(&mut self, node: &'static str, muster: Muster) -> Muster {
        let own_pool = || Arc::new(Semaphore::new(self.connections));
        let connections = self.shared_pool.clone().unwrap_or_else(own_pool);
        let pool = Pool { node, database: self.database.clone(), connections };
        let run = move |context, start| pool.clone().run(context, start);
        let serving = muster.serve_actors(self.config.clone(), run).unwrap();
        self.nodes.insert(node, (muster.clone(), serving));
        muster
    }

    fn node(&self, name: &str) -> Muster {
        self.nodes[name].0.clone()
    }

    fn split(&self, side: &[&str], others: &[&str]) {
        for name in side {
            for other in others.iter().filter(|other| *other != name) {
                self.network.cut(name, other);
            }
        }
    }

    async fn heal(&self) {
        self.network.heal_all();
        sleep(5 * SECOND).await;
    }

    async fn crash(&self, name: &str) {
        self.network.crash(name);
        self.node(name).shutdown().await;
    }

    /// Returns the existing documents whose last start was on this node.
    fn keys_on(&self, name: &str) -> Vec<i64> {
        let database = self.database.lock();
        let here = database.starts.range(0..).filter(|(_, starts)| starts.last().unwrap().0 == name);
        here.map(|(key, _)| *key).collect()
    }

    fn starts(&self, key: i64) -> Vec<Start<()>> {
        self.database.lock().starts[&key].iter().map(|(_, kind)| kind.clone()).collect()
    }

    /// Returns how many of the first `keys` documents have each number of edits.
    async fn edits(&self, keys: i64) -> BTreeMap<u32, i64> {
        call_all(&self.node("a"), 0..keys, Command::Read).await
    }
}
