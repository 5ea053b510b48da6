//! Listing the groups that have members or presence entries.

use std::collections::BTreeSet;

use super::Muster;
use crate::coop;
use crate::driver::groups::{self, GroupPage, GroupsError};
use crate::types::Group;

impl Muster {
    /// Returns the groups that have members or presence entries on this node, sorted.
    pub fn local_groups(&self) -> Vec<Group> {
        let mut groups = BTreeSet::new();
        if let Some(driver) = self.running() {
            groups::visit_local(driver, &[], &mut |run| groups.extend(run.cloned()));
        }
        groups.into_iter().collect()
    }

    /// Returns the next page of the groups that have members or presence entries anywhere in the cluster.
    ///
    /// Pass `None` for the first page, and then [`GroupPage::next`]. The cursor is a group name, so it is valid on
    /// any node and at any time. A walk yields each group once, in order, and omits none that is in use throughout,
    /// unless a page names its nodes as missing.
    ///
    /// For each page, every node sends about 48 KiB of names at most. It sorts its groups for the first page, and keeps
    /// that index, of about 30 bytes a group, until 30 s after the last. Use this for administration, not once per
    /// client.
    ///
    /// # Errors
    /// Returns a [`GroupsError`] if a peer runs an older release, if `after` is not a valid name, if the scope has
    /// stopped, or if its initial discovery takes longer than `join_timeout`.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut after = None;
    /// loop {
    ///     let page = muster.groups(after).await?;
    ///     page.groups.iter().for_each(|group| println!("{group}"));
    ///     let Some(next) = page.next else { break };
    ///     after = Some(next);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn groups(&self, after: Option<Group>) -> Result<GroupPage, GroupsError> {
        let driver = self.driver();
        coop::spend().await;
        if let Some(after) = &after {
            after.check(driver.config.max_group_len)?;
        }
        driver.until_discovered().await.map_err(|waited| GroupsError::NotSettled { waited })?;
        let page = groups::list(driver, after.as_ref().map_or(&[], Group::as_bytes)).await;
        // Checked last, because a node that stops loses its groups and its peers.
        if driver.is_stopped() { Err(GroupsError::Stopped) } else { page }
    }
}
