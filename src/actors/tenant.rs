//! The actors of the partitions that a node owns.
//!
//! A partition is released without waiting for its actors: they stop in [turns](super::turns), and a
//! [directory](super::directory) lists them. The next owner holds the calls to a stopping actor back until its state
//! arrives, and serves all other keys meanwhile.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::StopReason;
use super::directory::{self, Predecessor};
use super::hand_over::Offers;
use super::leaving_keys::LeavingKeys;
use super::mailbox::{Mailbox, Rank};
use super::ownership::Ownership;
use super::program::{Program, Value};
use super::rest::{self, Rest};
use super::task::Task;
use super::turns::{Precedence, Turns};
use crate::cache::{PartitionId, Term};
use crate::driver::Driver;
use crate::owners::host::Host;
use crate::owners::leaving::{has_nothing_left, is_any_left};
use crate::owners::table::{Release, Table};
use crate::owners::tenant::{Admission, Merge, Tenant};
use crate::owners::wire::{ActorId, Answer, CallHead, Control, Envelope, Outcome, Resume};
use crate::owners::{Acquired, Inherited};
use crate::requests::wire::encode;
use crate::runtime::sync::Mutex;
use crate::runtime::timing::exponential;
use crate::types::Peer;

/// The interval at which an owner checks that the states which it waits for can still come.
const HOLDER_CHECK: Duration = Duration::from_millis(500);
/// The range of the interval at which a recovering partition checks whether the stray states have all arrived.
const MIN_RECOVERY_CHECK: Duration = Duration::from_millis(10);
const MAX_RECOVERY_CHECK: Duration = Duration::from_millis(100);

/// Runs one kind of actor in the partitions that this node owns; see the [module documentation](self).
pub(super) struct ActorTenant {
    host: Arc<Host>,
    pub(super) program: Program,
    /// By partition; `None` unless this node owns it.
    partitions: Vec<Mutex<Option<Ownership>>>,
    /// By partition: notified at each chunk of a state, whose holder must then be watched.
    got_chunk: Vec<Notify>,
    pub(super) leaving: LeavingKeys,
    pub(super) offers: Offers,
    pub(super) turns: Arc<Turns>,
    rest: Rest,
}

impl ActorTenant {
    pub(super) fn new(host: Arc<Host>, program: Program) -> Self {
        let partitions = (0..host.config.partitions).map(|_| Mutex::default()).collect();
        let turns = Turns::new(&host);
        let got_chunk = (0..host.config.partitions).map(|_| Notify::new()).collect();
        Self {
            host,
            program,
            partitions,
            got_chunk,
            leaving: LeavingKeys::default(),
            offers: Offers::new(),
            turns,
            rest: Rest::default(),
        }
    }

    /// Runs `act` on the partition, if this node owns it.
    fn with_owned<R>(&self, partition: u32, act: impl FnOnce(&mut Ownership) -> R) -> Option<R> {
        self.partitions.get(partition as usize)?.lock().as_mut().map(act)
    }

    fn partition_of(&self, key: &Term) -> u32 {
        PartitionId::of(key, self.host.config.partitions).get()
    }

    /// Stores a new ownership. If it brings no actors, it cannot show whether actors start here, so a node that has had
    /// failed starts may ask for another partition back at once.
    fn begin(&self, slot: &Mutex<Option<Ownership>>, owned: Ownership) {
        self.host.failures.lock().handle_arrival(
            owned.partition(),
            owned.awaits_states(),
            self.host.driver.now(),
        );
        *slot.lock() = Some(owned);
    }

    /// Counts the actors as leaving, and [stops](Turns::stop) them. Returns `true` if some keep serving for now.
    fn stop(&self, actors: Vec<Arc<Mailbox>>, reason: StopReason, precedence: Option<Precedence>) -> bool {
        for mailbox in &actors {
            self.leaving.handle_release(mailbox);
        }
        self.turns.stop(actors, reason, precedence)
    }

    /// Forgets a key whose actor has ended with `state`, unless calls wait or it must be handed over.
    pub(super) fn remove_if_unused(&self, mailbox: &Mailbox, state: &Inherited) -> bool {
        let remove = |owned: &mut Ownership| !mailbox.is_leaving() && owned.remove_if_unused(mailbox, state);
        self.with_owned(mailbox.partition, remove).unwrap_or(false)
    }

