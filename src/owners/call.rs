//! The calling side: sending a call to its key's owner, and again for as long as it has certainly not run.
//!
//! A *probe* asks an owner whether it would admit a call, without the payload. The *outbox* is the byte budget for
//! one-way messages that have not been delivered.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout_at};

use super::budget::Reservation;
use super::host::{Connection, Host, connection};
use super::kept::Hop;
use super::lookups::{Location, Mark, Question, back_off};
use super::name::{Flavor, ServiceName};
use super::queue::Response;
use super::routes::{Client, RESTART_TIME, Search};
use super::rules::Mutation;
use super::sequencer::{Place, Sequencer, SequencerId};
use super::wire::{CallHead, CallId, Envelope, MAX_KEY_LEN, Outcome};
use super::{CallError, Services};
use crate::cache::{PartitionId, Term};
use crate::driver::Driver;
use crate::muster::Muster;
use crate::requests::handlers::MIN_CHARGE;
use crate::requests::wire::{decode, encode};
use crate::requests::{self, RequestError};
use crate::runtime::timing::FOREVER;
use crate::types::{NodeId, Peer};

/// The time that an owner gets to answer a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes of calls that may be open at an owner that gets no probes.
const UNPROBED_BYTES: usize = 1 << 20;
/// Once all serving nodes drain, the time for which a stopping actor's call waits for the last owner of the target's
/// partition to claim it again.
const RECLAIM_TIME: Duration = Duration::from_secs(2);
/// The memory that a one-way message takes beside its payload, until it is delivered.
const ONE_WAY_OVERHEAD: usize = 2 << 10;

/// Sends a call to `peer`, once. Returns its reply, or [`CallError::NoOwner`] if the call has certainly not run.
async fn send_to(
    driver: &Arc<Driver>,
    name: &ServiceName,
    peer: &Peer,
    body: Bytes,
    timeout: Duration,
    on_sent: impl FnOnce(),
) -> Result<Bytes, CallError> {
    let slot = match connection(driver, peer) {
        Some(Connection { slot, is_suspect: false }) => Some(slot),
        None if peer == driver.node.me() => None,
        // A suspect node may be dead, and the caller could then not tell whether the call has run.
        Some(Connection { is_suspect: true, .. }) | None => return Err(CallError::NoOwner),
    };
    // A node that has announced that it no longer runs the service's calls has not run the calls that are still open.
    let has_retired =
        |services: &Services| slot.is_some_and(|slot| services.routes.lock().has_retired(name, slot));
    match requests::request_and_report(driver, &peer.node, name.calls(), body, timeout, on_sent).await {
        Err(RequestError::NoSuchHandler { .. } | RequestError::NoSuchNode { .. }) => Err(CallError::NoOwner),
        Err(RequestError::NodeLost { .. }) if driver.extension().is_some_and(has_retired) => {
            Err(CallError::NoOwner)
        }
        result => result.map_err(CallError::Request),
    }
}

/// Completes with the call's identity if `to` reports that its reply is [kept](super::kept). Poll it before the call is
/// sent.
async fn until_kept(driver: &Driver, call: Option<CallId>, to: &Peer) -> CallId {
    let Some((call, services)) = call.zip(driver.extension::<Services>()) else { return pending().await };
    services.notices.wait_for(Hop { call: call.clone(), node: to.node.clone() }).await;
    call
}

/// Forwards a call of the node `from` to `to`, and returns the encoded reply.
pub(super) async fn forward(host: &Host, from: NodeId, to: &Peer, call: Bytes, timeout: Duration) -> Bytes {
    let id = postcard::from_bytes::<CallHead>(&call).ok().and_then(|head| head.id());
    let bridge_notice = async {
        let call = until_kept(&host.driver, id, to).await;
        Hop { call, node: from }.report_kept(&host.driver).await;
        pending().await
    };
    let result = tokio::select! {
        biased;
        never = bridge_notice => never,
        result = send_to(&host.driver, &host.config.name, to, call, timeout, || {}) => result,
    };
    let outcome = match result {
        Ok(reply) => return reply,
        Err(CallError::Request(RequestError::Busy { .. })) => Outcome::Busy,
        Err(error) if error.may_have_run() => Outcome::InDoubt,
        Err(_) => Outcome::NotOwner,
    };
    encode(&outcome, b"")
}

/// The kind of a call, named by the event that completes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The reply of a partition's handler.
    Run,
    /// The reply of an actor.
    Ask,
    /// The moment at which an actor takes the message.
    Tell,
}

/// An owner's response that the caller must interpret. The responses that `CallError` has a variant for become errors
/// instead.
pub(crate) struct Answered {
    pub(crate) node: NodeId,
    pub(crate) response: Response,
}

