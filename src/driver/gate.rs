//! Keeps a new session from the rest of the driver until the peer has told its capabilities. Sans-IO.
//!
//! All releases make the same link handshake, so only that answer shows whether a peer is older than 0.2.0. Such an
//! *outdated* peer is never admitted, so it enters no view, vote or cache. The layers above see every other link come
//! up one round trip late, and never meet a peer whose capabilities are unknown.
//!
//! ```text
//!   peer_up ──▶ asked ── answers with all capabilities of 0.2.0 ──▶ admitted ── a further frame ──▶ (no entry)
//!                 └───── lacks one, or does not know the request ──▶ refused
//! ```
//!
//! Silence is no verdict: a paused peer is asked until it answers or its session ends.
//!
//! The peer has a gate too, and sends nothing after its answer until it has admitted this node. The end of discovery
//! waits for that further frame. Otherwise a join could return while a peer's broadcasts still leave this node out.

use std::time::Duration;

use super::backlog::{Backlog, Input};
use super::introduction::Introduction;
use crate::node::Time;
use crate::transport::Frame;
use crate::types::{Peer, VecMap};
use crate::wire::calls::{CallMessage, Declined, Service};
use crate::wire::{self, Incoming};

/// The number of the gate's request. The table of calls starts at 1, so it ignores a repeated answer.
pub(super) const CALL: u64 = 0;
/// The interval at which a peer is asked until it answers.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

enum Stage {
    Asked { backlog: Backlog, ask_at: Time },
    Admitted,
    Refused,
}

/// What the driver must do about an input.
pub(super) enum Step {
    /// Handle the input as usual.
    Pass(Input),
    /// Nothing: the gate has held or dropped the input.
    Stop,
    /// Answer the peer's request for this node's capabilities, which has this number.
    Answer(u64),
    /// Start the session, call [`Gate::admit`], and handle the backlog.
    Admit(Introduction, Backlog),
    /// Record that the peer is outdated, call [`Gate::refuse`], and end the session.
    Refuse,
}

/// The sessions that have not passed the gate.
#[derive(Default)]
pub(super) struct Gate {
    peers: VecMap<Peer, Stage>,
}

// Getters.
impl Gate {
    /// True if every input would pass unchanged.
    pub(super) fn is_empty(&self) -> bool {
        self.peers.is_empty()
    }

    /// True if some peer has not answered yet.
    pub(super) fn is_asking(&self) -> bool {
        self.peers.values().any(|stage| matches!(stage, Stage::Asked { .. }))
    }

    /// True if every connected peer has either been refused, or has admitted this node.
    pub(super) fn is_decided(&self) -> bool {
        self.peers.values().all(|stage| matches!(stage, Stage::Refused))
    }

    /// True if `peer` has not answered yet.
    pub(super) fn is_asking_peer(&self, peer: &Peer) -> bool {
        matches!(self.peers.get(peer), Some(Stage::Asked { .. }))
    }

    /// Returns the peers that have not answered yet.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Peer> {
        self.peers.keys().filter(|peer| self.is_asking_peer(peer))
    }

    /// True if `peer` has a session that has not passed the gate.
    pub(super) fn contains(&self, peer: &Peer) -> bool {
        self.peers.contains_key(peer)
    }

    /// Returns the peers to which the request is due.
    pub(super) fn due(&self, now: Time) -> Vec<Peer> {
        let is_due = |stage: &Stage| matches!(stage, Stage::Asked { ask_at, .. } if *ask_at <= now);
        self.peers.iter().filter(|(_, stage)| is_due(stage)).map(|(peer, _)| peer.clone()).collect()
    }
}

// Inputs.
impl Gate {
    pub(super) fn handle_peer_up(&mut self, peer: Peer) {
        self.peers.insert(peer, Stage::Asked { backlog: Backlog::default(), ask_at: Time::ZERO });
    }

    /// Notes that the transport has accepted a request to `peer`.
    pub(super) fn handle_asked(&mut self, peer: &Peer, now: Time) {
        if let Some(Stage::Asked { ask_at, .. }) = self.peers.get_mut(peer) {
            *ask_at = now + ASK_INTERVAL;
        }
    }

    /// Handles an input that concerns `peer`.
    pub(super) fn handle_input(&mut self, peer: &Peer, input: Input) -> Step {
        if matches!(input, Input::Down(_)) {
            return match self.peers.remove(peer) {
                Some(Stage::Asked { .. } | Stage::Refused) => Step::Stop,
                Some(Stage::Admitted) | None => Step::Pass(input),
            };
        }
        let Some(stage) = self.peers.get_mut(peer) else { return Step::Pass(input) };
        let backlog = match stage {
            Stage::Asked { backlog, .. } => backlog,
            Stage::Admitted => {
                if matches!(input, Input::Frame(..)) {
                    self.peers.remove(peer);
                }
                return Step::Pass(input);
            }
            Stage::Refused => return Step::Stop,
        };
        let Input::Frame(_, frame) = &input else {
            backlog.push(input);
            return Step::Stop;
        };
        match call_in(frame) {
            Some(CallMessage::Answer { call: CALL }) => match Introduction::decode(&frame.body) {
                Some(introduction) if introduction.capabilities.is_supported() => {
                    Step::Admit(introduction, std::mem::take(backlog))
                }
                Some(_) | None => Step::Refuse,
            },
            Some(CallMessage::Declined { call: CALL, why: Declined::Unknown }) => Step::Refuse,
            Some(CallMessage::Request { call, service }) if service == Service::Capabilities as u8 => {
                // The session serves the request again, which compares the size limits and makes up for an answer that
                // the transport did not accept.
                backlog.push(input);
                Step::Answer(call)
            }
            Some(_) | None => {
                backlog.push(input);
                Step::Stop
            }
        }
    }
}

// A verdict takes effect in a second step. The peer counts as asked until the driver has acted on the verdict, so that
// the node is not ready in between.
impl Gate {
    pub(super) fn admit(&mut self, peer: &Peer) {
        self.peers.insert(peer.clone(), Stage::Admitted);
    }

    pub(super) fn refuse(&mut self, peer: &Peer) {
        self.peers.insert(peer.clone(), Stage::Refused);
    }
}

fn call_in(frame: &Frame) -> Option<CallMessage> {
    match wire::decode(frame) {
        Ok(Incoming::Call(message)) => Some(message),
        Ok(_) | Err(_) => None,
    }
}
