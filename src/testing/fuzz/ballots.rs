//! The fuzz target for departures and ballots.

use std::time::Duration;

use super::peer;
use crate::majority::{Ballot, Departures, Observation, StableView};

/// Fuzzes the decoder of the voting message, which holds departures and a ballot, and a node that receives the message
/// from its only peer.
///
/// The message must survive a round trip. Whatever it says, the node must be in the majority after `accept_loss`, which
/// gives up all absent peers.
pub fn ballot(input: &[u8]) -> bool {
    let Some((me, other)) = peer("a", 1).zip(peer("b", 1)) else { return false };
    let Ok(message) = postcard::from_bytes::<(Departures, Ballot)>(input) else { return false };
    let encoded = postcard::to_allocvec(&message).unwrap_or_default();
    assert_eq!(postcard::from_bytes(&encoded).as_ref(), Ok(&message), "a ballot must survive a round trip");
    let (departures, ballot) = message;

    let seen = Observation {
        view: [me.clone(), other.clone()].into(),
        members: [me.clone(), other.clone()].into(),
        is_agreed: true,
        ..Observation::default()
    };
    let mut stable = StableView::new(me, Duration::from_secs(25), true);
    let mut now = Duration::ZERO;
    stable.handle_observation(seen.clone(), now);
    stable.handle_ballot(&other, departures, ballot, now);
    for _ in 0..4 {
        let Some(due) = stable.poll_timeout() else { break };
        assert!(due > now, "a timeout must lie ahead");
        now = due;
        stable.handle_observation(seen.clone(), now);
    }
    stable.accept_loss(now);
    assert!(stable.has_majority());
    true
}