/// A validated call that has no place in its sequencer yet.
pub(crate) struct Outgoing {
    driver: Arc<Driver>,
    client: Arc<Client>,
    key: Term,
    hash: u64,
    payload: Bytes,
    purpose: Purpose,
    /// True if an actor on this node makes the call.
    is_from_actor: bool,
}

// Before the first attempt.
impl Outgoing {
    pub(crate) fn new(
        driver: &Arc<Driver>,
        name: &ServiceName,
        key: Term,
        payload: Bytes,
        purpose: Purpose,
    ) -> Result<Self, CallError> {
        key.check()?;
        if key.encoded_len() > MAX_KEY_LEN {
            return Err(CallError::KeyTooLong { given: key.encoded_len() });
        }
        let max = driver.config.max_payload_len;
        if payload.len() > max {
            return Err(RequestError::PayloadTooLarge { given: payload.len(), max }.into());
        }
        if let Some(nodes) = driver.shut_out_by() {
            return Err(CallError::NeedsUpgrade { nodes });
        }
        let services = driver.extension::<Services>().ok_or(RequestError::Stopped)?;
        let client = services.routes.lock().client(name);
        let hash = key.stable_hash();
        Ok(Self { driver: driver.clone(), client, key, hash, payload, purpose, is_from_actor: false })
    }

    /// Marks whether an actor makes the call. While all serving nodes drain, actors admit only such calls.
    pub(crate) fn made_by_actor(self, is_from_actor: bool) -> Self {
        Self { is_from_actor, ..self }
    }

    /// Sends the call, and returns the owner's response within `timeout`. The call joins its sequencer behind the
    /// one-way messages that still wait for capacity.
    pub(crate) async fn call(self, timeout: Duration) -> Result<Answered, CallError> {
        let driver = self.driver.clone();
        let deadline = Instant::now() + timeout.min(FOREVER);
        self.check_majority()?;
        let sequencer = self.sequencer();
        if timeout_at(deadline, sequencer.outbox().turn()).await.is_err() {
            return Err(self.outbox_is_full());
        }
        // The call runs in its own task, because a caller that stops polling would otherwise hold up its sequencer.
        let (_interest, dropped) = oneshot::channel::<()>();
        let task = driver.runtime.spawn(self.begin_in(sequencer, deadline, None, dropped));
        let lost = |_| Err(RequestError::NodeLost { node: driver.node.me().node.clone() }.into());
        task.await.unwrap_or_else(lost)
    }

    /// Waits for up to `timeout` for capacity in this node's outbox, and takes the last place in the sequencer. Returns
    /// the future that sends the message, which has no timeout and must be spawned.
    pub(crate) async fn begin_one_way(
        self,
        timeout: Duration,
    ) -> Result<impl Future<Output = Result<Answered, CallError>>, CallError> {
        self.check_shutdown(Duration::ZERO)?;
        let sequencer = self.sequencer();
        let bytes = self.payload.len() + ONE_WAY_OVERHEAD;
        let reserve = self.client.outbox.reserve(sequencer.outbox(), bytes, usize::MAX);
        match tokio::time::timeout(timeout.min(FOREVER), reserve).await {
            Ok(Some(reserved)) => {
                Ok(self.begin_in(sequencer, Instant::now() + FOREVER, Some(reserved), pending::<()>()))
            }
            Ok(None) | Err(_) => Err(self.outbox_is_full()),
        }
    }

    fn outbox_is_full(&self) -> CallError {
        RequestError::Busy { node: self.driver.node.me().node.clone() }.into()
    }

    /// Takes the last place in `sequencer` at once, and returns the future that sends the call and counts its outcome.
    fn begin_in(
        self,
        sequencer: Sequencer,
        deadline: Instant,
        reserved: Option<Reservation>,
        dropped: impl Future,
    ) -> impl Future<Output = Result<Answered, CallError>> {
        let place = sequencer.join(|| self.services().map_or(0, |services| services.next_call_number()));
        async move {
            let result = self.send(&place, deadline, dropped).await;
            match &result {
                Ok(Answered { response: (Outcome::Replied, _), .. }) => self.client.outcomes.count_reply(),
                Ok(Answered { response: (outcome, _), .. }) => {
                    self.client.outcomes.count_failure(*outcome == Outcome::TooManyKept);
                }
                Err(error) => self.client.outcomes.count_failure(error.may_have_run()),
            }
            drop(reserved);
            result
        }
    }

