//! Dispatches the transport's reports and frames to the node, the calls and the extensions.

use std::sync::Arc;

use bytes::Bytes;

use super::casts::Out;
use super::{Driver, session};
use crate::node::Time;
use crate::transport::{Frame, Lane, SendError};
use crate::types::Peer;
use crate::wire::{self, CacheHead};

impl Driver {
    pub(super) fn peer_up(self: &Arc<Self>, peer: Peer) {
        // the senders first: the node may owe it something at once
        let session = self.open_session(&peer);
        self.node.handle_peer_up(peer.clone(), &mut Out(self), self.now());
        self.pump();
        self.extensions().for_each(|extension| extension.peer_up(self, &session));
        // Last, so that the node and the extensions know the session before they learn its capabilities.
        session.spawn(self, "session calls", session::make_calls);
    }

    pub(super) fn peer_suspect(&self, peer: &Peer) {
        self.node.handle_peer_suspect(peer, &mut Out(self), self.now());
        self.pump();
        self.extensions().for_each(|extension| extension.suspicion_changed(self));
    }

    pub(super) fn peer_resumed(&self, peer: &Peer) {
        self.node.handle_peer_resumed(peer, &mut Out(self), self.now());
        self.pump();
        self.extensions().for_each(|extension| extension.suspicion_changed(self));
    }

    pub(super) fn peer_left(&self, peer: &Peer) {
        self.extensions().for_each(|extension| extension.peer_left(self, peer));
    }

    pub(super) fn peer_down(&self, peer: &Peer) {
        // the senders first: what they have not taken by now is the next session's
        self.close_session(peer);
        self.node.handle_peer_down(peer, &mut Out(self), self.now());
        self.calls.peer_down(peer);
        self.pump();
        self.extensions().for_each(|extension| extension.peer_down(self, peer));
    }

    pub(super) fn discovery_settled(&self) {
        self.node.handle_discovery_settled(self.now());
        self.pump();
    }

    pub(super) fn handle_timeout(&self) {
        self.node.handle_timeout(&mut Out(self), self.now());
        self.calls.handle_timeout(self.now());
        self.pump();
        // nobody who waits depends on having been woken at the right moment
        self.pulse.notify_waiters();
        self.casts.room.notify_waiters();
    }

    pub(super) fn frame(self: &Arc<Self>, peer: &Peer, frame: Frame) {
        self.stats.frames_in.add(1);
        self.stats.bytes_in.add(frame.len() as u64);
        let mut cache_frames = Vec::new();
        if let Some(hop) = self.input(peer, frame, self.now(), &mut cache_frames) {
            self.node.delivered(peer, hop);
        }
        self.pump();
        self.cache_frames(peer, cache_frames);
        self.run_queued();
    }

    /// What follows from all of them is carried out once: that is what makes a burst cheap.
    pub(super) fn frames(self: &Arc<Self>, peer: &Peer, frames: Vec<Frame>) {
        self.stats.frames_in.add(frames.len() as u64);
        self.stats.bytes_in.add(frames.iter().map(|frame| frame.len() as u64).sum());
        let (now, mut cache_frames, mut delivered) = (self.now(), Vec::new(), None);
        for frame in frames {
            delivered = self.input(peer, frame, now, &mut cache_frames).or(delivered);
        }
        // acknowledged only now: the members have all of them
        if let Some(hop) = delivered {
            self.node.delivered(peer, hop);
        }
        self.pump();
        self.cache_frames(peer, cache_frames);
        self.run_queued();
    }

    /// What follows from it is the caller's to carry out, and to tell the node of the last hop whose broadcast the
    /// members here have; it comes back.
    fn input(
        self: &Arc<Self>,
        peer: &Peer,
        frame: Frame,
        now: Time,
        cache_frames: &mut Vec<(CacheHead, Bytes)>,
    ) -> Option<u64> {
        if wire::is_groups(&frame) {
            self.arrived(peer, frame);
            return None;
        }
        if frame.lane == Lane::Data {
            return self.data(peer, frame, now);
        }
        self.take_in(peer, frame, now, cache_frames);
        None
    }

