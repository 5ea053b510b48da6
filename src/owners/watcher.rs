//! The task that feeds a service's roster and table from the caches, and keeps each member informed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::host::Host;
use super::lease::Terms;
use super::name::Flavor;
use super::placement::{Placement, Share};
use super::roster::{Members, Route};
use super::table::{Facts, Table};
use super::wire::{Answer, Control, Link, REPORTS_PER_MESSAGE, Tenancy};
use crate::cache::PartitionId;
use crate::types::Peer;

/// The resolution of the table's timers.
const TICK: Duration = Duration::from_millis(100);

pub(super) struct Watcher {
    host: Arc<Host>,
    placement: Placement,
    /// The members, and the tasks that inform them.
    members: Members,
    informers: JoinSet<()>,
    /// The version of this node's status.
    version: watch::Sender<u64>,
}

impl Watcher {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            placement: Placement::new(&host.config),
            host,
            members: Members::new(),
            informers: JoinSet::new(),
            version: watch::Sender::new(0),
        }
    }

    pub(super) async fn run(mut self) {
        let host = self.host.clone();
        loop {
            // Created before the facts are read, so that they see every later change.
            let changed = host.cache.events.changed.notified();
            let moved = host.placement.as_ref().unwrap_or(&host.cache).events.changed.notified();
            let now = host.driver.now();
            self.update(now);
            // The margin of a short lease is less than a tick.
            let lease_end = host.roster.lock().next_lease_end(now);
            let pause = lease_end.map_or(TICK, |end| TICK.min(end - now));
            tokio::select! {
                biased;
                () = changed => {}
                () = moved => {}
                () = host.roster_changed.notified() => {}
                () = sleep(pause) => {}
            }
        }
    }

    fn update(&mut self, now: Duration) {
        let (facts, lease_end) = self.read_facts(now);
        let members = facts.members.clone();
        let host = self.host.clone();
        let version = host.roster.lock().version();

        let mut table = host.table.lock();
        let has_changed = table.handle_facts(facts, now);
        table.handle_lease(lease_end);
        let takes_over = table.should_take_over(now);
        let cut_off = table.time_to_release();
        drop(table);

        self.version.send_if_modified(|sent| std::mem::replace(sent, version) != version);
        host.handle_cut_off(cut_off);
        if has_changed {
            host.wake_all();
        }
        self.inform(members);
        if takes_over {
            let service = host.config.name.text.as_str();
            tracing::warn!(service, "no majority after minority_grace; taking over all partitions");
            host.roster.lock().give_up_absent(now);
        }
    }

    /// Starts to inform each member that has a new route.
    fn inform(&mut self, members: Members) {
        for (peer, route) in &members {
            if self.members.get(peer) != Some(route) {
                let versions = self.version.subscribe();
                self.informers.spawn(share_status(self.host.clone(), peer.clone(), route.clone(), versions));
                self.informers.spawn(report_to(self.host.clone(), peer.clone(), route.clone()));
            }
        }
        self.members = members;
        while self.informers.try_join_next().is_some() {}
    }

    fn read_tenancy(&self, now: Duration) -> Tenancy {
        let host = &self.host;
        let holds_any = |table: &Table| table.owned() > 0 || table.has_any_leaving();
        let has_actors = host.config.name.flavor == Flavor::Actors && holds_any(&host.table.lock());
        let mut failures = host.failures.lock();
        failures.handle_timeout(now);
        Tenancy { declined: failures.declined(), has_actors, fails_starts: failures.fails_starts() }
    }

    /// Feeds the roster from the cache, and returns the facts and the end of this node's lease.
    fn read_facts(&mut self, now: Duration) -> (Facts, Option<Duration>) {
        let host = &self.host;
        let (me, has_met) = (host.driver.node.me(), host.table.lock().has_met());
        // Before the cache, which has a node's goodbye before the connection ends.
        let connected = host.driver.node.with_published(|published| published.connected.to_vec());
        let (cache, is_outvoted) = host.cache.inspect(PartitionId::new(0), |node| node.membership());
        // After the cache, so that it sees every departure that the cache shows.
        let misses_nodes = !has_met && host.driver.misses_nodes();
        let serving = connected.into_iter().filter(|it| cache.live.contains(&it.peer));
        let links = serving.map(|it| Link {
            draining: cache.draining.contains(&it.peer),
            peer: it.peer,
            slot: it.slot,
        });
        let draining = cache.draining.contains(me);

        let tenancy = self.read_tenancy(now);
        let mut roster = host.roster.lock();
        roster.handle_tenancy(tenancy);
        roster.handle_links(
            links.collect(),
            |peer| cache.ended.contains(peer),
            (draining, cache.complete),
            now,
        );
        let (members, takers, lacks_links) = (roster.members(), roster.takers(), roster.lacks_links());
        // The scope's nodes do not agree on a view while a link is missing.
        let has_agreed =
            lacks_links && roster.is_agreed() && members.len() + 1 >= host.driver.config.min_nodes;
        let mut facts = Facts {
            members_hash: roster.hash(),
            complete: roster.is_complete(),
            has_joined: cache.has_joined || has_agreed,
            misses_nodes,
            minority: roster.is_minority(),
            lease_expired: !roster.has_lease(now),
            outranked: roster.is_outranked(),
            leaving: members.keys().filter(|it| lacks_links && !takers.contains(*it)).cloned().collect(),
            relays_actors: false,
            excluded: is_outvoted || host.cache.is_closed() || host.driver.superseded_by().is_some(),
            draining,
            has_taker: takers.iter().any(|it| it != me),
            share: Share::default(),
            missing: roster.missing(),
            given_up: roster.given_up(),
            members,
        };
        facts.relays_actors = facts.leaving.iter().any(|peer| roster.has_actors(peer));
        let declined = roster.declined();
        let lease_end = roster.lease_end();
        drop(roster);

        let mut primaries = BTreeMap::new();
        // The two ends of a broken link can know different primaries.
        if let Some(cache) = host.placement.as_ref().filter(|cache| !cache.is_closed() && !lacks_links) {
            cache.inspect_all(|node| {
                primaries.extend(node.primaries().map(|(id, primary)| (id.get(), primary.clone())));
            });
        }
        self.placement.handle_takers(takers);
        facts.share = self.placement.share(me, &primaries, &declined);
        (facts, lease_end)
    }
}

