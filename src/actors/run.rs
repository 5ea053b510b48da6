//! One actor: a single call of the application's function, and how far it has got.

use std::sync::Arc;
use std::time::Duration;

use super::mailbox::Mailbox;
use super::turns::Turns;
use crate::owners::Inherited;
use crate::runtime::sync::Mutex;

/// Why an actor is started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Attempt {
    First,
    /// The previous start has failed.
    Retry,
    /// To learn whether it starts without the state. It gets no message.
    Trial,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Starting,
    Running,
    /// It has been given a reason to stop for which its state is kept.
    Stopping,
    /// The function has returned. Its context may live on in another task.
    Ended,
}

/// The state that an actor's task and its context share.
pub(super) struct Run {
    pub(super) mailbox: Arc<Mailbox>,
    pub(super) turns: Arc<Turns>,
    pub(super) attempt: Attempt,
    progress: Mutex<Progress>,
}

pub(super) struct Progress {
    /// The state that the actor was started with, until it asks for its first event. A failed start leaves it for the
    /// next.
    pub(super) unused: Option<Inherited>,
    pub(super) phase: Phase,
    /// The earliest time from which the phase's [limit](super::limits) counts.
    pub(super) since: Duration,
}

impl Run {
    pub(super) fn new(
        mailbox: &Arc<Mailbox>,
        turns: &Arc<Turns>,
        inherited: Inherited,
        attempt: Attempt,
    ) -> Arc<Self> {
        mailbox.set_busy(false);
        let progress =
            Progress { unused: Some(inherited), phase: Phase::Starting, since: mailbox.host.driver.now() };
        Arc::new(Self {
            mailbox: mailbox.clone(),
            turns: turns.clone(),
            attempt,
            progress: Mutex::new(progress),
        })
    }

    /// Returns the phase, and the earliest time from which its limit counts.
    pub(super) fn phase(&self) -> (Phase, Duration) {
        let progress = self.progress.lock();
        (progress.phase, progress.since)
    }

    /// Records that the actor asks for an event, which the first time means that it has started. Returns `false` if it
    /// has ended.
    pub(super) fn handle_poll(&self) -> bool {
        let mut progress = self.progress.lock();
        if progress.phase != Phase::Starting {
            return progress.phase != Phase::Ended;
        }
        let Mailbox { host, partition, .. } = &*self.mailbox;
        let now = host.driver.now();
        *progress = Progress { unused: None, phase: Phase::Running, since: now };
        drop(progress);
        if self.attempt != Attempt::Trial {
            self.mailbox.handle_start();
        }
        host.failures.lock().handle_start(*partition, self.attempt == Attempt::Retry, now);
        self.mailbox.notify();
        true
    }

    /// Records that the actor was told to stop for another reason than idleness, so that the state which it returns is
    /// kept.
    pub(super) fn handle_asked_to_move(&self) {
        let host = &self.mailbox.host;
        let mut progress = self.progress.lock();
        if progress.phase != Phase::Running {
            return;
        }
        progress.phase = Phase::Stopping;
        if host.config.hook_timeout.is_none() {
            progress.since = host.driver.now();
        }
        drop(progress);
        self.mailbox.notify();
    }

    /// Records that the application's function has ended, and returns how far the actor got.
    pub(super) fn end(&self) -> Progress {
        let ended = Progress { unused: None, phase: Phase::Ended, since: Duration::ZERO };
        let progress = std::mem::replace(&mut *self.progress.lock(), ended);
        self.mailbox.notify();
        progress
    }
}
