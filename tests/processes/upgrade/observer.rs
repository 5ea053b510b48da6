//! The node of the refusal tests: a [`node`](super::node) that also tells its log and the errors of its calls. This
//! file is compiled against 0.1.5 too, so it uses only the API and the dependencies of that release.

#![allow(clippy::unwrap_used, reason = "a test process")]

use std::fmt::{Debug, Write};
use std::sync::Mutex;
use std::time::Duration;

use tracing::field::Field;
use tracing::{Event, Level, Metadata, Subscriber, span};

use super::node::{self, Node};

/// The separator between the log's lines in an answer.
pub(crate) const SEPARATOR: &str = " | ";

static LOG: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Runs the node. `other` answers the commands that this file does not know.
pub(crate) fn run(other: impl Fn(&Node, &[&str]) -> String) {
    tracing::subscriber::set_global_default(Warnings).unwrap();
    node::run(async |node, command| match *command {
        ["log"] => LOG.lock().unwrap().join(SEPARATOR),
        ["try-ready"] => describe(node.muster.until_ready(Duration::from_millis(100)).await),
        ["try-get", key] => describe(node.caches[0].get(&key.to_owned()).await),
        ["try-put", key] => {
            describe(node.caches[0].put(&key.to_owned(), &"value".to_owned()).await.map(drop))
        }
        _ => other(node, command),
    });
}

fn describe(result: Result<impl Debug, impl ToString>) -> String {
    result.map_or_else(|error| error.to_string(), |value| format!("ok: {value:?}"))
}

/// Records warnings and errors in [`LOG`].
struct Warnings;

impl Subscriber for Warnings {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = event.metadata().level().to_string();
        event.record(&mut |_: &Field, value: &dyn Debug| write!(line, " {value:?}").unwrap());
        LOG.lock().unwrap().push(line);
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
