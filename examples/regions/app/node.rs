//! A node's three roles in cross-region broadcasts: origin, gateway and remote router.
//!
//! ```text
//!   origin ──GATE──▶ gateway ──Wide──▶ router in the other region ──DOOR──▶ nodes with members ──▶ members
//!     ▲                 │  ▲               │ if targets(group, tag) returns Flood: to every node
//!     └──────BACK───────┘  └─── response ──┘
//! ```
//!
//! Forwarding is at least once: the origin retransmits until the other region acknowledges, so the crash of a
//! gateway or router loses nothing. Each receiving node deduplicates before it delivers to its members.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::{Group, Membership, Message, Muster, NodeId, Ring, RingConfig, View, ViewHash};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::hop::{Hop, Seen, WINDOW};
use super::wide::{Answer, Question, Wide};
use super::{Broken, Failure};

/// Carries hops from an origin to its gateway. Every node joins this group and the next two.
const GATE: &str = "\0gate";
/// Carries acknowledgements from a gateway to the origin.
const BACK: &str = "\0back";
/// Carries hops from the remote router to the nodes of its region.
const DOOR: &str = "\0door";
/// The node that the ring assigns to this key is the gateway, so no election is needed.
const GATEWAY: &str = "\0gateway";

/// Number of that key's ring owners through which an origin rotates its retries.
const GATEWAYS: usize = 3;

/// Retransmission timeout of an unacknowledged hop.
const AGAIN: Duration = Duration::from_millis(300);
/// Capacity of a gateway's queue. Further hops are dropped, and their origins retransmit them.
const AT_THE_GATE: usize = 4096;
/// Maximum number of hops that a node processes concurrently, separately as gateway and as remote router.
const IN_HAND: usize = 256;
/// Timeout for processing one hop. The origin has retransmitted it by then.
const PATIENCE: Duration = Duration::from_secs(5);

/// A gateway's cached view of the other region.
struct Remote {
    view: View,
    ring: Ring,
    hash: ViewHash,
}

impl Remote {
    /// Derives the ring and view hash. The other region must use the default [`RingConfig`].
    fn of(view: View) -> Self {
        let config = RingConfig::default();
        Self { ring: Ring::of(view.ring_nodes(), config), hash: ViewHash::of(&view, &config), view }
    }
}

/// The origin's last sequence number, and its broadcasts that the other region has not acknowledged.
#[derive(Default)]
struct Open {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<()>>,
}

/// Counters of cross-region traffic.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) targeted: AtomicU64,
    pub(crate) flooded: AtomicU64,
    pub(crate) again: AtomicU64,
    pub(crate) copies: AtomicU64,
}

pub(crate) struct Node {
    pub(crate) muster: Muster,
    wide: Wide,
    /// Nodes of the other region to try while its view is unknown, or if no node of that view responds.
    seeds: Vec<NodeId>,
    remote: Mutex<Arc<Remote>>,
    open: Mutex<Open>,
    /// Notified when a sequence number is released, which may advance the send window.
    settled: Notify,
    seen: Mutex<Seen>,
    gate: mpsc::Sender<Hop>,
    tasks: Mutex<JoinSet<()>>,
    memberships: Mutex<Vec<Membership>>,
    counts: Arc<Counts>,
    broken: Broken,
}

// Lifecycle.
impl Node {
    /// Joins the internal groups, and starts forwarding once `muster` is ready. A node that served earlier
    /// could acknowledge for the whole region while it knows only itself.
    pub(crate) async fn start(
        muster: Muster,
        wide: Wide,
        seeds: Vec<NodeId>,
        counts: Arc<Counts>,
        broken: Broken,
    ) -> Result<Arc<Self>, Failure> {
        let (gate, hops) = mpsc::channel(AT_THE_GATE);
        let node = Arc::new(Self {
            muster,
            wide,
            seeds,
            remote: Mutex::new(Arc::new(Remote::of(View::new([])))),
            open: Mutex::default(),
            settled: Notify::new(),
            seen: Mutex::new(Seen::new(broken)),
            gate,
            tasks: Mutex::default(),
            memberships: Mutex::default(),
            counts,
            broken,
        });
        node.hear(GATE, |node, hop| drop(node.gate.try_send(hop))).await?;
        node.hear(DOOR, |node, hop| node.deliver(hop)).await?;
        node.hear(BACK, |node, hop| node.answered(&hop)).await?;
        node.muster.until_ready(Duration::from_secs(30)).await?;
        let questions = node.wide.open(node.muster.node());
        node.spawn(node.clone().serve(questions));
        node.spawn(node.clone().guard(hops));
        Ok(node)
    }

