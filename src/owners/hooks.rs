//! Runs a [`Service`]: its acquire, its calls one at a time, and its release.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::deadlines::Step;
use super::host::Host;
use super::queue::{Job, Queue};
use super::rules::Mutation;
use super::tenant::{Admission, Tenant};
use super::wire::{CallHead, Outcome};
use super::{Acquired, Call, Inherited, Service};
use crate::cache::{PartitionId, Term};
use crate::driver::member::report_panic;
use crate::runtime::panics::catch_future;
use crate::runtime::sync::Mutex;
use crate::types::{VecMap, VecSet};

/// For how long a partition's acquire must have failed before its state is suspected as the cause.
const SUSPECT_STATE_AFTER: Duration = Duration::from_secs(10);

/// Runs a [`Service`] in each partition that this node owns.
pub(super) struct Hooks<S> {
    host: Arc<Host>,
    service: S,
    /// The queues of the partitions that this node owns.
    queues: Mutex<VecMap<u32, Arc<Queue>>>,
    /// The owned partitions whose acquire has succeeded.
    acquired: Mutex<VecSet<u32>>,
}

impl<S> Hooks<S> {
    pub(super) fn new(host: Arc<Host>, service: S) -> Self {
        Self { host, service, queues: Mutex::default(), acquired: Mutex::default() }
    }

    fn open_queue_of(&self, key: &Term) -> Option<Arc<Queue>> {
        let partition = PartitionId::of(key, self.host.config.partitions).get();
        self.queues.lock().get(&partition).filter(|queue| !queue.is_closed()).cloned()
    }
}

impl<S: Service> Tenant for Hooks<S> {
    async fn own(self: &Arc<Self>, acquired: Acquired) -> Inherited {
        let partition = acquired.partition.get();
        let queue = Queue::new(&self.host.stats);
        self.queues.lock().insert(partition, queue.clone());
        let _counted = self.host.stats.states.hold();
        let ownership = Ownership {
            host: &self.host,
            service: &self.service,
            partition,
            queue: &queue,
            acquired: &self.acquired,
        };
        // Dropping a cancelled hook can panic too.
        let result = tokio::select! {
            biased;
            result = catch_future(|| Box::pin(ownership.run(acquired))) => result,
            never = queue.watch(&self.host.config.name) => match never {},
        };
        queue.close();
        self.queues.lock().remove(&partition);
        self.acquired.lock().remove(&partition);
        result.unwrap_or_else(|panicked| {
            report_panic(Some(&self.host.driver), "partition hook", panicked);
            ownership.lose("a hook panicked as it was cancelled", Inherited::Lost)
        })
    }

    fn admit(self: &Arc<Self>, head: CallHead, payload: Bytes, deadline: Option<Instant>) -> Admission {
        let refused = Admission::Answered(Outcome::NotOwner);
        match head {
            CallHead::Run { from, key } => match self.open_queue_of(&key) {
                Some(queue) => queue.push(Call { from, key, payload, deadline }, false).into(),
                None => refused,
            },
            CallHead::Probe(envelope) => match self.open_queue_of(&envelope.key) {
                Some(_) => Admission::Answered(Outcome::Replied),
                None => refused,
            },
            CallHead::Forward { .. } | CallHead::Ask(_) | CallHead::Tell(_) | CallHead::Passed { .. } => {
                refused
            }
        }
    }

    /// Returns zero once the acquire has succeeded. Only actors have states that are dropped one by one.
    fn dropped_states(&self, partition: u32, _since: u64) -> Option<u64> {
        if self.runs(partition) { Some(0) } else { None }
    }

    fn runs(&self, partition: u32) -> bool {
        self.acquired.lock().contains(&partition)
    }
}

/// Why an acquire has no result.
enum NotAcquired {
    /// It panicked or timed out.
    Failed,
    /// It was cancelled because the partition had to be released meanwhile. That does not count as a failure of this
    /// node.
    Interrupted,
}

/// The condition of a partition's state after the calls of one ownership.
enum Condition {
    Intact,
    /// A handler has panicked. Its caller was told, so a drain that began later does not report it.
    PanickedEarlier,
    /// A call was cancelled, or has panicked during a drain.
    Interrupted,
}

/// One ownership of a partition.
struct Ownership<'a, S> {
    host: &'a Arc<Host>,
    service: &'a S,
    partition: u32,
    queue: &'a Queue,
    acquired: &'a Mutex<VecSet<u32>>,
}

