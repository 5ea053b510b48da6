//! Data of a peer's groups, on its way into the table.
//!
//! A node with a million groups sends hundreds of pieces of a thousand. Each takes a millisecond or more, and what the peer
//! says behind them may be urgent: the acknowledgement that a broadcast waits for. So a task of its own puts one after the
//! other into the table, and lets others run in between.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::Notify;

use super::Driver;
use super::session::Session;
use crate::sync::Mutex;
use crate::transport::Frame;
use crate::types::Peer;

/// So many pieces may wait: more than a transfer has on their way. Whoever brings another one helps.
const MOST: usize = 64;

/// The pieces that have come in one session of a peer.
#[derive(Default)]
pub(super) struct Arrived {
    frames: Mutex<VecDeque<Frame>>,
    wake: Notify,
    /// Whether the session is. Held while a piece is put into the table: so they keep their order, and none comes after
    /// the end.
    over: Mutex<bool>,
    /// The same for [`Arrived::within`], which is not to wait for a piece.
    ended: Mutex<bool>,
}

impl Arrived {
    pub(super) fn end(&self) {
        *self.over.lock() = true;
        *self.ended.lock() = true;
    }

    /// Does something that belongs to the session, unless it is over.
    pub(super) fn within<R>(&self, act: impl FnOnce() -> R) -> Option<R> {
        let ended = self.ended.lock();
        (!*ended).then(act)
    }

    fn push(&self, frame: Frame) -> usize {
        let mut frames = self.frames.lock();
        frames.push_back(frame);
        frames.len()
    }

    /// Puts the next piece into the table; whether there was one.
    fn take_in(&self, driver: &Arc<Driver>, peer: &Peer) -> bool {
        {
            let over = self.over.lock();
            let next = if *over { None } else { self.frames.lock().pop_front() };
            let Some(frame) = next else { return false };
            driver.take_in(peer, frame, driver.now(), &mut Vec::new());
        }
        driver.pump();
        true
    }
}

impl Driver {
    pub(super) fn arrived(self: &Arc<Self>, peer: &Peer, frame: Frame) {
        let Some(arrived) = self.session(peer).map(|session| session.arrived.clone()) else { return };
        if arrived.push(frame) > MOST {
            arrived.take_in(self, peer);
        }
        arrived.wake.notify_one();
    }
}

pub(super) async fn take_in(driver: Arc<Driver>, session: Arc<Session>) {
    let (peer, arrived) = (&session.peer, &session.arrived);
    loop {
        while arrived.take_in(&driver, peer) {
            tokio::task::yield_now().await;
        }
        arrived.wake.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Config;
    use crate::node::message::{DataKind, Message};
    use crate::transport::Lane;
    use crate::transport::memory::Network;
    use crate::types::{Group, Incarnation, NodeId};
    use crate::wire;

    const EACH: u32 = 100;

    fn frame(lane: Lane, message: &Message) -> Frame {
        Frame::new(lane, wire::encode_control(message).unwrap(), Bytes::new())
    }

    /// The first pieces of what a peer holds.
    fn pieces(count: u32) -> Vec<Frame> {
        let piece = |index: u32| {
            let groups = (0..EACH).map(|number| Group::from(format!("g{}", index * EACH + number))).collect();
            frame(
                Lane::Bulk,
                &Message::Data { round: 1, kind: DataKind::Snapshot, index, last: None, groups },
            )
        };
        (0..count).map(piece).collect()
    }

    async fn with_a_peer() -> (Arc<Driver>, Peer) {
        let transport = Arc::new(Network::new().node("a"));
        let driver = Driver::start("s".into(), Config::default(), transport, Vec::new()).await.unwrap();
        let peer = Peer::new(NodeId::new("b").unwrap(), Incarnation::MIN);
        driver.peer_up(peer.clone());
        (driver, peer)
    }

    /// The number of rows now and each time that this task has its turn again.
    async fn rows(driver: &Driver) -> Vec<usize> {
        let mut rows = vec![driver.node.counts().rows];
        for _ in 0..200 {
            tokio::task::yield_now().await;
            rows.push(driver.node.counts().rows);
        }
        rows
    }

    // Catches: pieces that go into the table as they come, or all in one turn
    #[tokio::test]
    async fn nobody_waits_for_more_than_one_piece() {
        let (driver, peer) = with_a_peer().await;
        let mut frames = pieces(20);
        let claims = vec![(Group::from("urgent"), 1)];
        frames.push(frame(Lane::Control, &Message::Claims { call: 1, claims }));
        driver.frames(&peer, frames);
        let rows = rows(&driver).await;
        assert_eq!(rows.first(), Some(&1), "what came last, and is urgent");
        assert_eq!(rows.last(), Some(&(1 + 20 * EACH as usize)));
        assert!(rows.windows(2).all(|two| two[1] - two[0] <= EACH as usize), "{rows:?}");
    }

    #[tokio::test]
    async fn who_brings_too_many_pieces_helps_and_they_keep_their_order() {
        let (driver, peer) = with_a_peer().await;
        driver.frames(&peer, pieces(100));
        let rows = rows(&driver).await;
        assert_eq!(rows.first(), Some(&((100 - MOST) * EACH as usize)));
        // one that is not due is not taken
        assert_eq!(rows.last(), Some(&(100 * EACH as usize)));
    }

    // Catches: an end that leaves the pieces to the next session
    #[tokio::test]
    async fn a_session_that_is_over_leaves_nothing_to_the_next() {
        let (driver, peer) = with_a_peer().await;
        driver.frames(&peer, pieces(20));
        driver.peer_down(&peer);
        driver.peer_up(peer);
        assert_eq!(rows(&driver).await.last(), Some(&0));
    }
}
