//! The text of a health check for anyone who reaches the server's port.

use super::Check;
use crate::driver::readiness::Reason;
use crate::transport::Problem;

/// Returns `ok`, or the reasons without any name, address or advice for an operator.
pub(crate) fn public_text(check: &Check) -> String {
    if check.ok {
        return check.to_string();
    }
    let mut sentences: Vec<String> = check.reasons.iter().map(sentence).collect();
    sentences.dedup();
    sentences.join("; ")
}

fn sentence(reason: &Reason) -> String {
    let text = match reason {
        Reason::Stopped
        | Reason::Starting
        | Reason::TooFewNodes { .. }
        | Reason::Draining
        | Reason::ViewChange
        | Reason::StartedAlone => return reason.to_string(),
        Reason::NoPeer => "no seed has answered, so this node waits for a peer",
        Reason::TooFewSeeds { .. } => "too few seeds have answered for a new cluster",
        Reason::AwaitsNodes { .. } => "some nodes are absent",
        Reason::Transport { problem } => match problem {
            Problem::Refused { .. } => "every peer that answered refused this node",
            Problem::Offline { .. } => "the transport is offline",
            Problem::NameTaken { .. } => "another process has taken over this node's name",
        },
        Reason::Suspect { .. } => "no response from some nodes",
        Reason::Outdated { .. } => "some nodes run a release that is too old",
        Reason::Minority { .. } => "this node reaches no majority",
        Reason::CacheMismatch { .. } => "a cache has other options on some nodes",
        Reason::CacheHandOver { .. } => "a cache has partitions that are not fully replicated or handed over",
        Reason::CacheOnlyReplica { .. } => "no other node can take over the data of a cache",
        Reason::CacheNoSpareVoter { .. } => {
            "a cache would lose the majority of its voters if one more stopped"
        }
        Reason::CacheExpectedNodes { .. } => "a cache needs more than half of expected_nodes to write",
        Reason::CacheMinority { .. } => "a cache reaches no majority",
        Reason::CacheLacksOwners { .. } => "a cache has partitions that wait for their owners",
        Reason::AcquireFails { .. } => "the acquire hook of a service panics or times out",
        Reason::ServiceMinority { .. } => "a service lacks a majority of its serving nodes",
        Reason::ServiceMoving { .. } => "this node does not run its whole share of a service yet",
        Reason::ActorsFail { .. } => "actors fail to start on this node",
    };
    text.to_owned()
}
