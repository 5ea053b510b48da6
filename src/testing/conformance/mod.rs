//! The conformance suite for implementations of [`Transport`].
//!
//! A [`Harness`] creates a network and the transports on it, and injects the faults that it supports.
//! [`transport_conformance!`](crate::transport_conformance) generates two tests per rule from it: one on a
//! current-thread runtime and one on a multi-thread runtime. A transport from `TcpBuilder::build_with` needs no harness
//! of its own: `SocketHarness` (feature `tcp`) has every fault, and the [guide](crate::guide::own_transport) shows it.
//!
//! ```
//! use std::sync::Arc;
//! use async_trait::async_trait;
//! use muster_router::testing::conformance::{Harness, Unsupported};
//! use muster_router::transport::{Transport, memory::Network};
//!
//! struct Mine(Network);
//!
//! #[async_trait]
//! impl Harness for Mine {
//!     async fn new() -> Self {
//!         Mine(Network::new())
//!     }
//!     async fn transport(&self, node: &str) -> Arc<dyn Transport> {
//!         Arc::new(self.0.node(node))
//!     }
//!     // Optional. A rule that needs an unsupported fault is skipped, and says so.
//!     async fn crash(&self, node: &str) -> Result<(), Unsupported> {
//!         self.0.crash(node);
//!         Ok(())
//!     }
//! }
//!
//! muster_router::transport_conformance!(Mine);
//! # fn main() {}
//! ```
//!
//! The suite needs the feature `conformance` of this crate, and `tokio` with `macros`, `rt-multi-thread` and
//! `time` among the dev-dependencies. `MUSTER_PEERS=1000` sets the number of nodes in [`many_peers`].
//!
//! Each rule is a plain async function, so a test can run one alone or show that a deliberately broken
//! transport fails it. Every rule also checks the invariants listed at [`Recorder`]. A rule returns an error
//! that describes the first violation or timeout. It is not cancel safe: dropping its future leaves its
//! transports and sender tasks running.

mod frames;
mod lifecycle;
mod load;
mod nodes;
mod recorder;
mod sessions;
#[cfg(feature = "tcp-no-provider")]
mod sockets;

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::transport::Transport;
use crate::transport::link::LinkConfig;

pub use frames::{
    back_pressure, blip_loses_nothing, large_and_empty_frames, order_per_lane, unknown_peers,
    up_before_the_first_frame,
};
pub use lifecycle::{
    discovery_settles_once, double_start, duplicate_identity, many_peers, other_terms_are_refused,
    restart_on_the_same_value, shutdown_while_sending,
};
pub use recorder::{Log, Recorder, Seen};
pub use sessions::{
    crash_is_down_for_the_others, cut_is_down_for_both, down_after_the_last_frame, earlier_incarnations,
    no_link_while_down_is_reported, nothing_for_an_earlier_life_reaches_the_next,
    nothing_of_a_closed_session_in_the_next, sessions_that_replace_one_another_share_no_frame,
};
#[cfg(feature = "tcp-no-provider")]
pub use sockets::{SocketHarness, SocketNetwork};

#[doc(inline)]
pub use crate::transport_conformance;

/// `Ok` if the rule holds or was skipped, or else a description of the violation.
pub type Verdict = Result<(), String>;

/// The harness cannot inject this fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the harness does not support this fault")]
pub struct Unsupported;

/// Returns link timeouts so long (60 s) that only an injected fault takes a link down, however busy the
/// machine is. Use them only in a [`Harness`]: in a server they would hide a hung peer.
pub fn patient_links() -> LinkConfig {
    let timeout = Duration::from_secs(60);
    LinkConfig {
        ping_interval: Some(timeout / 4),
        ping_timeout: timeout,
        stall_timeout: timeout,
        handshake_timeout: timeout,
        ..LinkConfig::default()
    }
}

