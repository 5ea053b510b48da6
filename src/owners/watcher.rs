//! The task that feeds a service's roster and table from the caches, and keeps each member informed.
//!
//! The table decides from the resulting facts when to claim and release. Each member is sent this node's status, and on
//! each new route its reports of the partitions.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::branch::Branch;
use super::host::{Host, is_direct};
use super::lease::Terms;
use super::name::Flavor;
use super::placement::{Placement, Share};
use super::renewal;
use super::roster::{MemberRoutes, OwnState, Route};
use super::table::{MembershipFacts, Table};
use super::wire::{Answer, Control, Link, REPORTS_PER_MESSAGE, Standing, Tenancy};
use crate::cache::PartitionId;
use crate::majority::Mandate;
use crate::runtime::boxed_task::boxed;
use crate::types::{Peer, VecMap, VecSet};

/// The resolution of the table's timers.
const TICK: Duration = Duration::from_millis(100);

/// Everything that the facts are derived from, apart from the time and the leases.
#[derive(PartialEq)]
struct Inputs {
    links: Vec<Link>,
    /// The nodes that have said goodbye.
    ended: VecSet<Peer>,
    own: OwnState,
    has_joined: bool,
    misses_nodes: bool,
    excluded: bool,
    tenancy: Tenancy,
    primaries: VecMap<u32, Peer>,
    roster_revision: u64,
}

pub(super) struct Watcher {
    host: Arc<Host>,
    placement: Placement,
    /// The members at the last update.
    members: MemberRoutes,
    /// The tasks that send this node's status, reports and promotions to the members.
    informers: JoinSet<()>,
    /// The version of this node's status.
    version: watch::Sender<u64>,
    /// The inputs of the last update, if it found the table at rest and changed nothing.
    at_rest: Option<Inputs>,
    /// The time of the machine's suspensions that has been taken off the leases.
    suspended: Duration,
}

impl Watcher {
    pub(super) fn new(host: Arc<Host>) -> Self {
        Self {
            placement: Placement::new(&host.config),
            suspended: host.driver.suspensions.total(host.driver.now()),
            host,
            members: MemberRoutes::new(),
            informers: JoinSet::new(),
            version: watch::Sender::new(0),
            at_rest: None,
        }
    }

