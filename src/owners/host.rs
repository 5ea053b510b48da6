//! One service on one node: the state that its tasks share, and its control messages.

use std::ops::{Range, RangeInclusive};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::deadlines::{Deadlines, Step};
use super::failures::{FailedStart, Failures, Finding};
use super::lease::Terms;
use super::lookups::Location;
use super::name::{Flavor, ServiceName};
use super::roster::{MemberRoutes, Roster};
use super::rules::Mutation;
use super::stats::Stats;
use super::table::{Release, Table};
use super::tenant::Tenant;
use super::wire::{Answer, Control, Grant, KEYS_PER_RECEIPT, Receipt};
use super::{Inherited, ServiceConfig, renewal};
use crate::cache::PartitionId;
use crate::cache::driver::HostedCache;
use crate::driver::Driver;
use crate::driver::gather::gather;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, Request, RequestError};
use crate::runtime::sync::Mutex;
use crate::runtime::timing::FOREVER;
use crate::types::{NodeId, Peer};

/// The time after which a control message counts as refused. A failed link ends the wait earlier.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that the tasks of one service share on a node that serves it.
pub(crate) struct Host {
    pub(crate) driver: Arc<Driver>,
    pub(crate) config: ServiceConfig,
    /// The empty cache whose participants are the serving nodes.
    pub(super) cache: Arc<HostedCache>,
    /// The cache whose primaries own the partitions.
    pub(super) placement: Option<Arc<HostedCache>>,
    pub(super) roster: Mutex<Roster>,
    pub(super) table: Mutex<Table>,
    pub(crate) failures: Mutex<Failures>,
    pub(crate) stats: Arc<Stats>,
    /// Notified when a peer, the operator or a failure has changed the roster.
    pub(super) roster_changed: Notify,
    /// By partition: notified when the table may have changed.
    table_changed: Vec<Notify>,
    deadlines: watch::Sender<Deadlines>,
    /// The states that were lost while this node drained, and that no drain has reported.
    pub(super) unreported_losses: AtomicUsize,
    /// True once this node has released every partition for good, and its callers know that.
    pub(super) retired: AtomicBool,
}

/// This node's connection to a peer.
pub(super) struct Connection {
    /// The number of the connection.
    pub(super) slot: u32,
    pub(super) is_suspect: bool,
}

pub(super) fn connection(driver: &Driver, peer: &Peer) -> Option<Connection> {
    driver.node.with_published(|published| {
        let link = published.connected.iter().find(|link| link.peer == *peer)?;
        Some(Connection { slot: link.slot, is_suspect: link.suspect })
    })
}

/// Returns `true` if `node` is this one, or has a session with it. A member behind a bridge has none.
///
/// Only a session shows which messages a node reads, so some [control messages](Control) are only for such peers.
pub(crate) fn is_direct(driver: &Driver, node: &NodeId) -> bool {
    *node == driver.node.me().node || driver.session_with(node).is_some()
}

/// Sends a control message to the service on `node`.
pub(super) async fn ask(
    driver: &Arc<Driver>,
    service: &ServiceName,
    node: &NodeId,
    control: &Control,
    timeout: Duration,
) -> Result<(Answer, Bytes), RequestError> {
    let reply = requests::request(driver, node, service.control(), encode(control, b""), timeout).await?;
    decode(&reply).ok_or_else(|| RequestError::BadReply { node: node.clone() })
}

pub(super) fn refused() -> Bytes {
    encode(&Answer::Refused, b"")
}

// What the partitions' tasks and the tenant wait for, and the events that they record.
impl Host {
    pub(super) fn new(
        driver: &Arc<Driver>,
        config: ServiceConfig,
        cache: Arc<HostedCache>,
        placement: Option<Arc<HostedCache>>,
    ) -> Self {
        let me = driver.node.me();
        Self {
            driver: driver.clone(),
            cache,
            placement,
            roster: Mutex::new(Roster::new(me.clone(), &config)),
            table: Mutex::new(Table::new(me.clone(), config.clone()).started_after(driver.transport_start)),
            failures: Mutex::default(),
            stats: Arc::default(),
            roster_changed: Notify::new(),
            table_changed: (0..config.partitions).map(|_| Notify::new()).collect(),
            deadlines: watch::Sender::new(Deadlines {
                hook_timeout: config.hook_timeout,
                ..Deadlines::default()
            }),
            unreported_losses: AtomicUsize::new(0),
            retired: AtomicBool::new(false),
            config,
        }
    }

