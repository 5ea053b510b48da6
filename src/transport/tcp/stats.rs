//! The transport's counters, and deduplication of its log lines.
//!
//! A fault that recurs on every dial is counted each time but logged once. The set of logged faults is
//! bounded, and so is the number of names that one address can add to it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};

use super::auth::RefusalCause;
use super::discovery::DiscoveryStats;
use crate::runtime::sync::{Mutex, MutexGuard};
use crate::transport::link::LinkStats;
use crate::types::NodeId;

/// Maximum number of logged faults that are remembered. When the set is full it is cleared.
const MAX_LOGGED: usize = 4096;
/// Maximum number of remembered faults about names claimed from one address.
const MAX_LOGGED_PER_ADDRESS: usize = 64;

/// The counters of a [`TcpTransport`](super::TcpTransport) since it was built.
///
/// The `link` and `discovery` counters are reset each time the transport starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TcpStats {
    /// Incoming TCP connections, including those that were then refused.
    pub accepted: u64,
    /// Outgoing connection attempts, including those that failed.
    pub dialled: u64,
    /// Outgoing attempts that failed to connect or to authenticate.
    pub failed_dials: u64,
    /// Authenticated connections that are currently open.
    pub connections: usize,
    /// Authenticated connections that were closed because of a malformed record.
    pub malformed: u64,
    /// Records that were skipped because this release does not know their kind.
    pub unknown_records: u64,
    /// Incoming or outgoing discovery messages that were dropped because a queue was full.
    pub dropped_messages: u64,
    /// Bytes read from authenticated peers, excluding handshakes and TLS overhead.
    pub bytes_in: u64,
    /// Bytes written to authenticated peers, excluding handshakes and TLS overhead.
    pub bytes_out: u64,
    /// Successful reads. Without TLS, each is one system call.
    pub reads: u64,
    /// Successful writes. Without TLS, each is one system call.
    pub writes: u64,
    /// The counters of the link layer.
    pub link: LinkStats,
    /// The counters of discovery.
    pub discovery: DiscoveryStats,
    pub(super) refused: [u64; RefusalCause::ALL.len()],
}

impl TcpStats {
    /// Returns the number of connections that this node or its peer refused for `cause`.
    pub fn refused(&self, cause: RefusalCause) -> u64 {
        self.refused.get(cause.index()).copied().unwrap_or(0)
    }

    /// Returns the number of refused connections over all causes.
    pub fn all_refused(&self) -> u64 {
        self.refused.iter().sum()
    }
}

/// The live, thread-safe counters behind [`TcpStats`].
#[derive(Debug, Default)]
pub(super) struct Counters {
    /// All counters but the following four, which every read and write updates.
    rare: Mutex<TcpStats>,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    reads: AtomicU64,
    writes: AtomicU64,
    logged: Mutex<BTreeSet<(String, String)>>,
}

fn add(counter: &AtomicU64, more: u64) {
    counter.fetch_add(more, Ordering::Relaxed);
}

impl Counters {
    pub(super) fn stats(&self) -> TcpStats {
        let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        TcpStats {
            bytes_in: get(&self.bytes_in),
            bytes_out: get(&self.bytes_out),
            reads: get(&self.reads),
            writes: get(&self.writes),
            ..self.lock().clone()
        }
    }

    /// Locks the counters, to update one.
    pub(super) fn lock(&self) -> MutexGuard<'_, TcpStats> {
        self.rare.lock()
    }

    pub(super) fn read(&self, bytes: usize) {
        add(&self.bytes_in, bytes as u64);
        add(&self.reads, 1);
    }

    pub(super) fn written(&self, bytes: usize) {
        add(&self.bytes_out, bytes as u64);
        add(&self.writes, 1);
    }

    pub(super) fn refused(&self, cause: RefusalCause) {
        if let Some(counter) = self.lock().refused.get_mut(cause.index()) {
            *counter += 1;
        }
    }

    /// Returns `true` the first time that fault `what` is reported for subject `about`.
    pub(super) fn should_log(&self, about: &str, what: &dyn Display) -> bool {
        let mut logged = self.logged.lock();
        if logged.len() >= MAX_LOGGED {
            logged.clear();
        }
        logged.insert((about.to_owned(), what.to_string()))
    }

    /// Like [`Self::should_log`], for an unauthenticated peer at `address`. Such a peer can claim any number of names,
    /// so only [`MAX_LOGGED_PER_ADDRESS`] faults with a name are logged per address.
    pub(super) fn should_log_from(
        &self,
        address: &str,
        claimed: Option<&NodeId>,
        what: &dyn Display,
    ) -> bool {
        let Some(node) = claimed else { return self.should_log(address, what) };
        let here = format!("{address} ");
        let names = {
            let logged = self.logged.lock();
            let since = logged.range((here.clone(), String::new())..);
            since.take_while(|(about, _)| about.starts_with(&here)).take(MAX_LOGGED_PER_ADDRESS).count()
        };
        names < MAX_LOGGED_PER_ADDRESS && self.should_log(&format!("{here}{node:?}"), what)
    }
}

#[cfg(test)]
mod tests {
    //! The bound on log lines per address.

    use super::*;

    #[test]
    fn logging_for_unauthenticated_peers_is_bounded_per_address() {
        let counters = Counters::default();
        let claims = |address: &str, name: &str| {
            let node = NodeId::new(name).unwrap();
            counters.should_log_from(address, Some(&node), &"cause")
        };
        assert!(claims("10.0.0.1", "a") && claims("10.0.0.1", "b") && claims("10.0.0.12", "a"));
        assert!(!claims("10.0.0.1", "a"));
        let logged = (0..1000).filter(|i| claims("10.0.0.1", &format!("x{i}"))).count();
        assert_eq!(logged, MAX_LOGGED_PER_ADDRESS - 2);
        assert!(claims("10.0.0.12", "b") && counters.should_log_from("10.0.0.1", None, &"cause"));
        assert!(!counters.should_log_from("10.0.0.1", None, &"cause"));
    }
}
