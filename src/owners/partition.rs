//! The task of one partition, which claims it and runs the application's code, and the queue of its calls.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::host::Host;
use super::roster::Members;
use super::wire::{Answer, CHUNK_LEN, CallHead, Control, Grant, Outcome};
use super::{Acquired, Call, Inherited, Service};
use crate::cache::PartitionId;
use crate::driver::member::report_panic;
use crate::muster::FOREVER;
use crate::panics::catch_future;
use crate::requests::Request;
use crate::requests::wire::{decode, encode};
use crate::sync::Mutex;

/// The capacity of a queue, and the least that a call takes of it.
const QUEUE_BYTES: usize = 1 << 20;
const MIN_CHARGE: usize = 8 << 10;
/// The range of the pause after a refused claim, which doubles each time.
const MIN_BACK_OFF: Duration = Duration::from_millis(2);
const MAX_BACK_OFF: Duration = Duration::from_millis(250);
/// The pause before a partition whose hook has failed is claimed again.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

struct Job {
    call: Call,
    bytes: usize,
    reply: oneshot::Sender<(Outcome, Bytes)>,
}

#[derive(Default)]
struct Jobs {
    waiting: VecDeque<Job>,
    bytes: usize,
}

/// The calls that wait for a partition's task.
#[derive(Default)]
pub(super) struct Queue {
    /// `None` unless this node owns the partition.
    jobs: Mutex<Option<Jobs>>,
    wake: Notify,
}

impl Queue {
    /// Makes the task look at the queue and the table again.
    pub(super) fn wake(&self) {
        self.wake.notify_one();
    }

    /// An empty queue admits a call of any size.
    fn push(&self, job: Job) -> Result<(), Outcome> {
        let mut jobs = self.jobs.lock();
        let jobs = jobs.as_mut().ok_or(Outcome::NotOwner)?;
        if jobs.bytes > 0 && jobs.bytes + job.bytes > QUEUE_BYTES {
            return Err(Outcome::Busy);
        }
        jobs.bytes += job.bytes;
        jobs.waiting.push_back(job);
        Ok(())
    }

    fn pop(&self) -> Option<Job> {
        let mut jobs = self.jobs.lock();
        let jobs = jobs.as_mut()?;
        jobs.waiting.pop_front().inspect(|job| jobs.bytes -= job.bytes)
    }

    /// Sends the waiting calls back, and refuses later ones. Their callers find the next owner.
    fn close(&self) {
        let jobs = self.jobs.lock().take();
        for job in jobs.unwrap_or_default().waiting {
            drop(job.reply.send((Outcome::NotOwner, Bytes::new())));
        }
    }
}

impl Host {
    /// Queues a call, and returns the reply to it.
    pub(super) async fn serve_call(self: Arc<Self>, request: Request) -> Bytes {
        let bytes = request.payload.len().max(MIN_CHARGE);
        let decoded = decode(&request.payload);
        drop(request);
        let call = match decoded {
            Some((CallHead::Run { from, key }, payload)) => Call { from, key, payload },
            Some((CallHead::Forward { to, timeout }, call)) => {
                return self.forward(&to, &call, timeout).await;
            }
            None => return encode(&Outcome::NotOwner, b""),
        };
        let (reply, replied) = oneshot::channel();
        let queue = self.queue(PartitionId::of(&call.key, self.config.partitions).get());
        let queued = queue
            .ok_or(Outcome::NotOwner)
            .and_then(|queue| queue.push(Job { call, bytes, reply }).map(|()| queue.wake()));
        let (outcome, payload) = match queued {
            Ok(()) => replied.await.unwrap_or((Outcome::Cancelled, Bytes::new())),
            Err(outcome) => (outcome, Bytes::new()),
        };
        encode(&outcome, &payload)
    }
}

/// The task of one partition.
struct Task<'a, S> {
    host: &'a Arc<Host>,
    service: &'a S,
    partition: u32,
    queue: &'a Queue,
}

/// Owns the partition whenever the table says so. Returns once this node is draining and does not own it.
pub(super) async fn run<S: Service>(host: Arc<Host>, service: Arc<S>, partition: u32) {
    let Some(queue) = host.queue(partition) else { return };
    let task = Task { host: &host, service: &*service, partition, queue };
    let mut back_off = MIN_BACK_OFF;
    while !host.table.lock().facts().draining {
        let claim = host.table.lock().begin_claim(partition);
        let Some((members, hash)) = claim else {
            back_off = MIN_BACK_OFF;
            queue.wake.notified().await;
            continue;
        };
        let (state, pause) = match task.claim(&members, hash).await {
            Some((token, state)) => {
                back_off = MIN_BACK_OFF;
                let state = task.own(token, state).await;
                let pause = if state.is_some() { Duration::ZERO } else { FAILURE_DELAY };
                (state, pause)
            }
            None => {
                back_off = MAX_BACK_OFF.min(2 * back_off);
                (None, back_off)
            }
        };
        host.table.lock().handle_end(partition, state);
        sleep(pause).await;
    }
}

