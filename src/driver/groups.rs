//! Lists the cluster's groups by scatter-gather, one page at a time.
//!
//! A request to `Service::Groups` is the name after which the page starts. Each node responds with its first names
//! from there. The merged page ends where the first incomplete response does, so it skips no name.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::calls::CallError;
use super::gather::gather;
use super::session::Session;
use super::{Driver, missing};
use crate::types::{Group, NameError, NodeId, VisitGroups};
use crate::wire::calls::{Declined, Service};

/// A response ends with the name that reaches this size. Every transport carries a name plus 64 KiB.
const PAGE_BYTES: usize = 48 << 10;
/// Bounds the encoding of a name's length.
const LENGTH_BYTES: usize = 4;
/// Starts the names of the groups that the history uses internally. They are not listed.
pub(crate) const HISTORY_PREFIX: &[u8] = b"\xffhistory\0";

/// The result of [`Muster::groups`](crate::Muster::groups).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupPage {
    /// The groups, sorted by their bytes.
    pub groups: Vec<Group>,
    /// The cursor for the next page, or `None` on the last.
    pub next: Option<Group>,
    /// The nodes whose groups may be absent, sorted: they stayed silent for `rpc_timeout`, or have
    /// [vanished](crate::guide::failures#missing-nodes).
    pub missing: Vec<NodeId>,
}

/// The error returned by [`Muster::groups`](crate::Muster::groups).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupsError {
    /// Never returned: every node that can join the cluster lists its groups.
    #[error("listing groups needs the capability room-queries, which {nodes:?} lack; upgrade those nodes")]
    NeedsUpgrade {
        /// The peers that lack the capability, sorted.
        nodes: Vec<NodeId>,
    },
    /// The cursor is not a valid group name.
    #[error("failed to list groups: {0}")]
    Name(#[from] NameError),
    /// This node's initial discovery did not finish within `join_timeout`.
    #[error("failed to list groups: discovery did not finish within {waited:?}; retry the call")]
    NotSettled {
        /// How long the call waited.
        waited: Duration,
    },
    /// The scope has stopped.
    #[error("failed to list groups: the scope is stopped; start it again")]
    Stopped,
}

/// The first names after a cursor, of one node or of several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Names {
    pub(crate) groups: BTreeSet<Group>,
    /// True if later names were left out.
    pub(crate) more: bool,
}

impl Names {
    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        postcard::from_bytes(body).ok().filter(|names: &Self| !names.more || !names.groups.is_empty())
    }

    /// Adds the names of `other`, and drops those beyond the end of either side that is incomplete.
    pub(crate) fn merge(&mut self, mut other: Self) {
        let incomplete = [&*self, &other].into_iter().filter(|names| names.more);
        let end = incomplete.filter_map(|names| names.groups.last()).min().cloned();
        self.groups.append(&mut other.groups);
        self.groups.retain(|group| end.as_ref().is_none_or(|end| group <= end));
        self.more |= other.more;
    }
}

/// Collects the first [`PAGE_BYTES`] of names from several sorted sequences (*runs*).
#[derive(Default)]
struct PageBuilder {
    names: Names,
    bytes: usize,
}

impl PageBuilder {
    /// Reads `run` up to the first name beyond the page.
    fn add_run(&mut self, run: &mut dyn Iterator<Item = &Group>) {
        for group in run {
            if self.names.more && self.names.groups.last().is_some_and(|last| group > last) {
                return;
            }
            self.add(group);
        }
    }

    fn add(&mut self, group: &Group) {
        let len = |group: &Group| group.as_bytes().len() + LENGTH_BYTES;
        if self.names.groups.insert(group.clone()) {
            self.bytes += len(group);
        }
        while let Some(last) = self.names.groups.last().filter(|last| self.bytes - len(last) >= PAGE_BYTES) {
            self.bytes -= len(last);
            self.names.more = true;
            self.names.groups.pop_last();
        }
    }
}

/// Visits this node's groups after the name `after`, some of them twice. `visit` runs under a lock.
pub(crate) fn visit_local(driver: &Driver, after: &[u8], visit: &mut VisitGroups<'_>) {
    driver.node.visit_groups(after, driver.now(), &mut |run| {
        visit(&mut run.filter(|group| !group.as_bytes().starts_with(HISTORY_PREFIX)));
    });
    for extension in driver.extensions() {
        extension.visit_groups(after, visit);
    }
}

fn names_after(driver: &Driver, after: &[u8]) -> Names {
    let mut page = PageBuilder::default();
    visit_local(driver, after, &mut |run| page.add_run(run));
    page.names
}

/// Answers a peer's request for the names after `after`.
pub(super) fn serve(driver: &Driver, after: &[u8]) -> Result<Bytes, Declined> {
    postcard::to_allocvec(&names_after(driver, after)).map(Bytes::from).map_err(|_| Declined::Malformed)
}

/// Asks one peer for its names after the cursor `after`. Returns `None` if the response is malformed.
async fn ask(driver: Arc<Driver>, session: Arc<Session>, after: Bytes) -> Result<Option<Names>, CallError> {
    let body = driver.call(&session.peer, Service::Groups, after, driver.config.rpc_timeout).await?;
    Ok(Names::decode(&body))
}

/// Queries all peers in parallel. Takes at most `rpc_timeout`.
pub(crate) async fn list(driver: &Arc<Driver>, after: &[u8]) -> GroupPage {
    let request = Bytes::copy_from_slice(after);
    let mut missing = missing::nodes_to_ask(driver, std::future::ready(None)).await;
    let sessions: Vec<Arc<Session>> = missing.iter().filter_map(|node| driver.session_with(node)).collect();
    let answers =
        gather(&driver.runtime, sessions, |session| ask(driver.clone(), session.clone(), request.clone()));
    let mut names = names_after(driver, after);
    for (session, answer) in answers.await {
        if let Ok(Some(theirs)) = answer {
            missing.remove(&session.peer.node);
            names.merge(theirs);
        }
    }
    let next = if names.more { names.groups.last().cloned() } else { None };
    GroupPage { groups: names.groups.into_iter().collect(), next, missing: missing.into_iter().collect() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::muster::Muster;
    use crate::transport::memory::Network;

    /// Returns the names that a node reads for each of `count` groups in a walk.
    async fn reads_per_group(count: usize) -> usize {
        let muster = Muster::builder("s").transport(Network::new().node("a")).start().await.unwrap();
        let inbox = muster.inbox();
        // Long names, so that few groups fill many pages.
        inbox.join_all((0..count).map(|number| format!("{number:<1000}"))).await.unwrap();
        let mut reads = 0;
        let mut walked = Vec::<Group>::new();
        while walked.len() < count {
            let mut page = PageBuilder::default();
            let after = walked.last().map_or(&[][..], Group::as_bytes);
            visit_local(muster.driver(), after, &mut |run| page.add_run(&mut run.inspect(|_| reads += 1)));
            walked.extend(page.names.groups);
        }
        assert_eq!(walked, inbox.groups());
        reads / count
    }

    // Catches: a page that scans all groups, which takes 41 reads for each of these.
    #[tokio::test(start_paused = true)]
    async fn a_walk_reads_each_name_a_few_times() {
        let count = if crate::tests::size::is_full() { 200_000 } else { 2_000 };
        let reads = reads_per_group(count).await;
        println!("{reads} reads for each of {count} groups");
        assert!(reads <= 8);
    }
}
