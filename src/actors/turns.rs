//! Limits how many actors of one kind move away from a node at a time.
//!
//! A stopping actor usually saves, and its successor loads. If all did so at once, their time limits would run out in
//! the queue of the database. So an actor is asked to stop only in its turn, which lasts until its successor has
//! started. Until then it keeps serving, and its partition's new owner passes its calls on to it.
//!
//! An actor that is *busy*, which means outside `next`, would hold its turn for as long as its message takes. So it
//! *misses* the turn, and takes a free one when it next asks for an event. If none is free, it keeps serving and awaits
//! another: the actors that hold the turns may be waiting for its replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::mailbox::{Mailbox, MissedTurn};
use super::pace::{Pace, tenth_of};
use super::{Actors, StopReason};
use crate::owners::host::Host;
use crate::owners::table::Table;

/// The number of turns, unless a drain needs more.
const TURNS: usize = 64;
/// The most turns that a drain adds although it is not behind.
const MAX_SPARE_TURNS: usize = 15 * TURNS;
/// A stop that takes less has saved nothing, or has not waited for the database.
const QUICK_STOP: Duration = Duration::from_millis(10);
/// A turn that takes less has spent its time on the links and in the scheduler, and not in a queue of loads.
const QUICK_TURN: Duration = Duration::from_millis(250);
/// The range of the interval at which a drain checks its progress, which is a 200th of its time.
const MIN_CHECK: Duration = Duration::from_millis(1);
const MAX_CHECK: Duration = Duration::from_secs(5);

/// The right of one partition to hand out the next turns.
pub(super) struct Precedence {
    _permit: OwnedSemaphorePermit,
}

pub(super) struct Turns {
    host: Arc<Host>,
    free: Arc<Semaphore>,
    /// The number of turns that were quick during a drain.
    quick: AtomicUsize,
    precedence: Arc<Semaphore>,
}

impl Turns {
    pub(super) fn new(host: &Arc<Host>) -> Arc<Self> {
        let turns = Arc::new(Self {
            host: host.clone(),
            free: Arc::new(Semaphore::new(TURNS)),
            quick: AtomicUsize::new(0),
            precedence: Arc::new(Semaphore::new(1)),
        });
        Actors::spawn_on(&host.driver, turns.clone().follow_drain());
        turns
    }

    pub(super) fn are_all_taken(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Waits until the actors of the earlier partitions have got their turns, so that few calls must be passed on.
    /// Returns `None` as soon as the release cannot be deferred.
    pub(super) async fn precedence(&self, partition: u32) -> Option<Precedence> {
        let is_next = async {
            let _permit = self.precedence.clone().acquire_owned().await.ok()?;
            drop(self.free.acquire().await);
            Some(Precedence { _permit })
        };
        tokio::select! {
            biased;
            () = self.host.until_true(partition, |table| !table.may_defer_release(partition)) => None,
            precedence = is_next => precedence,
        }
    }

    /// Asks the actors of a released partition to stop, each in its turn. Returns `true` if some keep serving for now.
    pub(super) fn stop(
        self: &Arc<Self>,
        actors: Vec<Arc<Mailbox>>,
        reason: StopReason,
        precedence: Option<Precedence>,
    ) -> bool {
        let mut later = Vec::new();
        let mut has_missed = false;
        for mailbox in actors {
            mailbox.begin_leaving();
            if reason == StopReason::MajorityLost || mailbox.stop_reason().is_some() {
                mailbox.begin_turn(reason, None);
            } else if let Ok(turn) = self.free.clone().try_acquire_owned() {
                has_missed |= !self.offer(&mailbox, reason, Some(turn));
            } else {
                later.push(mailbox);
            }
        }
        if later.is_empty() {
            return has_missed;
        }
        Actors::spawn_on(&self.host.driver, self.clone().hand_out(later, reason, precedence));
        true
    }

    /// Begins the turn of an actor that has missed one and now asks for an event, if a turn is free.
    pub(super) fn handle_ready(&self, mailbox: &Mailbox) {
        let Some(MissedTurn { reason, since }) = mailbox.take_missed_turn() else { return };
        let turn = self.free.clone().try_acquire_owned().ok();
        // Another message of this length could outlast the drain.
        let is_urgent =
            self.host.drain().is_some_and(|drain| since + tenth_of(&drain) <= self.host.driver.now());
        if turn.is_some() || is_urgent {
            mailbox.begin_turn(reason, turn);
        }
    }

    /// Handles a turn for which others have waited. If it has put no load on a database, a drain adds another, because
    /// only the latency of the links and of a busy scheduler would set its pace otherwise.
    pub(super) fn handle_turn_end(&self, mailbox: &Mailbox) {
        let Some((since, stop_time)) = mailbox.turn_since().zip(mailbox.stop_time()) else { return };
        let is_quick = stop_time < QUICK_STOP && self.host.driver.now() < since + QUICK_TURN;
        if is_quick
            && self.host.drain().is_some()
            && self.quick.fetch_add(1, Ordering::Relaxed) < MAX_SPARE_TURNS
        {
            self.free.add_permits(1);
        }
    }

    /// Begins the actor's turn, or returns `false` if it misses it. A `hook_timeout` counts from the turn, so an actor
    /// that has one misses none.
    fn offer(
        self: &Arc<Self>,
        mailbox: &Arc<Mailbox>,
        reason: StopReason,
        turn: Option<OwnedSemaphorePermit>,
    ) -> bool {
        if !mailbox.is_busy() || self.host.config.hook_timeout.is_some() {
            mailbox.begin_turn(reason, turn);
            return true;
        }
        mailbox.miss_turn(reason);
        Actors::spawn_on(&self.host.driver, self.clone().offer_again(mailbox.clone(), reason));
        false
    }

    /// Offers another turn to an actor that has missed one, unless it finds a free one itself.
    async fn offer_again(self: Arc<Self>, mailbox: Arc<Mailbox>, reason: StopReason) {
        tokio::select! {
            biased;
            () = mailbox.until(|mailbox| !mailbox.has_missed_turn()) => {}
            () = self.host.until_true(mailbox.partition, Table::is_cut_off) => {
                mailbox.begin_turn(StopReason::MajorityLost, None);
            }
        }
        if mailbox.awaits_turn() {
            self.hand_out(vec![mailbox], reason, None).await;
        }
    }

    async fn hand_out(
        self: Arc<Self>,
        actors: Vec<Arc<Mailbox>>,
        reason: StopReason,
        _held: Option<Precedence>,
    ) {
        for mailbox in actors {
            tokio::select! {
                biased;
                () = self.host.until_true(mailbox.partition, Table::is_cut_off) => {
                    mailbox.begin_turn(StopReason::MajorityLost, None);
                }
                turn = self.free.clone().acquire_owned() => {
                    self.offer(&mailbox, reason, turn.ok());
                }
            }
        }
    }

    /// Adds the turns that a drain needs in order to end in time.
    async fn follow_drain(self: Arc<Self>) {
        let Some(drain) = self.host.drain_time().await else { return };
        let interval = (drain.end.saturating_sub(drain.start) / 200).clamp(MIN_CHECK, MAX_CHECK);
        let states = &self.host.stats.states;
        let mut pace = Pace::new(&drain, TURNS, states.get());
        while !pace.is_unlimited() && self.host.driver.now() < drain.end {
            sleep(interval).await;
            let added = pace.poll(self.host.driver.now(), states.get());
            self.free.add_permits(added);
        }
    }
}