    /// Stops forwarding. The origins retransmit the hops that this node was processing.
    pub(crate) async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
        self.memberships.lock().clear();
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Joins an internal group, and calls `act` for each hop that it receives.
    async fn hear(self: &Arc<Self>, group: &str, act: fn(&Self, Hop)) -> Result<(), Failure> {
        let node: Weak<Self> = Arc::downgrade(self);
        let hear = move |message: &Message| {
            if let (Some(node), Some(hop)) = (node.upgrade(), Hop::decode(message.payload())) {
                act(&node, hop);
            }
        };
        let membership = self.muster.join_fn(group, hear).await?;
        self.memberships.lock().push(membership);
        Ok(())
    }
}

/// Releases a sequence number on drop, so that a cancelled broadcast does not block the send window.
struct Ticket<'a>(&'a Node, u64);

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.0.open.lock().waiting.remove(&self.1);
        self.0.settled.notify_waiters();
    }
}

// The origin.
impl Node {
    /// Broadcasts to the members of `group` in both regions, and waits for both to acknowledge. It waits
    /// indefinitely while the other region is unreachable, so callers may want a timeout.
    ///
    /// # Errors
    /// Fails if the broadcast in the local region fails.
    ///
    /// # Cancel safety
    /// If cancelled, the broadcast may reach only one region.
    pub(crate) async fn broadcast(&self, group: &str, payload: Bytes) -> Result<(), Failure> {
        let here = self.muster.broadcast(group.to_owned(), payload.clone());
        let (here, ()) = tokio::join!(here, self.abroad(group, payload));
        here.map(drop).map_err(Failure::from)
    }

