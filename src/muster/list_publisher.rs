//! A stream of [broadcasts to several groups](super::multi_group), which does not wait for each receipt.
//!
//! They keep their order because all of them are floods, even one to a single group. A broadcast through a router could
//! overtake a flood, or be overtaken by it, so each change between the two would cost a round trip.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::Bytes;

use super::broadcast::prepare_broadcast;
use super::multi_group::{distinct, encode_list, follow_earlier_broadcasts};
use super::{BroadcastOptions, Muster};
use crate::driver::Driver;
use crate::driver::pipeline::Pipeline;
use crate::error::BroadcastError;
use crate::types::{Group, NodeId};

pub(crate) struct ListPublisher {
    driver: Arc<Driver>,
    pipeline: Pipeline,
}

impl ListPublisher {
    /// Begins a stream that follows this node's earlier broadcasts to `groups`.
    pub(crate) async fn begin<'a>(
        muster: &Muster,
        groups: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Self, BroadcastError> {
        let driver = muster.driver();
        let busy = distinct(groups.map(Group::from).filter(|group| driver.is_sending_to(group)));
        follow_earlier_broadcasts(driver, busy).await?;
        Ok(Self { driver: driver.clone(), pipeline: Pipeline::new(driver) })
    }

    /// Starts a broadcast once there is capacity. Its errors are those of [`Muster::broadcast_to_groups`].
    pub(crate) async fn publish(
        &mut self,
        groups: Vec<&[u8]>,
        payload: Bytes,
        options: BroadcastOptions,
    ) -> Result<(), BroadcastError> {
        let groups = distinct(groups);
        let Some(first) = groups.first() else { return Ok(()) };
        let request = prepare_broadcast(&self.driver, first.clone(), payload, options)?;
        let list = encode_list(&self.driver, &groups, request.body.len())?;
        poll_fn(|context| self.pipeline.poll_ready(context)).await?;
        self.pipeline.push(request.with_list(list))?;
        poll_fn(|context| self.pipeline.poll_started(context)).await
    }

    /// Waits for all receipts, and returns the nodes that any of them has skipped.
    pub(crate) async fn finish(mut self) -> Result<Vec<NodeId>, BroadcastError> {
        poll_fn(|context| self.pipeline.poll_flush(context)).await?;
        Ok(self.pipeline.take_skipped())
    }
}
