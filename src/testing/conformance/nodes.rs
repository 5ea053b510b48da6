//! The nodes of one rule: their start and shutdown, and the invariants of each pair.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use tokio::time::timeout;

use super::recorder::{Ended, Sending};
use super::{Harness, Recorder, Seen, Unsupported, Verdict};
use crate::runtime::sync::Mutex;
use crate::transport::{Frame, Inbound, Lane, Receiver, SendError, Terms, Transport};
use crate::types::Peer;

/// The terms with which the rules start their transports.
pub(super) fn terms() -> Terms {
    Terms { scope: "conformance".to_owned(), vnodes: 64, protocol: 1 }
}

/// One incarnation of a node.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) transport: Arc<dyn Transport>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) me: Peer,
}

impl Node {
    /// Sends without waiting. A report from inside the send is recorded as a violation.
    pub(super) fn try_send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let _sending = Sending::here();
        self.transport.try_send(to, frame)
    }

    /// Sends, waiting for capacity. A report from inside the send, or a timeout, is recorded as a violation.
    pub(super) async fn send(&self, to: &Peer, frame: Frame) -> Result<(), SendError> {
        let mut sent = pin!(self.transport.send(to, frame));
        let limit = self.recorder.timeout;
        let sent = poll_fn(|context| {
            let _sending = Sending::here();
            sent.as_mut().poll(context)
        });
        match timeout(limit, sent).await {
            Ok(result) => result,
            Err(_) => {
                let mut log = self.recorder.log.lock();
                log.violation(format!("a send of {} to {to} waited longer than {limit:?}", self.me));
                Err(SendError::NoLink(Frame::new(Lane::Control, Bytes::new(), Bytes::new())))
            }
        }
    }

    /// Sends to a peer that is up, so any error is a violation.
    pub(super) async fn must_send(&self, to: &Peer, frame: Frame) -> Verdict {
        self.send(to, frame)
            .await
            .map_err(|error| format!("{}: a send to {to}, which is up, failed with {error:?}", self.me))
    }

    pub(super) async fn shutdown(&self) -> Verdict {
        timeout(self.recorder.timeout, self.transport.shutdown())
            .await
            .map_err(|_| format!("{}: shutdown did not return", self.me))?;
        self.recorder.end(Ended::Shutdown);
        Ok(())
    }
}

/// The nodes that one rule has started, which [`Nodes::finish`] shuts down and checks.
pub(super) struct Nodes<'h> {
    harness: &'h dyn Harness,
    pub(super) clock: Arc<AtomicU64>,
    started: Mutex<Vec<Node>>,
}

impl<'h> Nodes<'h> {
    pub(super) fn new(harness: &'h dyn Harness) -> Self {
        Self { harness, clock: Arc::new(AtomicU64::new(1)), started: Mutex::default() }
    }

    pub(super) async fn start(&self, name: &str) -> Result<Node, String> {
        let transport = self.harness.transport(name).await;
        self.start_on(transport, terms()).await
    }

    pub(super) async fn start_on(&self, transport: Arc<dyn Transport>, terms: Terms) -> Result<Node, String> {
        let recorder = Recorder::new(self.clock.clone(), self.harness.patience());
        let receiver: Arc<dyn Receiver> = recorder.clone();
        let inbound = Inbound::new(Arc::downgrade(&receiver), terms);
        let me = timeout(self.harness.patience(), transport.start(inbound))
            .await
            .map_err(|_| format!("the start of {} did not return", transport.node()))?
            .map_err(|error| format!("{} did not start: {error}", transport.node()))?;
        let _ = recorder.me.set(me.clone());
        if me.node != *transport.node() {
            return Err(format!("{} started as {me}", transport.node()));
        }
        let node = Node { transport, recorder, me };
        self.started.lock().push(node.clone());
        Ok(node)
    }

    /// Starts the nodes `a` and `b`, and waits until each sees the other up.
    pub(super) async fn pair(&self) -> Result<(Node, Node), String> {
        let a = self.start("a").await?;
        let b = self.start("b").await?;
        linked(&a, &b).await?;
        Ok((a, b))
    }

    pub(super) async fn crash(&self, node: &Node) -> Result<(), Unsupported> {
        self.harness.crash(node.me.node.as_str()).await?;
        node.recorder.end(Ended::Crash);
        Ok(())
    }

    /// Shuts all nodes down, then checks the invariants of each node and of each pair.
    pub(super) async fn finish(self) -> Verdict {
        let nodes = std::mem::take(&mut *self.started.lock());
        for node in &nodes {
            if node.recorder.with(|log| log.ended.is_none()) {
                node.shutdown().await?;
            }
        }
        for node in &nodes {
            node.recorder.check()?;
        }
        check_pairs(&nodes)
    }
}

/// The reports at one end of a link about the other. Times are from the shared clock, and 0 means never.
#[derive(Clone, Copy, Default)]
struct End {
    up: bool,
    last_up: u64,
    last_down: u64,
}

/// Checks that both ends are up before either receives a frame, and that neither is up again before both were
/// down.
fn check_pairs(nodes: &[Node]) -> Verdict {
    let mut events: Vec<(u64, Peer, Seen)> = Vec::new();
    let mut started = BTreeSet::new();
    for node in nodes {
        started.insert(node.me.clone());
        let seen = node.recorder.with(|log| log.events.clone());
        events.extend(seen.into_iter().map(|(stamp, seen)| (stamp, node.me.clone(), seen)));
    }
    events.sort_by_key(|(stamp, ..)| *stamp);
    let mut ends: BTreeMap<(Peer, Peer), End> = BTreeMap::new();
    for (stamp, me, seen) in events {
        match seen {
            Seen::Up(peer) => {
                let theirs = ends.get(&(peer.clone(), me.clone())).copied().unwrap_or_default();
                let mine = ends.entry((me.clone(), peer.clone())).or_default();
                if mine.last_down > 0 && theirs.up && theirs.last_up < mine.last_down {
                    return Err(format!(
                        "{me} reported {peer} down and up again, and {peer} never saw {me} down"
                    ));
                }
                mine.up = true;
                mine.last_up = stamp;
            }
            Seen::Down(peer) => {
                let mine = ends.entry((me, peer)).or_default();
                mine.up = false;
                mine.last_down = stamp;
            }
            Seen::Frame(peer, _) if started.contains(&peer) => {
                let mine = ends.get(&(me.clone(), peer.clone())).copied().unwrap_or_default();
                let theirs = ends.get(&(peer.clone(), me.clone())).copied().unwrap_or_default();
                if theirs.last_up == 0 || theirs.last_up < mine.last_down {
                    return Err(format!("{me} got a frame of {peer} before {peer} had reported {me} up"));
                }
            }
            Seen::Frame(..) | Seen::Suspect(_) | Seen::Resumed(_) | Seen::Settled => {}
        }
    }
    Ok(())
}

/// Waits until each of the two nodes has reported the other up.
pub(super) async fn linked(a: &Node, b: &Node) -> Verdict {
    a.recorder.until(&format!("{} up", b.me), |log| log.is_up(&b.me)).await?;
    b.recorder.until(&format!("{} up", a.me), |log| log.is_up(&a.me)).await
}