/// Creates transports on a test network and injects faults into it.
///
/// Each fault method returns [`Unsupported`] by default, and a rule that needs the fault is then skipped.
#[async_trait]
pub trait Harness: Send + Sync + 'static {
    /// Creates a network that is isolated from all others, because tests run concurrently.
    async fn new() -> Self
    where
        Self: Sized;

    /// Creates a transport that has not been started. A name may be requested again, for a later incarnation
    /// of the node or for a duplicate of a running one.
    async fn transport(&self, node: &str) -> Arc<dyn Transport>;

    /// Returns the timeout for each event that a rule awaits. A passing rule does not wait it out.
    fn patience(&self) -> Duration {
        Duration::from_secs(30)
    }

    /// Returns the number of nodes in the full mesh of [`many_peers`], unless `MUSTER_PEERS` is set.
    fn peers(&self) -> usize {
        60
    }

    /// Returns true if starting a second node under a running node's name fails at once. Return false if the
    /// transport detects the duplicate only later, or lets the later node take the name over, as the TCP transport
    /// does. [`duplicate_identity`] is then skipped.
    fn refuses_duplicates(&self) -> bool {
        true
    }

    /// Reports that a rule, or a part of one, was skipped. The rule's test still passes.
    ///
    /// The default writes a line to standard error, which `cargo test` shows even without `--nocapture`. Panic here to
    /// make a skipped rule fail.
    fn skipped(&self, rule: &str, why: &str) {
        // The test runner would capture `eprintln!`, and discard it because the test passes.
        let line = format!("conformance: {rule} is skipped: {why}\n");
        let _ = std::io::stderr().write_all(line.as_bytes());
    }

    /// Breaks the connection between two nodes for less than the reconnect grace. No frame may be lost.
    async fn blip(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Separates two nodes until [`Harness::heal`]. Each must report the other down in the meantime.
    async fn cut(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a [`Harness::cut`] or a [`Harness::cut_seen_by`].
    async fn heal(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Separates two nodes like [`Harness::cut`], but only `a` notices at once. An idle `b` learns from the
    /// next connection that `a` has ended the session, so at `b` one session replaces another in a single
    /// step.
    async fn cut_seen_by(&self, _a: &str, _b: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a node without notifying its peers, as `kill -9` would. After this returns, the name may be
    /// started again on another transport value.
    async fn crash(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Suspends a node with its links open, until [`Harness::thaw`]. Without this fault, [`back_pressure`]
    /// blocks the receiver instead, which works only on a multi-thread runtime.
    async fn freeze(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }

    /// Ends a [`Harness::freeze`].
    async fn thaw(&self, _node: &str) -> Result<(), Unsupported> {
        Err(Unsupported)
    }
}

/// Generates the tests of [`testing::conformance`](crate::testing::conformance) for a
/// [`Harness`](crate::testing::conformance::Harness). Write `transport_conformance!(MyHarness);` at the top
/// level of a test file or in a module of its own.
#[macro_export]
macro_rules! transport_conformance {
    ($harness:ty) => {
        mod on_one_thread {
            #[allow(unused_imports)]
            use super::*;
            $crate::transport_conformance!(@rules one $harness);
        }
        mod on_many_threads {
            #[allow(unused_imports)]
            use super::*;
            $crate::transport_conformance!(@rules many $harness);
        }
    };
    (@rules $threads:ident $harness:ty) => {
        $crate::transport_conformance!(@each $threads $harness:
            order_per_lane
            up_before_the_first_frame
            down_after_the_last_frame
            crash_is_down_for_the_others
            cut_is_down_for_both
            nothing_of_a_closed_session_in_the_next
            nothing_for_an_earlier_life_reaches_the_next
            no_link_while_down_is_reported
            sessions_that_replace_one_another_share_no_frame
            large_and_empty_frames
            back_pressure
            unknown_peers
            earlier_incarnations
            blip_loses_nothing
            duplicate_identity
            restart_on_the_same_value
            double_start
            shutdown_while_sending
            discovery_settles_once
            many_peers
            other_terms_are_refused
        );
    };
    (@each $threads:ident $harness:ty: $($rule:ident)*) => {
        $( $crate::transport_conformance!(@$threads $harness, $rule); )*
    };
    (@one $harness:ty, $rule:ident) => {
        #[tokio::test(flavor = "current_thread")]
        async fn $rule() {
            $crate::transport_conformance!(@run $harness, $rule);
        }
    };
    (@many $harness:ty, $rule:ident) => {
        #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
        async fn $rule() {
            $crate::transport_conformance!(@run $harness, $rule);
        }
    };
    (@run $harness:ty, $rule:ident) => {
        let harness = <$harness as $crate::testing::conformance::Harness>::new().await;
        if let Err(why) = $crate::testing::conformance::$rule(&harness).await {
            panic!("the rule {} is broken: {why}", stringify!($rule));
        }
    };
}
