//! The serving side of a call: this server sends its answers to the caller.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use muster_router::{Muster, NodeId};
use socketioxide_core::Sid;

use crate::call::{Calls, group_of};
use crate::wire::{self, Answer, Chunk};
use crate::{Error, unpoisoned};

impl Calls {
    /// Notes that call `id` runs here, and returns the future that sends its answers.
    pub(crate) fn answer(
        &self,
        caller: NodeId,
        id: Sid,
        lifetime: Duration,
        answers: BoxStream<'static, Answer>,
    ) -> impl Future<Output = ()> + use<> {
        let (muster, running) = (self.muster.clone(), self.running.clone());
        unpoisoned(running.lock()).insert(id);
        async move {
            // The caller notices a failure by the missing last chunk.
            let _ = tokio::time::timeout(lifetime, send(&muster, &caller, id, answers)).await;
            unpoisoned(running.lock()).remove(&id);
        }
    }
}

/// Sends the answers as they become ready. One chunk is in flight at a time, which keeps their order.
async fn send(
    muster: &Muster,
    caller: &NodeId,
    call: Sid,
    answers: BoxStream<'static, Answer>,
) -> Result<(), Error> {
    let max_len = muster.max_payload_len().saturating_sub(wire::CHUNK_OVERHEAD).max(1);
    let (mut answers, mut rest) = (answers.fuse(), Bytes::new());
    while !rest.is_empty() || !answers.is_done() {
        if rest.is_empty() {
            let (mut bytes, mut next) = (Vec::new(), answers.next().await);
            while let Some(answer) = next {
                wire::append(&answer, &mut bytes)?;
                next = if bytes.len() < max_len { answers.next().now_or_never().flatten() } else { None };
            }
            rest = bytes.into();
        }
        let bytes = rest.split_to(rest.len().min(max_len));
        let chunk = wire::encode(&Chunk { call, bytes, last: rest.is_empty() && answers.is_done() })?;
        muster.send_to_node(caller.as_str(), group_of(caller), chunk).await?;
    }
    Ok(())
}