/// Exchanges statuses with a member for as long as its route lasts: on each change, and to renew the lease.
async fn share_status(host: Arc<Host>, peer: Peer, route: Route, mut versions: watch::Receiver<u64>) {
    let interval = Terms::of(&host.config).renewal_interval();
    while host.table.lock().facts().members.get(&peer) == Some(&route) {
        versions.mark_unchanged();
        let (status, payload) = host.status_for(&peer);
        let asked = host.driver.now();
        let pause = match host.ask_with(&peer, &Control::Status(status.into()), &payload).await {
            (Answer::Status(theirs), payload) => {
                host.handle_status(*theirs, &payload, Some(asked));
                asked.saturating_add(interval).saturating_sub(host.driver.now())
            }
            _ => TICK.min(interval),
        };
        drop(timeout(pause, versions.changed()).await);
    }
}

/// Sends this node's reports to a member, until it accepts them or the connection ends.
async fn report_to(host: Arc<Host>, peer: Peer, route: Route) {
    while host.table.lock().facts().members.get(&peer) == Some(&route) {
        let (clock, all) = {
            let table = host.table.lock();
            (table.clock(host.driver.now()), table.reports())
        };
        let mut accepted = true;
        // Without reports, the message still carries the clock.
        for chunk in all.chunks(REPORTS_PER_MESSAGE).chain(all.is_empty().then_some(all.as_slice())) {
            let (from, reports) = (host.driver.node.me().node.clone(), chunk.to_vec());
            accepted = accepted
                && host.ask(&peer, &Control::Reports { from, clock, reports }).await.0 == Answer::Done;
        }
        if accepted {
            return;
        }
        sleep(TICK).await;
    }
}
