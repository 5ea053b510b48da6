//! The actors of the partitions that a node owns.
//!
//! A partition is released at once: its actors are asked to stop, and the [`Directory`] lists them. The next owner holds
//! the calls to those keys back until their states arrive, and serves all other keys meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, timeout};

use super::directory::{Directory, Drops, Losses, Predecessor};
use super::mailbox::Mailbox;
use super::program::Program;
use super::rest::{self, Rest};
use super::task::Task;
use super::{Actors, StopReason};
use crate::cache::{PartitionId, Term};
use crate::driver::Driver;
use crate::driver::accepted::Held;
use crate::owners::host::Host;
use crate::owners::leaving::{has_nothing_left, is_any_left};
use crate::owners::rules::Mutation;
use crate::owners::table::Release;
use crate::owners::tenant::{Admission, Tenant};
use crate::owners::wire::{Answer, CHUNK_LEN, CallHead, Envelope, Outcome, Resume};
use crate::owners::{Acquired, Inherited};
use crate::requests::handlers::{BUDGET_BYTES, MIN_CHARGE};
use crate::requests::wire::encode;
use crate::sync::Mutex;
use crate::types::Peer;

/// The interval at which an owner checks that the states which it waits for can still come.
const HOLDER_CHECK: Duration = Duration::from_millis(500);
/// The longest time for which the keys of a partition whose owner has crashed wait for states.
const RECOVERY_TIME: Duration = Duration::from_secs(2);
/// The interval at which such a partition checks whether the states have all arrived.
const RECOVERY_CHECK: Duration = Duration::from_millis(10);
/// The bytes of states that a node has on their way. They share a budget with the messages that renew its lease.
const OFFER_BYTES: usize = BUDGET_BYTES / 8;

/// A key whose predecessor has yet to hand over. It has no task.
struct Awaited {
    predecessor: Predecessor,
    /// The chunks of the state so far.
    bytes: Vec<u8>,
    /// See [`Resume::unused_since`].
    unused_since: Option<u64>,
    /// Counts the successor as running, so that a shutdown waits for it.
    _counted: Option<Held>,
}

/// One ownership of a partition.
struct Owned {
    partition: u32,
    token: u64,
    mailboxes: BTreeMap<Term, Arc<Mailbox>>,
    awaited: BTreeMap<Term, Awaited>,
    losses: Losses,
    drops: Drops,
    /// True while all serving nodes stop their actors. Only those actors' calls are admitted then.
    is_closing: bool,
    /// True while states may arrive whose list has crashed with the previous owner. No other key starts then.
    is_recovering: bool,
}

impl Owned {
    fn new(host: &Arc<Host>, acquired: &Acquired) -> Self {
        let directory = match acquired.state.bytes() {
            Some(bytes) if !bytes.is_empty() => postcard::from_bytes(bytes).ok(),
            Some(_) | None => Some(Directory::default()),
        };
        let is_intact =
            directory.is_some() && matches!(acquired.state, Inherited::First | Inherited::HandedOver(_));
        let Directory { mut leaving, losses, drops } = directory.unwrap_or_default();
        if host.breaks(Mutation::SuccessorStartsEarly) {
            leaving.clear();
        }
        let mut owned = Self {
            partition: acquired.partition.get(),
            token: acquired.token,
            mailboxes: BTreeMap::new(),
            awaited: BTreeMap::new(),
            losses: if is_intact || host.breaks(Mutation::ActorNotTold) {
                losses
            } else {
                Losses::of_all_keys()
            },
            drops,
            is_closing: false,
            is_recovering: acquired.state == Inherited::Lost,
        };
        for (key, mut predecessor) in leaving {
            predecessor.is_partial |= !is_intact;
            owned.await_predecessor(host, key, predecessor);
        }
        owned
    }

    fn await_predecessor(&mut self, host: &Arc<Host>, key: Term, predecessor: Predecessor) {
        self.add_mailbox(host, &key);
        let _counted = host.driver.extension().map(Actors::begin_actor);
        self.awaited.insert(key, Awaited { predecessor, bytes: Vec::new(), unused_since: None, _counted });
    }

    fn add_mailbox(&mut self, host: &Arc<Host>, key: &Term) -> Arc<Mailbox> {
        let mailbox = Mailbox::new(host, key.clone(), self.partition, self.token);
        if self.is_closing {
            mailbox.request_stop(StopReason::Shutdown);
        }
        self.mailboxes.insert(key.clone(), mailbox.clone());
        mailbox
    }

    /// Returns the key of a state that is arriving, if this owner waits for that state.
    fn awaiting(&mut self, resume: &Resume) -> Option<&mut Awaited> {
        self.awaited.get_mut(&resume.key).filter(|awaited| awaited.predecessor.token == resume.token)
    }