    /// Returns the sequencer of the queue that the call will wait in, as far as this node knows the partitions.
    fn sequencer(&self) -> Sequencer {
        let id = match (self.purpose, self.partition()) {
            (Purpose::Run, Some(partition)) => SequencerId::Partition(partition),
            (Purpose::Run, None) | (Purpose::Ask | Purpose::Tell, _) => SequencerId::Key(self.hash),
        };
        self.client.sequencers.get(id)
    }

    fn partition(&self) -> Option<u32> {
        let count = self.host().map(|host| host.config.partitions).or_else(|| self.client.partitions())?;
        Some(PartitionId::of_hash(self.hash, count).get())
    }

    fn services(&self) -> Option<&Services> {
        self.driver.extension()
    }

    /// Returns this node's state as a server of the service. Returns `None` if it does not serve it, or is excluded,
    /// for example because its options differ from the cluster's.
    fn host(&self) -> Option<Arc<Host>> {
        let host = self.services()?.host(&self.client.name)?;
        let is_excluded = host.table.lock().facts().excluded;
        if is_excluded { None } else { Some(host) }
    }
}

// The attempts.
impl Outgoing {
    /// Sends the call until an owner admits it, the deadline passes, or its caller has `dropped` it.
    ///
    /// A dropped call that is in the owner's queue keeps its reservation, because it still fills the owner's budget.
    async fn send(
        &self,
        place: &Place,
        deadline: Instant,
        dropped: impl Future,
    ) -> Result<Answered, CallError> {
        let mut dropped = pin!(dropped);
        let mut pauses = 0;
        loop {
            let (location, reserved) = tokio::select! {
                biased;
                _ = &mut dropped => return Err(place.obstacle()),
                prepared = timeout_at(deadline, self.prepare(place, &mut pauses)) => {
                    prepared.unwrap_or_else(|_| Err(place.obstacle()))?
                }
            };
            let round = place.round();
            let timeout = deadline.saturating_duration_since(Instant::now());
            let head = self.head(place);
            let body = encode(&head, &self.payload);
            let is_kept_and_dropped = async {
                until_kept(&self.driver, head.id(), self.first_hop(&location)).await;
                place.handle_kept();
                drop(reserved);
                dropped.as_mut().await;
            };
            let result = tokio::select! {
                biased;
                () = is_kept_and_dropped => Err(RequestError::TimedOut { node: location.owner.node.clone() }.into()),
                result = self.attempt(&location, body, timeout, || place.handle_sent()) => result,
            };
            match result {
                Ok(Answered { response: (Outcome::Expired, _), node }) => {
                    return Err(RequestError::Busy { node }.into());
                }
                Err(error @ (CallError::NoOwner | CallError::Request(RequestError::Busy { .. }))) => {
                    place.handle_refusal(round, error);
                }
                result => return result,
            }
        }
    }

    /// Waits until it is this call's turn, its key has an owner, and that owner has capacity. `pauses` counts the
    /// call's pauses after refusals.
    async fn prepare(&self, place: &Place, pauses: &mut u32) -> Result<(Location, Reservation), CallError> {
        loop {
            place.turn().await;
            let was_refused = place.is_refused();
            let since = self.client.lookups.mark();
            if was_refused {
                self.check_shutdown(place.refused_for())?;
                self.check_majority()?;
                *pauses = pauses.saturating_add(1);
                sleep(back_off(*pauses)).await;
            }
            if self.driver.is_stopped() {
                return Err(RequestError::Stopped.into());
            }
            let known = if was_refused { None } else { self.known_owner() };
            let found = match known {
                Some(location) => Ok(location),
                // Boxed, because few calls need it and each waiting call would pay for its size.
                None => Box::pin(self.find_owner(place, was_refused, since)).await,
            };
            match found {
                Ok(location) => return self.reserve_at(location, place).await,
                Err(error @ CallError::NotServed { .. }) if !self.expects_server(place) => return Err(error),
                Err(CallError::NoOwner) if self.is_cut_off() => return Err(CallError::NoOwner),
                Err(error) => place.handle_refusal(place.round(), error),
            }
        }
    }

    /// Waits for capacity in the budget of the first hop, which is the owner or its bridge.
    async fn reserve_at(
        &self,
        location: Location,
        place: &Place,
    ) -> Result<(Location, Reservation), CallError> {
        self.client.handle_served();
        place.handle_owner(&location.owner.node);
        let budget = self.client.budget_at(&self.first_hop(&location).node);
        let limit = if self.may_probe(&location.owner) { usize::MAX } else { UNPROBED_BYTES };
        let bytes = (self.payload.len() + self.key.encoded_len()).max(MIN_CHARGE);
        let reserved = budget.reserve(place.in_flight(), bytes, limit).await.ok_or(CallError::NoOwner)?;
        Ok((location, reserved))
    }

