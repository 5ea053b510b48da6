//! The driver's task: the one event loop of an incarnation, and the [`Io`] trait that a transport gives it.
//!
//! Each pass reads input, fires timers, runs effects, handles their events, advances discovery and writes, in
//! that order. Timers come after the input, so that a peer whose packets were waiting is not judged silent.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::handle::LINGER;
use super::silent_seeds::{Reach, Seeds, SilentSeeds, Warning};
use super::startup::{RefusalLog, Startup};
use super::{Event, LinkDriver, Phase, Stop, TaskGuard};
use crate::transport::Problem;
use crate::transport::link::{Links, RawId, Refusal, Time};
use crate::transport::tick_timeout::PAUSE_THRESHOLD;
use crate::types::{Incarnation, NodeId, Peer};

const MIN_NODES_ADVICE: &str = "If they are running, a second cluster can form here, whose writes lose to theirs; \
                                to prevent that, set min_nodes to more than half of all nodes, or leave it unset";

/// The longest that continuous input may delay timers.
const MAX_TIMER_DELAY: Duration = Duration::from_millis(50);
/// The number of passes without a sleep after which the task yields.
const MAX_PASSES: u32 = 32;

/// The network and the discovery of one incarnation. All methods are called by the driver's task, in the
/// order of their declaration. The value is dropped on every exit of the task, including a panic.
pub(crate) trait Io: Send + 'static {
    /// How long timers wait after a pause of the process, so that readers can process buffered input first.
    const PAUSE_GRACE: Duration = Duration::from_millis(20);

    /// True if all nodes run in this process.
    const IS_IN_MEMORY: bool = false;

    /// Returns `true` while the transport simulates a suspended process, as the in-memory network's `freeze` does for
    /// tests. The driver's task then reads, writes and times out nothing. The transport must wake it afterwards.
    fn is_frozen(&self) -> bool {
        false
    }

    /// Takes a batch of input, and passes packets to [`LinkDriver::feed`]. Returns whether more is waiting.
    fn read(&mut self) -> bool;

    /// Handles the start or resumption of a session.
    fn handle_linked(&mut self, node: &NodeId);

    /// Handles a session that became suspect or ended.
    fn handle_unlinked(&mut self, _node: &NodeId) {}

    /// Handles a refused handshake. Returns `true` if the local node was trying to link with this peer, and `false` if
    /// an unknown node dialled in. Only the former kind of refusal can keep a starting node from becoming ready.
    fn handle_refused(&mut self, raw: RawId, node: Option<&NodeId>, refusal: &Refusal) -> bool;

    /// Tells discovery the local node's new identity. The link layer raises the incarnation during the start if a peer
    /// has already seen this name with an equal or higher one.
    fn handle_reborn(&mut self, _me: Peer) {}

    /// Starts the dials and other steps of discovery that are due.
    fn discover(&mut self, now: Time);

    /// Returns whether each node known so far is linked or has been tried. Called until discovery settles.
    fn poll_tried(&mut self, now: Time) -> bool;

    /// Returns the other nodes or seeds that are known to exist. Called only while none has answered, to decide whether
    /// the start should keep waiting for them.
    fn unreachable(&self) -> Vec<String>;

    /// Returns `true` if a node that knows no other may be a restarted one, whose cluster has yet to dial it.
    fn needs_peer(&self) -> bool {
        false
    }

    /// Returns the configured seeds.
    fn seeds(&self) -> Seeds {
        Seeds::default()
    }

    /// Sets whether the node waits for more of its seeds, whose names must then be looked up again.
    fn set_lacks_seeds(&mut self, _lacks_seeds: bool) {}

    /// Called once when initial discovery ends, just before the scope is told.
    fn handle_settled(&mut self) {}

    /// Writes the link layer's output, if the connections have no tasks of their own.
    fn write(&mut self) {}

    /// Returns when the next pass is due at the latest.
    fn poll_timeout(&self) -> Option<Time>;

    /// Makes progress on the network between passes. `Ready` starts the next pass.
    fn poll_network(&mut self, _context: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }

    /// Prepares a graceful stop, while the sessions still exist.
    fn leave(&mut self) {}

    /// Writes the last output of a graceful stop, in bounded time.
    fn flush(&mut self) -> impl Future<Output = ()> + Send {
        self.write();
        std::future::ready(())
    }
}

