//! One service on one node: the task that feeds its table from the caches, and its control messages.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ServiceConfig;
use super::config::control_name;
use super::partition::Queue;
use super::table::{Facts, Members, Table};
use super::wire::{Answer, Control, REPORTS_PER_MESSAGE};
use crate::cache::PartitionId;
use crate::cache::driver::HostedCache;
use crate::driver::Driver;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, Request, RequestError};
use crate::sync::Mutex;
use crate::types::{NodeId, Peer};

/// The resolution of the table's timers.
const TICK: Duration = Duration::from_millis(100);
/// The time after which a control message counts as refused. A failed link ends the wait earlier.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Host {
    pub(super) driver: Arc<Driver>,
    pub(super) config: ServiceConfig,
    /// The empty cache whose participants are the members.
    pub(super) cache: Arc<HostedCache>,
    pub(super) placement: Option<Arc<HostedCache>>,
    pub(super) table: Mutex<Table>,
    /// By partition.
    pub(super) queues: Vec<Queue>,
    /// True once this node has released every partition for good, and its callers know that.
    pub(super) retired: AtomicBool,
}

/// Returns the number of this node's connection to `peer`, and whether the link is suspect.
pub(super) fn connection(driver: &Driver, peer: &Peer) -> Option<(u32, bool)> {
    driver.node.with_published(|published| {
        published.connected.iter().find(|it| it.peer == *peer).map(|it| (it.slot, it.suspect))
    })
}

/// Sends a control message to the service on `node`.
pub(super) async fn ask(
    driver: &Arc<Driver>,
    service: &str,
    node: &NodeId,
    control: &Control,
    timeout: Duration,
) -> Result<(Answer, Bytes), RequestError> {
    let reply =
        requests::request(driver, node, control_name(service), &encode(control, b""), timeout).await?;
    decode(&reply).ok_or_else(|| RequestError::BadReply { node: node.clone() })
}

impl Host {
    pub(super) fn queue(&self, partition: u32) -> Option<&Queue> {
        self.queues.get(partition as usize)
    }

    fn wake_all(&self) {
        self.queues.iter().for_each(Queue::wake);
    }

    /// Sends a control message to a member. A failure counts as a refusal.
    pub(super) async fn ask(&self, peer: &Peer, control: &Control) -> (Answer, Bytes) {
        let answer = ask(&self.driver, &self.config.name, &peer.node, control, CONTROL_TIMEOUT).await;
        answer.unwrap_or((Answer::Refused, Bytes::new()))
    }

    pub(super) async fn ask_all(self: &Arc<Self>, members: &Members, control: Control) -> Vec<Answer> {
        let mut asks = JoinSet::new();
        for peer in members.keys() {
            let (host, peer, control) = (self.clone(), peer.clone(), control.clone());
            asks.spawn(async move { host.ask(&peer, &control).await.0 });
        }
        let mut answers = Vec::new();
        while let Some(answer) = asks.join_next().await {
            answers.push(answer.unwrap_or(Answer::Refused));
        }
        answers
    }

    /// Answers a control message.
    pub(super) fn answer(&self, request: &Request) -> Bytes {
        let Some((control, _)) = decode(&request.payload) else { return encode(&Answer::Refused, b"") };
        let (mut table, now) = (self.table.lock(), self.driver.now());
        let (answer, changed) = match control {
            Control::Claim { partition, members, demand } => {
                (table.handle_claim(partition, members, demand, now), partition..=partition)
            }
            Control::Announce { partition, grant } => {
                table.handle_announce(partition, grant, now);
                (Answer::Done, partition..=partition)
            }
            Control::Reports { clock, reports } => {
                let accepted = table.handle_reports(&request.from, clock, reports, now);
                (if accepted { Answer::Done } else { Answer::Refused }, 0..=self.config.partitions)
            }
            Control::Fetch { partition, token, offset, clock } => {
                // If the claimant is cut off before it announces, later tokens must still outrank its copy.
                table.observe(clock, now);
                let chunk = table.chunk(partition, token, offset);
                drop(table);
                return chunk.map_or_else(|| encode(&Answer::Refused, b""), |it| encode(&Answer::Done, &it));
            }
            Control::Locate { hash } => {
                let partitions = self.config.partitions;
                let owner = table.owner(PartitionId::of_hash(hash, partitions).get());
                return encode(&Answer::Located { partitions, owner }, b"");
            }
        };
        let draining = table.facts().draining;
        drop(table);
        changed.filter_map(|partition| self.queue(partition)).for_each(Queue::wake);
        if draining {
            self.driver.pulse.notify_waiters();
        }
        encode(&answer, b"")
    }

