//! The task of one key, which runs its actors one after another and then hands the key over.
//!
//! ```text
//!              asks for an event             returns or fails              calls wait
//!   starting ────────────────────▶ running ───────────────────▶ ended ──────────────────▶ starting
//!      │ fails; keeps its state                                   ├── the partition moves ──▶ handing over
//!      └──────────────────────▶ paused ──▶ starting               └── otherwise ──▶ removed
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Actors;
use super::mailbox::{Mailbox, Run};
use super::program::Failure;
use super::tenant::ActorTenant;
use crate::driver::accepted::Held;
use crate::driver::member::report_panic;
use crate::owners::deadlines::Step;
use crate::owners::leaving::LeavingActor;
use crate::owners::wire::{Answer, CHUNK_LEN, Control, Kind, Outcome, Resume};
use crate::owners::{Blame, Inherited};
use crate::panics::catch_future;
use crate::types::Peer;

/// The range of the pause before a failed start is repeated without a call, which doubles each time.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// For how long a key's starts must have failed before its state is suspected as the cause.
const SUSPECT_STATE_AFTER: Duration = Duration::from_secs(10);
/// The range of the pause after the next owner has refused a state, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// The mailbox of the actor that runs in this task.
    pub(super) static CURRENT: Arc<Mailbox>;
}

/// The starts that have failed in a row.
struct FailedStarts {
    since: Duration,
    /// The number of actors that had started on this node at the last failure.
    actor_starts: u64,
    delay: Duration,
}

/// The event that the task waits for before it starts the key's next actor.
enum Pause {
    None,
    /// A call, or the end of this time.
    UntilCall(Duration),
    /// The end of this time, in which the partition should go to another node.
    ForStandIn(Duration),
}

pub(super) struct Task {
    tenant: Arc<ActorTenant>,
    mailbox: Arc<Mailbox>,
    /// The state with which the next actor begins.
    state: Inherited,
    failed_starts: Option<FailedStarts>,
    _counted: Held,
}

impl Task {
    pub(super) fn spawn(tenant: &Arc<ActorTenant>, mailbox: &Arc<Mailbox>, state: Inherited) {
        let driver = &mailbox.host.driver;
        let _counted = mailbox.host.stats.states.hold();
        let task =
            Self { tenant: tenant.clone(), mailbox: mailbox.clone(), state, failed_starts: None, _counted };
        if let Some(actors) = driver.extension::<Actors>() {
            actors.spawn(driver, task.run());
        }
    }

    /// The rare steps are boxed, because every idle actor would pay for their size.
    async fn run(mut self) {
        loop {
            if let Some(leaving) = self.mailbox.take_leaving() {
                return Box::pin(self.hand_over(leaving)).await;
            }
            let pause = self.run_actor().await;
            if self.state.bytes().is_none() && self.tenant.remove_if_unused(&self.mailbox, &self.state) {
                return;
            }
            Box::pin(self.wait(pause)).await;
        }
    }

    async fn run_actor(&mut self) -> Pause {
        let mailbox = &self.mailbox;
        let host = &mailbox.host;
        let inherited = std::mem::replace(&mut self.state, Inherited::Lost);
        let run = Run::new(mailbox, inherited.clone());
        let _counted = (host.stats.actors.hold(), host.driver.extension().map(Actors::begin_actor));
        let starts_before = host.failures.lock().actor_starts();
        let actor = catch_future(|| self.tenant.program.start(run.clone(), inherited));
        let mut actor = Box::pin(CURRENT.scope(mailbox.clone(), actor));
        let result = tokio::select! {
            biased;
            cause = time_is_up(&run) => Err(Failure::new(cause)),
            result = &mut actor => result.unwrap_or_else(|panicked| {
                report_panic(Some(&host.driver), "actor", panicked);
                Err(Failure::new("it has panicked"))
            }),
            never = mailbox.queue.watch(&host.config.name) => match never {},
        };
        host.driver.contain("drop", || drop(actor));
        let progress = run.end();
        if let Some(unused) = progress.unused {
            self.state = unused;
            let failure = result.err().unwrap_or_else(|| Failure::new("it has returned"));
            return self.handle_failed_start(&failure, starts_before);
        }
        self.failed_starts = None;
        match result {
            Ok(bytes) if progress.was_asked_to_move => {
                self.state = Inherited::HandedOver(bytes);
                return Pause::UntilCall(Duration::MAX);
            }
            Ok(_) => self.state = Inherited::First,
            Err(failure) => self.lose(&failure.cause),
        }
        Pause::None
    }

