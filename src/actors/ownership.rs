//! The keys of one partition of actors, while this node owns it: their mailboxes, and the states that they wait for.
//!
//! If the directory lists a key's predecessor, the successor waits for its state.
//!
//! A *stray* state is one that the directory does not list: the directory has crashed with its owner, or the state was
//! on its way on the losing side of a split. [`offers`](super::offers) decides whether its key continues with it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use super::directory::{Appendix, Directory, Drops, Predecessor};
use super::ends::EndedKeys;
use super::key_set::KeySet;
use super::mailbox::{Mailbox, Rank};
use super::offers::{LocalActor, LocalKey, Verdict, judge};
use super::substitutes::Substitutes;
use super::{Actors, StopReason};
use crate::cache::Term;
use crate::driver::accepted::{Gauge, Held};
use crate::owners::host::Host;
use crate::owners::rules::Mutation;
use crate::owners::wire::{Answer, CHUNK_LEN, Envelope, Outcome, Resume};
use crate::owners::{Acquired, Inherited};
use crate::types::{Peer, VecSet};

/// The condition of an awaited predecessor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// It takes calls until its [turn](super::turns).
    Serving,
    Stopping,
    Stray,
}

/// A key whose predecessor has yet to hand over. It has no task.
struct Awaited {
    predecessor: Predecessor,
    source: Source,
    /// The chunks of the state so far.
    bytes: Vec<u8>,
    /// If no actor has started with the state since an earlier move, the token of the first ownership that got it.
    unused_since: Option<u64>,
    /// The offers that wait for the predecessor to stop, because they replace it.
    challengers: Gauge,
    /// Counts the successor as running, so that a shutdown waits for it.
    _counted: Option<Held>,
}

/// One ownership of a partition. Methods are getters and inputs.
pub(super) struct Ownership {
    partition: u32,
    token: u64,
    mailboxes: BTreeMap<Term, Arc<Mailbox>>,
    awaited: BTreeMap<Term, Awaited>,
    losses: KeySet,
    drops: Drops,
    ends: EndedKeys,
    substitutes: Substitutes,
    /// The states that have arrived, and with which no actor has started yet.
    arrivals: Gauge,
    /// True while all serving nodes stop their actors. Only calls from these actors are admitted then.
    is_closing: bool,
    /// See [`Appendix::is_recovering`].
    is_recovering: bool,
}

// Getters.
impl Ownership {
    pub(super) fn new(host: &Arc<Host>, acquired: &Acquired) -> Self {
        let directory = match acquired.state.bytes() {
            Some(bytes) => Directory::decode(bytes),
            None => Some(Default::default()),
        };
        let is_intact =
            directory.is_some() && matches!(acquired.state, Inherited::First | Inherited::HandedOver(_));
        let (Directory { mut leaving, mut losses, drops }, mut appendix) = directory.unwrap_or_default();
        if host.breaks(Mutation::SuccessorStartsEarly) {
            leaving.clear();
        }
        if !is_intact && !host.breaks(Mutation::ActorNotTold) {
            losses = KeySet::of_all_keys();
        }
        let is_recovering = appendix.is_recovering || !is_intact;
        appendix.ends.handle_ownership(acquired.token);
        if is_recovering {
            appendix.ends.handle_fault();
        }
        let mut owned = Self {
            partition: acquired.partition.get(),
            token: acquired.token,
            mailboxes: BTreeMap::new(),
            awaited: BTreeMap::new(),
            losses,
            drops,
            ends: appendix.ends,
            substitutes: appendix.substitutes,
            arrivals: Gauge::default(),
            is_closing: false,
            is_recovering,
        };
        for (key, mut predecessor) in leaving {
            predecessor.is_partial |= !is_intact;
            let source = if appendix.serving.contains(&predecessor.token) {
                Source::Serving
            } else {
                Source::Stopping
            };
            owned.await_predecessor(host, key, predecessor, source);
        }
        owned
    }

    pub(super) fn partition(&self) -> u32 {
        self.partition
    }

    pub(super) fn is_recovering(&self) -> bool {
        self.is_recovering
    }

