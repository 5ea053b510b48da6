//! Detects the operations that a dynamic namespace misses while it opens.
//!
//! A dynamic namespace has clients before it has joined its own group, and the servers on which it is static send only
//! to that group. So after the join it asks them when they last did.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use socketioxide_core::Str;
use tokio::time::Instant;

use crate::cluster::Shared;
use crate::unpoisoned;
use crate::wire::{Answer, Query};

/// How long the last operation of a deleted namespace is remembered. A slower opening is always a gap.
const REMEMBERED: Duration = Duration::from_secs(60);

/// The time at which a static namespace last began an operation.
#[derive(Default)]
pub(crate) struct LastSent(Mutex<Option<Instant>>);

impl LastSent {
    pub(crate) fn record(&self) {
        *unpoisoned(self.0.lock()) = Some(Instant::now());
    }

    fn age(&self) -> Option<Duration> {
        unpoisoned(self.0.lock()).map(|sent| sent.elapsed())
    }
}

/// The static namespaces of this server, and the deleted ones that have sent lately.
#[derive(Default)]
pub(crate) struct Senders(Mutex<HashMap<Str, Arc<LastSent>>>);

impl Senders {
    pub(crate) fn add(&self, namespace: Str) -> Arc<LastSent> {
        let mut senders = unpoisoned(self.0.lock());
        if senders.len() == senders.capacity() {
            senders.retain(|_, it| Arc::strong_count(it) > 1 || it.age().is_some_and(|age| age < REMEMBERED));
            let kept = senders.len();
            senders.reserve(kept);
        }
        senders.entry(namespace).or_default().clone()
    }

    /// Answers [`Query::LastSent`].
    pub(crate) fn answer(&self, namespace: &str) -> Option<Answer> {
        unpoisoned(self.0.lock()).get(namespace)?.age().map(Answer::Sent)
    }
}

/// Returns true if a server may have sent to the own group of `namespace` since it `opened` here.
pub(crate) async fn may_have_missed(shared: &Shared, namespace: Str, opened: Instant) -> bool {
    let Ok(answers) = shared.ask_all(namespace, Query::LastSent).await else { return true };
    let open_for = opened.elapsed();
    open_for >= REMEMBERED || answers.iter().any(|it| matches!(it, Answer::Sent(age) if *age <= open_for))
}
