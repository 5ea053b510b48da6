//! The part of the upgrade test's node that uses owners, requests, broadcasts to several groups and removed history
//! messages.
//!
//! From `traffic-begin` on, each [`Subject`] runs rounds in a task of its own, so that one that waits for a hand-over
//! does not pause the others. A round's payloads begin with `label/round`. A failed call or a wrong reply ends the
//! process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test process")]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};

use muster_router::history::{
    History, HistoryError, HistoryEvent, HistoryMessage, HistorySubscription, Position, Start,
};
use muster_router::owners::Serving;
use muster_router::requests::{Handler, Request};
use muster_router::{BroadcastOptions, Membership, Message, Muster, Received};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::node::{Node, PACE, WATCHDOG};
use super::owners::{self, PARTITIONS, SERVICES};
use super::services::{self, ROOMS};

/// Each node has a member in each of these groups, and an inbox in both.
pub(crate) const LISTED_GROUPS: [&str; 2] = ["left", "right"];
const HANDLER: &str = "describe";

#[derive(Clone, Copy, Debug)]
pub(crate) enum Subject {
    /// A round calls one partition of each service.
    Owners,
    /// A round sends a request to each process, and one to a group.
    Requests,
    /// A round broadcasts to the [`LISTED_GROUPS`] and to a group without members.
    GroupLists,
    /// A round publishes two messages, and removes the one that ends with `/removed`.
    Removals,
}

impl Subject {
    /// Returns the number of partitions or groups, which successive rounds use in turn.
    pub(crate) fn turns(self) -> u64 {
        match self {
            Self::Owners => PARTITIONS,
            Self::Requests | Self::Removals => ROOMS,
            Self::GroupLists => 1,
        }
    }
}

pub(crate) const SUBJECTS: [Subject; 4] =
    [Subject::Owners, Subject::Requests, Subject::GroupLists, Subject::Removals];

/// The state that the rounds, the handler and the members share.
struct Traffic {
    label: String,
    muster: Muster,
    history: History,
    /// By subject. Every operation of the rounds below this number is acknowledged.
    rounds: [AtomicU64; SUBJECTS.len()],
    stop: AtomicBool,
    /// The labels of the processes that must answer requests. The test removes a process before its shutdown.
    responders: Mutex<BTreeSet<String>>,
    /// Each request that has run here, and each delivery as `payload/member`.
    received: Mutex<Vec<String>>,
}

struct Additions {
    traffic: Arc<Traffic>,
    tasks: JoinSet<()>,
    serving: BTreeMap<&'static str, Serving>,
    _handler: Handler,
    _members: Vec<Membership>,
    /// Never read. They make this node buffer each history group's messages, which a removal must drop.
    _subscriptions: Vec<HistorySubscription>,
}

/// Runs the node. `later` answers the commands of the other parts.
pub(crate) fn run(mut later: impl AsyncFnMut(&Node, &[&str]) -> Option<String>) {
    let mut additions = None;
    services::run(async |node, command| {
        if command == ["traffic-open"] {
            additions = Some(Additions::open(node).await);
            return Some("done".into());
        }
        if let Some(answer) = later(node, command).await {
            return Some(answer);
        }
        additions.as_mut()?.obey(command).await
    });
}

impl Additions {
    async fn open(node: &Node) -> Self {
        let muster = &node.muster;
        let traffic = Arc::new(Traffic {
            label: node.label.clone(),
            muster: muster.clone(),
            history: services::open_history(muster).await,
            rounds: Default::default(),
            stop: AtomicBool::new(false),
            responders: Mutex::default(),
            received: Mutex::default(),
        });
        let mut serving = BTreeMap::new();
        for service in SERVICES {
            if service.contains(muster.node().as_str()) {
                serving.insert(service, owners::serve(muster, &node.label, service));
            }
        }
        let responder = traffic.clone();
        let handler = muster.serve(HANDLER, move |request| std::future::ready(responder.answer(&request)));
        let mut subscriptions = Vec::new();
        for room in 0..ROOMS {
            subscriptions.push(traffic.subscribe(room).await);
        }
        Self {
            _members: traffic.join_groups().await,
            traffic,
            tasks: JoinSet::new(),
            serving,
            _handler: handler.unwrap(),
            _subscriptions: subscriptions,
        }
    }