    /// Returns `true` if a mutation test has enabled this deliberate bug.
    pub(crate) fn breaks(&self, mutation: Mutation) -> bool {
        self.config.rules.breaks(mutation)
    }

    /// Returns `true` if another node would take the partition if this one declined it.
    pub(crate) fn has_stand_in(&self, partition: u32) -> bool {
        self.roster.lock().has_stand_in(partition)
    }

    /// Returns `false` if the latest start of an actor on this member has succeeded.
    pub(crate) fn fails_starts(&self, peer: &Peer) -> bool {
        self.roster.lock().fails_starts(peer)
    }

    /// Returns `true` if `peer` is this node, or another that serves or drains.
    pub(crate) fn is_member(&self, peer: &Peer) -> bool {
        peer == self.driver.node.me() || self.table.lock().facts().members.contains_key(peer)
    }

    /// Returns `true` if `caller` or another node has just returned from a split, and may bring states of the
    /// partition.
    pub(crate) fn may_regain_states(&self, partition: u32, caller: &Peer) -> bool {
        let is_reached = |peer: &Peer| peer == caller || connection(&self.driver, peer).is_some();
        self.table.lock().may_regain_states(partition, is_reached, self.driver.now())
    }

    /// Returns `true` if another side of a split may run the partition, or has yet to merge it.
    pub(crate) fn may_have_rival(&self, partition: u32) -> bool {
        let misses_nodes = !self.table.lock().facts().missing.is_empty();
        misses_nodes
            || self.runs_as_minority(partition)
            || self.may_regain_states(partition, self.driver.node.me())
    }

    /// Returns the reading of the clock that tokens come from.
    pub(crate) fn clock(&self) -> u64 {
        self.table.lock().clock(self.driver.now())
    }

    /// See [`Table::runs_as_minority`].
    pub(crate) fn runs_as_minority(&self, partition: u32) -> bool {
        self.table.lock().runs_as_minority(partition)
    }

    pub(crate) fn is_cut_off(&self) -> bool {
        self.table.lock().is_cut_off()
    }

    /// Returns the least time that the application's code gets to end once it has lost the right to run.
    pub(crate) fn release_time(&self) -> Duration {
        Terms::of(&self.config).release_time()
    }

    /// Returns `true` if the whole node drains, and no other serves, not even across a split.
    pub(crate) fn is_last_to_drain(&self) -> bool {
        if !self.driver.node.with_published(|published| published.draining) {
            return false;
        }
        let table = self.table.lock();
        table.is_last() && !table.is_cut_off()
    }

    /// Returns `true` if the service needs a majority, and this node has lost it or has started without it.
    pub(super) fn lacks_majority(&self) -> bool {
        let table = self.table.lock();
        let has_lost_it = table.facts().minority && !table.facts().missing.is_empty();
        let awaits_scope = table.awaits_scope();
        drop(table);
        // The table learns of `accept_loss` a moment after the roster.
        (has_lost_it && self.config.needs_majority() && self.roster.lock().is_minority())
            || (awaits_scope && self.driver.majority.minority().is_some())
    }

    /// Makes the tasks that wait for the partition in [`Host::until`] check the table again.
    pub(super) fn wake(&self, partition: u32) {
        if let Some(changed) = self.table_changed.get(partition as usize) {
            changed.notify_waiters();
        }
    }

    /// Wakes the tasks of all partitions, and a drain that waits for them.
    pub(super) fn wake_all(&self) {
        for changed in &self.table_changed {
            changed.notify_waiters();
        }
        self.driver.pulse.notify_waiters();
    }

    /// Runs `check` on each change that concerns the partition, until it returns a value.
    pub(crate) async fn until<T>(&self, partition: u32, mut check: impl FnMut(&mut Table) -> Option<T>) -> T {
        let Some(changed) = self.table_changed.get(partition as usize) else {
            return std::future::pending().await;
        };
        loop {
            // Created before the check, so that it sees every later change.
            let changed = changed.notified();
            if let Some(value) = check(&mut self.table.lock()) {
                return value;
            }
            changed.await;
        }
    }

    /// Completes once `holds` is true. It is checked on each change that concerns the partition.
    pub(crate) async fn until_true(&self, partition: u32, holds: impl Fn(&Table) -> bool) {
        self.until(partition, |table| if holds(table) { Some(()) } else { None }).await;
    }

    /// Completes when an owned partition must be released.
    pub(crate) async fn release_due(&self, partition: u32) -> Release {
        self.until(partition, |table| table.must_release(partition)).await
    }

