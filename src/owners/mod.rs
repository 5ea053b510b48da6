//! Services whose partitions each live on one node, and are handed over when the cluster changes.
//!
//! A node [serves](crate::Muster::serve_partitions) a [`Service`], and gets a share of its partitions. A
//! [call](crate::Muster::call_owner) from any node runs on the owner of its key's partition. The
//! [guide](crate::guide::owners) has an example and the guarantees. If keys must not wait for each other, use
//! [actors](crate::actors).

// An empty cache finds the serving nodes. `roster` derives the members, `placement` and `failures` say where a partition
// should be, `lease` and `deadlines` say when, and `table` decides who owns, all without I/O. `watcher` feeds them, `host`
// answers peers, `partition` runs the claims, and `receipt` follows the states that were handed over. A `tenant` runs the
// application's code: `hooks` here, or the actors. On the calling side, `call` sends in the order of a `lane`, within a
// `budget`, to an owner from `routes`.
mod budget;
pub(crate) mod call;
mod config;
pub(crate) mod deadlines;
mod error;
mod extension;
mod failures;
#[cfg(test)]
mod golden;
mod hooks;
pub(crate) mod host;
mod lane;
mod lease;
pub(crate) mod leaving;
pub(crate) mod name;
mod partition;
mod placement;
pub(crate) mod queue;
mod receipt;
mod roster;
mod routes;
pub(crate) mod rules;
pub(crate) mod stats;
pub(crate) mod table;
pub(crate) mod tenant;
mod watcher;
pub(crate) mod wire;

use std::fmt;
use std::sync::Weak;

use bytes::Bytes;
use tokio::time::Instant;

use crate::cache::{PartitionId, Term};
use crate::{Muster, NodeId};

pub use config::ServiceConfig;
pub use error::{CallError, ServiceError};
pub(crate) use extension::Services;
pub(crate) use failures::Blame;
use hooks::Hooks;
use host::Host;

/// The application's code for the partitions that a node owns.
///
/// Each partition has its own task, which runs `acquire`, then the calls **one at a time**, and then `release`. Partitions
/// run concurrently. No method may block its thread, and a handler that calls its own partition times out.
pub trait Service: Send + Sync + 'static {
    /// The state of one partition while this node owns it.
    type Partition: Send + 'static;

    /// Builds the state of a partition that this node now owns. Calls wait meanwhile.
    ///
    /// If it panics or exceeds its [time limit](crate::guide::owners#slow-code), the inherited state is kept, and the
    /// partition goes to [a node that works](crate::guide::owners#failing-code).
    fn acquire(&self, acquired: Acquired) -> impl Future<Output = Self::Partition> + Send;

    /// Runs a call and returns its reply. A panic fails only this call.
    ///
    /// A call that delays a release is cancelled after its [time limit](crate::guide::owners#slow-code). After a
    /// cancellation or a panic, the next owner gets [`Inherited::Partial`].
    fn handle(&self, partition: &mut Self::Partition, call: Call) -> impl Future<Output = Bytes> + Send;

    /// Ends the ownership, and returns the state for the next owner. It may be empty, and has no size limit.
    ///
    /// If it panics or exceeds its [time limit](crate::guide::owners#slow-code), the next owner gets
    /// [`Inherited::Lost`]. It does not run if the scope stops without a drain.
    fn release(&self, partition: Self::Partition) -> impl Future<Output = Bytes> + Send;
}

/// The argument of [`Service::acquire`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Acquired {
    /// The partition.
    pub partition: PartitionId,
    /// A fencing token, [higher](crate::guide::owners#fencing-tokens) than those of the partition's earlier owners.
    pub token: u64,
    /// The state that the previous owner has left.
    pub state: Inherited,
}

/// The state with which an owner begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Inherited {
    /// No reachable node knows of an earlier owner.
    First,
    /// The previous owner's [`release`](Service::release) returned this.
    HandedOver(Bytes),
    /// The previous owner has crashed or is cut off, or its release has failed.
    Lost,
    /// An owner released this, but changes are lost: the rest of a call that has panicked or was cancelled, those of a
    /// later owner that has crashed, or those of the smaller side of a long network split.
    Partial(Bytes),
}

impl Inherited {
    /// Returns the released state, if there is one.
    pub fn bytes(&self) -> Option<&Bytes> {
        match self {
            Self::HandedOver(bytes) | Self::Partial(bytes) => Some(bytes),
            Self::First | Self::Lost => None,
        }
    }
}

/// A call, as [`Service::handle`] gets it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Call {
    /// The calling node, which may be this one.
    pub from: NodeId,
    /// The key that selected the partition.
    pub key: Term,
    /// The caller's payload.
    pub payload: Bytes,
    /// When the caller stops waiting; see [`Request::deadline`](crate::requests::Request::deadline).
    pub deadline: Option<Instant>,
}

/// A guard that keeps a service served. Dropping it hands this node's partitions over in the background.
///
/// The node cannot serve the name again until its scope restarts.
#[must_use = "dropping the guard hands the partitions over"]
pub struct Serving {
    host: Weak<Host>,
    name: String,
}

impl Drop for Serving {
    fn drop(&mut self) {
        self.host.upgrade().inspect(|host| host.cache.drain(&host.driver));
    }
}

impl fmt::Debug for Serving {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Serving").field(&self.name).finish()
    }
}

impl Muster {
    /// Serves a [partitioned service](crate::guide::owners) on this node, which then takes its share of the partitions.
    ///
    /// Pass a name or a [`ServiceConfig`], the same on every node. [`Muster::drain`] waits until the partitions have
    /// been handed over. If `service` holds a clone of this `Muster`, the scope runs until [`Muster::shutdown`].
    ///
    /// # Errors
    /// Returns a [`ServiceError`] if an option is invalid, this node has served the name before, or the scope is
    /// draining or has stopped.
    pub fn serve_partitions(
        &self,
        config: impl Into<ServiceConfig>,
        service: impl Service,
    ) -> Result<Serving, ServiceError> {
        Services::serve(self.driver(), config.into(), |host| Hooks::new(host, service))
    }
}
