//! Dispatches the transport's reports and frames to the node, the calls and the extensions.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use smallvec::SmallVec;

use super::{Driver, Out, majority, session};
use crate::node::Time;
use crate::node::relay::Arrival;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire::{self, CacheHead};

impl Driver {
    pub(super) fn peer_up(self: &Arc<Self>, peer: Peer) {
        // The session comes first, because the node may have a message for the peer at once.
        let session = self.open_session(&peer);
        self.update(|node, wire| node.handle_peer_up(peer.clone(), wire, self.now()));
        let delivered = self.node.delivered_from(&peer);
        self.update_gaps(|gaps, now| gaps.handle_peer_up(&peer, delivered, now));
        self.extensions().for_each(|extension| extension.peer_up(self, &session));
        // Last, so that the node and the extensions know the session before they learn its capabilities.
        session.spawn(self, "session calls", session::make_calls);
        session.spawn(self, "departures", majority::share_departures);
    }

    pub(super) fn peer_suspect(&self, peer: &Peer) {
        self.update(|node, wire| node.handle_peer_suspect(peer, wire, self.now()));
        self.extensions().for_each(|extension| extension.suspicion_changed(self));
    }

    pub(super) fn peer_resumed(&self, peer: &Peer) {
        self.update(|node, wire| {
            node.handle_peer_resumed(peer, wire, self.now());
            wire.retry(self.session(peer));
        });
        self.extensions().for_each(|extension| extension.suspicion_changed(self));
    }

    pub(super) fn peer_left(self: &Arc<Self>, peer: &Peer) {
        self.update_gaps(|gaps, _| gaps.handle_goodbye(peer));
        self.update_majority(|stable| stable.handle_goodbye(peer, self.now()));
        self.extensions().for_each(|extension| extension.peer_left(self, peer));
    }

    pub(super) fn peer_down(self: &Arc<Self>, peer: &Peer) {
        // The session ends first, so that its senders take no message that is meant for the next one.
        self.close_session(peer);
        self.lost_session(peer);
        self.majority.link_down(peer);
        self.update(|node, wire| node.handle_peer_down(peer, wire, self.now()));
        self.calls.peer_down(peer);
        self.extensions().for_each(|extension| extension.peer_down(self, peer));
    }

    pub(super) fn discovery_settled(&self) {
        self.update(|node, _| node.handle_discovery_settled(self.now()));
    }

    pub(super) fn handle_timeout(self: &Arc<Self>) {
        self.calls.handle_timeout(self.now());
        self.update(|node, wire| {
            node.handle_timeout(wire, self.now());
            if self.data_blocked.swap(false, Ordering::AcqRel) {
                wire.retry(self.sessions());
            }
        });
        self.sessions().iter().for_each(|session| session.data.shrink());
        self.gap_timers();
        self.dispute_timer();
        self.majority_timers();
        self.expire_bursts();
        // A transport does not report that a full queue has space again.
        self.retry_broadcasts();
        self.joins.trim();
        self.broadcasts.receipts.tick_windows(self.node.longest_round_trip());
        self.broadcasts.receipts.trim();
        self.pulse.notify_waiters();
    }

    /// Handles a batch of frames. Their effects are carried out once, which makes a burst cheap.
    pub(super) fn frames(self: &Arc<Self>, peer: &Peer, frames: impl IntoIterator<Item = Frame>) {
        let (mut cache_frames, mut now, mut count, mut bytes) = (SmallVec::<[Frame; 2]>::new(), None, 0, 0);
        for frame in frames {
            (count, bytes) = (count + 1, bytes + frame.len() as u64);
            if wire::is_cache(&frame) {
                self.heard_from(peer);
                cache_frames.push(frame);
                continue;
            }
            let now = *now.get_or_insert_with(|| self.now());
            if wire::is_groups(&frame) {
                self.queue_chunk(peer, frame);
            } else if frame.lane == Lane::Data {
                self.data_frame(peer, frame, now);
            } else {
                self.dispatch(peer, frame, now);
            }
        }
        self.stats.frames_in.add(count);
        self.stats.bytes_in.add(bytes);
        // The frames of caches are no inputs of the node, so they need none of its locks.
        if now.is_some() {
            self.update(|_, wire| {
                if self.data_blocked.load(Ordering::Acquire) {
                    wire.retry(self.session(peer));
                }
            });
        }
        if !cache_frames.is_empty() {
            self.cache_frames(peer, &cache_frames);
        }
    }

    fn data_frame(self: &Arc<Self>, peer: &Peer, frame: Frame, now: Time) {
        match wire::decode_data(&frame) {
            Ok(message) => self.receive_broadcasts(&mut Arrival::new(peer, message, frame.body), now),
            Err(error) => {
                self.undecodable_broadcast(peer, error);
                // The frame had a number, and the frames behind it must not wait for it.
                self.node.handle_undecodable(peer);
            }
        }
    }