    /// Updates the table whenever a cache or the roster changes, and at least at every `TICK`.
    pub(super) async fn run(mut self) {
        let host = self.host.clone();
        loop {
            // Created before the facts are read, so that they see every later change.
            let changed = host.cache.events.changed.notified();
            let moved = host.placement.as_ref().unwrap_or(&host.cache).events.changed.notified();
            let now = host.driver.now();
            self.update(now);
            host.follow_member_drains();
            // Wakes at the end of a lease, because a short lease has a safety margin of less than a tick.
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

    /// Passes the current facts to the table, and acts on its decisions.
    fn update(&mut self, now: Duration) {
        self.shorten_leases(now);
        let inputs = self.read_inputs(now);
        if self.at_rest.as_ref() == Some(&inputs) && self.extend_lease(now) {
            return;
        }
        let (facts, lease_end) = self.derive_facts(&inputs, now);
        let members = facts.members.clone();
        let host = self.host.clone();
        let version = host.roster.lock().version();

        let mut table = host.table.lock();
        let has_changed = table.handle_facts(facts, now);
        table.handle_lease(lease_end);
        let promotions = table.poll_promotions(now);
        let takes_over = table.should_take_over(now);
        let cut_off = table.time_to_release();
        self.at_rest = if !has_changed && table.is_idle() { Some(inputs) } else { None };
        drop(table);

        self.version.send_if_modified(|sent| {
            let is_new = *sent != version;
            *sent = version;
            is_new
        });
        host.handle_cut_off(cut_off);
        if has_changed {
            host.wake_all();
        }
        self.inform(members);
        for (partition, before) in promotions {
            self.informers.spawn(boxed(promote(host.clone(), partition, before)));
        }
        if takes_over {
            let service = host.config.name.text.as_str();
            tracing::warn!(service, "no majority after minority_grace; taking over all partitions");
            host.roster.lock().give_up_absent(now);
        }
    }

    /// Takes a suspension of the machine off the leases, because the members' clocks have kept running.
    fn shorten_leases(&mut self, now: Duration) {
        let total = self.host.driver.suspensions.total(now);
        let time = total.saturating_sub(std::mem::replace(&mut self.suspended, total));
        if time.is_zero() {
            return;
        }
        let mut roster = self.host.roster.lock();
        roster.shorten_leases(time);
        let lease_end = roster.lease_end();
        drop(roster);
        self.host.table.lock().handle_lease(lease_end);
    }

    /// Passes only the end of the lease to the table. Returns `false` if the time may have changed a fact.
    fn extend_lease(&self, now: Duration) -> bool {
        let roster = self.host.roster.lock();
        let lease_end = roster.lease_end();
        if roster.is_due(now) || lease_end.is_none_or(|end| end <= now) {
            return false;
        }
        drop(roster);
        self.host.table.lock().handle_lease(lease_end);
        true
    }

    /// Spawns the tasks that send the status and the reports, for each member that is new or has a new route.
    fn inform(&mut self, members: MemberRoutes) {
        for (peer, route) in &members {
            if self.members.get(peer) != Some(route) {
                let versions = self.version.subscribe();
                self.informers.spawn(boxed(share_status(
                    self.host.clone(),
                    peer.clone(),
                    route.clone(),
                    versions,
                )));
                self.informers.spawn(boxed(report_to(self.host.clone(), peer.clone(), route.clone())));
            }
        }
        self.members = members;
        while self.informers.try_join_next().is_some() {}
    }

    /// Returns what the members must know of the application's code here: the partitions that it fails to start, and
    /// whether it has actors. It also lets the node ask for failed partitions back when that is due.
    fn read_tenancy(&self, now: Duration) -> Tenancy {
        let host = &self.host;
        let holds_any = |table: &Table| table.owned() > 0 || !table.leaving_actors().is_empty();
        let serves_actors = host.config.name.flavor == Flavor::Actors;
        let has_actors = serves_actors && holds_any(&host.table.lock());
        let is_forked = serves_actors && host.table.lock().is_forked();
        let is_handing_over = host.table.lock().is_handing_over();
        let drain = host.drain().filter(|_| has_actors);
        let drain_timeout = drain.map(|drain| drain.end.saturating_sub(drain.start));
        let mut failures = host.failures.lock();
        if !is_handing_over {
            failures.handle_rest(now);
        }
        failures.handle_timeout(now);
        Tenancy {
            declined: failures.declined(),
            has_actors,
            fails_starts: failures.fails_starts(),
            standing: Standing { is_forked, drain_timeout },
        }
    }

    fn read_inputs(&self, now: Duration) -> Inputs {
        let host = &self.host;
        let me = host.driver.node.me();
        let knows_all_owners = host.table.lock().knows_all_owners();
        // Read before the cache, which gets a node's goodbye before its connection ends. A node that has shut down is
        // therefore never mistaken for one that is missing.
        let connected = host.driver.node.with_published(|published| published.connected.to_vec());
        let (cache, is_outvoted) = host.cache.inspect(PartitionId::new(0), |node| node.membership());
        // Read after the cache, so that it covers every departure that the cache shows.
        let misses_nodes = !knows_all_owners && may_miss_owners(host);
        let mut links = Vec::new();
        for connection in connected {
            if cache.live.contains(&connection.peer) {
                let draining = cache.draining.contains(&connection.peer);
                links.push(Link { peer: connection.peer, slot: connection.slot, draining });
            }
        }
        let roster_revision = host.roster.lock().revision();
        Inputs {
            links,
            ended: cache.ended,
            own: OwnState { draining: cache.draining.contains(me), complete: cache.complete },
            has_joined: cache.has_joined,
            misses_nodes,
            excluded: is_outvoted || host.cache.is_closed() || host.driver.superseded_by().is_some(),
            tenancy: self.read_tenancy(now),
            primaries: self.read_primaries(),
            roster_revision,
        }
    }

    /// Feeds the roster, and returns the facts and the end of this node's lease.
    fn derive_facts(&mut self, inputs: &Inputs, now: Duration) -> (MembershipFacts, Option<Duration>) {
        let host = &self.host;
        let me = host.driver.node.me();
        let mut roster = host.roster.lock();
        roster.handle_tenancy(inputs.tenancy.clone());
        roster.handle_links(inputs.links.clone(), |peer| inputs.ended.contains(peer), inputs.own, now);
        let members = roster.routes();
        let takers = roster.takers();
        let lacks_links = roster.lacks_links();
        // Only while a link is missing can a member need this node as a bridge for its hand-over.
        let mut leaving = VecSet::new();
        if lacks_links {
            leaving.extend(members.keys().filter(|peer| !takers.contains(*peer)).cloned());
        }
        // The scope's nodes do not agree on a view while a link is missing, so the members' agreement counts instead.
        let min_nodes = host.driver.config.min_nodes.unwrap_or(1);
        let has_agreed = lacks_links
            && roster.is_agreed()
            && members.len() + 1 >= min_nodes
            && !host.driver.awaits_seeds();
        let mut facts = MembershipFacts {
            members_hash: roster.hash(),
            complete: roster.is_complete(),
            has_joined: inputs.has_joined || has_agreed,
            misses_nodes: inputs.misses_nodes,
            minority: roster.is_minority(),
            outvoted_by: roster.outvoted_by(),
            has_forked_member: roster.has_forked_member(),
            lease_expired: !roster.has_lease(now),
            outranked: roster.is_outranked(),
            bridges_actors: leaving.iter().any(|peer| roster.has_actors(peer)),
            leaving,
            excluded: inputs.excluded,
            draining: inputs.own.draining,
            has_taker: takers.iter().any(|taker| taker != me),
            share: Share::default(),
            missing: roster.missing(),
            given_up: roster.given_up(),
            members,
        };
        let declined = roster.declined();
        let lease_end = roster.lease_end();
        drop(roster);

        // The two ends of a broken link can know different primaries, so the ring alone decides then.
        let primaries = if lacks_links { &VecMap::new() } else { &inputs.primaries };
        self.placement.handle_takers(takers);
        facts.share = self.placement.share(me, primaries, &declined);
        (facts, lease_end)
    }

    /// Returns the primary of each partition of the cache that the service is placed with, if that cache is open.
    fn read_primaries(&self) -> VecMap<u32, Peer> {
        let mut primaries = VecMap::new();
        if let Some(cache) = &self.host.placement
            && !cache.is_closed()
        {
            cache.inspect_all(|node| {
                primaries.extend(node.primaries().map(|(id, primary)| (id.get(), primary.clone())));
            });
        }
        primaries
    }
}

/// Returns `true` if nodes outside the scope's view may serve. Unless the service accepts replacements, that includes
/// those which a replaced minority has given up.
fn may_miss_owners(host: &Host) -> bool {
    let is_unvoted = || host.driver.view_and_side().1.mandate != Mandate::Voted;
    host.driver.misses_nodes() || (!host.config.accepts_replacements() && is_unvoted())
}

/// Returns `true` while `peer` is a member that is reached over `route`.
fn has_route(host: &Host, peer: &Peer, route: &Route) -> bool {
    host.table.lock().facts().members.get(peer) == Some(route)
}

/// Exchanges statuses with a member for as long as its route lasts: on each change, and to renew the lease.
async fn share_status(host: Arc<Host>, peer: Peer, route: Route, mut versions: watch::Receiver<u64>) {
    let terms = Terms::of(&host.config);
    while has_route(&host, &peer, &route) {
        versions.mark_unchanged();
        let asked = host.driver.now();
        let pause = if renewal::ask(&host, &peer, &route).await {
            let (index, count) = host.roster.lock().place_of(&peer);
            terms.next_renewal(asked, index, count).saturating_sub(host.driver.now())
        } else {
            TICK.min(terms.renewal_interval())
        };
        drop(timeout(pause, versions.changed()).await);
    }
}

/// Sends this node's reports to a member, until it accepts them or the connection ends.
async fn report_to(host: Arc<Host>, peer: Peer, route: Route) {
    while has_route(&host, &peer, &route) {
        if send_reports(&host, &peer).await {
            return;
        }
        sleep(TICK).await;
    }
}

/// Sends all reports once. Returns `true` if the member has accepted them.
async fn send_reports(host: &Host, peer: &Peer) -> bool {
    let (clock, reports) = {
        let table = host.table.lock();
        (table.clock(host.driver.now()), table.reports(peer))
    };
    let mut unsent = reports.as_slice();
    // At least one message is sent, because it carries the clock even without reports.
    loop {
        let (batch, rest) = unsent.split_at(unsent.len().min(REPORTS_PER_MESSAGE));
        let from = host.driver.node.me().node.clone();
        let (answer, _) = host.ask(peer, &Control::Reports { from, clock, reports: batch.to_vec() }).await;
        if answer != Answer::Done {
            return false;
        }
        if rest.is_empty() {
            return true;
        }
        unsent = rest;
    }
}

/// Has the partition's owner rank its line as a majority's. An owner that has joined since the takeover cannot tell.
async fn promote(host: Arc<Host>, partition: u32, before: Branch) {
    loop {
        let Some(owner) = host.table.lock().promoter(partition, before) else { return };
        if is_direct(&host.driver, &owner.node)
            && let (Answer::Done, _) = host.ask(&owner, &Control::Promote { partition, before }).await
        {
            return;
        }
        sleep(TICK).await;
    }
}