    pub(super) fn mailbox(&self, key: &Term) -> Option<&Arc<Mailbox>> {
        self.mailboxes.get(key)
    }

    /// Returns `true` while any key waits for its predecessor.
    pub(super) fn awaits_states(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Returns `true` while the key waits for its predecessor, or a stray state may still come for it.
    pub(super) fn may_get_state(&self, key: &Term) -> bool {
        self.awaited.contains_key(key) || (self.is_recovering && !self.mailboxes.contains_key(key))
    }

    /// Returns `true` once all states have arrived, and their actors have started or fail on every node. A predecessor
    /// that still serves on the node `me` runs its key already.
    pub(super) fn runs_all(&self, me: &Peer) -> bool {
        let serves_here =
            |awaited: &Awaited| awaited.source == Source::Serving && awaited.predecessor.holder == *me;
        !self.is_recovering && self.awaited.values().all(serves_here) && self.arrivals.get() == 0
    }

    /// Returns `true` if a key has a task on this node.
    pub(super) fn has_tasks(&self) -> bool {
        self.mailboxes.len() > self.awaited.len()
    }

    /// Returns the key's predecessor, if that still takes calls.
    pub(super) fn serving_predecessor(&self, key: &Term) -> Option<&Predecessor> {
        let awaited = self.awaited.get(key).filter(|awaited| awaited.source == Source::Serving)?;
        Some(&awaited.predecessor)
    }

    /// Returns `true` if this owner waits for the state that `resume` announces.
    pub(super) fn awaits(&self, resume: &Resume) -> bool {
        self.awaited.get(&resume.key).is_some_and(|awaited| awaited.predecessor.has_sent(resume))
    }

    /// Returns `true` while an earlier state is about to replace the one that the key awaits.
    pub(super) fn is_outranked(&self, key: &Term) -> bool {
        self.awaited.get(key).is_some_and(|awaited| awaited.challengers.get() > 0)
    }

    /// Returns the nodes from which states have yet to arrive.
    pub(super) fn holders(&self) -> VecSet<Peer> {
        self.awaited.values().map(|awaited| awaited.predecessor.holder.clone()).collect()
    }

    /// Returns those of the [holders](Self::holders) that the directory has listed.
    pub(super) fn listed_holders(&self) -> VecSet<Peer> {
        let listed = self.awaited.values().filter(|awaited| awaited.source != Source::Stray);
        listed.map(|awaited| awaited.predecessor.holder.clone()).collect()
    }

    pub(super) fn keys_awaited_from(&self, holder: &Peer) -> Vec<Term> {
        let held = self.awaited.iter().filter(|(_, awaited)| awaited.predecessor.holder == *holder);
        held.map(|(key, _)| key.clone()).collect()
    }

    /// Returns the number of moved states that were dropped since the ownership with token `since` began. Returns
    /// `None` while a moved state has yet to arrive, or an actor has yet to start with one and its key is not to blame.
    pub(super) fn dropped_states(&self, since: u64) -> Option<u64> {
        // A state that arrived before `since` does not count. Otherwise a key that fails to start would fail every
        // later drain.
        let is_unused =
            |mailbox: &Arc<Mailbox>| mailbox.unused_since() >= Some(since) && !mailbox.is_key_blamed();
        // Nor can an actor of an earlier ownership have one of the states in question.
        let is_moving = self.awaited.values().any(|awaited| awaited.predecessor.token >= since);
        if self.is_recovering || is_moving || self.mailboxes.values().any(is_unused) {
            return None;
        }
        Some(self.drops.since(since))
    }

    /// Returns the keys that are to blame for failing to start with a state which has arrived since `since`.
    pub(super) fn failing_keys(&self, since: u64) -> Vec<Term> {
        let is_failing =
            |mailbox: &&Arc<Mailbox>| mailbox.unused_since() >= Some(since) && mailbox.is_key_blamed();
        self.mailboxes.values().filter(is_failing).map(|mailbox| mailbox.key.clone()).collect()
    }

    /// Returns [`Outcome::Replied`] if the call would be admitted, and otherwise the refusal.
    pub(super) fn probe(&self, host: &Host, envelope: &Envelope) -> Outcome {
        if self.is_closing {
            let is_from_stopping_actor = envelope.is_from_actor && host.is_member(&envelope.from);
            if !is_from_stopping_actor {
                return Outcome::NotOwner;
            }
        }
        // The earlier state may be about to replace the substitute, and with it the effect of this call.
        if self.substitutes.includes(&envelope.key)
            && (self.is_recovering || host.may_regain_states(self.partition, &envelope.from))
        {
            return Outcome::Busy;
        }
        // The predecessor's mailbox checks the order.
        if self.serving_predecessor(&envelope.key).is_some() {
            return Outcome::Replied;
        }
        if let Some(mailbox) = self.mailboxes.get(&envelope.key) {
            return mailbox.probe(envelope);
        }
        let is_lost = self.losses.includes(&envelope.key);
        // A caller would take `NotOwner` for the answer to all keys of the partition.
        if self.is_recovering || (is_lost && host.may_regain_states(self.partition, &envelope.from)) {
            return Outcome::Busy;
        }
        // A key without a mailbox has not admitted the caller's earlier call, which must come first.
        if envelope.after.is_some() && !host.breaks(Mutation::OrderIgnored) {
            return Outcome::NotOwner;
        }
        Outcome::Replied
    }
}

// Inputs.
impl Ownership {
    /// Gives the key a mailbox, in which its calls wait until the state of `predecessor` arrives.
    fn await_predecessor(&mut self, host: &Arc<Host>, key: Term, predecessor: Predecessor, source: Source) {
        if !self.mailboxes.contains_key(&key) {
            self.add_mailbox(host, &key);
        }
        let _counted = host.driver.extension().map(Actors::begin_actor);
        let challengers = Gauge::default();
        let awaited =
            Awaited { predecessor, source, bytes: Vec::new(), unused_since: None, challengers, _counted };
        self.awaited.insert(key, awaited);
    }

