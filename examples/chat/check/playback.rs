//! `--replay FILE`: plays a trace on the running chat at a chosen speed, to be watched on the page.
//!
//! One gateway per node multiplexes its users over one websocket, using the text protocol. If the node stops,
//! the gateway connects to another node, rejoins its rooms and resends the unacknowledged messages.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::Message as Frame;

use super::client::{self, Sink, Stream};
use super::trace::{self, Kind, node_of};
use crate::server::cluster::Cluster;
use crate::server::wire::Command;
use crate::server::{Failure, spawn};

/// A trace event for a gateway to perform.
enum Action {
    Join { user: Arc<str>, room: Arc<str> },
    Leave { user: Arc<str>, room: Arc<str> },
    Say { user: Arc<str>, room: Arc<str>, text: String },
}

/// Plays the trace at `speed` minutes per second, and returns after queueing its last event.
pub(crate) async fn run(cluster: &Arc<Cluster>, file: &Path, speed: f64) -> Result<(), Failure> {
    let rooms = trace::load(file)?;
    let addresses: Vec<_> = cluster.addresses().into_iter().map(|(_, address)| address).collect();
    let gateways: Vec<_> = (0..addresses.len()).map(|node| Gateway::start(node, addresses.clone())).collect();
    let mut busiest: Vec<_> = rooms.iter().map(|room| (room.steps.len(), &room.name)).collect();
    busiest.sort_unstable_by(|a, b| b.cmp(a));
    let names: Vec<_> = busiest.iter().take(5).map(|(_, name)| name.as_str()).collect();
    println!(
        "Replaying {} rooms at {speed} minutes per second. Busiest rooms: {}.",
        rooms.len(),
        names.join(", ")
    );

    // Merge the rooms by minute. The sort is stable, so each room keeps its order.
    let mut steps = Vec::new();
    for room in &rooms {
        let name: Arc<str> = room.name.as_str().into();
        steps.extend(room.steps.iter().map(|step| (step, name.clone(), room)));
    }
    steps.sort_by_key(|(step, ..)| step.minute);
    let began = Instant::now();
    for (count, (step, room, trace_room)) in steps.into_iter().enumerate() {
        let due = began + Duration::from_secs_f64(f64::from(step.minute) / speed);
        tokio::time::sleep_until(due).await;
        if count % 200 == 0 {
            // A minute can contain thousands of joins. Pause so that the nodes keep up.
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let user: Arc<str> = trace_room.users[step.user].as_str().into();
        let node = node_of(&user, gateways.len());
        let action = match step.kind {
            Kind::Join => Action::Join { user, room },
            Kind::Leave => Action::Leave { user, room },
            Kind::Say => Action::Say { user, room, text: filler_text(count, step.bytes) },
        };
        gateways[node].send(action).map_err(|_| "a gateway stopped unexpectedly")?;
    }
    Ok(())
}

/// Generates filler text of at least `bytes` bytes, because the trace records only message sizes.
fn filler_text(seed: usize, bytes: usize) -> String {
    const WORDS: [&str; 16] = [
        "has", "anyone", "tried", "the", "new", "kernel", "with", "this", "driver", "it", "works", "here",
        "after", "a", "clean", "install",
    ];
    let mut random_below = super::seeded(seed as u64);
    let mut text = String::new();
    while text.len() < bytes.max(1) {
        if !text.is_empty() {
            text.push(' ');
        }
        text.push_str(WORDS[random_below(WORDS.len())]);
    }
    text
}

/// A client that carries the actions of many users over one websocket.
struct Gateway {
    /// The node to which it connects first.
    home: usize,
    addresses: Vec<SocketAddr>,
    /// The (user, room) pairs to rejoin after a reconnect.
    memberships: HashSet<(Arc<str>, Arc<str>)>,
    /// Encoded `Say` commands without a receipt, by request id (`re`).
    unacknowledged: BTreeMap<u64, String>,
    next: u64,
}

#[derive(Deserialize)]
struct Response<'a> {
    is: &'a str,
    re: Option<u64>,
}

impl Gateway {
    fn start(home: usize, addresses: Vec<SocketAddr>) -> mpsc::UnboundedSender<Action> {
        let (sender, actions) = mpsc::unbounded_channel();
        let gateway =
            Self { home, addresses, memberships: HashSet::new(), unacknowledged: BTreeMap::new(), next: 1 };
        spawn(gateway.run(actions));
        sender
    }

    async fn run(mut self, mut actions: mpsc::UnboundedReceiver<Action>) {
        let mut at = self.home;
        loop {
            match client::connect(self.addresses[at]).await {
                Ok((sink, stream)) => {
                    // However the connection ends, the next one restores the memberships and resends.
                    let _ended = self.serve(sink, stream, &mut actions).await;
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
            }
            at = (at + 1) % self.addresses.len();
        }
    }

    /// Rejoins the rooms and resends the unacknowledged messages on a new connection, and then performs `actions`.
    /// Returns when the connection has ended or the node is about to stop.
    async fn serve(
        &mut self,
        mut sink: Sink,
        mut stream: Stream,
        actions: &mut mpsc::UnboundedReceiver<Action>,
    ) -> Result<(), Failure> {
        for (user, room) in self.memberships.clone() {
            let command = self.join(user, room);
            self.send(&mut sink, &command).await?;
        }
        for text in self.unacknowledged.values() {
            client::send(&mut sink, text.clone()).await?;
        }
        loop {
            tokio::select! {
                frame = stream.next() => match frame {
                    Some(Ok(Frame::Text(text))) => {
                        if self.handle_frame(&text) {
                            return client::send(&mut sink, Frame::Close(None)).await;
                        }
                    }
                    Some(Ok(Frame::Close(_)) | Err(_)) | None => return Ok(()),
                    Some(Ok(_)) => {}
                },
                // After the trace ends, its users stay in their rooms.
                Some(action) = actions.recv() => self.perform(&mut sink, action).await?,
            }
        }
    }

    async fn perform(&mut self, sink: &mut Sink, action: Action) -> Result<(), Failure> {
        let command = match action {
            Action::Join { user, room } => {
                self.memberships.insert((user.clone(), room.clone()));
                self.join(user, room)
            }
            Action::Leave { user, room } => {
                self.memberships.remove(&(user.clone(), room.clone()));
                Command::Leave { re: self.next_request_id(), user, room }
            }
            Action::Say { user, room, text } => {
                let re = self.next_request_id();
                let id = format!("{}-{re}", self.home).into();
                let command = Command::Say { re, name: user.clone(), user, room, id, text };
                self.unacknowledged.insert(re, serde_json::to_string(&command)?);
                command
            }
        };
        self.send(sink, &command).await
    }

    async fn send(&self, sink: &mut Sink, command: &Command) -> Result<(), Failure> {
        client::send(sink, serde_json::to_string(command)?).await
    }

    fn join(&mut self, user: Arc<str>, room: Arc<str>) -> Command {
        Command::Join {
            re: self.next_request_id(),
            name: user.clone(),
            user,
            room,
            quiet: false,
            after: None,
        }
    }

    fn next_request_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Processes the receipts in a frame. Returns `true` if the node announced that it is stopping.
    fn handle_frame(&mut self, text: &str) -> bool {
        let Ok(responses) = serde_json::from_slice::<Vec<Response<'_>>>(text.as_bytes()) else {
            return false;
        };
        for response in &responses {
            if response.is == "sent"
                && let Some(re) = response.re
            {
                self.unacknowledged.remove(&re);
            }
        }
        responses.iter().any(|response| response.is == "going")
    }
}
