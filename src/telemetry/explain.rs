//! [`Explanation`]: how a broadcast to one group would be routed now.

use std::fmt;
use std::sync::Arc;

use serde::Serialize;

use crate::driver::Driver;
use crate::driver::counting::{self, FloodCause};
use crate::error::CountError;
use crate::muster::Muster;
use crate::runtime::coop;
use crate::types::sort::sort;
use crate::types::{Group, NodeId};

/// The routing of one group, returned by [`Muster::explain`]. `Display` gives a line for an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Explanation {
    /// The group's router in this node's view.
    pub router: NodeId,
    /// The nodes that the router sends the group's broadcasts to, sorted. A node stays in the list for
    /// `vacancy_cooldown` after its last member has left. Empty if `flood` is set: the list is then unknown.
    pub holders: Vec<NodeId>,
    /// The number of members on this node.
    pub local_members: usize,
    /// The reason why a broadcast from this node would go to every connected node, if it would.
    pub flood: Option<FloodCause>,
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "router {}; ", self.router)?;
        let holders: Vec<&str> = self.holders.iter().map(NodeId::as_str).collect();
        match self.flood {
            Some(cause) => write!(f, "flooded because {cause}")?,
            None if holders.is_empty() => write!(f, "no holders")?,
            None => write!(f, "holders {}", holders.join(", "))?,
        }
        write!(f, "; {} local members", self.local_members)
    }
}

/// # Health and diagnosis
impl Muster {
    /// Explains how a broadcast to `group` would be routed now: its router, its holders, or why it would be
    /// flooded.
    ///
    /// This asks the router, and waits at most `rpc_timeout` for it.
    ///
    /// # Errors
    /// Returns [`CountError`] if the group's name is invalid or the scope has stopped.
    ///
    /// # Cancel safety
    /// This method is cancel safe: it only observes state.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let _inbox = muster.subscribe("room:42").await?;
    /// assert_eq!(muster.explain("room:42").await?.to_string(), "router a; holders a; 1 local members");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn explain(&self, group: impl Into<Group>) -> Result<Explanation, CountError> {
        explain(self.driver(), group.into()).await
    }
}

pub(crate) async fn explain(driver: &Arc<Driver>, group: Group) -> Result<Explanation, CountError> {
    group.check(driver.config.max_group_len)?;
    if driver.is_stopped() {
        return Err(CountError::Stopped);
    }
    coop::spend().await;
    let (router, holders) = counting::holders(driver, &group).await;
    let flood = holders.as_ref().err().copied();
    let mut holders = holders.unwrap_or_default();
    sort(&mut holders);
    Ok(Explanation {
        router,
        holders,
        local_members: driver.node.local_members(group.as_bytes()).len(),
        flood,
    })
}
