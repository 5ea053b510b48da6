//! Feeds input to the link layer, and carries out the effects that it asks for.
//!
//! Readers may report ordinary frames concurrently, but effects run alone: a task that finds another one reporting
//! leaves its effects to that task (a combining lock).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::futures::Notified;

use super::{Event, LinkDriver, RawHandle, State, Stop};
use crate::runtime::sync::RwLockWriteGuard;
use crate::transport::Frame;
use crate::transport::cork::{self, Cork};
use crate::transport::link::{Arrived, DownReason, Effect, Links, Packet, Time};

impl LinkDriver {
    /// Feeds input to the link layer, and leaves the effects to the driver's task. Never calls the scope.
    pub(crate) fn feed<T>(&self, apply: impl FnOnce(&mut Links, Time) -> T) -> T {
        let mut state = self.state.write();
        let result = apply(&mut state.links, self.now());
        self.unlock(state);
        result
    }

    /// Handles the packets that have arrived on a connection, and waits until their effects have run. This applies
    /// backpressure from the scope to a reader. `frames` is an empty buffer.
    ///
    /// Must not be called from `send` or `try_send`, because the effects would re-enter the scope.
    pub(crate) async fn receive(
        &self,
        handle: &Arc<RawHandle>,
        packets: &mut Vec<Packet>,
        frames: &mut Vec<Frame>,
    ) {
        let quiet = self.handle_packets(handle, &mut packets.drain(..), frames);
        if let Some(quiet) = quiet {
            quiet.await;
        }
    }