impl<S: Service> Ownership<'_, S> {
    /// Acquires the partition, runs its calls until it must be released, and releases it. Returns the state for the
    /// next owner.
    async fn run(&self, acquired: Acquired) -> Inherited {
        let mut state = match self.acquire(acquired).await {
            Ok(state) => state,
            Err(left) => return left,
        };
        let condition = self.run_calls(&mut state).await;
        self.queue.close();
        let Some(bytes) = self.hook("release", || self.service.release(state)).await else {
            return self.lose("the release has failed", Inherited::Lost);
        };
        match condition {
            Condition::Intact => Inherited::HandedOver(bytes),
            Condition::PanickedEarlier => Inherited::Partial(bytes),
            Condition::Interrupted => self.lose("a call has ended halfway", Inherited::Partial(bytes)),
        }
    }

    /// Runs the application's acquire. If that fails, returns the state to keep for the next attempt as the error.
    async fn acquire(&self, acquired: Acquired) -> Result<S::Partition, Inherited> {
        let inherited = acquired.state.clone();
        match self.try_acquire(acquired.clone()).await {
            Ok(state) => Ok(self.accept(state, &inherited)),
            Err(NotAcquired::Interrupted) => Err(inherited),
            Err(NotAcquired::Failed) => {
                self.host.handle_failed_acquire(self.partition);
                if self.host.breaks(Mutation::FailedAcquireDrops) {
                    return Err(Inherited::Lost);
                }
                if inherited.bytes().is_some() && self.suspects_state() {
                    return self.examine(acquired).await;
                }
                Err(inherited)
            }
        }
    }

    /// Records that the acquire has succeeded with the state `inherited`, and passes its result on.
    fn accept(&self, state: S::Partition, inherited: &Inherited) -> S::Partition {
        self.host.failures.lock().handle_acquire(self.partition);
        self.host.handle_inherited(self.partition, inherited);
        self.acquired.lock().insert(self.partition);
        state
    }

    /// Returns `true` if the acquire has failed here for `SUSPECT_STATE_AFTER`, and no other node is left to try it.
    fn suspects_state(&self) -> bool {
        let since = self.host.failures.lock().failing_since(self.partition);
        let has_lasted = since.is_some_and(|since| since + SUSPECT_STATE_AFTER <= self.host.driver.now());
        has_lasted && !self.host.has_stand_in(self.partition)
    }

    /// Drops a state that the acquire cannot read, which would keep its partition down for good. The state is the cause
    /// only if an acquire without it succeeds between two failures with it. An outage that has ended in between would
    /// let the last attempt succeed too.
    async fn examine(&self, acquired: Acquired) -> Result<S::Partition, Inherited> {
        let inherited = acquired.state.clone();
        let token = acquired.token;
        // The two further acquires use the next two tokens, so the next owner's token must be above them.
        self.host.table.lock().observe(token.saturating_add(3), self.host.driver.now());
        let without = Acquired { token: token.saturating_add(1), state: Inherited::Lost, ..acquired };
        let Ok(empty) = self.try_acquire(without).await else { return Err(inherited) };
        drop(self.hook("release", || self.service.release(empty)).await);
        match self.try_acquire(Acquired { token: token.saturating_add(2), ..acquired }).await {
            Ok(state) => Ok(self.accept(state, &inherited)),
            Err(NotAcquired::Interrupted) => Err(inherited),
            Err(NotAcquired::Failed) => {
                Err(self.lose("the acquire fails with this state only", Inherited::Lost))
            }
        }
    }

    async fn try_acquire(&self, acquired: Acquired) -> Result<S::Partition, NotAcquired> {
        tokio::select! {
            biased;
            state = self.hook("acquire", || self.service.acquire(acquired)) => state.ok_or(NotAcquired::Failed),
            () = self.delays_release() => Err(NotAcquired::Interrupted),
        }
    }

    /// Runs a hook. Returns `None` if it panics or its time is up.
    async fn hook<F: Future>(&self, hook: &str, start: impl FnOnce() -> F) -> Option<F::Output> {
        let service = self.host.config.name.text.as_str();
        let partition = self.partition;
        tokio::select! {
            biased;
            result = catch_future(|| Box::pin(start())) => {
                result.map_err(|panicked| report_panic(Some(&self.host.driver), "partition hook", panicked)).ok()
            }
            () = self.host.expired(Step::Hook) => {
                tracing::error!(service, partition, hook, "cancelling a hook whose time is up");
                None
            }
        }
    }

    /// Runs calls until the partition must be released.
    async fn run_calls(&self, state: &mut S::Partition) -> Condition {
        let driver = &self.host.driver;
        let mut condition = Condition::Intact;
        while self.host.table.lock().must_release(self.partition).is_none() {
            let Some(Job { call, respond, .. }) = self.next_job() else {
                tokio::select! {
                    biased;
                    () = self.queue.changed() => {}
                    _ = self.host.release_due(self.partition) => {}
                }
                continue;
            };
            let state = &mut *state;
            let result = tokio::select! {
                biased;
                result = catch_future(move || Box::pin(self.service.handle(state, call))) => result,
                () = self.delays_release() => return Condition::Interrupted,
            };
            let response = match result {
                Ok(bytes) if bytes.len() <= driver.config.max_payload_len => (Outcome::Replied, bytes),
                Ok(_) => (Outcome::ReplyTooLarge, Bytes::new()),
                Err(panicked) => {
                    report_panic(Some(driver), "partition handler", panicked);
                    let is_draining = self.host.table.lock().facts().draining;
                    condition = if is_draining { Condition::Interrupted } else { Condition::PanickedEarlier };
                    (Outcome::Panicked, Bytes::new())
                }
            };
            drop(respond.send(response));
            tokio::task::coop::consume_budget().await;
        }
        condition
    }

    /// Takes the next call from the queue. A stopping scope drops the call instead, because its peers may already know
    /// of the stop, and then take over without a delay.
    fn next_job(&self) -> Option<Job> {
        let job = self.queue.pop()?;
        if self.host.driver.is_stopped() {
            return None;
        }
        Some(job)
    }

    /// Completes when the running code must be cancelled: the partition must be released, and the code's time to finish
    /// is up. It closes the queue as soon as the release is due.
    async fn delays_release(&self) {
        self.host.release_due(self.partition).await;
        self.queue.close();
        self.host.overdue(self.partition).await;
    }

    /// Logs and counts a loss of state. Returns `left`, the remainder for the next owner.
    fn lose(&self, cause: &str, left: Inherited) -> Inherited {
        let service = self.host.config.name.text.as_str();
        tracing::error!(
            service,
            partition = self.partition,
            cause,
            "a partition's state is lost, wholly or in part"
        );
        self.host.handle_losses(1);
        left
    }
}
