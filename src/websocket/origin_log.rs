//! Logs the pages that are refused for their origin. A browser hides the status from the page's developer.

use std::time::Duration;

use super::origins::Destination;
use crate::node::Time;
use crate::runtime::sync::Mutex;

/// Anyone can cause a refusal, so the rate and the length of the lines are limited.
const INTERVAL: Duration = Duration::from_secs(10);
const MAX_VALUE_CHARS: usize = 200;

#[derive(Default)]
pub(super) struct OriginLog(Mutex<Throttle>);

#[derive(Default)]
struct Throttle {
    logged_at: Option<Time>,
    /// The refusals since then.
    unlogged: u64,
}

impl Throttle {
    /// Returns the number of refusals since the last line, if this one gets a line.
    fn handle_refusal(&mut self, now: Time) -> Option<u64> {
        if self.logged_at.is_some_and(|logged_at| now < logged_at + INTERVAL) {
            self.unlogged += 1;
            return None;
        }
        self.logged_at = Some(now);
        Some(std::mem::take(&mut self.unlogged))
    }
}

impl OriginLog {
    pub(super) fn record(&self, origin: &str, destination: &Destination<'_>, now: Time) {
        let Some(unlogged) = self.0.lock().handle_refusal(now) else { return };
        tracing::warn!(
            origin = ?shorten(origin),
            host = ?shorten(&destination.hosts.join(", ")),
            https = destination.is_https,
            unlogged,
            "refused a WebSocket from a page of another origin; if the page is yours, make the proxy pass on the \
             browser's Host with its port (nginx: $http_host, Vite: no changeOrigin), or list the origin with \
             SocketOptions::allow_origin"
        );
    }
}

fn shorten(value: &str) -> String {
    value.chars().take(MAX_VALUE_CHARS).collect()
}