/// Returns the task of the driver in `shared`. The driver halts when the future completes or is dropped.
pub(crate) fn run<T, I>(
    shared: Arc<T>,
    io: I,
    alive: TaskGuard,
) -> impl Future<Output = ()> + Send + use<T, I>
where
    T: AsRef<LinkDriver> + Send + Sync + 'static,
    I: Io,
{
    let driver = T::as_ref(&shared);
    driver.inbound.link_access.attach(Arc::<T>::downgrade(&shared), I::IS_IN_MEMORY);
    driver.inbound.discovery_started();
    let startup = Startup::new(driver.now(), driver.inbound.singleton_timeout());
    let refusal_log = RefusalLog::default();
    let silent_seeds = SilentSeeds::new(driver.inbound.min_nodes);
    Task { shared, io, startup, silent_seeds, refusal_log, timers_wait: None, alive }.run()
}

struct Task<I> {
    shared: Arc<dyn AsRef<LinkDriver> + Send + Sync>,
    io: I,
    startup: Startup,
    silent_seeds: SilentSeeds,
    refusal_log: RefusalLog,
    /// After a pause of the process, the time before which no link timer fires.
    timers_wait: Option<Time>,
    /// Dropped last, so that a shutdown returns after `io` is gone.
    alive: TaskGuard,
}

impl<I> Drop for Task<I> {
    fn drop(&mut self) {
        (*self.shared).as_ref().stop(Stop::Abort);
    }
}

// The loop.
impl<I: Io> Task<I> {
    /// Runs passes until a stop is requested, then ends the sessions unless the stop is an abort.
    async fn run(mut self) {
        let shared = self.shared.clone();
        let driver = (*shared).as_ref();
        let mut passes = 0;
        while !driver.is_stopping() {
            if self.io.is_frozen() {
                driver.wake.notified().await;
                continue;
            }
            let more = self.pass(driver);
            let slept = self.sleep(driver, more).await;
            passes = if slept { 0 } else { passes + 1 };
            if more || passes >= MAX_PASSES {
                passes = 0;
                tokio::task::yield_now().await;
            }
        }
        if !driver.is_halted() {
            self.goodbye(driver).await;
        }
        // Another task may be in the middle of a call to the scope, and no such call may outlast the shutdown.
        driver.stop(Stop::Abort);
        while driver.state.write().is_reporting() {
            driver.finish_reports().await;
        }
    }

    /// Runs one pass of the event loop, from reading input to writing output. Returns whether more input is waiting.
    fn pass(&mut self, driver: &LinkDriver) -> bool {
        driver.state.write().awake = true;
        let more = self.io.read();
        self.fire_timers(driver, more);
        driver.run_effects(driver.state.write());
        let events = std::mem::take(&mut driver.state.write().events);
        for event in events {
            if !driver.is_stopping() {
                self.handle(driver, event);
            }
        }
        if !driver.is_stopping() {
            self.io.discover(driver.now());
            self.count_seeds(driver);
            self.settle(driver);
            self.check_seeds(driver);
            self.io.write();
        }
        more
    }

    /// Fires the link timers that are due, unless waiting input should be read first. `more` is true if there is some.
    fn fire_timers(&mut self, driver: &LinkDriver, more: bool) {
        let now = driver.now();
        let due = driver.links(|links| links.poll_timeout());
        let Some(late) = due.and_then(|due| now.checked_sub(due)) else {
            self.timers_wait = None;
            return;
        };
        if more && late <= MAX_TIMER_DELAY {
            return;
        }
        if late > PAUSE_THRESHOLD {
            let grace_ends = *self.timers_wait.get_or_insert(now + I::PAUSE_GRACE);
            if now < grace_ends {
                return;
            }
        }
        self.timers_wait = None;
        driver.feed(Links::handle_timeout);
    }