    /// What a peer says besides broadcasts.
    pub(super) fn take_in(
        self: &Arc<Self>,
        peer: &Peer,
        frame: Frame,
        now: Time,
        cache_frames: &mut Vec<(CacheHead, Bytes)>,
    ) {
        match wire::decode(&frame) {
            // on their own lane only
            Ok(wire::Incoming::Data(_)) => {}
            Ok(wire::Incoming::Control(message)) => {
                self.node.handle_message(peer, message, &mut Out(self), now);
            }
            Ok(wire::Incoming::Selective(acks)) => self.node.handle_selective(peer, acks, &mut Out(self)),
            Ok(wire::Incoming::Call(message)) => self.call_message(peer, message, frame.body),
            Ok(wire::Incoming::Cache(head)) => cache_frames.push((head, frame.body)),
            Err(error) => self.ignore(peer, error),
        }
    }

    /// So many broadcasts of this peer came before there was a node, and more than could be kept: they count as
    /// handled, since nobody here had joined a group.
    pub(super) fn missed_data(&self, peer: &Peer, count: u64) {
        self.stats.frames_in.add(count);
        for _ in 0..count {
            self.node.skip_data_frame(peer);
        }
        self.pump();
    }

    /// Returns the peers whose links are up but make no progress.
    pub(crate) fn suspects(&self) -> Vec<Peer> {
        self.node.with_published(|published| {
            let suspect = published.connected.iter().filter(|connected| connected.suspect);
            suspect.map(|connected| connected.peer.clone()).collect()
        })
    }

    /// The connection with this peer, by the number that only this one has. `None` for this node itself, too.
    pub(crate) fn connection_number(&self, peer: &Peer) -> Option<u32> {
        self.node.with_published(|p| p.connection(peer).map(|c| c.slot))
    }

    /// Whether a peer that was sent something over this connection has it: that one is up, or resumes. Another
    /// connection with the same life of the peer is none: what was on its way is lost then.
    pub(crate) async fn still_there(&self, peer: &Peer, connection: Option<u32>) -> bool {
        loop {
            let pulse = self.pulse.notified();
            tokio::pin!(pulse);
            pulse.as_mut().enable();
            let link = self.node.with_published(|p| {
                p.connection(peer).filter(|c| Some(c.slot) == connection).map(|c| c.suspect)
            });
            match link {
                _ if peer == self.node.me() => return true,
                None => return false,
                Some(false) => return true,
                Some(true) if self.is_stopped() => return false,
                Some(true) => pulse.await,
            }
        }
    }

    /// Passes the cache frames of a batch on together, so that their responses share frames.
    fn cache_frames(self: &Arc<Self>, peer: &Peer, mut frames: Vec<(CacheHead, Bytes)>) {
        if !frames.is_empty() {
            self.extensions().for_each(|extension| extension.cache_frames(self, peer, &mut frames));
            frames.into_iter().for_each(|(head, _)| self.no_such_cache(peer, head));
        }
    }

    /// Tells the peer that this build has no caches. The peer's cache waits for that answer.
    fn no_such_cache(self: &Arc<Self>, peer: &Peer, head: CacheHead) {
        let CacheHead::Messages { cache } = head else { return };
        let Some(head) = wire::encode_cache(&CacheHead::NotOpen { cache }) else { return };
        let frame = Frame::new(Lane::Control, head, Bytes::new());
        if let Err(SendError::Busy(frame)) = self.try_send(peer, frame) {
            let (driver, peer) = (self.clone(), peer.clone());
            // a peer that is gone need not know
            self.spawn_reply(async move { drop(driver.send(&peer, frame).await) });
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

/// Sorts of ignored frames that are logged.
const MAX_LOGGED: usize = 32;