    /// Adds a chunk to a state, and returns the state once it is whole. Until then, it returns the answer to the chunk.
    fn receive(&mut self, host: &Arc<Host>, resume: &Resume, chunk: &[u8]) -> ControlFlow<Answer, Inherited> {
        if self.is_recovering && !self.mailboxes.contains_key(&resume.key) {
            // The owner that has crashed may have got this state too, and run its actor.
            let predecessor =
                Predecessor { holder: resume.from.clone(), token: resume.token, is_partial: true };
            self.await_predecessor(host, resume.key.clone(), predecessor);
        }
        let Some(awaited) = self.awaiting(resume) else { return ControlFlow::Break(Answer::Unexpected) };
        if resume.offset == 0 {
            awaited.bytes.clear();
        }
        if resume.offset != awaited.bytes.len() as u64 {
            return ControlFlow::Break(Answer::Refused);
        }
        awaited.bytes.extend_from_slice(chunk);
        awaited.unused_since = resume.unused_since;
        if chunk.len() >= CHUNK_LEN {
            return ControlFlow::Break(Answer::Done);
        }
        ControlFlow::Continue(resume.kind.with(std::mem::take(&mut awaited.bytes).into()))
    }

    /// Forgets a key that has no state to keep, unless calls wait for it. Returns `true` if it did.
    fn remove_if_unused(&mut self, mailbox: &Mailbox, state: &Inherited) -> bool {
        let is_unused = mailbox.queue.is_empty();
        if is_unused {
            self.mailboxes.remove(&mailbox.key);
            self.losses.set(&mailbox.key, *state == Inherited::Lost);
        }
        is_unused
    }

    /// Returns `true` while a moved state has yet to arrive, or an actor has yet to start with a state that has arrived
    /// since the ownership with token `since` began. A key that failed to start before that would fail every later drain.
    fn has_unused_states(&self, since: u64) -> bool {
        let is_unused = |mailbox: &Arc<Mailbox>| mailbox.unused_since() >= Some(since);
        self.is_recovering || !self.awaited.is_empty() || self.mailboxes.values().any(is_unused)
    }

    /// Asks the actors to stop, and returns the state of the partition.
    fn release(mut self, me: &Peer, reason: StopReason) -> Inherited {
        let mut directory = Directory { leaving: Vec::new(), losses: self.losses, drops: self.drops };
        for (key, mailbox) in self.mailboxes {
            let predecessor = match self.awaited.remove(&key) {
                Some(awaited) => {
                    mailbox.queue.close();
                    awaited.predecessor
                }
                None => {
                    mailbox.leave(reason);
                    Predecessor { holder: me.clone(), token: self.token, is_partial: false }
                }
            };
            directory.leaving.push((key, predecessor));
        }
        // A drain reports any bytes that stay behind as discarded.
        if directory == Directory::default() {
            return Inherited::HandedOver(Bytes::new());
        }
        if directory.leaving.is_empty() && reason == StopReason::Shutdown {
            return Inherited::Lost;
        }
        Inherited::HandedOver(encode(&directory, b""))
    }
}

/// See the [module documentation](self).
pub(super) struct ActorTenant {
    host: Arc<Host>,
    pub(super) program: Program,
    /// By partition; `None` unless this node owns it.
    partitions: Vec<Mutex<Option<Owned>>>,
    offers: Semaphore,
    rest: Rest,
}

impl ActorTenant {
    pub(super) fn new(host: Arc<Host>, program: Program) -> Self {
        let partitions = (0..host.config.partitions).map(|_| Mutex::default()).collect();
        Self { host, program, partitions, offers: Semaphore::new(OFFER_BYTES), rest: Rest::default() }
    }

    /// Runs `act` on the partition, if this node owns it.
    fn with_owned<R>(&self, partition: u32, act: impl FnOnce(&mut Owned) -> R) -> Option<R> {
        self.partitions.get(partition as usize)?.lock().as_mut().map(act)
    }

    fn partition_of(&self, key: &Term) -> u32 {
        PartitionId::of(key, self.host.config.partitions).get()
    }

    fn begin(&self, slot: &Mutex<Option<Owned>>, owned: Owned) {
        if owned.awaited.is_empty() {
            self.host.failures.lock().handle_idle_partition(owned.partition, self.host.driver.now());
        }
        *slot.lock() = Some(owned);
    }

    /// Forgets a key whose actor has ended with `state`, unless calls wait or it must be handed over.
    pub(super) fn remove_if_unused(&self, mailbox: &Mailbox, state: &Inherited) -> bool {
        let remove = |owned: &mut Owned| !mailbox.is_leaving() && owned.remove_if_unused(mailbox, state);
        self.with_owned(mailbox.partition, remove).unwrap_or(false)
    }