    /// Waits for a wake-up, the network or a timeout, unless there is work. Returns whether it had to wait.
    async fn sleep(&mut self, driver: &LinkDriver, more: bool) -> bool {
        let others = [self.io.poll_timeout(), self.startup.poll_timeout(), self.silent_seeds.poll_timeout()];
        let (busy, alarm) = {
            let mut state = driver.state.write();
            let links = state.links.poll_timeout().map(|due| due.max(self.timers_wait.unwrap_or_default()));
            state.alarm = others.into_iter().chain([links]).flatten().min();
            state.awake = more || state.has_work();
            (state.awake, state.alarm)
        };
        let mut woken = pin!(driver.wake.notified());
        let mut timer = pin!(async {
            match alarm.and_then(|at| driver.epoch.checked_add(at)) {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        });
        let mut slept = false;
        poll_fn(|context| {
            // The network comes first, so that a stream of wake-ups cannot starve it.
            let ready = self.io.poll_network(context).is_ready()
                || busy
                || woken.as_mut().poll(context).is_ready()
                || timer.as_mut().poll(context).is_ready();
            slept |= !ready;
            if ready { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        slept
    }

    /// Ends all sessions, and waits in bounded time until their queued frames are written.
    async fn goodbye(&mut self, driver: &LinkDriver) {
        // The link layer's shutdown would discard pending effects.
        driver.finish_reports().await;
        self.io.leave();
        driver.feed(Links::shutdown);
        driver.waiters.close();
        self.io.flush().await;
        let closed = async {
            while !driver.is_halted() && !driver.state.write().handles.is_empty() {
                driver.wake.notified().await;
            }
        };
        let _ = tokio::time::timeout(LINGER, closed).await;
    }
}

// Events and start-up.
impl<I: Io> Task<I> {
    /// Passes one event on to the transport's `Io` and to the start-up state, and logs a refused handshake.
    fn handle(&mut self, driver: &LinkDriver, event: Event) {
        match event {
            Event::Linked(node) => {
                self.startup.handle_linked();
                self.refusal_log.handle_linked();
                self.io.handle_linked(&node);
            }
            Event::Unlinked(node) => self.io.handle_unlinked(&node),
            Event::Refused { raw, node, refusal } => {
                driver.inbound.link_refused();
                let sought = self.io.handle_refused(raw, node.as_ref(), &refusal);
                // The scope has logged why it has excluded a peer.
                let is_excluded = |node| driver.links(|links| links.is_exclusion(node, &refusal));
                let is_logged = node.as_ref().is_some_and(is_excluded);
                let node = node.as_ref().map_or("?", NodeId::as_str);
                let reason = driver.links(|links| links.describe(&refusal));
                if !is_logged && self.refusal_log.should_log(sought, node, &refusal) {
                    tracing::warn!(me = %driver.node, node, refusal = %reason, "link refused");
                }
                // `Known` (a stale incarnation) and `Superseded` (a name in use) concern one incarnation, so they do
                // not show a wrong configuration.
                if sought && !matches!(refusal, Refusal::Known { .. } | Refusal::Superseded { .. }) {
                    self.startup.handle_refused(node.to_owned(), reason);
                }
            }
            Event::DialRefused { peer, reason } => self.startup.handle_refused(peer, reason),
            Event::Reborn => {
                let me = driver.me();
                tracing::info!(%me, "a peer knew this incarnation; continuing with a higher one");
                self.io.handle_reborn(me);
            }
            Event::Superseded(live) => self.lose_name(driver, live),
            Event::Offline(reason) => self.startup.handle_offline(reason),
            Event::StartFailed(reason) => {
                if driver.is_starting() {
                    self.alive.send_replace(Phase::Failed(reason));
                    driver.stop(Stop::Abort);
                }
            }
        }
    }

    /// Gives up this node's name, which another process holds as incarnation `live`. Fails the start or, if the start
    /// is over, tells the scope. Then ends all sessions and stops.
    fn lose_name(&mut self, driver: &LinkDriver, live: Incarnation) {
        if driver.is_starting() {
            self.alive.send_replace(Phase::Superseded(live));
        } else {
            tracing::error!(me = %driver.node, %live, "another live node has this name; shutting down");
            let by = Peer::new(driver.node.clone(), live);
            // Tell the scope before the peers go down, so that it stops instead of concluding that it is alone.
            driver.inbound.problem(Some(Problem::NameTaken { by: by.clone() }));
            driver.inbound.peer_up(by);
        }
        driver.feed(|links, now| {
            let peers: Vec<Peer> = links.peers().cloned().collect();
            for peer in &peers {
                links.disconnect(peer, now);
            }
        });
        driver.stop(Stop::Graceful);
    }

    /// Reports a changed problem, settles discovery and completes the start, in that order.
    fn settle(&mut self, driver: &LinkDriver) {
        let mut tried = false;
        let mut settles = false;
        if !self.startup.is_settled() {
            let now = driver.now();
            let expired = self.startup.poll_expired(now);
            tried = self.io.poll_tried(now);
            // `poll_tried` may already count a link or a refusal whose event is still queued. Decide in the next pass,
            // when `startup` has seen that event too.
            if !driver.state.write().events.is_empty() {
                return;
            }
            let unreachable = if self.startup.is_unanswered() { self.io.unreachable() } else { Vec::new() };
            settles =
                if tried { expired || unreachable.is_empty() } else { expired && !driver.is_starting() };
            if settles {
                let warning = self.silent_seeds.handle_settled(self.reach(driver), now);
                log_seeds(driver, warning);
            }
            if settles && (!unreachable.is_empty() || (self.startup.is_unanswered() && self.io.needs_peer()))
            {
                driver.inbound.started_alone();
            }
        }
        if settles {
            self.startup.settle();
            self.io.handle_settled();
        }
        if let Some(problem) = self.startup.poll_problem() {
            driver.inbound.problem(problem);
        }
        if settles {
            driver.inbound.discovery_settled();
        }
        if tried && driver.is_starting() {
            // The scope now relies on this incarnation, so it must not change again.
            driver.links(Links::settle);
            self.alive.send_replace(Phase::Started(driver.me()));
        }
    }

    /// Tells the scope of the seeds, for as long as it may wait for them.
    fn count_seeds(&mut self, driver: &LinkDriver) {
        let mut lacks_seeds = false;
        if driver.inbound.link_access.counts_seeds() {
            let seeds = self.io.seeds();
            lacks_seeds = !seeds.lacking(|_| true).is_empty();
            driver.inbound.link_access.set_seeds(seeds);
        }
        self.io.set_lacks_seeds(lacks_seeds);
    }

    /// Checks the seeds that were silent at the start, if that is due.
    fn check_seeds(&mut self, driver: &LinkDriver) {
        if self.silent_seeds.poll_timeout().is_some_and(|due| due <= driver.now()) {
            let warning = self.silent_seeds.handle_timeout(&self.reach(driver), driver.now());
            log_seeds(driver, warning);
        }
    }

    /// Returns the nodes that this one knows of. It lists no seeds for a node that was refused, which logs the refusal.
    fn reach(&self, driver: &LinkDriver) -> Reach {
        let nodes = 1 + driver.links(|links| links.peers().count());
        let mut silent = self.io.seeds().silent;
        if self.startup.is_unanswered() && silent.is_empty() {
            silent = self.io.unreachable();
        } else if self.startup.is_refused() {
            silent.clear();
        }
        Reach { nodes, silent }
    }
}

fn log_seeds(driver: &LinkDriver, warning: Option<Warning>) {
    let me = &driver.node;
    match warning {
        None => {}
        Some(Warning::Alone(seeds)) => {
            tracing::warn!(%me, seeds = seeds.join(", "), "no seed answered; starting alone. {MIN_NODES_ADVICE}");
        }
        Some(Warning::Waiting(seeds)) => tracing::warn!(
            %me, seeds = seeds.join(", "),
            "these seeds have not answered; start them, repair the network, or correct the list of seeds"
        ),
        Some(Warning::MinNodesTooLow(seeds)) => {
            tracing::warn!(%me, seeds = seeds.join(", "), "some seeds have not answered. {MIN_NODES_ADVICE}");
        }
        Some(Warning::StillSilent(seeds)) => tracing::warn!(
            %me, seeds = seeds.join(", "),
            "some seeds have not answered for a minute; start them, repair the network, or correct the list of seeds"
        ),
    }
}
