//! One region of the check: its memory network, its nodes, and their members and broadcasting tasks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use muster_router::transport::link::LinkConfig;
use muster_router::transport::memory::Network;
use muster_router::{Membership, Message, Muster, NodeId, ScopeState, Status};
use parking_lot::Mutex;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::sync::RwLock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::ledger::{Ledger, Member};
use super::node::{Counts, Node};
use super::wide::Wide;
use super::{Broken, Failure};

/// State and settings shared by both regions.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) wide: Wide,
    pub(crate) counts: Arc<Counts>,
    pub(crate) broken: Broken,
    pub(crate) groups: u64,
    pub(crate) members: u64,
    /// Set to stop the workload tasks.
    pub(crate) quiet: Arc<AtomicBool>,
}

impl World {
    fn group(&self, random: &mut SplitMix64) -> String {
        format!("room:{}", below(random, self.groups))
    }
}

fn below(random: &mut SplitMix64, limit: u64) -> u64 {
    random.next_u64() % limit.max(1)
}

/// Duration of a link cut. Broadcasts continue meanwhile.
const CUT: Duration = Duration::from_millis(300);
/// The links' reconnect grace. It is far above [`CUT`], so that a cut ends no session even on a busy machine.
const GRACE: Duration = Duration::from_secs(2);
/// Timeout for cluster changes, far above their normal duration.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Site {
    pub(crate) index: usize,
    name: &'static str,
    network: Network,
    seeds: Vec<NodeId>,
    world: World,
    nodes: BTreeMap<NodeId, Resident>,
    started: u64,
    /// Write-locked during a cut to keep members from leaving. A message queued on a suspect link arrives
    /// after its receipt, and the ledger would count it as missed if its member left in between.
    staying: Arc<RwLock<()>>,
}

/// A node and its workload.
struct Resident {
    node: Arc<Node>,
    /// The tasks that broadcast, and the task that joins and leaves groups.
    busy: JoinSet<()>,
    members: Vec<Guest>,
    passing: Passing,
}

type Guest = (Membership, Arc<Member>);
/// The member that keeps changing groups. It is stored outside its task, so that aborting the task does not
/// drop the membership before the ledger has recorded the leave.
type Passing = Arc<Mutex<Option<Guest>>>;

