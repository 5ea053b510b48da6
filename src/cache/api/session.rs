//! Sessions, which give read-your-writes consistency on any node.
//!
//! A session records the version of its last write to each partition and attaches it to reads as a lower
//! bound. Only a replica whose history contains that version may answer.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use super::{Cache, CallOptions, SessionToken};
use crate::cache::{CacheError, PartitionId, Version};
use crate::runtime::sync::Mutex;

/// The versions of a session's last writes: per partition, one for each epoch, in ascending order.
///
/// Keeping only the highest version is not enough. After a network split, the epochs of the two sides may not
/// contain each other's writes, and the higher epoch is not necessarily the one that survives.
#[derive(Debug, Default)]
pub(super) struct WriteVersions(Mutex<BTreeMap<PartitionId, Vec<Version>>>);

impl WriteVersions {
    /// Maximum number of epochs kept per partition. Beyond it, the lowest is dropped.
    pub(super) const MAX_EPOCHS: usize = 4;

    pub(super) fn get(&self, partition: PartitionId) -> Vec<Version> {
        self.0.lock().get(&partition).cloned().unwrap_or_default()
    }

    /// Records a write. Within an epoch the highest version is kept, because concurrent writes may complete
    /// in any order.
    pub(super) fn record_write(&self, partition: PartitionId, version: &Version) {
        let mut all = self.0.lock();
        let versions = all.entry(partition).or_default();
        match versions.binary_search_by(|known| known.epoch.cmp(&version.epoch)) {
            Ok(place) => {
                if let Some(last) = versions.get_mut(place).filter(|last| **last < *version) {
                    last.clone_from(version);
                }
            }
            Err(place) => versions.insert(place, version.clone()),
        }
        if versions.len() > Self::MAX_EPOCHS {
            versions.remove(0);
        }
    }

    /// Records that one replica had all the versions in `seen`. They are then part of one history, so the
    /// last one implies the others, which are dropped. Does nothing if the session has written since the read
    /// began.
    pub(super) fn collapse(&self, partition: PartitionId, seen: &[Version]) {
        if seen.len() < 2 {
            return;
        }
        let mut all = self.0.lock();
        if let Some(versions) = all.get_mut(&partition).filter(|versions| **versions == *seen) {
            versions.drain(..versions.len() - 1);
        }
    }
}

/// A cache handle that reads its own writes.
///
/// Created by [`Cache::session`]. A session dereferences to [`Cache`] and has all its operations. It records
/// the version of each write, and in every read mode its reads are answered only by a replica that has those
/// writes, falling back to the primary. Other clients' writes are seen as without a session. Clones share the
/// session and may be used from several tasks. [`Session::token`] carries it to another node.
///
/// # Memory
/// The session keeps one version for each partition that it has written to. If it wrote in several epochs, it
/// keeps one per epoch, up to four, until the next read of that partition. Versions never expire, even when
/// all owners have the write: a node that was cut off may still serve an older replica, and only the
/// session's version reveals that it is behind.
///
/// # Lost writes
/// If one of the session's writes is lost, because its primary crashed before enough owners had it, reads of
/// that partition fail with [`CacheError::WriteLost`] until you call [`Session::forget`]. A cancelled write
/// is not recorded, and neither is a failed one, unless it is known to have been applied
/// ([`CacheError::Uncounted`]).
///
/// In a `Strong` cache, a write is lost only after a reported loss, or with a token from an earlier cluster. A
/// partition remembers 64 epochs and assumes that any older write is present, so discard tokens when the whole cluster
/// restarts. After `WriteLost`, check for the write before you tell the user, because a merge may have restored it.
///
/// # Examples
/// ```
/// # use muster_router::{Muster, transport::memory::Network};
/// use muster_router::{cache::{CacheConfig, CallOptions, ReadMode, SessionToken}, record};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let network = Network::new();
/// # let a = Muster::builder("shop").transport(network.node("a")).start().await?;
/// # let b = Muster::builder("shop").transport(network.node("b")).start().await?;
/// let here = a.cache(CacheConfig::new("users")).await?;
/// let there = b.cache(CacheConfig::new("users")).await?;
/// let session = here.session();
/// session.put(record!["ada", 36]).await?;
/// let cookie = session.token().to_string();
///
/// // the next request arrives at the other node
/// let session = there.session_from(&cookie.parse::<SessionToken>()?)?;
/// let any_owner = session.with(CallOptions::new().read_mode(ReadMode::Local));
/// assert_eq!(any_owner.get_key("ada").await?, [record!["ada", 36]]);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Session {
    cache: Cache,
    writes: Arc<WriteVersions>,
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("cache", &self.cache).field("writes", &self.writes.0.lock()).finish()
    }
}

