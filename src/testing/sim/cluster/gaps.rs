//! Runs the production gap state machine beside each node, and reports its gaps to the oracle.
//!
//! An origin sends a report of the broadcasts that a peer has missed, and the peer confirms it. Neither message is
//! queued in a lane, because that would change the schedule of every seed. Each one arrives with one of the next few
//! control frames of its session, or is lost with the session.

use super::*;
use crate::delivery::gaps::{Gaps, Limits, Notice, Now, Outgoing, Report, Support};
use crate::testing::oracle::{GapTally, Healed};
use crate::types::BroadcastId;

/// The most control frames that overtake a report or a confirmation.
const MAX_DELAY: u64 = 3;

/// The gap state of the current incarnation at one place.
#[derive(Clone, Debug)]
pub(super) struct GapLayer {
    pub(super) core: Gaps,
    /// One more than the highest number of a member that has begun to join. The gap state selects members by
    /// *generation*, their order of joining, and here a member's number is its generation.
    generation: u64,
    /// The peers whose first control frame of the current session has yet to arrive.
    unheard: Vec<Peer>,
    /// The messages in flight to this place.
    inbox: Vec<InFlight>,
}

/// A report or a confirmation that has not arrived yet.
#[derive(Clone, Debug)]
struct InFlight {
    from: Peer,
    session: u32,
    /// The number of control frames that arrive first.
    delay: u64,
    number: u64,
    /// The encoded report, or `None` for its confirmation.
    report: Option<Bytes>,
}

/// True for a quarter of the seeds, in which an origin's record of a peer's missed broadcasts overflows after two
/// groups.
fn has_small_records(settings: &Settings) -> bool {
    (settings.hash_seed >> 24) % 4 == 3
}

impl GapLayer {
    pub(super) fn new(settings: &Settings) -> Self {
        let limits = match has_small_records(settings) {
            true => Limits { record_bytes: 150, total_bytes: 400 },
            false => Limits::for_frames(usize::MAX),
        };
        Self { core: Gaps::new(settings, limits), generation: 0, unheard: Vec::new(), inbox: Vec::new() }
    }
}

impl Cluster {
    /// Returns the counters of the check that members are told of gaps.
    pub fn gap_tally(&self) -> GapTally {
        self.oracle.gaps.tally
    }

    /// Makes every gap from now on a violation.
    pub fn forbid_gaps(&mut self) {
        self.oracle.gaps.fault_free = true;
    }

