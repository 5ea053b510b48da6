//! One service on one node: the task that feeds its table from the caches, and its control messages.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ServiceConfig;
use super::config::control_name;
use super::lease::Terms;
use super::partition::Queue;
use super::roster::{Members, Roster, Route};
use super::table::{Facts, Table};
use super::wire::{Answer, Control, Link, REPORTS_PER_MESSAGE, Status};
use crate::cache::PartitionId;
use crate::cache::driver::HostedCache;
use crate::driver::Driver;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, Request, RequestError};
use crate::ring::{Ring, RingConfig};
use crate::sync::Mutex;
use crate::types::{NodeId, Peer};

/// The resolution of the table's timers.
const TICK: Duration = Duration::from_millis(100);
/// The time after which a control message counts as refused. A failed link ends the wait earlier.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Host {
    pub(super) driver: Arc<Driver>,
    pub(super) config: ServiceConfig,
    /// The empty cache whose participants are the serving nodes.
    pub(super) cache: Arc<HostedCache>,
    pub(super) placement: Option<Arc<HostedCache>>,
    pub(super) roster: Mutex<Roster>,
    pub(super) table: Mutex<Table>,
    /// Notified when a peer or the operator has changed the roster.
    pub(super) roster_changed: Notify,
    /// See [`Table::ownership_deadline`].
    pub(super) ownership_deadline: watch::Sender<Option<Duration>>,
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
        self.ask_with(peer, control, b"").await
    }

    async fn ask_with(&self, peer: &Peer, control: &Control, payload: &[u8]) -> (Answer, Bytes) {
        let relay = self.roster.lock().relay(peer);
        let message = encode(control, payload);
        let reply = match relay.filter(|relay| relay != self.driver.node.me()) {
            Some(relay) => self.send(&relay, &encode(&Control::Forward { to: peer.clone() }, &message)).await,
            None => self.send(peer, &message).await,
        };
        reply.and_then(|reply| decode(&reply)).unwrap_or((Answer::Refused, Bytes::new()))
    }

    async fn send(&self, peer: &Peer, message: &[u8]) -> Option<Bytes> {
        connection(&self.driver, peer)?;
        let handler = control_name(&self.config.name);
        requests::request(&self.driver, &peer.node, handler, message, CONTROL_TIMEOUT).await.ok()
    }

    /// Returns the latest known owner of a key, and a node that has a link to it.
    pub(super) fn locate(&self, hash: u64) -> Option<(Peer, Option<Peer>)> {
        let owner = self.table.lock().owner(PartitionId::of_hash(hash, self.config.partitions).get())?;
        let relay = self.roster.lock().relay(&owner);
        Some((owner, relay))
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
    pub(super) async fn answer(self: Arc<Self>, request: Request) -> Bytes {
        let (refused, now) = (|| encode(&Answer::Refused, b""), self.driver.now());
        let Some((control, payload)) = decode(&request.payload) else { return refused() };
        let (answer, changed) = match control {
            Control::Claim { partition, members, demand } => {
                (self.table.lock().handle_claim(partition, members, demand, now), partition..=partition)
            }
            Control::Announce { partition, grant } => {
                self.table.lock().handle_announce(partition, grant, now);
                (Answer::Done, partition..=partition)
            }
            Control::Reports { from, clock, reports } => {
                let accepted = self.table.lock().handle_reports(&from, clock, reports, now);
                (if accepted { Answer::Done } else { Answer::Refused }, 0..=self.config.partitions)
            }
            Control::Fetch { partition, token, offset, clock } => {
                // If the claimant is cut off before it announces, later tokens must still outrank its copy.
                self.table.lock().observe(clock, now);
                let chunk = self.table.lock().chunk(partition, token, offset);
                return chunk.map_or_else(refused, |it| encode(&Answer::Done, &it));
            }
            // This node relays no more calls.
            Control::Locate { .. } if self.retired.load(Ordering::Acquire) => return refused(),
            Control::Locate { hash } => {
                let (partitions, (owner, relay)) = (self.config.partitions, self.locate(hash).unzip());
                return encode(&Answer::Located { partitions, owner, relay: relay.flatten() }, b"");
            }
            Control::Status(status) => {
                let from = status.from.clone();
                if !self.handle_status(*status, &payload, None) {
                    return refused();
                }
                let (mine, ballot) = self.status_for(&from);
                self.table.lock().handle_renewal(from, now);
                return encode(&Answer::Status(mine.into()), &ballot);
            }
            Control::Forward { to } => return self.send(&to, &payload).await.unwrap_or_else(refused),
        };
        let draining = self.table.lock().facts().draining;
        changed.filter_map(|partition| self.queue(partition)).for_each(Queue::wake);
        if draining {
            self.driver.pulse.notify_waiters();
        }
        encode(&answer, b"")
    }

    /// Returns this node's status, and its ballot as the payload, which release 0.1.2 ignores.
    fn status_for(&self, peer: &Peer) -> (Status, Bytes) {
        let roster = self.roster.lock();
        (roster.status(peer), encode(&roster.ballot(self.driver.now()), b""))
    }

    /// See [`Roster::handle_status`].
    fn handle_status(&self, status: Status, payload: &[u8], asked: Option<Duration>) -> bool {
        let ballot = postcard::from_bytes(payload).ok();
        let mut roster = self.roster.lock();
        let is_news = roster.is_news(&status);
        let is_member = roster.handle_status(status, ballot, asked, self.driver.now());
        drop(roster);
        // Most statuses only extend a running lease, which changes no fact.
        if is_news || self.table.lock().facts().lease_expired {
            self.roster_changed.notify_one();
        }
        is_member
    }

    /// Feeds the roster from the cache, and returns the facts. `on_ring` remembers the takers and this node's share.
    fn read_facts(&self, on_ring: &mut (BTreeSet<Peer>, BTreeSet<u32>), now: Duration) -> Facts {
        let (me, has_met) = (self.driver.node.me(), self.table.lock().has_met());
        // Before the cache, which has a node's goodbye before the connection ends.
        let connected = self.driver.node.with_published(|published| published.connected.to_vec());
        let (cache, is_outvoted) = self.cache.inspect(PartitionId::new(0), |node| node.membership());
        // After the cache, so that it sees every departure that the cache shows.
        let misses_nodes = !has_met && self.driver.misses_nodes();
        let serving = connected.into_iter().filter(|it| cache.live.contains(&it.peer));
        let links = serving.map(|it| Link {
            draining: cache.draining.contains(&it.peer),
            peer: it.peer,
            slot: it.slot,
        });
        let draining = cache.draining.contains(me);

        let mut roster = self.roster.lock();
        roster.handle_links(
            links.collect(),
            |peer| cache.ended.contains(peer),
            (draining, cache.complete),
            now,
        );
        let (members, takers, lacks_links) = (roster.members(), roster.takers(), roster.lacks_links());
        // The scope's nodes do not agree on a view while a link is missing.
        let has_agreed =
            lacks_links && roster.is_agreed() && members.len() + 1 >= self.driver.config.min_nodes;
        let mut facts = Facts {
            members_hash: roster.hash(),
            complete: roster.is_complete(),
            has_joined: cache.has_joined || has_agreed,
            misses_nodes,
            minority: roster.is_minority(),
            lease_expired: !roster.has_lease(now),
            outranked: roster.is_outranked(),
            leaving: members.keys().filter(|it| lacks_links && !takers.contains(*it)).cloned().collect(),
            excluded: is_outvoted || self.cache.is_closed() || self.driver.superseded_by().is_some(),
            draining,
            has_taker: takers.iter().any(|it| it != me),
            wanted: BTreeSet::new(),
            missing: roster.missing(),
            given_up: roster.given_up(),
            members,
        };
        drop(roster);

        if takers != on_ring.0 {
            let ring = Ring::of(takers.iter().map(|it| it.node.clone()), RingConfig::default());
            let name = &self.placement.as_ref().unwrap_or(&self.cache).config.name;
            let is_here = |id: &PartitionId| ring.router_for(id.ring_key(name)) == Some(&me.node);
            *on_ring = (
                takers,
                PartitionId::all(self.config.partitions).filter(is_here).map(|id| id.get()).collect(),
            );
        }
        facts.wanted.clone_from(&on_ring.1);
        // The two ends of a broken link can know different primaries.
        if let Some(cache) = self.placement.as_ref().filter(|cache| !cache.is_closed() && !lacks_links) {
            cache.inspect_all(|node| {
                for (id, peer) in node.primaries().filter(|(_, peer)| on_ring.0.contains(*peer)) {
                    _ = if peer == me {
                        facts.wanted.insert(id.get())
                    } else {
                        facts.wanted.remove(&id.get())
                    };
                }
            });
        }
        facts
    }

    /// Makes this side the majority.
    pub(super) fn accept_loss(&self) {
        self.roster.lock().give_up_absent(self.driver.now());
        self.roster_changed.notify_one();
    }

    /// Keeps the table up to date, and informs each member that has a new route.
    pub(super) async fn watch(self: Arc<Self>) {
        let (mut known, mut reports, mut on_ring) = (Members::new(), JoinSet::new(), Default::default());
        let versions = watch::Sender::new(0);
        loop {
            // Created before the facts are read, so that they see every later change.
            let changed = self.cache.events.changed.notified();
            let moved = self.placement.as_ref().unwrap_or(&self.cache).events.changed.notified();
            let now = self.driver.now();
            let (facts, version) = (self.read_facts(&mut on_ring, now), self.roster.lock().version());
            let before = std::mem::replace(&mut known, facts.members.clone());
            let (has_changed, takes_over, deadline) = {
                let mut table = self.table.lock();
                (table.handle_facts(facts, now), table.should_take_over(now), table.ownership_deadline())
            };
            versions.send_if_modified(|it| std::mem::replace(it, version) != version);
            self.ownership_deadline.send_if_modified(|it| std::mem::replace(it, deadline) != deadline);
            if has_changed {
                self.wake_all();
                self.driver.pulse.notify_waiters();
            }
            for (peer, route) in known.iter().filter(|(peer, route)| before.get(*peer) != Some(*route)) {
                reports.spawn(self.clone().share_status(peer.clone(), route.clone(), versions.subscribe()));
                reports.spawn(self.clone().report_to(peer.clone(), route.clone()));
            }
            while reports.try_join_next().is_some() {}
            if takes_over {
                let service = &self.config.name;
                tracing::warn!(service, "no majority after minority_grace; taking over all partitions");
                self.roster.lock().give_up_absent(now);
            }
            // The margin of a short lease is less than a tick.
            let lease_end = self.roster.lock().next_lease_end(now);
            let pause = lease_end.map_or(TICK, |end| TICK.min(end - now));
            tokio::select! {
                biased;
                () = changed => {}
                () = moved => {}
                () = self.roster_changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// Exchanges statuses with a member for as long as its route lasts: on each change, and to renew the lease.
    async fn share_status(self: Arc<Self>, peer: Peer, route: Route, mut versions: watch::Receiver<u64>) {
        let interval = Terms::of(&self.config).renewal_interval();
        while self.table.lock().facts().members.get(&peer) == Some(&route) {
            versions.mark_unchanged();
            let (status, ballot) = self.status_for(&peer);
            let asked = self.driver.now();
            let pause = match self.ask_with(&peer, &Control::Status(status.into()), &ballot).await {
                (Answer::Status(theirs), ballot) => {
                    self.handle_status(*theirs, &ballot, Some(asked));
                    asked.saturating_add(interval).saturating_sub(self.driver.now())
                }
                _ => TICK.min(interval),
            };
            drop(tokio::time::timeout(pause, versions.changed()).await);
        }
    }

    /// Sends this node's reports to a member, until it accepts them or the connection ends.
    async fn report_to(self: Arc<Self>, peer: Peer, route: Route) {
        while self.table.lock().facts().members.get(&peer) == Some(&route) {
            let (clock, all) = {
                let table = self.table.lock();
                (table.clock(self.driver.now()), table.reports())
            };
            let mut accepted = true;
            // Without reports, the message still carries the clock.
            for chunk in all.chunks(REPORTS_PER_MESSAGE).chain(all.is_empty().then_some(all.as_slice())) {
                let (from, reports) = (self.driver.node.me().node.clone(), chunk.to_vec());
                accepted = accepted
                    && self.ask(&peer, &Control::Reports { from, clock, reports }).await.0 == Answer::Done;
            }
            if accepted {
                return;
            }
            sleep(TICK).await;
        }
    }
}