    /// Fails a call to an actor if all serving nodes drain, and an owner has refused the call's sequencer for
    /// `refused_for`.
    ///
    /// Only the calls of stopping actors can still run then. Any other call would wait in vain, and block the later
    /// calls of its sequencer.
    fn check_shutdown(&self, refused_for: Duration) -> Result<(), CallError> {
        let may_still_run =
            self.purpose == Purpose::Run || (self.is_from_actor && refused_for < RECLAIM_TIME);
        if !may_still_run && self.host().is_some_and(|host| host.is_last_to_drain()) {
            return Err(self.not_served());
        }
        Ok(())
    }

    /// Fails a call while this node serves the name and lacks its majority, so that the caller can turn to another node.
    /// A one-way message has no caller to tell, and waits.
    fn check_majority(&self) -> Result<(), CallError> {
        let is_refused =
            self.purpose != Purpose::Tell && self.host().is_some_and(|host| host.lacks_majority());
        if is_refused { Err(CallError::NoOwner) } else { Ok(()) }
    }

    /// The counterpart of [`Self::check_majority`] on a node that does not serve the name, after its search for the owner.
    fn is_cut_off(&self) -> bool {
        self.purpose != Purpose::Tell && self.host().is_none() && self.client.is_cut_off()
    }

    /// Returns `true` if the call should wait although no node serves its name. The server may be restarting; if not,
    /// the name is probably misspelt.
    fn expects_server(&self, place: &Place) -> bool {
        let may_be_restarting =
            self.services().is_some_and(|services| services.routes.lock().may_be_restarting());
        match self.purpose {
            Purpose::Run => self.client.was_served() || may_be_restarting,
            Purpose::Ask => true,
            // A one-way message has no timeout that would end the wait.
            Purpose::Tell => place.refused_for() < RESTART_TIME,
        }
    }

    fn not_served(&self) -> CallError {
        CallError::NotServed { service: self.client.name.text.to_string() }
    }

    /// Returns the key's owner as far as this node knows it without asking a peer.
    fn known_owner(&self) -> Option<Location> {
        match self.host() {
            Some(host) => host.locate(self.hash),
            None => self.client.hint(self.hash),
        }
    }

    /// Returns the owner that a lookup after `since` has found. With `must_probe`, that owner would admit this call.
    async fn find_owner(
        &self,
        place: &Place,
        must_probe: bool,
        mut since: Mark,
    ) -> Result<Location, CallError> {
        let location = loop {
            let question =
                Question { partition: self.partition(), must_probe, is_from_actor: self.is_from_actor };
            let found = self.client.lookups.share(question, since, self.look_up(place, must_probe)).await?;
            // Otherwise the lookup may have been for another partition, and has only told their number.
            if question.partition.is_some() {
                break found;
            }
            since = self.client.lookups.mark();
        };
        let must_follow = self.purpose != Purpose::Run && place.predecessor().is_some();
        if must_probe && (must_follow || place.is_busy()) {
            self.probe(&location, self.envelope(place)).await?;
        }
        Ok(location)
    }

    /// Looks for the partition's owner afresh. With `must_probe`, it also checks that the owner admits calls.
    async fn look_up(&self, place: &Place, must_probe: bool) -> Result<Location, CallError> {
        let location = match self.host() {
            Some(host) => host.locate(self.hash).ok_or(CallError::NoOwner)?,
            None => match self.client.search(&self.driver, self.hash).await {
                Search::Found(location) => location,
                Search::NoOwner => return Err(CallError::NoOwner),
                Search::NotServed => return Err(self.not_served()),
            },
        };
        // Other keys share the result, so it must depend neither on this key's earlier calls nor on its being busy.
        let unordered = Envelope { after: None, ..self.envelope(place) };
        if must_probe && self.probe(&location, unordered).await == Err(CallError::NoOwner) {
            return Err(CallError::NoOwner);
        }
        Ok(location)
    }

    /// Asks the owner whether it would admit a call with this envelope. One that cannot be asked is assumed to.
    async fn probe(&self, location: &Location, envelope: Envelope) -> Result<(), CallError> {
        if !self.may_probe(&location.owner) {
            return Ok(());
        }
        let probe = encode(&CallHead::Probe(envelope), b"");
        match self.attempt(location, probe, PROBE_TIMEOUT, || {}).await {
            Ok(_) => Ok(()),
            Err(busy @ CallError::Request(RequestError::Busy { .. })) => Err(busy),
            Err(_) => Err(CallError::NoOwner),
        }
    }