    /// Creates the key's mailbox. During a shutdown of all serving nodes, its actor is asked to stop from the start.
    fn add_mailbox(&mut self, host: &Arc<Host>, key: &Term) -> Arc<Mailbox> {
        let mailbox = Mailbox::new(host, key.clone(), self.partition, self.token);
        if self.is_closing {
            mailbox.request_stop(StopReason::Shutdown);
        }
        self.mailboxes.insert(key.clone(), mailbox.clone());
        mailbox
    }

    /// Creates the mailbox of a key that has no predecessor, and returns it with the state of the key's first actor.
    pub(super) fn add_key(&mut self, host: &Arc<Host>, key: &Term) -> (Arc<Mailbox>, Inherited) {
        let mailbox = self.add_mailbox(host, key);
        let is_lost = self.losses.includes(key);
        if is_lost || self.ends.has_end_after(key, 0) {
            self.handle_loss(host, key);
        }
        (mailbox, if is_lost { Inherited::Lost } else { Inherited::First })
    }

    /// Handles a key that continues without a state which another node may have.
    fn handle_loss(&mut self, host: &Host, key: &Term) {
        if host.runs_as_minority(self.partition) {
            self.substitutes.set(key, Some(self.token));
        }
    }

    /// Makes the key's substitute final if this call is a majority's.
    pub(super) fn handle_call(&mut self, host: &Host, key: &Term) {
        // A call that waits for the state may be the earlier state's.
        if self.substitutes.includes(key) && !self.is_outranked(key) && !host.runs_as_minority(self.partition)
        {
            self.substitutes.set(key, None);
        }
    }

    /// If the state in `resume` outranks its key's substitute, makes the calls wait and returns the substitute, which
    /// must stop first. `stop` gets its mailbox if it runs under this ownership. Its state is refused while the guard lives.
    pub(super) fn outrank_substitute(
        &mut self,
        host: &Arc<Host>,
        resume: &Resume,
        stop: impl FnOnce(Arc<Mailbox>),
    ) -> Option<(Predecessor, Held)> {
        let key = &resume.key;
        if self.judge(resume, None) != Verdict::ReplacesSubstitute {
            return None;
        }
        if !self.awaited.contains_key(key) {
            stop(self.mailboxes.remove(key)?);
            let own =
                Predecessor { holder: host.driver.node.me().clone(), token: self.token, is_partial: true };
            self.await_predecessor(host, key.clone(), own, Source::Stopping);
        }
        self.stop_passing(key);
        self.awaited.get(key).map(|awaited| (awaited.predecessor.clone(), awaited.challengers.hold()))
    }