// Claiming.
impl<S: Service> Task<'_, S> {
    /// Returns the token and the state, or `None` if the claim has failed.
    async fn claim(&self, members: &Members, hash: u64) -> Option<(u64, Inherited)> {
        let (host, partition) = (self.host, self.partition);
        let ask = |demand| host.ask_all(members, Control::Claim { partition, members: hash, demand });
        let (mut answers, mut pause) = (ask(false).await, Duration::ZERO);
        // An owner is asked to release only while every member supports the claim. Otherwise nobody might succeed it.
        while answers.contains(&Answer::Owned) && !answers.contains(&Answer::Refused) {
            sleep(pause).await;
            pause = (2 * pause).clamp(MIN_BACK_OFF, MAX_BACK_OFF);
            host.table.lock().may_continue(partition, members).then_some(())?;
            answers = ask(true).await;
        }
        let free =
            |answer| if let Answer::Free { clock, report } = answer { Some((clock, report)) } else { None };
        let reports = answers.into_iter().map(free).collect::<Option<_>>()?;
        let choice = host.table.lock().choose(partition, reports, host.driver.now());
        let bytes = match &choice.source {
            Some(source) => self.fetch(source, choice.grant.token).await?,
            None => Bytes::new(),
        };
        host.table.lock().park(partition, &choice, bytes);
        let answers = host.ask_all(members, Control::Announce { partition, grant: choice.grant }).await;
        answers.iter().all(|answer| *answer == Answer::Done).then_some(())?;
        host.table.lock().acquire(partition, members)
    }

    async fn fetch(&self, source: &Grant, clock: u64) -> Option<Bytes> {
        let (partition, token) = (self.partition, source.token);
        if source.owner == *self.host.driver.node.me() {
            return self.host.table.lock().parked(partition, token);
        }
        let mut bytes = Vec::new();
        loop {
            let fetch = Control::Fetch { partition, token, offset: bytes.len() as u64, clock };
            let (Answer::Done, chunk) = self.host.ask(&source.owner, &fetch).await else { return None };
            bytes.extend_from_slice(&chunk);
            if chunk.len() < CHUNK_LEN {
                return Some(bytes.into());
            }
        }
    }
}

// Owning.
impl<S: Service> Task<'_, S> {
    /// Runs one ownership, and returns the released state.
    async fn own(&self, token: u64, state: Inherited) -> Option<Bytes> {
        let (service, partition) = (&self.host.config.name, self.partition);
        if matches!(state, Inherited::Lost | Inherited::Partial(_)) {
            tracing::warn!(
                service,
                partition,
                "acquiring a partition whose state was lost, wholly or in part"
            );
        }
        *self.queue.jobs.lock() = Some(Jobs::default());
        // No call has changed it if the acquire is cancelled.
        let mut unchanged =
            if let Inherited::HandedOver(bytes) = &state { Some(bytes.clone()) } else { None };
        let mut has_acquired = false;
        let acquired = Acquired { partition: PartitionId::new(partition), token, state };
        let owned = async {
            let mut state = self.hook("acquire", self.service.acquire(acquired)).await?;
            (has_acquired, unchanged) = (true, None);
            self.host.table.lock().handle_acquire_hook(partition, false);
            self.run_calls(&mut state).await;
            self.queue.close();
            self.hook("release", self.service.release(state)).await
        };
        let result = tokio::select! {
            biased;
            result = catch_future(|| Box::pin(owned)) => Some(result),
            () = self.expired() => None,
        };
        self.queue.close();
        let Some(result) = result else {
            tracing::error!(
                service,
                partition,
                "cancelling a hook, because the majority is about to take over"
            );
            return unchanged;
        };
        self.host.table.lock().handle_acquire_hook(partition, !has_acquired);
        result.unwrap_or_else(|panicked| {
            tracing::error!(service, partition, "a hook panicked; the partition's state is lost");
            report_panic(Some(&self.host.driver), "partition hook", panicked);
            None
        })
    }

    /// Completes when this node has been cut off for so long that the ownership must end.
    async fn expired(&self) {
        let mut deadlines = self.host.ownership_deadline.subscribe();
        loop {
            let deadline = *deadlines.borrow_and_update();
            let left = deadline.map_or(FOREVER, |at| at.saturating_sub(self.host.driver.now()));
            if timeout(left, deadlines.changed()).await.is_err() && deadline.is_some() {
                return;
            }
        }
    }

    async fn hook<T>(&self, hook: &str, future: impl Future<Output = T>) -> Option<T> {
        let (service, partition) = (&self.host.config.name, self.partition);
        let result = timeout(self.host.config.hook_timeout, future).await.ok();
        if result.is_none() {
            tracing::error!(service, partition, hook, "hook_timeout exceeded; the partition's state is lost");
        }
        result
    }

    fn must_release(&self) -> Option<Duration> {
        self.host.table.lock().must_release(self.partition)
    }

    /// Runs calls until the partition must be released.
    async fn run_calls(&self, state: &mut S::Partition) {
        let driver = &self.host.driver;
        while self.must_release().is_none() {
            // The peers of a stopping scope may already have been told, and do not wait to take over.
            let Some(Job { call, reply, .. }) = self.queue.pop().filter(|_| !driver.is_stopped()) else {
                self.queue.wake.notified().await;
                continue;
            };
            let state = &mut *state;
            let handled = catch_future(move || Box::pin(self.service.handle(state, call)));
            let result = tokio::select! {
                biased;
                result = handled => match result {
                    Ok(bytes) if bytes.len() <= driver.config.max_payload_len => (Outcome::Replied, bytes),
                    Ok(_) => (Outcome::ReplyTooLarge, Bytes::new()),
                    Err(panicked) => {
                        report_panic(Some(driver), "partition handler", panicked);
                        (Outcome::Panicked, Bytes::new())
                    }
                },
                () = self.overdue() => (Outcome::Cancelled, Bytes::new()),
            };
            drop(reply.send(result));
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Completes when the running call has delayed a release for too long.
    async fn overdue(&self) {
        let mut deadline = Instant::now() + FOREVER;
        loop {
            // The time left shrinks if the majority is lost during a hand-over.
            if let Some(left) = self.must_release() {
                deadline = deadline.min(Instant::now() + left);
                self.queue.close();
            }
            if timeout_at(deadline, self.queue.wake.notified()).await.is_err() {
                let (service, partition) = (&self.host.config.name, self.partition);
                return tracing::warn!(service, partition, "cancelling a call that delays a release");
            }
        }
    }
}