    /// Records that a key continues without its predecessor's state. Returns `false` if the key must be handed over, so
    /// that the next owner decides.
    pub(super) fn drop_state(&self, mailbox: &Mailbox) -> bool {
        let record = |owned: &mut Ownership| {
            if mailbox.is_leaving() {
                return false;
            }
            owned.count_dropped_state();
            mailbox.handle_state_dropped();
            true
        };
        self.with_owned(mailbox.partition, record).unwrap_or(false)
    }

    /// Queues a call for an actor that awaits its turn under the ownership with `token`.
    fn admit_passed(
        &self,
        token: u64,
        envelope: Envelope,
        payload: Bytes,
        deadline: Option<Instant>,
        is_one_way: bool,
    ) -> Admission {
        // A mailbox that has closed may have sent this very call back, and would take it for a duplicate.
        let open = self.leaving.running(token, &envelope.key).filter(|mailbox| !mailbox.queue.is_closed());
        let Some(mailbox) = open else {
            return Admission::Answered(Outcome::NotOwner);
        };
        match mailbox.admit(envelope, payload, deadline, is_one_way) {
            // The call is only out of order. `NotOwner` would tell the key's owner that the actor is stopping.
            Admission::Answered(Outcome::NotOwner) if !mailbox.queue.is_closed() => {
                Admission::Answered(Outcome::Busy)
            }
            admission => admission,
        }
    }

    /// Queues a call in an owned partition and starts its actor, or passes the call on to the key's predecessor.
    fn admit_owned(
        self: &Arc<Self>,
        owned: &mut Ownership,
        envelope: Envelope,
        payload: Bytes,
        deadline: Option<Instant>,
        is_one_way: bool,
    ) -> Admission {
        let outcome = owned.probe(&self.host, &envelope);
        if outcome != Outcome::Replied {
            return Admission::Answered(outcome);
        }
        owned.handle_call(&self.host, &envelope.key);
        if let Some(Predecessor { holder, token, .. }) = owned.serving_predecessor(&envelope.key).cloned() {
            let key = envelope.key.clone();
            if holder != *self.host.driver.node.me() {
                let call = encode(&CallHead::Passed { token, envelope, is_one_way }, &payload);
                return Admission::Passed { to: holder, key, call };
            }
            let admission = self.admit_passed(token, envelope, payload, deadline, is_one_way);
            if matches!(admission, Admission::Answered(Outcome::NotOwner)) {
                owned.stop_passing(&key);
            }
            return admission;
        }
        if let Some(mailbox) = owned.mailbox(&envelope.key) {
            return mailbox.admit(envelope, payload, deadline, is_one_way);
        }
        let (mailbox, state) = owned.add_key(&self.host, &envelope.key);
        let admission = mailbox.admit(envelope, payload, deadline, is_one_way);
        Task::spawn(self, &mailbox, state, None);
        admission
    }

    /// Ends the wait for a key's predecessor. Its successor starts if there is a state or a call.
    fn succeed(self: &Arc<Self>, owned: &mut Ownership, key: &Term, state: Inherited, value: Option<Value>) {
        owned.end_wait(key, state, |mailbox, state| Task::spawn(self, mailbox, state, value));
    }

    /// Ends the wait for a key's predecessor without its state.
    fn succeed_without_state(self: &Arc<Self>, owned: &mut Ownership, key: &Term) {
        owned.count_dropped_state();
        self.host.stats.states_lost.add(1);
        self.succeed(owned, key, Inherited::Lost, None);
    }

    /// Runs `act` and returns `Done`, if this node still owns the partition and waits for the state in `resume`.
    /// Otherwise returns `Refused`, and the holder offers the state again.
    fn conclude(&self, resume: &Resume, act: impl FnOnce(&mut Ownership)) -> Answer {
        let concluded = self.with_owned(self.partition_of(&resume.key), |owned| {
            if !owned.awaits(resume) || owned.is_outranked(&resume.key) {
                return Answer::Refused;
            }
            act(owned);
            Answer::Done
        });
        concluded.unwrap_or(Answer::Refused)
    }

