//! The part of the upgrade test's node that uses actors.
//!
//! An actor's state is a log of words. Each start appends `@start:label:token`, and each message its payload. From
//! `actors-begin` on, each round sends the [`words`] of that round to one key of each kind. A failed message or a wrong
//! reply ends the process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use muster_router::Muster;
use muster_router::actors::{Actor, ActorError, ActorRef, Context, Event, Start, StopReason};
use muster_router::owners::Serving;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::additions;
use super::node::{Node, PACE, WATCHDOG};
use super::owners::{PADDING_BYTES, key_of, tolerant_config};

/// The first upgraded node hands its actors of the second kind back to the old nodes.
pub(crate) const KINDS: [&str; 2] = ["kept", "returned"];
/// Each kind has one key in each partition, so every serving node runs some.
pub(crate) const KEYS: u64 = super::owners::PARTITIONS;

/// Returns the payloads of a round in their order: a one-way message, a call, and a call whose reply is an error.
pub(crate) fn words(label: &str, round: u64) -> [String; 3] {
    ["sent", "called", "refused"].map(|way| format!("{label}/{round}/{way}"))
}

#[derive(Serialize, Deserialize)]
struct Journal {
    /// Makes the states of the second kind travel in two chunks.
    padding: String,
    log: Vec<String>,
}

#[derive(Serialize, Deserialize)]
enum Message {
    Append { word: String, is_refused: bool },
    Read,
}

impl Actor for Journal {
    type Message = Message;
    type Reply = String;
    type Error = String;
    type State = Self;
}

impl Journal {
    async fn run(
        label: String,
        kind: &str,
        mut context: Context<Self>,
        start: Start<Self>,
    ) -> Result<Self, String> {
        let padding = ".".repeat(if kind == KINDS[1] { PADDING_BYTES } else { 0 });
        let (start, mut log) = match start {
            Start::Fresh => ("fresh", Vec::new()),
            Start::Moved(state) if state.padding == padding => ("moved", state.log),
            Start::Moved(state) => ("damaged", state.log),
            Start::Lost => ("lost", Vec::new()),
            Start::Partial(state) => ("partial", state.log),
        };
        log.push(format!("@{start}:{label}:{}", context.token()));
        loop {
            match context.next().await {
                Event::Message(Message::Append { word, is_refused }, reply) => {
                    log.push(word.clone());
                    reply.send(if is_refused { Err(word) } else { Ok(word) });
                }
                Event::Message(Message::Read, reply) => reply.send(Ok(log.join(" "))),
                Event::Stop(StopReason::Idle) => {}
                Event::Stop(_) => return Ok(Self { padding, log }),
            }
        }
    }
}

struct Caller {
    label: String,
    muster: Muster,
    /// Every message of the rounds below this number has been taken.
    rounds: AtomicU64,
    stop: AtomicBool,
}

impl Caller {
    fn actor(&self, kind: &str, key: u64) -> ActorRef<Journal> {
        self.muster.actor(kind, key_of(key)).timeout(WATCHDOG)
    }

    async fn run(self: Arc<Self>) {
        while !self.stop.load(SeqCst) {
            let round = self.rounds.load(SeqCst);
            tokio::join!(self.send_round(KINDS[0], round), self.send_round(KINDS[1], round));
            self.rounds.fetch_add(1, SeqCst);
            sleep(2 * PACE).await;
        }
    }

    /// A planned change fails no message, so there is no second attempt.
    async fn send_round(&self, kind: &str, round: u64) {
        let actor = self.actor(kind, round % KEYS);
        let append = |word: &str, is_refused| Message::Append { word: word.into(), is_refused };
        let [sent, called, refused] = words(&self.label, round);
        let delivery = actor.send(append(&sent, false)).await.unwrap();
        assert_eq!(actor.call(append(&called, false)).await, Ok(called));
        assert_eq!(actor.call(append(&refused, true)).await, Err(ActorError::Replied(refused)));
        delivery.await.unwrap();
    }
}

struct Actors {
    caller: Arc<Caller>,
    task: JoinSet<()>,
    serving: BTreeMap<&'static str, Serving>,
}

/// Runs the node. `later` answers the commands of the other parts.
pub(crate) fn run(mut later: impl AsyncFnMut(&Node, &[&str]) -> Option<String>) {
    let mut actors = None;
    additions::run(async |node, command| {
        if command == ["actors-open"] {
            actors = Some(Actors::open(node));
            return Some("done".into());
        }
        if let Some(answer) = later(node, command).await {
            return Some(answer);
        }
        actors.as_mut()?.obey(command).await
    });
}

impl Actors {
    fn open(node: &Node) -> Self {
        let mut serving = BTreeMap::new();
        for kind in KINDS {
            let label = node.label.clone();
            let journal = move |context, start| Journal::run(label.clone(), kind, context, start);
            serving.insert(kind, node.muster.serve_actors(tolerant_config(kind), journal).unwrap());
        }
        let caller = Caller {
            label: node.label.clone(),
            muster: node.muster.clone(),
            rounds: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        };
        Self { caller: Arc::new(caller), task: JoinSet::new(), serving }
    }

    async fn obey(&mut self, command: &[&str]) -> Option<String> {
        // Fails with the task, instead of leaving that to the test's watchdog.
        if let Some(ended) = self.task.try_join_next() {
            ended.unwrap();
        }
        match *command {
            ["actors-rounds"] => return Some(self.caller.rounds.load(SeqCst).to_string()),
            ["actors-log", kind, key] => {
                let actor = self.caller.actor(kind, key.parse().unwrap());
                return Some(actor.call(Message::Read).await.unwrap());
            }
            ["actors-resign", kind] => drop(self.serving.remove(kind).unwrap()),
            ["actors-begin"] => drop(self.task.spawn(self.caller.clone().run())),
            ["actors-end"] => {
                self.caller.stop.store(true, SeqCst);
                std::mem::take(&mut self.task).join_all().await;
            }
            _ => return None,
        }
        Some("done".into())
    }
}