    /// Shuts a node down in order: it sends its last reports over the links that work, and then stops. Each
    /// peer must be told separately that it is down.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn shut_down(&mut self, place: usize) -> Checked {
        self.send_last_reports(place)?;
        self.crash(place)
    }

    /// Cuts a link like [`Cluster::cut`], and refuses each end's dial although the other end is running.
    ///
    /// # Errors
    /// As [`Cluster::apply`].
    pub fn refuse(&mut self, a: usize, b: usize) -> Checked {
        for (at, of) in [(a, b), (b, a)] {
            if at != of && self.linked.is_none() && self.node(at).is_some() && self.up(at, of) {
                self.dial_refused(at, &self.peer(of))?;
                self.tell_down(at, of, true)?;
            }
        }
        Ok(())
    }

    /// True in half of the seeded runs, in which a broken link may refuse dials to a running node.
    pub(in crate::testing::sim) fn refuses_live_peers(&self) -> bool {
        (self.settings.hash_seed >> 48) % 2 == 1
    }

    /// Checks that every member has received each acknowledged broadcast or was told of a gap. Call it only
    /// when the cluster has been healed for `tombstone_ttl`.
    ///
    /// # Errors
    /// Returns a P9 violation.
    pub fn judge_gaps(&mut self) -> Checked {
        for place in self.running().collect::<Vec<_>>() {
            self.exchange_reports(place)?;
        }
        let running: Vec<Life> = self.running().map(|place| self.life(place)).collect();
        self.oracle.judge_gaps(&Healed {
            running: &running,
            records_intact: !has_small_records(&self.settings),
            presume_dead_after: self.settings.tombstone_ttl,
        })
    }

    /// Reports a new session to the node and then to its gap state.
    pub(in crate::testing::sim) fn peer_up(&mut self, place: usize, peer: Peer) -> Checked {
        let now = self.now;
        self.input(place, |node, wire| node.handle_peer_up(peer.clone(), wire, now))?;
        self.oracle.gaps.session_began(self.life(place), self.life_of(&peer), now);
        self.gaps[place].unheard.push(peer.clone());
        let delivered = self.node(place).and_then(|node| node.delivered_from(&peer));
        self.gap_input(place, |core, now| core.handle_peer_up(&peer, delivered, now))
    }

    /// Reports the end of a session to the gap state and then to the node.
    pub(in crate::testing::sim) fn peer_down(&mut self, place: usize, peer: &Peer) -> Checked {
        let now = self.now;
        self.oracle.gaps.session_ended(self.life(place), self.life_of(peer), now);
        self.gaps[place].unheard.retain(|other| other != peer);
        let pending = self.slots[place].waiting.iter().map(|join| join.number);
        let oldest_pending = pending.fold(self.gaps[place].generation, u64::min);
        self.gap_input(place, |core, now| core.handle_peer_down(peer, oldest_pending, now))?;
        self.input(place, |node, wire| node.handle_peer_down(peer, wire, now))
    }

    pub(super) fn join_began(&mut self, place: usize, number: u64) {
        let layer = &mut self.gaps[place];
        layer.generation = layer.generation.max(number.saturating_add(1));
        self.oracle.gaps.join_began(Joined { at: self.life(place), number }, self.now);
    }

    pub(super) fn gap_timers(&mut self, place: usize) -> Checked {
        let Some(node) = self.node(place) else { return Ok(()) };
        let ready = node.with_published(|published| published.status == Status::Ready);
        self.gap_input(place, |core, now| core.handle_timeout(ready, now))
    }

    /// Reports that the address of `peer` refuses dials. Call it before reporting the end of the session.
    pub(in crate::testing::sim) fn dial_refused(&mut self, place: usize, peer: &Peer) -> Checked {
        self.oracle.gaps.dial_refused(self.life(place), self.life_of(peer));
        self.gap_input(place, |core, _| core.handle_refused(peer))
    }

    /// Gives the gap state the node's view. Every place votes, and place 0 breaks a tie.
    pub(super) fn report_view(&mut self, place: usize) -> Checked {
        let Some(published) = self.node(place).map(Node::published) else { return Ok(()) };
        let members: Vec<Life> = published.view.peers().map(|peer| self.life_of(peer)).collect();
        let wins_ties = members.iter().any(|member| member.place == 0);
        let support = Support {
            is_agreed: published.status == Status::Ready,
            is_majority: 2 * members.len() + usize::from(wins_ties) > self.len(),
        };
        if support.is_agreed && support.is_majority {
            self.oracle.gaps.majority_agreed(self.life(place), &members, self.now);
        }
        let layer = &mut self.gaps[place];
        let now = Now { time: self.now, generation: layer.generation };
        if layer.core.handle_view(&published.view, support, now) {
            self.gap_input(place, |_, _| {})?;
        }
        Ok(())
    }

    pub(super) fn named_in_receipt(&mut self, id: &BroadcastId, peer: &Peer) {
        self.oracle.gaps.named(self.life_of(&id.origin), id.seq, self.life_of(peer));
    }

    /// Tells the gap state that a control or bulk frame has arrived, and delivers the reports and confirmations that
    /// are due with it. Call it before passing the frame to the node.
    pub(super) fn control_frame(&mut self, from: usize, to: usize, peer: &Peer) -> Checked {
        if let Some(index) = self.gaps[to].unheard.iter().position(|other| other == peer) {
            self.gaps[to].unheard.swap_remove(index);
            self.oracle.gaps.heard(self.life(to), self.life_of(peer));
            self.gap_input(to, |core, now| core.handle_heard(peer, now))?;
        }
        let session = self.net.link(from, to).0.session;
        let inbox = &mut self.gaps[to].inbox;
        inbox.retain(|message| message.from.node != peer.node || message.session == session);
        let is_due = |message: &mut InFlight| {
            if message.from != *peer {
                return false;
            }
            if message.delay == 0 {
                return true;
            }
            // This control frame overtakes the message.
            message.delay -= 1;
            false
        };
        for InFlight { number, report, .. } in inbox.extract_if(.., is_due).collect::<Vec<_>>() {
            let Some(report) = report else {
                self.gap_input(to, |core, _| core.handle_confirmed(peer, number))?;
                continue;
            };
            let delivered = self.node(to).and_then(|node| node.delivered_from(peer));
            self.gap_input(to, |core, now| {
                core.handle_report(peer, Report::decode(&report), delivered, now)
            })?;
            self.post(to, peer, number, None);
        }
        Ok(())
    }

    /// Tells the peers which broadcasts they have not confirmed, as an orderly shutdown does before it stops the
    /// transport.
    pub(in crate::testing::sim) fn send_last_reports(&mut self, place: usize) -> Checked {
        let Some(node) = &self.slots[place].node else { return Ok(()) };
        let core = &mut self.gaps[place].core;
        for peer in core.awaited().cloned().collect::<Vec<_>>() {
            node.for_each_unconfirmed(&peer, |cast| {
                core.handle_abandoned(&peer, cast.numbered_groups());
            });
        }
        self.gap_input(place, |core, _| core.handle_shutdown(false))?;
        self.exchange_reports(place)
    }

    /// Delivers all reports and confirmations on the working links of `place`.
    fn exchange_reports(&mut self, place: usize) -> Checked {
        for other in self.running().collect::<Vec<_>>() {
            if !self.connected(place, other) {
                continue;
            }
            let link = self.net.link(place, other).0;
            if link.suspect != [false; 2] || link.blocked != [false; 2] {
                continue;
            }
            // Enough for two reports in a row, each with its confirmation.
            for _ in 0..4 * MAX_DELAY + 5 {
                self.control_frame(place, other, &self.peer(place))?;
                self.control_frame(other, place, &self.peer(other))?;
            }
        }
        Ok(())
    }

    /// Gives an input to the gap state, and carries out its outputs.
    fn gap_input(&mut self, place: usize, act: impl FnOnce(&mut Gaps, Now)) -> Checked {
        let layer = &mut self.gaps[place];
        act(&mut layer.core, Now { time: self.now, generation: layer.generation });
        for Outgoing { to, number, report } in layer.core.poll_reports() {
            self.post(place, &to, number, Some(report.encode()));
        }
        while let Some(notice) = self.gaps[place].core.poll_notice() {
            self.tell(place, &notice)?;
        }
        Ok(())
    }

    /// Sends a report to `to`, or with `None` a confirmation. Drops it if `to` has restarted.
    fn post(&mut self, from: usize, to: &Peer, number: u64, report: Option<Bytes>) {
        let Some(place) = self.place_of(to).filter(|place| self.peer(*place) == *to) else { return };
        let session = self.net.link(from, place).0.session;
        let delay = (number + u64::from(session)) % (MAX_DELAY + 1);
        let message = InFlight { from: self.peer(from), session, delay, number, report };
        self.gaps[place].inbox.push(message);
    }

    /// Passes a gap to the members and pending joins that it selects.
    fn tell(&mut self, place: usize, notice: &Notice) -> Checked {
        let at = self.life(place);
        let groups = match &notice.known {
            Some((group, _)) => self.group_index.get(group).map_or(0..0, |index| *index..index + 1),
            None => 0..self.groups.len(),
        };
        let members =
            groups.clone().flat_map(|group| self.oracle.members(group)).filter(|member| member.at == at);
        let pending = self.slots[place].waiting.iter().filter(|join| groups.contains(&join.group));
        let numbers: Vec<u64> =
            members.map(|member| member.number).chain(pending.map(|join| join.number)).collect();
        let origin = self.life_of(&notice.peer);
        if notice.known.is_none() && notice.generations.start == 0 {
            self.oracle.gaps.all_told(
                at,
                origin,
                notice.cause,
                self.node(origin.place).is_some(),
                self.now,
            )?;
        }
        for number in numbers.into_iter().filter(|number| notice.generations.contains(number)) {
            if let Err(violation) =
                self.oracle.gaps.told(Joined { at, number }, origin, notice.known.is_some())
            {
                let what = format!("{} ({:?})", violation.what, notice.cause);
                return Err(Violation::new(violation.promise, what));
            }
        }
        Ok(())
    }

    pub(super) fn life_of(&self, peer: &Peer) -> Life {
        Life { place: self.place_of(peer).unwrap_or(usize::MAX), life: peer.incarnation.get() }
    }
}
