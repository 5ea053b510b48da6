//! Applies the chunks of a peer's row transfers to the routing table.
//!
//! A node with a million groups sends hundreds of chunks, and each takes a millisecond or more. The frames
//! behind them may be urgent, such as a broadcast's acknowledgement. So a task applies the chunks, and yields
//! between them.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::Notify;

use super::Driver;
use super::session::Session;
use crate::runtime::sync::Mutex;
use crate::transport::Frame;
use crate::types::Peer;

/// The limit on queued chunks, which is more than a transfer has in flight. Above it, the producer applies
/// one.
const MAX_QUEUED: usize = 64;

/// The chunks received in one session.
#[derive(Default)]
pub(super) struct Transfers {
    chunks: Mutex<VecDeque<Frame>>,
    wake: Notify,
    /// True once the session has ended. Held while a chunk is applied, so that chunks keep their order and
    /// none is applied after the end.
    ended: Mutex<bool>,
}

impl Transfers {
    pub(super) fn end(&self) {
        *self.ended.lock() = true;
    }

    /// Queues a chunk from `peer` for the session's task.
    pub(super) fn push(&self, driver: &Arc<Driver>, peer: &Peer, frame: Frame) {
        let queued = {
            let mut chunks = self.chunks.lock();
            chunks.push_back(frame);
            chunks.len()
        };
        if queued > MAX_QUEUED {
            self.apply_next(driver, peer);
        }
        self.wake.notify_one();
    }

    /// Applies the next chunk. Returns `false` if there is none.
    fn apply_next(&self, driver: &Arc<Driver>, peer: &Peer) -> bool {
        driver.update(|_, _| {
            let ended = self.ended.lock();
            if *ended {
                return false;
            }
            let Some(frame) = self.chunks.lock().pop_front() else { return false };
            driver.dispatch(peer, frame, driver.now());
            true
        })
    }
}

/// The task that applies the chunks of one session.
pub(super) async fn apply_transfers(driver: Arc<Driver>, session: Arc<Session>) {
    loop {
        while session.transfers().apply_next(&driver, &session.peer) {
            tokio::task::yield_now().await;
        }
        session.transfers().wake.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::Config;
    use crate::driver::introduction::Introduction;
    use crate::node::message::{DataKind, Message};
    use crate::transport::Lane;
    use crate::transport::memory::Network;
    use crate::types::{Group, Incarnation, NodeId};
    use crate::wire;

    const EACH: u32 = 100;

    fn frame(lane: Lane, message: &Message) -> Frame {
        Frame::new(lane, wire::encode_control(message).unwrap(), Bytes::new())
    }

    /// The first chunks of a peer's snapshot.
    fn chunks(count: u32) -> Vec<Frame> {
        let chunk = |index: u32| {
            let groups = (0..EACH).map(|number| Group::from(format!("g{}", index * EACH + number))).collect();
            frame(
                Lane::Bulk,
                &Message::Data { round: 1, kind: DataKind::Snapshot, index, last: None, groups },
            )
        };
        (0..count).map(chunk).collect()
    }

    async fn with_a_peer() -> (Arc<Driver>, Peer) {
        let transport = Arc::new(Network::new().node("a"));
        let driver = Driver::start("s".into(), Config::default(), transport, Vec::new()).await.unwrap();
        let peer = Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN);
        driver.peer_up(&peer, Introduction::default());
        (driver, peer)
    }

    /// Returns the number of rows now and after each yield.
    async fn rows(driver: &Driver) -> Vec<usize> {
        let mut rows = vec![driver.node.counts().rows];
        for _ in 0..200 {
            tokio::task::yield_now().await;
            rows.push(driver.node.counts().rows);
        }
        rows
    }

    // Catches: chunks that are applied on arrival, or all without a yield
    #[tokio::test]
    async fn other_frames_wait_for_at_most_one_chunk() {
        let (driver, peer) = with_a_peer().await;
        let mut frames = chunks(20);
        let claims = vec![(Group::from("urgent"), 1)];
        frames.push(frame(Lane::Control, &Message::Claims { call: 1, claims }));
        driver.frames(&peer, frames);
        let rows = rows(&driver).await;
        assert_eq!(rows.first(), Some(&1), "the claim must not wait for the chunks");
        assert_eq!(rows.last(), Some(&(1 + 20 * EACH as usize)));
        assert!(rows.windows(2).all(|two| two[1] - two[0] <= EACH as usize), "{rows:?}");
    }

    #[tokio::test]
    async fn above_the_limit_the_producer_applies_chunks_in_order() {
        let (driver, peer) = with_a_peer().await;
        driver.frames(&peer, chunks(100));
        let rows = rows(&driver).await;
        assert_eq!(rows.first(), Some(&((100 - MAX_QUEUED) * EACH as usize)));
        // The node ignores a chunk that is out of order.
        assert_eq!(rows.last(), Some(&(100 * EACH as usize)));
    }

    // Catches: chunks that are applied in the next session
    #[tokio::test]
    async fn the_chunks_of_an_ended_session_are_discarded() {
        let (driver, peer) = with_a_peer().await;
        driver.frames(&peer, chunks(20));
        driver.peer_down(&peer);
        driver.peer_up(&peer, Introduction::default());
        assert_eq!(rows(&driver).await.last(), Some(&0));
    }
}
