//! Feeds input to the link layer, and carries out its effects under the combining lock.

use std::collections::VecDeque;

use super::{Event, LinkDriver, State, Stop};
use crate::sync::MutexGuard;
use crate::transport::link::{DownReason, Effect, Links, Time};

impl LinkDriver {
    /// Feeds input to the link layer, and leaves the effects to the driver's task. Never calls the router.
    pub(crate) fn feed<T>(&self, apply: impl FnOnce(&mut Links, Time) -> T) -> T {
        let mut state = self.state.lock();
        let result = apply(&mut state.links, self.now());
        self.unlock(state);
        result
    }

    /// Feeds input to the link layer and waits until the effects have run, on this task if no other is
    /// running effects. This applies backpressure from the router to a reader.
    ///
    /// Must not be called from `send` or `try_send`, because the effects would re-enter the router.
    pub(crate) async fn input(&self, apply: impl FnOnce(&mut Links, Time)) {
        let quiet = {
            let mut state = self.state.lock();
            apply(&mut state.links, self.now());
            if !state.running {
                self.run_effects(state);
                return;
            }
            // Register under the lock, so that the notification cannot be missed.
            self.quiet.notified()
        };
        quiet.await;
    }

    /// Runs effects until none is pending, unless another task is doing so.
    pub(super) fn run_effects<'a>(&'a self, mut state: MutexGuard<'a, State>) {
        if state.running {
            return;
        }
        state.running = true;
        loop {
            let effects = state.links.take_effects();
            if effects.is_empty() {
                break;
            }
            drop(state);
            let guard = PanicGuard(self);
            self.carry_out(effects);
            std::mem::forget(guard);
            state = self.state.lock();
        }
        state.running = false;
        self.unlock(state);
        self.quiet.notify_waiters();
    }

    /// Carries out effects in order. Consecutive frames from one peer are delivered as a batch.
    fn carry_out(&self, effects: VecDeque<Effect>) {
        let mut effects = effects.into_iter().peekable();
        while let Some(effect) = effects.next().filter(|_| !self.is_halted()) {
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
                self.state.lock().refused.remove(&peer.node);
                inbound.peer_resumed(&peer);
                Event::Linked(peer.node)
            }
            Effect::Down(peer, reason) => {
                tracing::debug!(me = %self.node, %peer, %reason, "peer down");
                let refused = self.state.lock().refused.remove(&peer.node);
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

/// Dropped only if an effect panics. It is then unknown which effects reached the router, so the transport
/// cannot continue.
struct PanicGuard<'a>(&'a LinkDriver);

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        self.0.halted.store(true, std::sync::atomic::Ordering::Release);
        self.0.state.lock().running = false;
        self.0.stop(Stop::Abort);
    }
}