    /// Records that a key continues without its predecessor's state. Returns `false` if the key must be handed over, so
    /// that the next owner decides.
    pub(super) fn drop_state(&self, mailbox: &Mailbox) -> bool {
        let record = |owned: &mut Owned| {
            if mailbox.is_leaving() {
                return false;
            }
            owned.drops.add(owned.token);
            mailbox.set_unused_since(None);
            true
        };
        self.with_owned(mailbox.partition, record).unwrap_or(false)
    }

    /// Waits until `bytes` more of states may be on their way.
    pub(super) async fn turn_to_offer(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        self.offers.acquire_many(u32::try_from(bytes.max(MIN_CHARGE)).ok()?).await.ok()
    }

    /// Ends the wait for a key's predecessor. Its successor starts if there is a state or a call.
    fn succeed(self: &Arc<Self>, owned: &mut Owned, key: &Term, state: Inherited) {
        let Some(awaited) = owned.awaited.remove(key) else { return };
        let Some(mailbox) = owned.mailboxes.get(key).cloned() else { return };
        let state = match state {
            Inherited::First if awaited.predecessor.is_partial => Inherited::Lost,
            Inherited::HandedOver(bytes) if awaited.predecessor.is_partial => Inherited::Partial(bytes),
            state => state,
        };
        if state.bytes().is_some() {
            mailbox.set_unused_since(Some(awaited.unused_since.unwrap_or(owned.token)));
        }
        if state.bytes().is_some() || !owned.remove_if_unused(&mailbox, &state) {
            Task::spawn(self, &mailbox, state);
        }
    }

    /// Ends the wait for a key's predecessor without its state.
    fn succeed_without_state(self: &Arc<Self>, owned: &mut Owned, key: &Term) {
        owned.drops.add(owned.token);
        self.host.stats.states_lost.add(1);
        self.succeed(owned, key, Inherited::Lost);
    }

    /// Runs `act` and accepts the state, unless the wait for `resume` has ended meanwhile.
    fn conclude(&self, resume: &Resume, act: impl FnOnce(&mut Owned)) -> Answer {
        let concluded = self.with_owned(self.partition_of(&resume.key), |owned| {
            owned.awaiting(resume)?;
            act(owned);
            Some(Answer::Done)
        });
        concluded.flatten().unwrap_or(Answer::Refused)
    }

    /// Waits for the states that were on their way to an owner that has crashed. Their actors have all stopped, or the
    /// claim would have failed.
    async fn recover(self: &Arc<Self>, partition: u32) {
        let have_arrived = async {
            while is_any_left(&self.host, partition).await {
                sleep(RECOVERY_CHECK).await;
            }
        };
        let _is_elapsed = timeout(RECOVERY_TIME, have_arrived).await;
        self.with_owned(partition, |owned| owned.is_recovering = false);
    }

    /// Gives up the predecessors whose nodes have crashed, are cut off, or no longer have them.
    async fn watch_holders(self: &Arc<Self>, partition: u32) -> Infallible {
        let holders_in = |owned: &mut Owned| -> BTreeSet<Peer> {
            owned.awaited.values().map(|awaited| awaited.predecessor.holder.clone()).collect()
        };
        if self.with_owned(partition, |owned| owned.is_recovering) == Some(true) {
            self.recover(partition).await;
        }
        loop {
            sleep(HOLDER_CHECK).await;
            let holders = self.with_owned(partition, holders_in).unwrap_or_default();
            if holders.is_empty() {
                return std::future::pending().await;
            }
            for holder in holders {
                if has_nothing_left(&self.host, partition, &holder).await {
                    self.with_owned(partition, |owned| self.give_up(owned, &holder));
                }
            }
        }
    }

    fn give_up(self: &Arc<Self>, owned: &mut Owned, holder: &Peer) {
        let held = owned.awaited.iter().filter(|(_, awaited)| awaited.predecessor.holder == *holder);
        let keys: Vec<Term> = held.map(|(key, _)| key.clone()).collect();
        for key in &keys {
            self.succeed_without_state(owned, key);
        }
        if !keys.is_empty() {
            let service = self.host.config.name.text.as_str();
            tracing::warn!(service, %holder, actors = keys.len(), "continuing without the states of moving actors");
        }
    }

    /// Stops the actors of the last nodes while they can still call each other, since no successor would answer.
    async fn close(&self, partition: u32) {
        self.with_owned(partition, |owned| {
            owned.is_closing = true;
            for mailbox in owned.mailboxes.values() {
                mailbox.request_stop(StopReason::Shutdown);
            }
        });
        tokio::select! {
            () = self.rest.reached(&self.host) => {}
            () = self.host.until(partition, |table| table.has_taker().then_some(())) => {}
            () = self.host.overdue(partition) => {}
        }
    }