    async fn abroad(&self, group: &str, payload: Bytes) {
        let (number, oldest, mut answered) = self.number().await;
        let _ticket = Ticket(self, number);
        let group = Bytes::copy_from_slice(group.as_bytes());
        let hop = Hop { origin: self.muster.peer().clone(), number, oldest, group, payload };
        for attempt in 0.. {
            let handed_over = async {
                self.hand_over(&hop, attempt).await;
                std::future::pending::<()>().await;
            };
            tokio::select! {
                _ = &mut answered => return,
                _ = timeout(AGAIN, handed_over) => {}
            }
            self.counts.again.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Allocates the next sequence number, waiting while the send window is full. Returns it with the low
    /// watermark and a receiver for the acknowledgement.
    async fn number(&self) -> (u64, u64, oneshot::Receiver<()>) {
        loop {
            let settled = self.settled.notified();
            {
                let mut open = self.open.lock();
                let oldest = open.waiting.keys().next().copied().unwrap_or(open.last + 1);
                if open.last + 1 < oldest + WINDOW {
                    open.last += 1;
                    let (answer, answered) = oneshot::channel();
                    let number = open.last;
                    open.waiting.insert(number, answer);
                    return (number, oldest, answered);
                }
            }
            settled.await;
        }
    }

    /// Sends a hop to the current gateway, or to its ring successors on later attempts. Errors are ignored,
    /// because the retransmission timeout detects all failures.
    async fn hand_over(&self, hop: &Hop, attempt: usize) {
        let ring = self.muster.ring();
        let gateways = ring.owners(GATEWAY, GATEWAYS);
        match gateways.get(attempt % gateways.len().max(1)) {
            Some(gateway) if *gateway != self.muster.node() => {
                let _ = self.muster.send_to_node(gateway.as_str(), GATE, hop.encode()).await;
            }
            _ => drop(self.gate.try_send(hop.clone())),
        }
    }

    fn answered(&self, hop: &Hop) {
        // Ignore acknowledgements for an earlier incarnation, which had its own sequence numbers.
        if hop.origin == *self.muster.peer() {
            let answer = self.open.lock().waiting.remove(&hop.number);
            answer.map(|answer| answer.send(()));
            self.settled.notify_waiters();
        }
    }
}

// The gateway.
impl Node {
    async fn guard(self: Arc<Self>, mut hops: mpsc::Receiver<Hop>) {
        let hands = Arc::new(Semaphore::new(IN_HAND));
        while let Some(hop) = hops.recv().await {
            let Ok(hand) = Arc::clone(&hands).acquire_owned().await else { return };
            let node = Arc::clone(&self);
            self.spawn(async move {
                let _ = timeout(PATIENCE, node.forward(&hop)).await;
                drop(hand);
            });
        }
    }

    /// Sends a hop to the group's router in the cached remote view, falling back to the other known remote
    /// nodes, and relays the acknowledgement. If no node responds, the origin times out and retransmits.
    async fn forward(&self, hop: &Hop) {
        let remote = self.remote.lock().clone();
        let router = remote.ring.router_for(&hop.group);
        let mut answer = match router {
            Some(router) => self.wide.ask(router, hop, remote.hash).await,
            None => None,
        };
        if answer.is_none() {
            let known = remote.view.peers().map(|peer| &peer.node);
            for other in known.chain(&self.seeds).filter(|other| Some(*other) != router) {
                answer = self.wide.ask(other, hop, ViewHash::UNSETTLED).await;
                if answer.is_some() {
                    break;
                }
            }
        }
        let Some(Answer { view }) = answer else { return };
        self.learn(view);
        if hop.origin == *self.muster.peer() {
            self.answered(hop);
        } else {
            let back = Hop { group: Bytes::new(), payload: Bytes::new(), ..hop.clone() };
            let _ = self.muster.send_to_node(hop.origin.node.as_str(), BACK, back.encode()).await;
        }
    }

    fn learn(&self, view: View) {
        let mut remote = self.remote.lock();
        let old = self.broken == Broken::TrustsAnOldRing && !remote.view.is_empty();
        if remote.view != view && !old {
            *remote = Arc::new(Remote::of(view));
        }
    }

    /// Returns the region's gateway according to this node's ring.
    pub(crate) fn gateway(&self) -> Option<NodeId> {
        self.muster.ring().router_for(GATEWAY).cloned()
    }
}

// The remote router.
impl Node {
    async fn serve(self: Arc<Self>, mut questions: mpsc::Receiver<Question>) {
        let hands = Arc::new(Semaphore::new(IN_HAND));
        while let Some(Question { hop, tag, answer }) = questions.recv().await {
            // The gateway has timed out, and the origin will retransmit.
            if answer.is_closed() {
                continue;
            }
            let Ok(hand) = Arc::clone(&hands).acquire_owned().await else { return };
            let node = Arc::clone(&self);
            self.spawn(async move {
                if let Ok(Some(())) = timeout(PATIENCE, node.enter(&hop, tag)).await {
                    let _ = answer.send(Answer { view: node.muster.members() });
                }
                drop(hand);
            });
        }
    }

    /// Distributes a hop within this region. If this node is `Ready` in the view `tag` and routes the group,
    /// it sends to the holders only. Otherwise, or if a send fails, it sends to every node.
    async fn enter(&self, hop: &Hop, tag: ViewHash) -> Option<()> {
        let targets = match self.broken {
            Broken::TrustsAnOldRing => Ok(self.muster.occupancy(&hop.group)),
            _ => self.muster.targets(&hop.group, tag).map(|targets| targets.into_iter().collect()),
        };
        if let Ok(targets) = targets {
            let bytes = hop.encode();
            let send = |target: &NodeId| self.muster.send_to_node(target.to_string(), DOOR, bytes.clone());
            let sent = join_all(targets.iter().map(send)).await;
            if sent.iter().all(Result::is_ok) {
                self.counts.targeted.fetch_add(1, Ordering::Relaxed);
                return Some(());
            }
        }
        self.muster.broadcast(DOOR, hop.encode()).await.ok()?;
        self.counts.flooded.fetch_add(1, Ordering::Relaxed);
        Some(())
    }

    /// Delivers a hop to the local members, unless it is a duplicate.
    fn deliver(&self, hop: Hop) {
        if !self.seen.lock().first(&hop) {
            self.counts.copies.fetch_add(1, Ordering::Relaxed);
            if self.broken != Broken::ForgetsWhatItHad {
                return;
            }
        }
        self.muster.broadcast_local(Group::from(hop.group), hop.payload);
    }
}