    /// Stops the key's substitute, if the state in `resume` outranks it. Returns `false` if that must be tried again.
    async fn make_way_for(&self, resume: &Resume) -> bool {
        let partition = self.partition_of(&resume.key);
        let stop = |mailbox: Arc<Mailbox>| {
            mailbox.set_rank(Rank::Replaced);
            self.stop(vec![mailbox], StopReason::MajorityLost, None);
        };
        let outranked =
            self.with_owned(partition, |owned| owned.outrank_substitute(&self.host, resume, stop));
        let (substitute, _challenge) = match outranked {
            Some(Some(outranked)) => outranked,
            Some(None) => return true,
            None => return false,
        };
        self.got_chunk[partition as usize].notify_one();
        let actors = vec![ActorId { token: substitute.token, key_hash: resume.key.stable_hash() }];
        let (answer, _) = self.host.ask(&substitute.holder, &Control::Dismiss { partition, actors }).await;
        let replace = |owned: &mut Ownership| owned.replace_substitute(&self.host, resume, &substitute);
        answer == Answer::Done && self.with_owned(partition, replace) == Some(true)
    }

    /// Waits for the stray states. Their actors have all stopped, or their nodes would have refused this node's claim to
    /// the partition.
    async fn recover(&self, partition: u32) {
        let mut checks: u32 = 0;
        while self.with_owned(partition, |owned| owned.is_recovering()) == Some(true) {
            sleep(exponential(MIN_RECOVERY_CHECK, MAX_RECOVERY_CHECK, checks)).await;
            checks = checks.saturating_add(1);
            let listed = self.with_owned(partition, |owned| owned.listed_holders()).unwrap_or_default();
            if !is_any_left(&self.host, partition, &listed).await {
                self.with_owned(partition, Ownership::end_recovery);
            }
        }
    }

    /// Stops waiting for the states whose nodes have crashed, are cut off, or no longer have them.
    async fn watch_holders(self: &Arc<Self>, partition: u32) -> Infallible {
        self.recover(partition).await;
        loop {
            sleep(HOLDER_CHECK).await;
            let holders = self.with_owned(partition, |owned| owned.holders()).unwrap_or_default();
            if holders.is_empty() {
                self.got_chunk[partition as usize].notified().await;
            }
            for holder in holders {
                if has_nothing_left(&self.host, partition, &holder).await {
                    self.with_owned(partition, |owned| self.give_up(owned, &holder));
                }
            }
        }
    }

    /// Continues without the states that `holder` has yet to send.
    fn give_up(self: &Arc<Self>, owned: &mut Ownership, holder: &Peer) {
        let keys = owned.keys_awaited_from(holder);
        for key in &keys {
            owned.expect_stray(&self.host, key);
            self.succeed_without_state(owned, key);
        }
        if !keys.is_empty() {
            let service = self.host.config.name.text.as_str();
            tracing::warn!(service, %holder, actors = keys.len(), "continuing without the states of moving actors");
        }
    }

    /// Stops the partition's actors when all serving nodes drain. It keeps the partition meanwhile, so that stopping
    /// actors can still call each other. Returns once all have stopped, another node can take over, or the time is up.
    async fn close(&self, partition: u32) {
        self.with_owned(partition, Ownership::begin_closing);
        tokio::select! {
            () = self.rest.reached(&self.host) => {}
            () = self.host.until_true(partition, Table::has_taker) => {}
            () = self.host.overdue(partition) => {}
        }
    }
}

impl Tenant for ActorTenant {
    const MERGE: Option<Merge> = Some(directory::merge);

    async fn own(self: &Arc<Self>, acquired: Acquired) -> Inherited {
        let partition = acquired.partition.get();
        let Some(slot) = self.partitions.get(partition as usize) else { return acquired.state };
        self.host.handle_inherited(partition, &acquired.state);
        self.begin(slot, Ownership::new(&self.host, &acquired));
        drop(acquired);
        self.leaving.set_returned(partition, true);
        let serve = async {
            self.host.release_due(partition).await;
            let has_tasks = self.with_owned(partition, |owned| owned.has_tasks()) == Some(true);
            let precedence = if has_tasks { self.turns.precedence(partition).await } else { None };
            // Asked again, because the reason may have changed meanwhile.
            let release = self.host.release_due(partition).await;
            if release == Release::Last && self.host.is_last_to_drain() {
                self.close(partition).await;
            }
            (release, precedence)
        };
        let (release, precedence) = tokio::select! {
            biased;
            served = serve => served,
            never = self.watch_holders(partition) => match never {},
        };
        let reason = match release {
            Release::Moving | Release::Rival => StopReason::Moving,
            Release::CutOff => StopReason::MajorityLost,
            Release::Last => StopReason::Shutdown,
        };
        self.leaving.set_returned(partition, false);
        let stop = |actors| self.stop(actors, reason, precedence);
        // Under the lock, so that no task finds its key neither owned nor leaving.
        let mut owned = slot.lock();
        owned.take().map_or(Inherited::Lost, |owned| owned.release(&self.host, stop))
    }