    async fn obey(&mut self, command: &[&str]) -> Option<String> {
        // Fails with the task, instead of leaving that to the test's watchdog.
        if let Some(ended) = self.tasks.try_join_next() {
            ended.unwrap();
        }
        let traffic = &self.traffic;
        match *command {
            ["traffic-rounds"] => {
                return Some(traffic.rounds.each_ref().map(|count| count.load(SeqCst).to_string()).join(" "));
            }
            ["traffic-received"] => return Some(traffic.received.lock().unwrap().join(" ")),
            ["owner-log", service, partition] => {
                return Some(owners::read(&traffic.muster, service, partition.parse().unwrap()).await);
            }
            ["history-publish", room, payload] => {
                return Some(traffic.publish(room.parse().unwrap(), payload).await.to_string());
            }
            ["history-read", room] => return Some(traffic.read(room.parse().unwrap()).await),
            ["history-replay", room, last] => return Some(traffic.replay(room.parse().unwrap(), last).await),
            ["history-remove", room, position] => {
                traffic.remove(room.parse().unwrap(), position.parse().unwrap()).await;
            }
            ["owner-resign", service] => drop(self.serving.remove(service).unwrap()),
            ["responders", ref labels @ ..] => {
                *traffic.responders.lock().unwrap() = labels.iter().map(|label| (*label).into()).collect();
            }
            ["traffic-begin"] => {
                for subject in SUBJECTS {
                    self.tasks.spawn(traffic.clone().run(subject));
                }
            }
            ["traffic-end"] => {
                traffic.stop.store(true, SeqCst);
                std::mem::take(&mut self.tasks).join_all().await;
            }
            _ => return None,
        }
        Some("done".into())
    }
}

impl Traffic {
    async fn run(self: Arc<Self>, subject: Subject) {
        let rounds = &self.rounds[subject as usize];
        while !self.stop.load(SeqCst) {
            let round = rounds.load(SeqCst);
            let payload = format!("{}/{round}", self.label);
            let turn = round % subject.turns();
            match subject {
                Subject::Owners => self.call_owners(turn, &payload).await,
                Subject::Requests => self.send_requests(turn, &payload).await,
                Subject::GroupLists => self.broadcast(payload).await,
                Subject::Removals => self.publish_and_remove(turn, &payload).await,
            }
            rounds.fetch_add(1, SeqCst);
            sleep(2 * PACE).await;
        }
    }

    async fn call_owners(&self, partition: u64, payload: &str) {
        let [first, second, third] =
            SERVICES.map(|service| owners::append(&self.muster, service, partition, payload));
        tokio::join!(first, second, third);
    }

    async fn join_groups(self: &Arc<Self>) -> Vec<Membership> {
        let mut members = Vec::new();
        for turn in 0..ROOMS {
            members.push(self.muster.join_fn(request_group(turn), |_: &Message| ()).await.unwrap());
        }
        for group in LISTED_GROUPS {
            let traffic = self.clone();
            let record = move |message: &Message| traffic.record(message, group);
            members.push(self.muster.join_fn(group, record).await.unwrap());
        }
        let mut inbox = self.muster.inbox();
        inbox.join_all(LISTED_GROUPS).await.unwrap();
        let traffic = self.clone();
        tokio::spawn(async move {
            // After a gap, every later message counts as missed.
            while let Some(Received::Message(message)) = inbox.recv().await {
                traffic.record(&message, "inbox");
            }
        });
        members
    }
}

// Requests.
impl Traffic {
    fn answer(&self, request: &Request) -> String {
        let payload = str::from_utf8(&request.payload).unwrap();
        self.received.lock().unwrap().push(payload.into());
        format!(
            "{} {} {:?} {payload}",
            self.label,
            request.from,
            request.group.as_ref().map(ToString::to_string)
        )
    }