    /// Handles a frame of the control or bulk lane. [`Driver::update`] must carry out its effects.
    pub(super) fn dispatch(self: &Arc<Self>, peer: &Peer, frame: Frame, now: Time) {
        self.heard_from(peer);
        match wire::decode(&frame) {
            // `frames` does not pass these on.
            Ok(wire::Incoming::Data(_) | wire::Incoming::Cache(_)) => {}
            Ok(wire::Incoming::Control(message)) => {
                self.node.handle_message(peer, message, &mut Out::new(self), now);
            }
            Ok(wire::Incoming::Selective(acks)) => {
                self.node.handle_selective(peer, acks, &mut Out::new(self))
            }
            Ok(wire::Incoming::Call(message)) => self.call_message(peer, message, frame.body),
            Err(error) => self.ignore(peer, error),
        }
    }

    /// Acknowledges the data frames that overflowed the start-up buffer. This node had no members then.
    pub(super) fn missed_data(&self, peer: &Peer, count: u64) {
        self.stats.frames_in.add(count);
        self.update(|node, _| (0..count).for_each(|_| node.skip_data_frame(peer)));
    }

    /// Returns the peers whose links are up but make no progress.
    pub(crate) fn suspects(&self) -> Vec<Peer> {
        self.node.with_published(|published| {
            let suspect = published.connected.iter().filter(|connected| connected.suspect);
            suspect.map(|connected| connected.peer.clone()).collect()
        })
    }

    /// Returns a number that identifies the current session with `peer`, or `None` if there is none.
    pub(crate) fn connection_number(&self, peer: &Peer) -> Option<u32> {
        self.node.with_published(|p| p.connection(peer).map(|c| c.slot))
    }

    /// Waits for the acknowledgement of broadcast `seq` to `peer` alone, which its receipt omits for a suspect peer.
    /// Returns `false` if the session `connection` has ended. A later session with the same incarnation does not count,
    /// because the frames in flight were lost.
    pub(crate) async fn until_acknowledged(&self, peer: &Peer, connection: Option<u32>, seq: u64) -> bool {
        loop {
            // Created before the checks, so that it sees every later `notify_waiters`.
            let pulse = self.pulse.notified();
            // In this order, because the end of the session closes the broadcast too.
            let is_acknowledged = !self.node.is_open(seq) && self.sessions.contains_key(peer);
            let link = self.node.with_published(|p| {
                p.connection(peer).filter(|c| Some(c.slot) == connection).map(|c| c.suspect)
            });
            match link {
                _ if peer == self.node.me() => return true,
                None => return false,
                Some(false) if is_acknowledged => return true,
                Some(_) if self.is_stopped() => return false,
                Some(_) => pulse.await,
            }
        }
    }

    /// Passes the cache frames of a batch on together, so that their responses share frames.
    fn cache_frames(self: &Arc<Self>, peer: &Peer, frames: &[Frame]) {
        if !self.extensions().any(|extension| extension.cache_frames(self, peer, frames)) {
            frames.iter().for_each(|frame| self.no_such_cache(peer, frame));
        }
    }

    /// Tells the peer that this build has no caches. The peer's cache waits for that answer.
    fn no_such_cache(self: &Arc<Self>, peer: &Peer, frame: &Frame) {
        let head = wire::decode_cache(frame).map_err(|error| self.ignore(peer, error));
        let Ok(CacheHead::Messages { cache }) = head else { return };
        let Some(head) = wire::encode_cache(&CacheHead::NotOpen { cache: cache.into() }) else { return };
        let frame = Frame::new(Lane::Control, head, Bytes::new());
        if let Err(SendError::Busy(frame)) = self.try_send(peer, frame) {
            let (driver, Some(session)) = (self.clone(), self.session(peer)) else { return };
            // Fails only if the session has ended.
            self.spawn_reply(async move { _ = session.send(&driver, frame).await });
        }
    }

    pub(crate) fn ignore(&self, peer: &Peer, error: wire::WireError) {
        self.stats.frames_ignored.add(1);
        self.log_once(peer, error);
    }

    pub(crate) fn log_once(&self, peer: &Peer, error: wire::WireError) {
        let mut logged = self.logged.lock();
        if logged.len() < MAX_LOGGED && !logged.contains(&error) {
            logged.push(error);
            drop(logged);
            tracing::warn!(%peer, %error, "ignored input from a peer; repeats are only counted");
        }
    }
}

/// The number of distinct decoding errors that are logged.
const MAX_LOGGED: usize = 32;