    /// Awaits the state in `resume` instead of that of `substitute`, which has stopped. Returns `false` if the key has
    /// continued meanwhile.
    pub(super) fn replace_substitute(
        &mut self,
        host: &Arc<Host>,
        resume: &Resume,
        substitute: &Predecessor,
    ) -> bool {
        let is_awaited =
            self.awaited.get(&resume.key).is_some_and(|awaited| awaited.predecessor == *substitute);
        if is_awaited {
            self.await_stray(host, resume, None);
        }
        is_awaited
    }

    fn await_stray(&mut self, host: &Arc<Host>, resume: &Resume, substitute_since: Option<u64>) {
        let predecessor = Predecessor { holder: resume.from.clone(), token: resume.token, is_partial: true };
        self.await_predecessor(host, resume.key.clone(), predecessor, Source::Stray);
        self.substitutes.set(&resume.key, substitute_since);
        self.ends.handle_fault();
    }

    fn judge(&self, resume: &Resume, substitute_since: Option<u64>) -> Verdict {
        let key = &resume.key;
        let actor = match self.awaited.get(key) {
            Some(awaited) => LocalActor::Awaited(&awaited.predecessor),
            None if self.mailboxes.contains_key(key) => LocalActor::Running,
            None => LocalActor::None,
        };
        let local = LocalKey { actor, is_substitute: self.substitutes.includes(key), ends: &self.ends };
        judge(&local, resume, substitute_since)
    }

    /// Makes the key's calls wait here, because its predecessor no longer takes them.
    pub(super) fn stop_passing(&mut self, key: &Term) {
        if let Some(awaited) = self.awaited.get_mut(key).filter(|awaited| awaited.source == Source::Serving) {
            awaited.source = Source::Stopping;
        }
    }

    fn check_for_rival(&mut self, host: &Host) {
        if host.may_have_rival(self.partition) {
            self.ends.handle_fault();
        }
    }

    /// Records that the key's actor has ended for good.
    fn record_end(&mut self, Mailbox { host, key, .. }: &Mailbox) {
        self.check_for_rival(host);
        self.ends.bar_substitutes(key, host.clock());
        if !self.substitutes.includes(key) {
            self.ends.bar_states(key, !self.losses.is_empty());
        }
    }

    /// Lets the key take its predecessor's state as a stray one, should that still come.
    pub(super) fn expect_stray(&mut self, host: &Host, key: &Term) {
        self.ends.expect(key, self.substitutes.since(key));
        self.handle_loss(host, key);
    }

    /// Adds a chunk to a state, and returns the state once it is whole. Until then, it returns the answer to the chunk.
    pub(super) fn receive(
        &mut self,
        host: &Arc<Host>,
        resume: &Resume,
        substitute_since: Option<u64>,
        chunk: &[u8],
    ) -> ControlFlow<Answer, Inherited> {
        match self.judge(resume, substitute_since) {
            Verdict::Awaited => {}
            Verdict::Stray => self.await_stray(host, resume, substitute_since),
            // Another thread has started the substitute since this offer looked for one. The next offer stops it.
            Verdict::ReplacesSubstitute => return ControlFlow::Break(Answer::Refused),
            Verdict::Dropped => return ControlFlow::Break(Answer::Unexpected),
        }
        let awaited = self.awaited.get_mut(&resume.key);
        let Some(awaited) = awaited else { return ControlFlow::Break(Answer::Unexpected) };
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
        let mut bytes = std::mem::take(&mut awaited.bytes);
        bytes.shrink_to_fit();
        ControlFlow::Continue(resume.kind.with(bytes.into()))
    }

