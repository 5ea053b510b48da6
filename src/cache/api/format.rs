//! Switching a cache to the data format that release 0.1.0 cannot read, before the first write that needs it.

use super::Cache;
use crate::cache::operation::scope;
use crate::cache::{Applied, CacheError};

impl Cache {
    /// Ensures that no node of release 0.1.0 takes part in the cache, now or later.
    ///
    /// # Errors
    /// [`CacheError::NeedsUpgrade`], which names `feature`, if one does. [`CacheError::Timeout`] if this node
    /// does not learn the releases of its peers in time.
    pub(super) async fn require_new_format(&self, feature: &str) -> Result<(), CacheError> {
        if self.hosted.has_new_format() {
            return Ok(());
        }
        // Only the first write waits here. Its future is boxed so that it does not enlarge that of every write.
        Box::pin(self.switch_format(feature)).await
    }

    /// Waits until this node knows the releases of its peers, and then switches the format. Fails as
    /// `require_new_format` does.
    async fn switch_format(&self, feature: &str) -> Result<(), CacheError> {
        let deadline = self.driver.started_at() + self.options()?.deadline;
        loop {
            let changed = self.hosted.events.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            self.check_open()?;
            if self.hosted.try_switch_format(&self.driver, feature)? {
                return Ok(());
            }
            if tokio::time::timeout_at(deadline, changed).await.is_err() {
                return Err(CacheError::Timeout { applied: Applied::No });
            }
        }
    }

    /// Returns `true` if puts must convert their records to the [stored form](scope), whose key includes the partition
    /// value. A set that is partitioned by another field needs that form to keep equal keys with different partition
    /// values apart.
    ///
    /// An ordinary put switches the format only on a node that has never met release 0.1.0. Otherwise a network split
    /// during an upgrade would lock out the old nodes on the other side of the split.
    pub(super) async fn uses_stored_form(&self) -> Result<bool, CacheError> {
        if !scope::has_stored_form(self.config()) || self.hosted.is_mid_upgrade() {
            return Ok(false);
        }
        match self.require_new_format("a key per partition value").await {
            Err(CacheError::NeedsUpgrade { .. }) => Ok(false),
            result => result.map(|()| true),
        }
    }
}