    /// Returns the time from the start to the timeout of the drain that ends last, if one has begun.
    pub(crate) fn drain(&self) -> Option<Range<Duration>> {
        self.deadlines.borrow().drain.clone()
    }

    /// Completes when a drain begins, with the time from its start to its timeout.
    pub(crate) async fn drain_time(&self) -> Option<Range<Duration>> {
        let mut deadlines = self.deadlines.subscribe();
        deadlines.wait_for(|deadlines| deadlines.drain.is_some()).await.ok()?.drain.clone()
    }

    /// Completes when the application's code that begins now must be cancelled. A later drain or loss of the majority
    /// can move that time.
    pub(crate) async fn expired(&self, step: Step) {
        let since = self.driver.now();
        self.until_deadline(|deadlines| Some(deadlines.end_of(step, since))).await;
    }

    /// Completes at the time that `time` returns. It is called again whenever the limits change.
    pub(crate) async fn until_deadline(&self, time: impl Fn(&Deadlines) -> Option<Duration>) {
        let mut deadlines = self.deadlines.subscribe();
        loop {
            let end = time(&deadlines.borrow_and_update());
            let left = end.map_or(FOREVER, |end| end.saturating_sub(self.driver.now()));
            if timeout(left, deadlines.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Completes when the time is up for code that delays a release from now on. If another node has a later grant,
    /// the code gets only an eighth of `takeover_delay`, because the partition has two owners meanwhile.
    pub(crate) async fn overdue(&self, partition: u32) {
        let outlasts_rival = async {
            self.until_true(partition, |table| table.must_release(partition) == Some(Release::Rival)).await;
            sleep(self.config.takeover_delay / 8).await;
        };
        tokio::select! {
            () = self.expired(Step::Call) => {}
            () = outlasts_rival => {}
        }
    }

    /// Gives up the absent members at the operator's request, which makes this side of a split the majority.
    pub(super) fn accept_loss(&self) {
        self.roster.lock().give_up_absent(self.driver.now());
        self.roster_changed.notify_one();
    }

    /// Adapts the time limits to a drain that waits for `timeout`, unless an earlier drain waits longer.
    pub(super) fn handle_drain(&self, timeout: Duration) {
        let now = self.driver.now();
        self.deadlines.send_modify(|deadlines| {
            if deadlines.drain.as_ref().is_none_or(|earlier| earlier.end < now + timeout) {
                deadlines.drain = Some(now..now + timeout);
            }
        });
    }

    /// Adapts the time limits to the drains of other nodes.
    pub(super) fn follow_member_drains(&self) {
        let timeout = self.roster.lock().longest_drain();
        let is_handing_over = self.table.lock().is_handing_over();
        self.deadlines.send_if_modified(|deadlines| deadlines.handle_member_drain(timeout, is_handing_over));
    }

    /// Limits the application's code to the [time that is left](Table::time_to_release) while this node is cut off.
    pub(super) fn handle_cut_off(&self, cut_off: Option<Range<Duration>>) {
        self.deadlines.send_if_modified(|deadlines| {
            let has_changed = deadlines.cut_off != cut_off;
            deadlines.cut_off = cut_off;
            has_changed
        });
    }

    /// Declines a partition whose acquire has failed, and wakes the task that tells the members so.
    pub(super) fn handle_failed_acquire(&self, partition: u32) {
        self.failures.lock().handle_failed_acquire(partition, self.driver.now());
        self.roster_changed.notify_one();
    }

    /// Records the failed start of an actor, and returns its [likely cause](Failures::handle_failed_start).
    pub(crate) fn handle_failed_start(&self, partition: u32, key_hash: u64, has_state: bool) -> Finding {
        let others_work = self.roster.lock().has_working_stand_in(partition);
        let is_handing_over = self.table.lock().is_handing_over();
        let start = FailedStart { partition, key_hash, has_state, others_work, is_handing_over };
        self.failures.lock().handle_failed_start(start, self.driver.now())
    }

    /// Logs and counts a partition that begins without all of its state.
    pub(crate) fn handle_inherited(&self, partition: u32, state: &Inherited) {
        if matches!(state, Inherited::Lost | Inherited::Partial(_)) {
            let service = self.config.name.text.as_str();
            tracing::warn!(
                service,
                partition,
                "acquired a partition whose state was lost, wholly or in part"
            );
            self.stats.states_lost.add(1);
        }
    }

    /// Records that states could not be handed over intact, for the result of a drain.
    pub(crate) fn handle_losses(&self, states: usize) {
        if self.table.lock().facts().draining {
            self.unreported_losses.fetch_add(states, Ordering::AcqRel);
        }
    }
}

// Control messages.
impl Host {
    /// Sends a control message to a member. A failure counts as a refusal.
    pub(crate) async fn ask(&self, peer: &Peer, control: &Control) -> (Answer, Bytes) {
        self.ask_with(peer, control, b"").await
    }

    /// Sends a control message with a payload to a member, through its bridge if it has one. A failure counts as a
    /// refusal.
    pub(crate) async fn ask_with(&self, peer: &Peer, control: &Control, payload: &[u8]) -> (Answer, Bytes) {
        let bridge = self.roster.lock().bridge(peer);
        match bridge.filter(|bridge| bridge != self.driver.node.me()) {
            Some(bridge) => {
                let forward = Control::Forward { to: peer.clone() };
                self.ask_directly(&bridge, &forward, &encode(control, payload)).await
            }
            None => self.ask_directly(peer, control, payload).await,
        }
    }

    /// Like [`Host::ask_with`], but only over this node's own link to `peer`.
    pub(super) async fn ask_directly(
        &self,
        peer: &Peer,
        control: &Control,
        payload: &[u8],
    ) -> (Answer, Bytes) {
        let reply = self.send(peer, encode(control, payload)).await;
        reply.and_then(|reply| decode(&reply)).unwrap_or((Answer::Refused, Bytes::new()))
    }

    async fn send(&self, peer: &Peer, message: Bytes) -> Option<Bytes> {
        if peer != self.driver.node.me() && connection(&self.driver, peer).is_none() {
            return None;
        }
        let handler = self.config.name.control();
        requests::request(&self.driver, &peer.node, handler, message, CONTROL_TIMEOUT).await.ok()
    }

    /// Returns the latest known owner of a key, and a node that has a link to it.
    pub(super) fn locate(&self, hash: u64) -> Option<Location> {
        let partition = PartitionId::of_hash(hash, self.config.partitions).get();
        let owner = self.table.lock().owner(partition)?;
        let bridge = self.roster.lock().bridge(&owner);
        Some(Location { owner, bridge })
    }

    /// Sends a control message to all `members` at once. Returns their answers in the order of arrival.
    pub(super) async fn ask_all(self: &Arc<Self>, members: &MemberRoutes, control: Control) -> Vec<Answer> {
        let answers = gather(&self.driver.runtime, members.keys().cloned(), |peer| {
            let host = self.clone();
            let peer = peer.clone();
            let control = control.clone();
            async move { host.ask(&peer, &control).await.0 }
        });
        let mut answers: Vec<Answer> = answers.await.into_iter().map(|(_, answer)| answer).collect();
        // A task that has ended without an answer must not pass for consent.
        answers.resize(members.len(), Answer::Refused);
        answers
    }

    /// Sends a control message to all current members.
    pub(crate) async fn ask_members(self: &Arc<Self>, control: Control) -> Vec<Answer> {
        let members = self.table.lock().facts().members.clone();
        self.ask_all(&members, control).await
    }

    /// Answers a control message.
    pub(super) async fn answer<T: Tenant>(self: Arc<Self>, tenant: Weak<T>, request: Request) -> Bytes {
        let now = self.driver.now();
        let Some((control, payload)) = decode(&request.payload) else { return refused() };
        let answer = match control {
            Control::Claim { partition, members, demand } => {
                let answer = self.table.lock().handle_claim(partition, members, demand, now);
                self.wake_after_message(partition..=partition);
                answer
            }
            Control::Announce { partition, grant } => {
                let answer = self.handle_announce(partition, grant, now);
                self.wake_after_message(partition..=partition);
                answer
            }
            Control::Reports { from, clock, reports } => {
                let accepted = self.table.lock().handle_reports(&from, clock, reports, now);
                self.wake_after_message(0..=self.config.partitions);
                if accepted { Answer::Done } else { Answer::Refused }
            }
            Control::Fetch { partition, token, offset, clock } => {
                // If the claimant is cut off before it announces, later tokens must still be above the one under which
                // it keeps the fetched state.
                self.table.lock().observe(clock, now);
                let chunk = self.table.lock().handle_fetch(partition, token, offset);
                return chunk.map_or_else(refused, |chunk| encode(&Answer::Done, &chunk));
            }
            Control::Locate { hash } => self.answer_locate(hash),
            Control::Status(status) => return renewal::answer_whole(&self, *status, &payload, now),
            Control::Renew(theirs) => {
                return renewal::answer_short(&self, request.from, theirs, &payload, now);
            }
            Control::Forward { to } => return self.send(&to, payload).await.unwrap_or_else(refused),
            Control::Resume(resume) => match tenant.upgrade() {
                Some(tenant) => tenant.resume(*resume, None, payload).await,
                None => Answer::Refused,
            },
            Control::ResumeSubstitute { resume, since } => match tenant.upgrade() {
                Some(tenant) => tenant.resume(*resume, Some(since), payload).await,
                None => Answer::Refused,
            },
            Control::Start { key, demand } => match tenant.upgrade() {
                Some(tenant) => tenant.answer_start(key, demand).await,
                None => Answer::Refused,
            },
            Control::Dismiss { partition, actors } => {
                if let Some(tenant) = tenant.upgrade() {
                    tenant.dismiss(partition, actors).await;
                }
                Answer::Done
            }
            Control::Promote { partition, before } => {
                let answer = self.table.lock().handle_promotion(partition, before);
                self.wake(partition);
                answer
            }
            Control::List { partition, root, from } => {
                let page = tenant.upgrade().and_then(|tenant| tenant.list_leaving(partition, from));
                let Some((page, next)) = page else { return encode(&Answer::Done, b"") };
                if next.is_none() {
                    self.table.lock().leaving_actors_mut().handle_listed(partition, root);
                }
                return encode(&Answer::Listed { next }, &page);
            }
            Control::Leaving { partition } => {
                let has_leaving = self.table.lock().leaving_actors().includes(partition);
                if has_leaving { Answer::Owned } else { Answer::Done }
            }
            Control::Rest => T::answer_rest(&self.driver),
            Control::Receipt { partition, since } => {
                let receipt = tenant.upgrade().and_then(|tenant| self.receipt(&*tenant, partition, since));
                return receipt.unwrap_or_else(refused);
            }
        };
        encode(&answer, b"")
    }

    /// Wakes the tasks of the partitions that a message may have changed, and a drain that may now be complete.
    fn wake_after_message(&self, partitions: RangeInclusive<u32>) {
        let draining = self.table.lock().facts().draining;
        for partition in partitions {
            self.wake(partition);
        }
        if draining {
            self.driver.pulse.notify_waiters();
        }
    }

    /// Tells a node that does not serve who owns the key with this hash.
    fn answer_locate(&self, hash: u64) -> Answer {
        // The answer could name this node as the bridge, but a retired node forwards no more calls.
        if self.retired.load(Ordering::Acquire) || self.lacks_majority() {
            return Answer::Refused;
        }
        let partitions = self.config.partitions;
        match self.locate(hash) {
            Some(Location { owner, bridge }) => Answer::Located { partitions, owner: Some(owner), bridge },
            None => Answer::Located { partitions, owner: None, bridge: None },
        }
    }

    /// Returns the receipt for the states that the ownership with token `since` was given, once this node owns the
    /// partition and the application's code has accepted them. The [failing keys](Tenant::failing_keys) follow it.
    fn receipt(&self, tenant: &impl Tenant, partition: u32, since: u64) -> Option<Bytes> {
        let dropped = tenant.dropped_states(partition, since)?;
        let mut keys = tenant.failing_keys(partition, since);
        keys.truncate(KEYS_PER_RECEIPT);
        // Read last. The root is the token at which the state last lost changes. If another ownership has begun
        // meanwhile, its root can only show more losses.
        let root = self.table.lock().owned_root(partition)?;
        Some(encode(&Answer::Receipt(Receipt { root, dropped }), &encode(&keys, b"")))
    }

    /// Passes a claimant's new grant to the table. Counts a loss if the table then drops a state that no later owner
    /// has fetched.
    fn handle_announce(&self, partition: u32, grant: Grant, now: Duration) -> Answer {
        // The loss is counted before the table drops the state, because that may end the drain which must report it.
        // Actors count their own losses.
        let is_discarded = self.table.lock().is_discarded_by(partition, &grant);
        if is_discarded && self.config.name.flavor == Flavor::Partitions {
            let service = self.config.name.text.as_str();
            tracing::error!(
                service,
                partition,
                "dropping a released state; the partition has continued without it"
            );
            self.handle_losses(1);
        }
        self.table.lock().handle_announce(partition, grant, now)
    }
}