    /// Forgets a key that has no state to keep, unless calls wait for it. Returns `true` if it did.
    pub(super) fn remove_if_unused(&mut self, mailbox: &Mailbox, state: &Inherited) -> bool {
        if *state == Inherited::First {
            self.record_end(mailbox);
        }
        let is_unused = mailbox.queue.is_empty();
        if is_unused {
            self.mailboxes.remove(&mailbox.key);
            self.substitutes.set(&mailbox.key, None);
            self.losses.set(&mailbox.key, *state == Inherited::Lost);
        }
        is_unused
    }

    /// Ends the wait for a key's predecessor, which has left `state`. Calls `start` if the key needs a task, because it
    /// has a state or a waiting call.
    pub(super) fn end_wait(
        &mut self,
        key: &Term,
        state: Inherited,
        start: impl FnOnce(&Arc<Mailbox>, Inherited),
    ) {
        let Some(awaited) = self.awaited.remove(key) else { return };
        let Some(mailbox) = self.mailboxes.get(key).cloned() else { return };
        if state == Inherited::First {
            self.record_end(&mailbox);
        }
        let state = match state {
            Inherited::First if awaited.predecessor.is_partial => Inherited::Lost,
            Inherited::HandedOver(bytes) if awaited.predecessor.is_partial => Inherited::Partial(bytes),
            state => state,
        };
        if state.bytes().is_some() {
            mailbox.handle_arrival(awaited.unused_since.unwrap_or(self.token), self.arrivals.hold());
        } else if self.remove_if_unused(&mailbox, &state) {
            return;
        }
        start(&mailbox, state);
    }

    /// Records that a key continues without its predecessor's state.
    pub(super) fn count_dropped_state(&mut self) {
        self.drops.add(self.token);
    }

    /// Ends the wait for stray states, so that keys can start without one again.
    pub(super) fn end_recovery(&mut self) {
        self.is_recovering = false;
    }

    /// Asks the current and all later actors to stop, because all serving nodes shut down.
    pub(super) fn begin_closing(&mut self) {
        self.is_closing = true;
        for mailbox in self.mailboxes.values() {
            mailbox.request_stop(StopReason::Shutdown);
        }
    }

    /// Returns the directory for the next owner as the partition's state. `stop` gets the mailboxes of the actors, and
    /// returns `true` if some of them keep serving for now.
    pub(super) fn release(mut self, host: &Host, stop: impl FnOnce(Vec<Arc<Mailbox>>) -> bool) -> Inherited {
        self.check_for_rival(host);
        let me = host.driver.node.me();
        let mut directory = Directory { leaving: Vec::new(), losses: self.losses, drops: self.drops };
        let mut appendix = Appendix {
            ends: self.ends,
            is_recovering: self.is_recovering,
            serving: BTreeSet::new(),
            substitutes: self.substitutes,
        };
        let mut actors = Vec::new();
        for (key, mailbox) in self.mailboxes {
            let Some(Awaited { predecessor, source, .. }) = self.awaited.remove(&key) else {
                if let Some(since) = appendix.substitutes.since(&key) {
                    mailbox.set_rank(Rank::Substitute { since });
                }
                actors.push(mailbox);
                directory
                    .leaving
                    .push((key, Predecessor { holder: me.clone(), token: self.token, is_partial: false }));
                continue;
            };
            mailbox.queue.close();
            if source == Source::Serving {
                appendix.serving.insert(predecessor.token);
            }
            if source == Source::Stray {
                // Its holder offers it again. If it were listed, the next owner would not wait for the holder's others.
                appendix.ends.expect(&key, appendix.substitutes.since(&key));
                appendix.substitutes.set(&key, None);
                appendix.is_recovering = true;
                directory.losses.set(&key, true);
            } else {
                directory.leaving.push((key, predecessor));
            }
        }
        if stop(actors) {
            appendix.serving.insert(self.token);
        }
        if directory == Directory::default() && appendix.ends == EndedKeys::default() {
            return Inherited::First;
        }
        Inherited::HandedOver(directory.encode(&appendix))
    }
}
