//! Decides from one sample a second which links are slow, and which end is the likely cause.
//!
//! A link's *delay* is its round trip above its shortest one, so distance does not count. Its *score* rises with each
//! sample in which delayed frames wait, and falls with any other, so a burst does not count either.

use std::time::Duration;

use crate::transport::link::LinkSample;
use crate::types::{Peer, VecMap};

const MAX_DELAY: Duration = Duration::from_millis(250);
/// The highest score, at which a link is slow. It has recovered at 0.
const SLOW_SCORE: u8 = 15;

#[derive(Debug)]
pub(super) enum Finding {
    SlowPeer(LinkSample),
    Recovered(Peer),
    /// The cause is probably this node, so no peer is named.
    MostLinksSlow,
}

#[derive(Default)]
struct Link {
    shortest: Option<Duration>,
    score: u8,
    is_named: bool,
}

impl Link {
    /// Updates the score. Returns true if the link shows any sign of delay.
    fn handle_sample(&mut self, sample: &LinkSample) -> bool {
        self.shortest = self.shortest.into_iter().chain(sample.completed).min();
        let delay = sample.round_trip.saturating_sub(self.shortest.unwrap_or_default());
        // An idle link keeps its last round trip, which may be that of a burst.
        if delay > MAX_DELAY && sample.queued_bytes > 0 {
            self.score = SLOW_SCORE.min(self.score + 1);
        } else {
            self.score = self.score.saturating_sub(1);
        }
        self.score > 0 || delay > MAX_DELAY / 2
    }
}

#[derive(Default)]
pub(super) struct SlowLinks {
    links: VecMap<Peer, Link>,
    has_named_self: bool,
}

impl SlowLinks {
    /// Takes a sample of each connected peer, and returns the new findings.
    pub(super) fn handle_samples(&mut self, samples: &[LinkSample]) -> Vec<Finding> {
        let delayed = self.update_scores(samples);
        let is_own_fault = delayed > 1 && 2 * delayed > samples.len();
        self.has_named_self &= is_own_fault;
        let mut findings = Vec::new();
        for sample in samples {
            let Some(link) = self.links.get_mut(&sample.peer) else { continue };
            let is_slow = link.score == SLOW_SCORE;
            if is_slow && is_own_fault && !self.has_named_self {
                self.has_named_self = true;
                findings.push(Finding::MostLinksSlow);
            } else if is_slow && !is_own_fault && !link.is_named {
                link.is_named = true;
                findings.push(Finding::SlowPeer(sample.clone()));
            } else if link.score == 0 && link.is_named {
                link.is_named = false;
                findings.push(Finding::Recovered(sample.peer.clone()));
            }
        }
        findings
    }

    /// Returns the number of links that show any sign of delay.
    fn update_scores(&mut self, samples: &[LinkSample]) -> usize {
        let mut absent = std::mem::take(&mut self.links);
        let mut delayed = 0;
        for sample in samples {
            let mut link = absent.remove(&sample.peer).unwrap_or_default();
            delayed += usize::from(link.handle_sample(sample));
            self.links.insert(sample.peer.clone(), link);
        }
        // A very slow link breaks and returns, so its score outlasts its session.
        for (peer, link) in absent {
            if let Some(score) = link.score.checked_sub(1) {
                self.links.insert(peer, Link { score, ..link });
            }
        }
        delayed
    }
}