    fn admits(&self, owned: &Owned, envelope: &Envelope) -> bool {
        !owned.is_closing || (envelope.is_from_actor && self.host.is_member(&envelope.from))
    }

    fn probe(&self, owned: &Owned, envelope: &Envelope) -> Outcome {
        match owned.mailboxes.get(&envelope.key) {
            _ if !self.admits(owned, envelope) => Outcome::NotOwner,
            Some(mailbox) => mailbox.probe(envelope),
            None if owned.is_recovering => Outcome::NotOwner,
            None if envelope.after.is_none() || self.host.breaks(Mutation::OrderIgnored) => Outcome::Replied,
            None => Outcome::NotOwner,
        }
    }
}

impl Tenant for ActorTenant {
    async fn own(self: &Arc<Self>, acquired: Acquired) -> Inherited {
        let partition = acquired.partition.get();
        let Some(slot) = self.partitions.get(partition as usize) else { return acquired.state };
        self.host.handle_inherited(partition, &acquired.state);
        self.begin(slot, Owned::new(&self.host, &acquired));
        drop(acquired);
        let serve = async {
            let release = self.host.release_due(partition).await;
            if release == Release::Last && self.host.is_last_to_drain() {
                self.close(partition).await;
            }
            release
        };
        let release = tokio::select! {
            biased;
            release = serve => release,
            never = self.watch_holders(partition) => match never {},
        };
        let reason = match release {
            Release::Moving | Release::Rival => StopReason::Moving,
            Release::CutOff => StopReason::MajorityLost,
            Release::Last => StopReason::Shutdown,
        };
        // Under the lock, so that no task finds its key neither owned nor leaving.
        let mut owned = slot.lock();
        owned.take().map_or(Inherited::Lost, |owned| owned.release(self.host.driver.node.me(), reason))
    }

    fn admit(self: &Arc<Self>, head: CallHead, payload: Bytes, deadline: Option<Instant>) -> Admission {
        let (envelope, is_one_way) = match head {
            CallHead::Ask(envelope) => (envelope, false),
            CallHead::Tell(envelope) => (envelope, true),
            CallHead::Probe(envelope) => {
                let outcome =
                    self.with_owned(self.partition_of(&envelope.key), |owned| self.probe(owned, &envelope));
                return Admission::Answered(outcome.unwrap_or(Outcome::NotOwner));
            }
            CallHead::Run { .. } | CallHead::Forward { .. } => return Admission::Answered(Outcome::NotOwner),
        };
        let admission = self.with_owned(self.partition_of(&envelope.key), |owned| {
            let outcome = self.probe(owned, &envelope);
            if outcome != Outcome::Replied {
                return Admission::Answered(outcome);
            }
            if let Some(mailbox) = owned.mailboxes.get(&envelope.key) {
                return mailbox.admit(envelope, payload, deadline, is_one_way);
            }
            let state = if owned.losses.includes(&envelope.key) { Inherited::Lost } else { Inherited::First };
            let mailbox = owned.add_mailbox(&self.host, &envelope.key);
            let admission = mailbox.admit(envelope, payload, deadline, is_one_way);
            Task::spawn(self, &mailbox, state);
            admission
        });
        admission.unwrap_or(Admission::Answered(Outcome::NotOwner))
    }

    fn resume(self: &Arc<Self>, resume: Resume, chunk: Bytes) -> Answer {
        let partition = self.partition_of(&resume.key);
        let state = match self.with_owned(partition, |owned| owned.receive(&self.host, &resume, &chunk)) {
            Some(ControlFlow::Continue(state)) => state,
            Some(ControlFlow::Break(answer)) => return answer,
            None => return Answer::Refused,
        };
        // Outside the lock, because it runs the application's serde code.
        let Err(cause) = self.program.check_state(&state) else {
            return self.conclude(&resume, |owned| self.succeed(owned, &resume.key, state));
        };
        let service = self.host.config.name.text.as_str();
        tracing::warn!(service, key = ?resume.key, ?cause, "the state of a moving actor cannot be decoded");
        self.host.failures.lock().decline_for_state(partition, self.host.driver.now());
        // The sender keeps the state, and offers it to the partition's next owner.
        if self.host.has_stand_in(partition) {
            return Answer::Refused;
        }
        let answer = self.conclude(&resume, |owned| self.succeed_without_state(owned, &resume.key));
        if answer == Answer::Done {
            tracing::error!(service, key = ?resume.key, "dropping an actor's state that no node can decode");
            self.host.handle_losses(1);
        }
        answer
    }

    fn dropped_states(&self, partition: u32, since: u64) -> Option<u64> {
        let count = |owned: &mut Owned| (!owned.has_unused_states(since)).then(|| owned.drops.since(since));
        self.with_owned(partition, count).flatten()
    }

    fn answer_rest(driver: &Driver) -> Answer {
        rest::answer(driver)
    }
}