/// Operations called through this reference use the session.
impl Deref for Session {
    type Target = Cache;
    fn deref(&self) -> &Cache {
        &self.cache
    }
}

impl Cache {
    /// Starts a new session, which reads its own writes.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// use muster_router::{cache::{CacheConfig, SessionToken}, record};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("shop").transport(Network::new().node("a")).start().await?;
    /// let cache = muster.cache(CacheConfig::new("users")).await?;
    /// let session = cache.session();
    /// session.put(record!["ada", 36]).await?;
    /// let cookie = session.token().to_string();
    /// // the next request, on any node
    /// let session = cache.session_from(&cookie.parse::<SessionToken>()?)?;
    /// assert_eq!(session.get_key("ada").await?.len(), 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn session(&self) -> Session {
        let writes = Arc::<WriteVersions>::default();
        Session { cache: Self { session: Some(writes.clone()), ..self.clone() }, writes }
    }

    /// Resumes a session on this node from its [token](Session::token).
    ///
    /// # Errors
    /// Returns [`CacheError::Token`] if the token belongs to another cache or names a partition that is out
    /// of range.
    pub fn session_from(&self, token: &SessionToken) -> Result<Session, CacheError> {
        let refused = |reason| Err(CacheError::Token { reason });
        if token.cache() != self.name() {
            return refused(format!("it belongs to cache {:?}, not {:?}", token.cache(), self.name()));
        }
        let partitions = self.config().partitions;
        if let Some(last) = token.versions().keys().next_back().filter(|last| last.get() >= partitions) {
            return refused(format!("it names partition {last}, but the cache has {partitions} partitions"));
        }
        let session = self.session();
        *session.writes.0.lock() = token.versions().clone();
        Ok(session)
    }
}

impl Session {
    /// Returns a token with which any node can resume this session, using [`Cache::session_from`].
    ///
    /// The token covers the writes that have completed so far. It reveals the cache's name, node names and
    /// write versions, but no keys or values. It grows by about ten bytes for each partition that the session
    /// has written to, and by up to four times that if the partition's primary changed between writes.
    pub fn token(&self) -> SessionToken {
        SessionToken::new(self.name(), self.writes.0.lock().clone())
    }

    /// Returns a handle to the same session whose operations use `options`. See [`Cache::with`].
    #[must_use]
    pub fn with(&self, options: CallOptions) -> Self {
        Self { cache: self.cache.with(options), writes: self.writes.clone() }
    }

    pub(super) fn into_cache(self) -> Cache {
        self.cache
    }

    /// Drops this handle. The cache stays open, and clones of the session keep working.
    ///
    /// This method shadows [`Cache::close`], so that closing a session cannot close the cache by accident.
    pub fn close(self) {}

    /// Forgets the session's writes to `partition`. Call this after handling [`CacheError::WriteLost`], to
    /// read the partition again.
    pub fn forget(&self, partition: PartitionId) {
        let forgotten = self.writes.0.lock().remove(&partition);
        drop(forgotten);
    }

    /// Returns the version of the session's last recorded write to `partition`, if any.
    pub fn last_write(&self, partition: PartitionId) -> Option<Version> {
        self.writes.get(partition).pop()
    }
}

#[cfg(test)]
mod tests {
    //! Tracking of write versions across epochs.

    use super::*;
    use crate::cache::Epoch;
    use crate::types::{Incarnation, NodeId, Peer};

    fn version(counter: u64, node: &str, seq: u64) -> Version {
        Version::new(Epoch::new(counter, Peer::new(NodeId::new(node).unwrap(), Incarnation::MIN)), seq)
    }

    #[test]
    fn one_write_per_epoch_is_tracked_until_a_replica_covers_all() {
        let (all, partition) = (WriteVersions::default(), PartitionId::new(3));
        for write in [version(7, "b", 5), version(6, "a", 100), version(7, "b", 4), version(6, "a", 101)] {
            all.record_write(partition, &write);
        }
        let both = [version(6, "a", 101), version(7, "b", 5)];
        assert_eq!(all.get(partition), both);
        all.record_write(partition, &version(7, "b", 6));
        all.collapse(partition, &both);
        assert_eq!(all.get(partition).len(), 2, "the session wrote after that read began");
        all.collapse(partition, &[version(6, "a", 101), version(7, "b", 6)]);
        assert_eq!(all.get(partition), [version(7, "b", 6)]);
        (8..20).for_each(|counter| all.record_write(partition, &version(counter, "a", 1)));
        assert_eq!(all.get(partition).len(), WriteVersions::MAX_EPOCHS);
        assert_eq!(all.get(partition).pop(), Some(version(19, "a", 1)));
        assert_eq!(all.get(PartitionId::new(4)), []);
    }
}