    /// `starts_before` is the number of actors that had started on this node when this start began.
    fn handle_failed_start(&mut self, failure: &Failure, starts_before: u64) -> Pause {
        let Mailbox { host, key, partition, queue, .. } = &*self.mailbox.clone();
        let service = host.config.name.text.as_str();
        tracing::warn!(service, ?key, cause = ?failure.cause, "an actor has failed to start");
        if self.mailbox.is_leaving() {
            return Pause::None;
        }
        let now = host.driver.now();
        let has_state = self.state.bytes().is_some();
        let has_stand_in = host.has_stand_in(*partition);
        let blame = host.handle_failed_start(*partition, key.stable_hash());
        let earlier = self.failed_starts.take();

        let mut failures = host.failures.lock();
        if blame == Blame::Node && (has_stand_in || has_state) {
            failures.decline(*partition, now);
        } else if has_state && (failure.is_unreadable || earlier.is_some()) {
            failures.decline_for_state(*partition, now);
        }
        let actor_starts = failures.actor_starts();
        drop(failures);

        let since = earlier.as_ref().map_or(now, |earlier| earlier.since);
        // Another actor has started between two failures of this one, so an outage does not explain them.
        let is_singled_out = earlier.as_ref().is_some_and(|earlier| earlier.actor_starts < starts_before);
        let delay = earlier.map_or(MIN_RESTART_DELAY, |earlier| MAX_RESTART_DELAY.min(2 * earlier.delay));
        self.failed_starts = Some(FailedStarts { since, actor_starts, delay });

        if has_stand_in && (blame == Blame::Node || has_state) {
            return Pause::ForStandIn(MIN_RESTART_DELAY);
        }
        let is_state_the_cause =
            failure.is_unreadable || (is_singled_out && since + SUSPECT_STATE_AFTER <= now);
        if has_state && is_state_the_cause {
            self.lose("no node can start it with its predecessor's state");
            return Pause::None;
        }
        queue.refuse_all(&(Outcome::NotStarted, failure.encoded.clone()));
        Pause::UntilCall(delay)
    }

    fn lose(&mut self, cause: &str) {
        let Mailbox { host, key, .. } = &*self.mailbox;
        tracing::error!(service = host.config.name.text.as_str(), ?key, ?cause, "an actor's state is lost");
        host.stats.states_lost.add(1);
        host.handle_loss();
        self.state = Inherited::Lost;
    }

    /// Waits for the end of the pause, or until the partition moves.
    async fn wait(&self, pause: Pause) {
        let queue = &self.mailbox.queue;
        let has_call = async {
            while queue.is_empty() {
                queue.changed().await;
            }
        };
        let is_over = async {
            match pause {
                Pause::None => {}
                Pause::UntilCall(time) => drop(tokio::time::timeout(time, has_call).await),
                Pause::ForStandIn(time) => sleep(time).await,
            }
        };
        tokio::select! {
            biased;
            () = self.mailbox.until(Mailbox::is_leaving) => {}
            () = is_over => {}
        }
    }

    /// Sends the state to whichever node owns the partition next, until one takes it or turns it down.
    async fn hand_over(&mut self, mut leaving: LeavingActor) {
        leaving.handle_stopped();
        let (kind, bytes) = Kind::split(self.state.clone());
        let mut back_off = MIN_BACK_OFF;
        loop {
            match self.offer(&leaving.successor().await, kind, &bytes).await {
                Answer::Unexpected if self.state.bytes().is_some() => {
                    return self.lose("the key's owner has continued without it");
                }
                Answer::Done | Answer::Unexpected => return,
                _ => sleep(back_off).await,
            }
            back_off = MAX_BACK_OFF.min(2 * back_off);
        }
    }

    async fn offer(&self, owner: &Peer, kind: Kind, bytes: &Bytes) -> Answer {
        let Mailbox { host, key, token, .. } = &*self.mailbox;
        let _turn = self.tenant.turn_to_offer(bytes.len().min(CHUNK_LEN)).await;
        let mut offset = 0;
        loop {
            let chunk = &bytes[offset..bytes.len().min(offset + CHUNK_LEN)];
            let from = host.driver.node.me().clone();
            let resume = Resume { key: key.clone(), from, token: *token, kind, offset: offset as u64 };
            let (answer, _) = host.ask_with(owner, &Control::Resume(resume.into()), chunk).await;
            if answer != Answer::Done || chunk.len() < CHUNK_LEN {
                return answer;
            }
            offset += CHUNK_LEN;
        }
    }
}

/// Completes when the actor must be cancelled, with the cause.
async fn time_is_up(run: &Run) -> &'static str {
    let mailbox = &run.mailbox;
    let starts_in_time = Box::pin(async {
        tokio::select! {
            biased;
            () = mailbox.until(|_| run.has_started()) => true,
            () = mailbox.host.expired(Step::Hook) => false,
        }
    });
    if !starts_in_time.await {
        return "its time to start is up";
    }
    mailbox.until(Mailbox::is_leaving).await;
    Box::pin(mailbox.host.expired(Step::Hook)).await;
    "its time to stop is up"
}