    fn read_facts(&self) -> Facts {
        let (me, has_met) = (self.driver.node.me(), self.table.lock().has_met());
        let (members, is_outvoted) = self.cache.inspect(PartitionId::new(0), |node| node.membership());
        let serves = |peer: &Peer| members.live.contains(peer) && !members.draining.contains(peer);
        let mut placed: BTreeMap<PartitionId, bool> = BTreeMap::new();
        self.cache.inspect_all(|node| placed.extend(node.first_on_ring().map(|(id, peer)| (id, peer == me))));
        if let Some(cache) = self.placement.as_ref().filter(|cache| !cache.is_closed()) {
            cache.inspect_all(|node| {
                placed.extend(
                    node.primaries().filter(|(_, peer)| serves(peer)).map(|(id, peer)| (id, peer == me)),
                );
            });
        }
        // A member that has just stopped still counts for the cache's majority, until it has left the view.
        let is_majority =
            members.voters.shortfall(|name| members.live.iter().any(|it| it.node == *name)).is_none();
        let others = || members.live.iter().filter(|peer| *peer != me);
        let slot = |peer| connection(&self.driver, peer).map(|(slot, _)| slot);
        Facts {
            members: others().map(|peer| (peer.clone(), slot(peer))).collect(),
            complete: members.complete && (members.missing.is_empty() || is_majority),
            has_joined: members.has_joined,
            // After the members, so that it sees every departure that they show.
            misses_nodes: !has_met && self.driver.misses_nodes(),
            minority: members.minority.is_some(),
            excluded: is_outvoted || self.cache.is_closed() || self.driver.superseded_by().is_some(),
            draining: members.draining.contains(me),
            has_taker: others().any(serves),
            wanted: placed.into_iter().filter(|(_, is_here)| *is_here).map(|(id, _)| id.get()).collect(),
            missing: members.missing,
            given_up: members.given_up,
        }
    }

    /// Keeps the table up to date, and reports to each new member.
    pub(super) async fn watch(self: Arc<Self>) {
        let (mut known, mut reports) = (Members::new(), JoinSet::new());
        loop {
            // Created before the facts are read, so that they see every later change.
            let changed = self.cache.events.changed.notified();
            let moved = self.placement.as_ref().unwrap_or(&self.cache).events.changed.notified();
            let (facts, now) = (self.read_facts(), self.driver.now());
            let before = std::mem::replace(&mut known, facts.members.clone());
            let (has_changed, takes_over) = {
                let mut table = self.table.lock();
                (table.handle_facts(facts, now), table.should_take_over(now))
            };
            if has_changed {
                self.wake_all();
                self.driver.pulse.notify_waiters();
            }
            for (peer, slot) in known.iter().filter(|(peer, slot)| before.get(*peer) != Some(*slot)) {
                reports.spawn(self.clone().report_to(peer.clone(), *slot));
            }
            while reports.try_join_next().is_some() {}
            if takes_over {
                let (service, result) = (&self.config.name, self.cache.accept_all_losses(&self.driver));
                tracing::warn!(
                    service,
                    ?result,
                    "no majority after minority_grace; taking over all partitions"
                );
            }
            tokio::select! {
                biased;
                () = changed => {}
                () = moved => {}
                () = sleep(TICK) => {}
            }
        }
    }

    /// Sends this node's reports to a member, until it accepts them or the connection ends.
    async fn report_to(self: Arc<Self>, peer: Peer, slot: Option<u32>) {
        while self.table.lock().facts().members.get(&peer) == Some(&slot) {
            let (clock, all) = {
                let table = self.table.lock();
                (table.clock(self.driver.now()), table.reports())
            };
            let mut accepted = true;
            // Without reports, the message still carries the clock.
            for chunk in all.chunks(REPORTS_PER_MESSAGE).chain(all.is_empty().then_some(all.as_slice())) {
                let reports = chunk.to_vec();
                accepted =
                    accepted && self.ask(&peer, &Control::Reports { clock, reports }).await.0 == Answer::Done;
            }
            if accepted {
                return;
            }
            sleep(TICK).await;
        }
    }
}
