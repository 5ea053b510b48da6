//! The task of one key, which runs its actors one after another and then hands the key over.
//!
//! ```text
//!              asks for an event             returns or fails              calls wait
//!   starting ────────────────────▶ running ───────────────────▶ ended ──────────────────▶ starting
//!      │ fails; keeps its state                                   ├── the partition moves ──▶ handing over
//!      └──────────────────────▶ paused ──▶ starting               └── otherwise ──▶ removed
//! ```
//!
//! A *stand-in* is another node that takes the key's partition because actors fail to start on this one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Actors;
use super::mailbox::{Attempt, Mailbox, Progress, Run};
use super::program::Failure;
use super::restarts::{Evidence, FailedStarts, Next};
use super::tenant::ActorTenant;
use crate::driver::accepted::Held;
use crate::driver::member::report_panic;
use crate::owners::deadlines::Step;
use crate::owners::leaving::LeavingActor;
use crate::owners::wire::{Answer, CHUNK_LEN, Control, Kind, Outcome, Resume};
use crate::owners::{Blame, Inherited};
use crate::panics::catch_future;
use crate::timing::exponential;
use crate::types::Peer;

/// The pause in which a partition should go to another node, before the start is repeated here.
const STAND_IN_TIME: Duration = Duration::from_secs(1);
/// The range of the pause after the next owner has refused a state, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);

tokio::task_local! {
    /// The mailbox of the actor that runs in this task.
    pub(super) static CURRENT: Arc<Mailbox>;
}

/// The event that the task waits for before it starts the key's next actor.
enum Pause {
    None,
    /// A call, or the end of this time.
    UntilCall(Duration),
    /// The move of the partition to another node, or the end of [`STAND_IN_TIME`].
    ForStandIn,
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

    /// Runs until the key is handed over or forgotten. The rare steps are boxed, because every idle actor would pay for
    /// their size.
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

    /// Runs one actor, keeps the state that it leaves, and returns the pause before the next one.
    async fn run_actor(&mut self) -> Pause {
        let attempt = if self.failed_starts.is_some() { Attempt::Retry } else { Attempt::First };
        let inherited = std::mem::replace(&mut self.state, Inherited::Lost);
        let (result, progress) = self.call_program(inherited, attempt).await;
        if let Some(unused) = progress.unused {
            self.state = unused;
            let failure = result.err().unwrap_or_else(|| Failure::new("it has returned"));
            return Box::pin(self.handle_failed_start(failure)).await;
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

    /// Runs the application's function until it ends or must be cancelled.
    async fn call_program(
        &self,
        inherited: Inherited,
        attempt: Attempt,
    ) -> (Result<Bytes, Failure>, Progress) {
        let mailbox = &self.mailbox;
        let host = &mailbox.host;
        let run = Run::new(mailbox, inherited.clone(), attempt);
        let _counted = (host.stats.actors.hold(), host.driver.extension().map(Actors::begin_actor));
        let actor = catch_future(|| self.tenant.program.start(run.clone(), inherited));
        let mut actor = Box::pin(CURRENT.scope(mailbox.clone(), actor));
        let result = tokio::select! {
            biased;
            cause = time_is_up(&run) => Err(Failure::timed_out(cause)),
            result = &mut actor => result.unwrap_or_else(|panicked| {
                report_panic(Some(&host.driver), "actor", panicked);
                Err(Failure::new("it has panicked"))
            }),
            never = mailbox.queue.watch(&host.config.name) => match never {},
        };
        host.driver.contain("drop", || drop(actor));
        (result, run.end())
    }

    /// Acts on an actor that ended before its first event: passes the partition to a stand-in, fails the waiting calls,
    /// or tests and drops the inherited state. Returns the pause before the next start.
    async fn handle_failed_start(&mut self, failure: Failure) -> Pause {
        let Mailbox { host, key, partition, queue, .. } = &*self.mailbox.clone();
        let service = host.config.name.text.as_str();
        tracing::warn!(service, ?key, cause = ?failure.cause, "an actor has failed to start");
        if self.mailbox.is_leaving() {
            return Pause::None;
        }
        let now = host.driver.now();
        let evidence = Evidence {
            blame: host.handle_failed_start(*partition, key.stable_hash()),
            has_state: self.state.bytes().is_some(),
            has_stand_in: host.has_stand_in(*partition),
            has_timed_out: failure.has_timed_out,
        };
        let mut failed_starts = self.failed_starts.take().unwrap_or_else(|| FailedStarts::new(now));
        let verdict = failed_starts.handle_failure(evidence, now);
        match verdict.declines {
            Some(Blame::Node) => host.failures.lock().decline(*partition, now),
            Some(Blame::Other) => host.failures.lock().decline_for_state(*partition, now),
            None => {}
        }
        let pause = match verdict.next {
            Next::AwaitStandIn => Pause::ForStandIn,
            Next::DropState => {
                if self.tenant.drop_state(&self.mailbox) {
                    self.lose("it starts only without its predecessor's state");
                }
                return Pause::None;
            }
            Next::Examine if self.starts_without_state().await => {
                failed_starts.handle_start_without_state();
                Pause::None
            }
            Next::Examine | Next::FailCalls => {
                queue.refuse_all(&(Outcome::NotStarted, failure.encoded));
                Pause::UntilCall(failed_starts.delay())
            }
        };
        self.failed_starts = Some(failed_starts);
        pause
    }

    /// Starts an actor without the predecessor's state as a trial. Returns `true` if it asks for its first event.
    async fn starts_without_state(&self) -> bool {
        let (_, progress) = self.call_program(Inherited::Lost, Attempt::Trial).await;
        progress.unused.is_none()
    }

    /// Drops the key's state, and logs and counts the loss.
    fn lose(&mut self, cause: &str) {
        let Mailbox { host, key, .. } = &*self.mailbox;
        tracing::error!(service = host.config.name.text.as_str(), ?key, ?cause, "an actor's state is lost");
        host.stats.states_lost.add(1);
        host.handle_losses(1);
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
                Pause::ForStandIn => sleep(STAND_IN_TIME).await,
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
        let mut refusals: u32 = 0;
        loop {
            let successor = leaving.successor().await;
            match self.offer(&successor.owner, kind, &bytes).await {
                Answer::Done if self.state.bytes().is_some() => return leaving.handle_taken(&successor),
                Answer::Unexpected if self.state.bytes().is_some() => {
                    return self.lose("the key's owner has continued without it");
                }
                Answer::Done | Answer::Unexpected => return,
                _ => refusals = refusals.saturating_add(1),
            }
            sleep(exponential(MIN_BACK_OFF, MAX_BACK_OFF, refusals)).await;
        }
    }

    /// Sends the state to `owner` in chunks, and returns the answer to the last chunk that was sent.
    async fn offer(&self, owner: &Peer, kind: Kind, bytes: &Bytes) -> Answer {
        let Mailbox { host, key, token, .. } = &*self.mailbox;
        let _turn = self.tenant.turn_to_offer(bytes.len().min(CHUNK_LEN)).await;
        let mut offset = 0;
        loop {
            let chunk = &bytes[offset..bytes.len().min(offset + CHUNK_LEN)];
            let from = host.driver.node.me().clone();
            let unused_since = self.mailbox.unused_since();
            let resume =
                Resume { key: key.clone(), from, token: *token, kind, offset: offset as u64, unused_since };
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
    if run.attempt == Attempt::Trial {
        return "its trial has ended";
    }
    mailbox.until(Mailbox::is_leaving).await;
    Box::pin(mailbox.host.expired(Step::Hook)).await;
    "its time to stop is up"
}