impl Site {
    pub(crate) fn new(index: usize, name: &'static str, seeds: Vec<NodeId>, world: World) -> Self {
        // Use long timeouts, so that a busy machine does not cause false failure detections.
        let link = LinkConfig {
            ping_interval: None,
            reconnect_grace: GRACE,
            ping_timeout: PATIENCE,
            stall_timeout: PATIENCE,
            ..LinkConfig::default()
        };
        let network = Network::builder().link(link).seed(index as u64).build();
        let staying = Arc::default();
        Self { index, name, network, seeds, world, nodes: BTreeMap::new(), started: 0, staying }
    }

    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().cloned().collect()
    }

    /// Returns the gateway according to the first node that knows one.
    pub(crate) fn gateway(&self) -> Option<NodeId> {
        self.nodes.values().find_map(|resident| resident.node.gateway())
    }

    /// Starts a node with its members and workload tasks.
    pub(crate) async fn start(&mut self, name: &NodeId) -> Result<(), Failure> {
        let transport = self.network.node(name.as_str());
        let muster = Muster::builder(self.name).transport(transport).start().await?;
        let world = self.world.clone();
        let (wide, counts) = (world.wide.clone(), world.counts.clone());
        let node = Node::start(muster, wide, self.seeds.clone(), counts, world.broken).await?;
        self.started += 1;
        let mut random = SplitMix64::seed_from_u64((self.index as u64) << 32 | self.started);
        let mut members = Vec::new();
        for _ in 0..world.members {
            let group = world.group(&mut random);
            members.push(join(&world, self.index, &node, &group).await?);
        }
        let mut busy = JoinSet::new();
        let passing = Passing::default();
        busy.spawn(come_and_go(
            world.clone(),
            self.index,
            node.clone(),
            Arc::clone(&passing),
            Arc::clone(&self.staying),
            below(&mut random, 999),
        ));
        for _ in 0..2 {
            busy.spawn(call(world.clone(), self.index, node.clone(), below(&mut random, 9999)));
        }
        self.nodes.insert(name.clone(), Resident { node, busy, members, passing });
        Ok(())
    }

    /// Simulates `kill -9`: stops the node's tasks and cuts it off without a drain.
    pub(crate) async fn crash(&mut self, name: &NodeId) {
        let Some(mut resident) = self.nodes.remove(name) else { return };
        resident.busy.shutdown().await;
        self.depart(&resident);
        resident.node.stop().await;
        self.network.crash(name.as_str());
        resident.node.muster.shutdown().await;
    }

    /// Stops a node gracefully, draining its routing first.
    pub(crate) async fn leave(&mut self, name: &NodeId) -> Result<(), Failure> {
        let Some(mut resident) = self.nodes.remove(name) else { return Ok(()) };
        resident.node.muster.drain(Duration::from_secs(30)).await?;
        resident.busy.shutdown().await;
        self.depart(&resident);
        resident.node.stop().await;
        resident.node.muster.shutdown().await;
        Ok(())
    }

    /// Cuts the link between two nodes, and heals it within the reconnect grace. Messages queue on the link
    /// meanwhile, and receipts do not wait for them.
    pub(crate) async fn cut(&self, a: &NodeId, b: &NodeId) -> Result<(), Failure> {
        let (Some(here), Some(there)) = (self.nodes.get(a), self.nodes.get(b)) else { return Ok(()) };
        let staying = self.staying.write().await;
        self.network.cut(a.as_str(), b.as_str());
        sleep(CUT).await;
        self.network.heal(a.as_str(), b.as_str());
        let deadline = Instant::now() + PATIENCE;
        for (from, to) in [(here, b), (there, a)] {
            let muster = &from.node.muster;
            while muster.summary().suspect.iter().any(|peer| peer.node == *to) {
                if Instant::now() > deadline {
                    return Err(format!("{} and {to} did not reconnect", muster.node()).into());
                }
                sleep(Duration::from_millis(5)).await;
            }
            // A barrier: this message is ordered after the queued ones, and the call waits for it.
            muster.send_to_node(to.to_string(), "\0after-the-cut", Bytes::new()).await?;
        }
        drop(staying);
        Ok(())
    }

    fn depart(&self, resident: &Resident) {
        for (_, member) in resident.members.iter().chain(&*resident.passing.lock()) {
            self.world.ledger.leaves(member);
        }
    }

    /// Waits for the workload tasks to finish, after [`World::quiet`] has been set.
    pub(crate) async fn quiet(&mut self) {
        for resident in self.nodes.values_mut() {
            while resident.busy.join_next().await.is_some() {}
        }
    }

    /// Waits until all remaining nodes are ready with a view that excludes `gone`.
    pub(crate) async fn settled_without(&self, gone: &NodeId) -> Result<(), Failure> {
        for resident in self.nodes.values() {
            let settled = |s: &ScopeState| s.status == Status::Ready && s.view.peer_of(gone).is_none();
            resident.node.muster.until(PATIENCE, settled).await?;
        }
        Ok(())
    }

    pub(crate) async fn end(&mut self) {
        for (_, resident) in std::mem::take(&mut self.nodes) {
            resident.node.stop().await;
            resident.node.muster.shutdown().await;
        }
    }
}

async fn join(world: &World, region: usize, node: &Node, group: &str) -> Result<Guest, Failure> {
    let member = world.ledger.member(region, group);
    let mine = member.clone();
    let hear = move |message: &Message| {
        if let Ok(number) = message.payload().as_ref().try_into() {
            mine.got(u64::from_le_bytes(number));
        }
    };
    let membership = node.muster.join_fn(group.to_owned(), hear).await?;
    world.ledger.joined(&member);
    Ok((membership, member))
}

/// Repeatedly joins a random group, stays for a few milliseconds and leaves.
async fn come_and_go(
    world: World,
    region: usize,
    node: Arc<Node>,
    passing: Passing,
    staying: Arc<RwLock<()>>,
    seed: u64,
) {
    let mut random = SplitMix64::seed_from_u64(seed);
    while !world.quiet.load(Ordering::Relaxed) {
        let group = world.group(&mut random);
        // The join fails if the node is stopping.
        let Ok(guest) = join(&world, region, &node, &group).await else { return };
        *passing.lock() = Some(guest);
        sleep(Duration::from_millis(5 + below(&mut random, 20))).await;
        let _no_link_is_cut = staying.read().await;
        let gone = passing.lock().take();
        if let Some((membership, member)) = gone {
            world.ledger.leaves(&member);
            membership.leave();
        }
    }
}

/// Broadcasts to random groups, one message at a time.
async fn call(world: World, region: usize, node: Arc<Node>, seed: u64) {
    let mut random = SplitMix64::seed_from_u64(seed);
    while !world.quiet.load(Ordering::Relaxed) {
        let group = world.group(&mut random);
        let cast = world.ledger.begin(region, &group);
        let payload = Bytes::copy_from_slice(&cast.to_le_bytes());
        if node.broadcast(&group, payload).await.is_ok() {
            world.ledger.end(cast);
        }
        sleep(Duration::from_millis(1 + below(&mut random, 4))).await;
    }
}