    fn admit(self: &Arc<Self>, head: CallHead, payload: Bytes, deadline: Option<Instant>) -> Admission {
        let (envelope, is_one_way) = match head {
            CallHead::Ask(envelope) => (envelope, false),
            CallHead::Tell(envelope) => (envelope, true),
            CallHead::Passed { token, envelope, is_one_way } => {
                return self.admit_passed(token, envelope, payload, deadline, is_one_way);
            }
            CallHead::Probe(envelope) => {
                let outcome = self
                    .with_owned(self.partition_of(&envelope.key), |owned| owned.probe(&self.host, &envelope));
                return Admission::Answered(outcome.unwrap_or(Outcome::NotOwner));
            }
            CallHead::Run { .. } | CallHead::Forward { .. } => return Admission::Answered(Outcome::NotOwner),
        };
        let admission = self.with_owned(self.partition_of(&envelope.key), |owned| {
            self.admit_owned(owned, envelope, payload, deadline, is_one_way)
        });
        admission.unwrap_or(Admission::Answered(Outcome::NotOwner))
    }

    async fn dismiss(&self, partition: u32, actors: Vec<ActorId>) {
        self.leaving.dismiss(partition, actors.into_iter().collect()).await;
    }

    fn list_leaving(&self, partition: u32, from: ActorId) -> Option<(Bytes, Option<ActorId>)> {
        self.leaving.list(partition, from)
    }

    fn stop_passing(&self, key: &Term) {
        self.with_owned(self.partition_of(key), |owned| owned.stop_passing(key));
    }

    fn runs(&self, partition: u32) -> bool {
        self.with_owned(partition, |owned| owned.runs_all(self.host.driver.node.me())) == Some(true)
    }

    async fn answer_start(self: &Arc<Self>, key: Term, demand: bool) -> Answer {
        let mailbox = self.with_owned(self.partition_of(&key), |owned| {
            if owned.may_get_state(&key) {
                return None;
            }
            if demand && owned.mailbox(&key).is_none() {
                let (mailbox, state) = owned.add_key(&self.host, &key);
                Task::spawn(self, &mailbox, state, None);
            }
            owned.mailbox(&key).cloned()
        });
        let Some(mailbox) = mailbox.flatten() else { return Answer::Refused };
        mailbox.first_start().await.map_or(Answer::Refused, Answer::Started)
    }

    async fn resume(self: &Arc<Self>, resume: Resume, substitute_since: Option<u64>, chunk: Bytes) -> Answer {
        if substitute_since.is_none() && !self.make_way_for(&resume).await {
            return Answer::Refused;
        }
        let partition = self.partition_of(&resume.key);
        let received =
            self.with_owned(partition, |owned| owned.receive(&self.host, &resume, substitute_since, &chunk));
        self.got_chunk[partition as usize].notify_one();
        let state = match received {
            Some(ControlFlow::Continue(state)) => state,
            Some(ControlFlow::Break(answer)) => return answer,
            None => return Answer::Refused,
        };
        let cause = match self.program.decode_state(&state).await {
            Ok(value) => {
                return self.conclude(&resume, |owned| self.succeed(owned, &resume.key, state, value));
            }
            Err(cause) => cause,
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
        self.with_owned(partition, |owned| owned.dropped_states(since)).flatten()
    }

    fn failing_keys(&self, partition: u32, since: u64) -> Vec<Term> {
        self.with_owned(partition, |owned| owned.failing_keys(since)).unwrap_or_default()
    }

    fn answer_rest(driver: &Driver) -> Answer {
        rest::answer(driver)
    }
}