    /// Handles ordinary frames under the read lock and then reports them, and handles all other packets under the
    /// write lock. Returns a notification to await if another task has to run the resulting effects.
    fn handle_packets(
        &self,
        handle: &Arc<RawHandle>,
        packets: &mut impl ExactSizeIterator<Item = Packet>,
        frames: &mut Vec<Frame>,
    ) -> Option<Notified<'_>> {
        let _cork = Cork::reading(self);
        while packets.len() > 0 {
            let state = self.state.read();
            // A task that waits for the reports to end goes first, or overlapping readers could starve it.
            let may_share = !state.running && !state.awaited && !state.links.has_effects();
            let (arrived, declined) = if may_share {
                state.links.take_frames(handle.raw, packets, frames, self.now())
            } else {
                (None, None)
            };
            state.readers.fetch_add(usize::from(arrived.is_some()), Ordering::Relaxed);
            drop(state);
            let mut is_awaited = false;
            if let Some(arrived) = arrived {
                is_awaited = self.report(handle, &arrived, frames);
            }
            if may_share && !is_awaited && declined.is_none() {
                break;
            }
            let mut state = self.state.write();
            let now = self.now();
            // True if another task is reporting, so that this one cannot run the effects.
            let is_blocked =
                |state: &State| state.running || (state.has_readers() && state.links.has_effects());
            if let Some(packet) = declined {
                state.links.handle_packet(handle.raw, packet, now);
            }
            if !may_share || is_blocked(&state) {
                for packet in &mut *packets {
                    state.links.handle_packet(handle.raw, packet, now);
                }
            }
            if is_blocked(&state) {
                return Some(self.wait_for_quiet(state));
            }
            self.run_effects(state);
        }
        None
    }

    /// Passes `frames` to the scope, and schedules their acknowledgement. Decrements `State::readers`, which the
    /// caller has incremented. Returns `true` if an effect or a task is waiting for the readers to finish.
    #[inline]
    fn report(&self, handle: &Arc<RawHandle>, arrived: &Arrived, frames: &mut Vec<Frame>) -> bool {
        let guard = PanicGuard { driver: self, is_reader: true };
        if arrived.needs_timer {
            self.feed(|links, now| links.schedule_ack(handle.raw, false, now));
        }
        if self.is_halted() {
            frames.clear();
        } else if frames.len() > 1 {
            self.inbound.frames(&arrived.peer, std::mem::take(frames));
        } else if let Some(frame) = frames.pop() {
            self.inbound.frame(&arrived.peer, frame);
        }
        std::mem::forget(guard);
        let state = self.state.read();
        state.readers.fetch_sub(1, Ordering::Relaxed);
        let must_acknowledge = state.links.handle_reported(&arrived.peer) || arrived.is_urgent;
        let is_awaited = state.awaited || state.links.has_effects();
        drop(state);
        if must_acknowledge {
            cork::write(self, handle.clone());
        }
        is_awaited
    }

    /// Returns a future that completes once the effects have run and the reports have ended. It is created under the
    /// lock, so that the notification cannot be missed.
    fn wait_for_quiet(&self, mut state: RwLockWriteGuard<'_, State>) -> Notified<'_> {
        state.awaited = true;
        self.quiet.notified()
    }

    /// Waits until the pending effects have run and the reports in progress have ended.
    pub(super) async fn finish_reports(&self) {
        let quiet = {
            let state = self.state.write();
            if !state.is_reporting() {
                return self.run_effects(state);
            }
            self.wait_for_quiet(state)
        };
        quiet.await;
    }

    /// Runs effects until none is pending, unless another task is reporting and will do so.
    pub(super) fn run_effects<'a>(&'a self, mut state: RwLockWriteGuard<'a, State>) {
        if state.is_reporting() {
            return self.unlock(state);
        }
        while state.links.has_effects() {
            state.running = true;
            let effects = state.links.take_effects();
            drop(state);
            let guard = PanicGuard { driver: self, is_reader: false };
            self.carry_out(effects);
            std::mem::forget(guard);
            state = self.state.write();
        }
        state.running = false;
        let awaited = std::mem::take(&mut state.awaited);
        self.unlock(state);
        if awaited {
            self.quiet.notify_waiters();
        }
    }

    /// Carries out effects in order. Consecutive frames from one peer are delivered as a batch.
    fn carry_out(&self, effects: VecDeque<Effect>) {
        let mut effects = effects.into_iter().peekable();
        while let Some(effect) = effects.next() {
            if self.is_halted() {
                break;
            }
            let Effect::Frame(peer, mut frame) = effect else {
                self.effect(effect);
                continue;
            };
            let mut frames = Vec::new();
            while let Some(Effect::Frame(_, next)) =
                effects.next_if(|next| matches!(next, Effect::Frame(from, _) if *from == peer))
            {
                if frames.is_empty() {
                    frames.reserve(effects.len() + 2);
                }
                frames.push(std::mem::replace(&mut frame, next));
            }
            if frames.is_empty() {
                self.inbound.frame(&peer, frame);
            } else {
                frames.push(frame);
                self.inbound.frames(&peer, frames);
            }
        }
    }

    /// Carries out one effect: tells the scope or the waiting senders, and queues an event for the driver's task if
    /// the effect concerns discovery or the start.
    fn effect(&self, effect: Effect) {
        let inbound = &self.inbound;
        let event = match effect {
            Effect::Frame(peer, frame) => return inbound.frame(&peer, frame),
            Effect::Room(peer) => return self.waiters.wake(&peer),
            Effect::Up(peer) => {
                inbound.peer_up(peer.clone());
                Event::Linked(peer.node)
            }
            Effect::Suspect(peer) => {
                inbound.peer_suspect(&peer);
                Event::Unlinked(peer.node)
            }
            Effect::Resumed(peer) => {
                self.state.write().refused.remove(&peer.node);
                inbound.peer_resumed(&peer);
                Event::Linked(peer.node)
            }
            Effect::Down(peer, reason) => {
                let refused = self.state.write().refused.remove(&peer.node);
                // With `Goodbye`, one end has closed the session on purpose. After `Forgotten`, the peer is connected again:
                // its handshake was interrupted, or it has ended the session and logged the cause itself.
                if matches!(reason, DownReason::Left | DownReason::Goodbye | DownReason::Forgotten) {
                    tracing::debug!(me = %self.node, %peer, %reason, "peer down");
                } else {
                    tracing::warn!(
                        me = %self.node, %peer, cause = %reason, port_closed = refused,
                        "lost a peer that has not shut down: it has crashed, stalled or been cut off"
                    );
                }
                match reason {
                    DownReason::Left => inbound.peer_left(&peer),
                    DownReason::NoConnection if refused => inbound.peer_died(&peer),
                    _ => {}
                }
                inbound.peer_down(&peer);
                self.waiters.forget(&peer);
                Event::Unlinked(peer.node)
            }
            Effect::Refused { raw, node, refusal } => Event::Refused { raw, node, refusal },
            Effect::Superseded { live } => Event::Superseded(live),
            Effect::Reborn => Event::Reborn,
        };
        self.push(event);
    }
}

/// Dropped only if an effect panics. It is then unknown which effects reached the scope, so the transport
/// cannot continue.
struct PanicGuard<'a> {
    driver: &'a LinkDriver,
    is_reader: bool,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        self.driver.halted.store(true, Ordering::Release);
        let mut state = self.driver.state.write();
        state.running = false;
        state.readers.fetch_sub(self.is_reader.into(), Ordering::Relaxed);
        drop(state);
        self.driver.stop(Stop::Abort);
    }
}
