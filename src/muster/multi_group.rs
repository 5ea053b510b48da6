//! The broadcast to several groups.
//!
//! It is always a flood, with the list of groups in its head. Each node queues it for the groups that it holds, and
//! delivers it once per member. The origin first waits for those of its earlier broadcasts to these groups that a
//! router may still have to forward. While the flood is queued for a suspect node, the origin sends all its broadcasts
//! to their holders itself, so that none overtakes it. If that link goes down, the flood can still arrive after a later
//! broadcast, and comes with a gap.

use std::collections::HashSet;
use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;

use super::broadcast::prepare_broadcast;
use super::{BroadcastOptions, Decision, Muster, Receipt};
use crate::driver::Driver;
use crate::driver::pipeline::Pipeline;
use crate::error::BroadcastError;
use crate::node::group_list;
use crate::node::relay::NewCast;
use crate::runtime::coop;
use crate::types::{BroadcastId, Group};

/// The bytes of a list that do not count against `max_payload_len`. Every frame has space for them.
const FREE_LIST_BYTES: usize = 32 << 10;

impl Muster {
    /// Sends `payload` to every member of any of `groups`, once each, and waits for the acknowledgements.
    ///
    /// A member that is in several of the groups, such as an [`Inbox`](crate::Inbox), receives the message in one of
    /// them, which [`Message::group`](crate::Message::group) names. The message follows this caller's earlier
    /// broadcasts to that group, and precedes those that it makes to any of the groups after the call. If it is lost,
    /// each group has a gap, or one gap concerns all.
    ///
    /// With two or more groups, the broadcast bypasses the routers: every node gets one copy with the list of groups,
    /// and the receipt says [`Decision::Flooded`]. On a congested link, all such broadcasts of a node together get the
    /// share of one group. An empty list sends nothing.
    ///
    /// # Errors
    /// Returns [`BroadcastError::TooManyGroups`] if the names do not fit: they have 32 KiB, plus what the payload
    /// leaves of `max_payload_len`. Otherwise returns the same errors as [`Muster::broadcast_with`].
    ///
    /// # Cancel safety
    /// As for [`Muster::broadcast`]: if the future is dropped, the broadcast is either sent to no group, or completes
    /// in the background.
    ///
    /// # Examples
    /// ```
    /// # use muster_router::{BroadcastOptions, Muster, transport::memory::Network};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let muster = Muster::builder("rooms").transport(Network::new().node("a")).start().await?;
    /// let mut inbox = muster.inbox();
    /// inbox.join_all(["team", "user:7"]).await?;
    /// muster.broadcast_to_groups(["team", "admins", "user:7"], "notice", BroadcastOptions::default()).await?;
    /// assert!(inbox.try_recv().is_some() && inbox.try_recv().is_none());
    /// # Ok(())
    /// # }
    /// ```
    pub fn broadcast_to_groups<I: IntoIterator<Item: Into<Group>>, P: Into<Bytes>>(
        &self,
        groups: I,
        payload: P,
        options: BroadcastOptions,
    ) -> impl Future<Output = Result<Receipt, BroadcastError>> + use<'_, I, P> {
        // Not `async`, so that the future is `Send` whatever the iterator.
        let groups = distinct(groups);
        let payload = payload.into();
        async move {
            let result = self.broadcast_to_list(groups, payload, options).await;
            coop::spend().await;
            result
        }
    }

    /// Broadcasts to `groups`, which has no duplicates. A single group gets an ordinary broadcast, and several get one
    /// flood.
    async fn broadcast_to_list(
        &self,
        groups: Vec<Group>,
        payload: Bytes,
        options: BroadcastOptions,
    ) -> Result<Receipt, BroadcastError> {
        let driver = self.driver();
        let Some(first) = groups.first() else {
            let id = BroadcastId::new(self.peer().clone(), 0);
            let receipt = Receipt { id, decision: Decision::Targeted, nodes: Some(0), skipped: Vec::new() };
            return if driver.is_stopped() { Err(BroadcastError::Stopped) } else { Ok(receipt) };
        };
        let mut request = prepare_broadcast(driver, first.clone(), payload, options)?;
        if groups.len() > 1 {
            let list = encode_list(driver, &groups, request.body.len())?;
            if !request.at_most_once {
                follow_earlier_broadcasts(driver, groups).await?;
            }
            request = request.with_list(list);
        }
        let (id, outcome) = driver.broadcast(request).await?;
        Ok(Receipt::of(id, outcome))
    }
}

/// Checks and encodes the list of a broadcast whose payload has `payload_len` bytes, which must be within its limit.
pub(super) fn encode_list(
    driver: &Driver,
    groups: &[Group],
    payload_len: usize,
) -> Result<Bytes, BroadcastError> {
    for group in groups {
        group.check(driver.config.max_group_len)?;
    }
    let list = group_list::encode(groups);
    let max = (driver.config.max_payload_len - payload_len).saturating_add(FREE_LIST_BYTES);
    if list.len() > max {
        return Err(BroadcastError::TooManyGroups { given: list.len(), max });
    }
    Ok(list)
}

/// Returns each of `groups` once, in their order.
pub(super) fn distinct(groups: impl IntoIterator<Item: Into<Group>>) -> Vec<Group> {
    let mut seen = HashSet::new();
    groups.into_iter().map(Into::into).filter(|group: &Group| seen.insert(group.clone())).collect()
}

/// Waits until a flood cannot overtake this node's broadcasts to `groups` so far. Each group with a broadcast in flight
/// gets a *fence*, an empty broadcast that is acknowledged only after the earlier ones. Most groups need none.
pub(super) async fn follow_earlier_broadcasts(
    driver: &Arc<Driver>,
    groups: Vec<Group>,
) -> Result<(), BroadcastError> {
    let mut fences = None;
    for group in groups.into_iter().filter(|group| driver.is_sending_to(group)) {
        let fences = fences.get_or_insert_with(|| Pipeline::new(driver));
        poll_fn(|context| fences.poll_ready(context)).await?;
        fences.push(NewCast::fence(driver.node.me(), group))?;
    }
    let Some(mut fences) = fences else { return Ok(()) };
    poll_fn(|context| fences.poll_flush(context)).await
}