    /// Returns `false` for the owner of a service's partition that this node has no session with, as behind a bridge.
    /// It gets no probes, so the calls that are open at it are limited to [`UNPROBED_BYTES`].
    fn may_probe(&self, owner: &Peer) -> bool {
        self.client.name.flavor == Flavor::Actors
            || owner == self.driver.node.me()
            || self.driver.session(owner).is_some()
    }

    /// Returns the bridge, if this node has no link to the owner.
    fn bridge_to<'a>(&self, location: &'a Location) -> Option<&'a Peer> {
        let me = self.driver.node.me();
        let bridge = location.bridge.as_ref().filter(|bridge| *bridge != me)?;
        let needs_bridge = location.owner != *me && connection(&self.driver, &location.owner).is_none();
        if needs_bridge { Some(bridge) } else { None }
    }

    fn first_hop<'a>(&self, location: &'a Location) -> &'a Peer {
        self.bridge_to(location).unwrap_or(&location.owner)
    }

    fn head(&self, place: &Place) -> CallHead {
        match self.purpose {
            Purpose::Run => CallHead::Run { from: self.driver.node.me().node.clone(), key: self.key.clone() },
            Purpose::Ask => CallHead::Ask(self.envelope(place)),
            Purpose::Tell => CallHead::Tell(self.envelope(place)),
        }
    }

    /// Returns the call's key and its position in the sequencer, by which an actor's node keeps the calls in order.
    fn envelope(&self, place: &Place) -> Envelope {
        Envelope {
            from: self.driver.node.me().clone(),
            key: self.key.clone(),
            number: place.number(),
            after: place.predecessor(),
            is_from_actor: self.is_from_actor,
        }
    }

    /// Sends `body` once to the owner, through its bridge if necessary, and turns refusals and failures into errors.
    async fn attempt(
        &self,
        location: &Location,
        mut body: Bytes,
        timeout: Duration,
        on_sent: impl FnOnce(),
    ) -> Result<Answered, CallError> {
        let mut first_hop = &location.owner;
        if let Some(bridge) = self.bridge_to(location) {
            body = encode(&CallHead::Forward { to: location.owner.clone(), timeout }, &body);
            first_hop = bridge;
        }
        let reply = send_to(&self.driver, &self.client.name, first_hop, body, timeout, on_sent).await;
        let is_lost = matches!(reply, Err(CallError::Request(RequestError::NodeLost { .. })));
        if is_lost
            && let Some(host) = self.host()
            && host.breaks(Mutation::RetryInDoubt)
        {
            return Err(CallError::NoOwner);
        }
        let node = location.owner.node.clone();
        match decode(&reply?) {
            Some((Outcome::InDoubt, _)) => Err(RequestError::NodeLost { node }.into()),
            Some((Outcome::NotOwner, _)) => Err(CallError::NoOwner),
            Some((Outcome::Busy, _)) => Err(RequestError::Busy { node }.into()),
            Some((Outcome::Panicked, _)) => Err(RequestError::Panicked { node }.into()),
            Some((Outcome::Cancelled, _)) => Err(CallError::Cancelled { node }),
            Some((Outcome::TimedOut, _)) => Err(RequestError::TimedOut { node }.into()),
            Some((Outcome::ReplyTooLarge, _)) | None => Err(RequestError::BadReply { node }.into()),
            Some(
                response @ (
                    Outcome::Replied
                    | Outcome::Expired
                    | Outcome::NotStarted
                    | Outcome::BadMessage
                    | Outcome::TooManyKept,
                    _,
                ),
            ) => Ok(Answered { node, response }),
        }
    }
}

impl Muster {
    /// Runs a call on the owner of `key` in a [partitioned service](crate::guide::owners), and returns its reply.
    ///
    /// This node need not serve it. The call waits, for up to `timeout` in all, while the partition is handed over, is
    /// busy or has no owner. It never runs twice, and does not start once its time is up. Concurrent calls have no
    /// order.
    ///
    /// # Errors
    /// Returns a [`CallError`], which tells whether the handler [may have run](CallError::may_have_run).
    ///
    /// # Cancel safety
    /// If the future is dropped, the handler may still run.
    pub async fn call_owner(
        &self,
        service: &str,
        key: impl Into<Term>,
        payload: impl Into<Bytes>,
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let name = ServiceName::new(Flavor::Partitions, service);
        let call = Outgoing::new(self.driver(), &name, key.into(), payload.into(), Purpose::Run)?;
        match call.call(timeout).await? {
            Answered { response: (Outcome::Replied, reply), .. } => Ok(reply),
            Answered { node, .. } => Err(RequestError::BadReply { node }.into()),
        }
    }
}