    async fn send_requests(&self, turn: u64, payload: &str) {
        let responders = self.responders.lock().unwrap().clone();
        let group = request_group(turn);
        let group_payload = format!("{payload}/group");
        let all = self.muster.request_group(&group, HANDLER, group_payload.clone(), WATCHDOG).await.unwrap();
        let me = self.muster.node();
        for label in responders {
            let name = label.split_once('-').unwrap().0;
            let reply = self.muster.request(name, HANDLER, payload.to_owned(), WATCHDOG).await;
            if !self.responders.lock().unwrap().contains(&label) {
                // It may have shut down during this round.
                continue;
            }
            assert_eq!(reply.unwrap(), format!("{label} {me} None {payload}"), "the reply to a request");
            let expected = format!("{label} {me} Some({group:?}) {group_payload}");
            assert_eq!(
                all.replies.get(name),
                Some(&expected.into()),
                "a reply to a group's request: {all:?}"
            );
        }
    }
}

fn request_group(turn: u64) -> String {
    format!("asked{turn}")
}

// Broadcasts to several groups.
impl Traffic {
    async fn broadcast(&self, payload: String) {
        let groups = ["empty"].into_iter().chain(LISTED_GROUPS);
        let options = options_for(&payload);
        self.muster.broadcast_to_groups(groups, payload, options).await.unwrap();
    }

    /// A message with the wrong headers counts as missed.
    fn record(&self, message: &Message, member: &str) {
        let payload = str::from_utf8(message.payload()).unwrap();
        if message.headers() == options_for(payload).headers {
            self.received.lock().unwrap().push(format!("{payload}/{member}"));
        }
    }
}

/// The list of groups travels among the headers, and must neither replace this one nor be delivered.
fn options_for(payload: &str) -> BroadcastOptions {
    BroadcastOptions::default().headers([("trace", payload.to_owned())])
}

// Removed history messages.
impl Traffic {
    async fn publish_and_remove(&self, room: u64, payload: &str) {
        let removed = format!("{payload}/removed");
        let (position, _) = tokio::join!(self.publish(room, &removed), self.publish(room, payload));
        self.remove(room, position).await;
    }

    async fn publish(&self, room: u64, payload: &str) -> Position {
        retried(|| self.history.publish_once(history_group(room), payload, payload.to_owned())).await
    }

    async fn remove(&self, room: u64, position: Position) {
        let found = retried(|| self.history.remove(history_group(room), position)).await;
        assert!(found, "room {room} has no message at {position}");
    }

    async fn subscribe(&self, room: u64) -> HistorySubscription {
        retried(|| self.history.subscribe(history_group(room), Start::Last(usize::MAX))).await
    }

    /// Lists the payloads that the room's primary stores.
    async fn read(&self, room: u64) -> String {
        let page =
            retried(|| self.history.read(history_group(room), Start::Last(usize::MAX), usize::MAX)).await;
        assert!(page.reset.is_none(), "a read of room {room} was reset: {:?}", page.reset);
        page.messages.iter().map(payload_of).collect::<Vec<_>>().join(" ")
    }

    /// Lists the payloads that a new subscriber receives from this node's buffer, up to the payload `last`.
    async fn replay(&self, room: u64, last: &str) -> String {
        let mut subscription = self.subscribe(room).await;
        let mut payloads = Vec::new();
        while payloads.last().is_none_or(|payload| payload != last) {
            match subscription.recv().await.unwrap() {
                HistoryEvent::Message(message) => payloads.push(payload_of(&message).to_owned()),
                HistoryEvent::Reset(reset) => panic!("a subscriber of room {room} was reset: {reset:?}"),
            }
        }
        payloads.join(" ")
    }
}

fn history_group(room: u64) -> String {
    format!("edited{room}")
}

fn payload_of(message: &HistoryMessage) -> &str {
    str::from_utf8(message.payload()).unwrap()
}

/// Repeats a history call while it fails with a retryable error, as an application would during a hand-over.
async fn retried<T, F: Future<Output = Result<T, HistoryError>>>(call: impl Fn() -> F) -> T {
    loop {
        match call().await {
            Ok(value) => return value,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        sleep(PACE).await;
    }
}
