//! Limits how many actors of one kind move away from a node at a time.
//!
//! A stopping actor usually saves, and its successor loads. If all did so at once, their time limits would run out in
//! the queue of the database. So an actor is asked to stop only in its turn, which lasts until its successor has
//! started. Until then it keeps serving, and its partition's new owner passes its calls on to it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::mailbox::Mailbox;
use super::{Actors, StopReason};
use crate::cache::Term;
use crate::owners::host::Host;
use crate::owners::table::Table;
use crate::owners::wire::ActorId;
use crate::runtime::sync::Mutex;

/// The number of turns, unless a drain needs more.
const TURNS: usize = 64;
/// A number of turns that limits nothing.
const MAX_TURNS: usize = 1 << 24;
/// The range of the interval at which a drain checks its progress, which is a 200th of its time.
const MIN_CHECK: Duration = Duration::from_millis(1);
const MAX_CHECK: Duration = Duration::from_secs(5);
const STOP_POLL: Duration = Duration::from_millis(10);

/// The right of one partition to hand out the next turns.
pub(super) struct Precedence {
    _permit: OwnedSemaphorePermit,
}

pub(super) struct Turns {
    host: Arc<Host>,
    free: Arc<Semaphore>,
    precedence: Arc<Semaphore>,
    /// The actors of released partitions that still run, by token and key.
    running: Mutex<BTreeMap<(u64, Term), Arc<Mailbox>>>,
}

impl Turns {
    pub(super) fn new(host: &Arc<Host>) -> Arc<Self> {
        let turns = Arc::new(Self {
            host: host.clone(),
            free: Arc::new(Semaphore::new(TURNS)),
            precedence: Arc::new(Semaphore::new(1)),
            running: Mutex::default(),
        });
        Actors::spawn_on(&host.driver, turns.clone().follow_drain());
        turns
    }

    pub(super) fn are_all_taken(&self) -> bool {
        self.free.available_permits() == 0
    }

    /// Returns the mailbox of a leaving actor that still runs.
    pub(super) fn running(&self, token: u64, key: &Term) -> Option<Arc<Mailbox>> {
        self.running.lock().get(&(token, key.clone())).cloned()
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
        for mailbox in actors {
            self.running.lock().insert((mailbox.token, mailbox.key.clone()), mailbox.clone());
            mailbox.begin_leaving();
            if reason == StopReason::MajorityLost || mailbox.stop_reason().is_some() {
                mailbox.begin_turn(reason, None);
            } else if let Ok(turn) = self.free.clone().try_acquire_owned() {
                mailbox.begin_turn(reason, Some(turn));
            } else {
                later.push(mailbox);
            }
        }
        if later.is_empty() {
            return false;
        }
        Actors::spawn_on(&self.host.driver, self.clone().hand_out(later, reason, precedence));
        true
    }

    pub(super) fn handle_stopped(&self, mailbox: &Mailbox) {
        self.running.lock().remove(&(mailbox.token, mailbox.key.clone()));
    }

    /// Stops these actors without turns, because their states are not needed. Completes once they have stopped.
    pub(super) async fn dismiss(&self, partition: u32, actors: BTreeSet<ActorId>) {
        let is_named = |mailbox: &&Arc<Mailbox>| {
            mailbox.partition == partition
                && actors.contains(&ActorId { token: mailbox.token, key_hash: mailbox.key.stable_hash() })
        };
        let named: Vec<_> = self.running.lock().values().filter(is_named).cloned().collect();
        for mailbox in &named {
            mailbox.dismiss();
        }
        for mailbox in &named {
            while self.running(mailbox.token, &mailbox.key).is_some() {
                sleep(STOP_POLL).await;
            }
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
                turn = self.free.clone().acquire_owned() => mailbox.begin_turn(reason, turn.ok()),
            }
        }
    }

    /// Doubles the number of turns whenever a drain is behind.
    async fn follow_drain(self: Arc<Self>) {
        let Some(drain) = self.host.drain_time().await else { return };
        let interval = (drain.end.saturating_sub(drain.start) / 200).clamp(MIN_CHECK, MAX_CHECK);
        let states = &self.host.stats.states;
        let at_first = states.get();
        let mut turns = TURNS;
        while turns < MAX_TURNS {
            sleep(interval).await;
            if is_behind(&drain, self.host.driver.now(), at_first, states.get()) {
                self.free.add_permits(turns);
                turns *= 2;
            }
        }
    }
}

/// Returns `true` if, at the rate so far, the actors that are `left` would not move within three quarters of the drain.
fn is_behind(drain: &Range<Duration>, now: Duration, at_first: usize, left: usize) -> bool {
    let allowed = drain.end.saturating_sub(drain.start) / 4 * 3;
    let elapsed = now.saturating_sub(drain.start);
    let moved = at_first.saturating_sub(left);
    moved as f64 * allowed.as_secs_f64() <= at_first as f64 * elapsed.as_secs_f64()
}
