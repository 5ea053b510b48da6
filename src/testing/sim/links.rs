//! Runs the production link layer ([`Links`]) under each node, above the raw connections of [`super::pipes`].
//!
//! In this mode [`super::network`] carries no frames. It is the reference model of the transport contract: it
//! records the frames that the link layers accept, and every report and delivery is checked against it.
//!
//! * A peer is reported up before its first frame, and no frame follows the report that it is down.
//! * The frames of a lane arrive in order, exactly once, and only in the session in which they were sent.
//! * Both ends see a session end before either sees the next one begin.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::{Cluster, MAX_TIME_IN_FLIGHT};
use super::network;
use super::pipes::{Item, Pipes};
use super::step::{LinkStep, Place, Seen, Step};
use crate::node::Time;
use crate::runtime::timing::exponential;
use crate::testing::kit::{Checked, End};
use crate::testing::oracle::Violation;
use crate::transport::link::{DownReason, Effect, LinkConfig, LinkRules, LinkStats, Links, Output, RawId};
use crate::transport::{Frame, Lane, SendError, Terms};
use crate::types::Peer;

/// The longest that a link layer's timer may be overdue.
const MAX_TIMER_LAG: Time = Time::from_millis(100);
/// A frame in flight for this long makes its sender disconnect, even if the connection makes progress.
const FRAME_EXPIRY: Time = Time::from_millis(7000);
/// The most connections that one end may have with a peer and still dial.
const MAX_CONNECTIONS: usize = 4;
/// The first delay of the exponential backoff between dials.
const REDIAL_BASE: Time = Time::from_millis(10);
/// The longest delay between dials.
const REDIAL_MAX: Time = Time::from_millis(80);

/// The counters of the link layers and raw connections in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkTally {
    /// Connections that were opened.
    pub opened: u64,
    /// Connections that were broken.
    pub broken: u64,
    /// Packets that were lost.
    pub lost: u64,
    /// Sessions that were reported up at both ends.
    pub sessions: u64,
    /// Those sessions that replaced an earlier one between the same two incarnations.
    pub replaced: u64,
    /// The number of times that an end resumed its session on a new connection.
    pub resumed: u64,
    /// Frames that a link layer delivered to its node.
    pub frames: u64,
    /// Frames that a link layer dropped as duplicates.
    pub duplicates: u64,
}

impl LinkTally {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &LinkTally) {
        self.opened += other.opened;
        self.broken += other.broken;
        self.lost += other.lost;
        self.sessions += other.sessions;
        self.replaced += other.replaced;
        self.resumed += other.resumed;
        self.frames += other.frames;
        self.duplicates += other.duplicates;
    }
}

/// Identifies a session: the incarnations at both ends, lower place first, and the link layers' session id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SessionKey {
    incarnations: [u64; 2],
    id: u64,
}

/// The link layers of a cluster and the raw connections below them.
#[derive(Clone, Debug)]
pub(super) struct LinkLayers {
    config: LinkConfig,
    rules: LinkRules,
    links: Vec<Option<Links>>,
    pub(super) pipes: Pipes,
    /// By place: the link layer may have effects that it has not yet reported to its node.
    pending: Vec<bool>,
    /// By place: the connections that wait for capacity to write.
    blocked: Vec<BTreeSet<RawId>>,
    /// By sender and receiver: for each lane, a frame that the link layer did not accept, to be retried.
    retry: BTreeMap<(usize, usize), [Option<Frame>; 3]>,
    /// By observer and peer: the session that was last reported up.
    reported_up: BTreeMap<(usize, usize), SessionKey>,
    /// By dialler and peer: the connections lost since the last session began, and the earliest next dial.
    redial: BTreeMap<(usize, usize), (u32, Time)>,
    /// A contract violation found during a node's input. The next flush returns it.
    pub(super) broken: Option<Violation>,
    tally: LinkTally,
}

impl LinkLayers {
    pub(super) fn new(
        places: usize,
        config: LinkConfig,
        rules: LinkRules,
        connection_capacity: usize,
    ) -> Self {
        Self {
            config,
            rules,
            links: (0..places).map(|_| None).collect(),
            pipes: Pipes::new(connection_capacity),
            pending: vec![false; places],
            blocked: vec![BTreeSet::new(); places],
            retry: BTreeMap::new(),
            reported_up: BTreeMap::new(),
            redial: BTreeMap::new(),
            broken: None,
            tally: LinkTally::default(),
        }
    }

    pub(super) fn at(&mut self, place: usize) -> Option<&mut Links> {
        self.links.get_mut(place)?.as_mut()
    }

    pub(super) fn start(&mut self, me: Peer, place: usize) {
        let terms = Terms { scope: "sim".into(), vnodes: 1, protocol: 1 };
        let mut links = Links::new(me, terms, self.config.clone());
        links.set_rules(self.rules);
        links.settle();
        self.links[place] = Some(links);
        self.redial.retain(|(a, b), _| *a != place && *b != place);
    }

    pub(super) fn end(&mut self, place: usize, vanished: bool) {
        if let Some(links) = self.links[place].take() {
            self.count(&links);
        }
        self.pending[place] = false;
        self.blocked[place].clear();
        self.retry.retain(|(from, _), _| *from != place);
        self.pipes.leave(place, vanished);
    }

    fn count(&mut self, links: &Links) {
        self.tally.resumed += links.stats().resumed;
        self.tally.duplicates += links.stats().duplicates;
    }

    /// True if both nodes run, no cut separates them, `a` has no connection with `b`, and its backoff has
    /// passed.
    pub(super) fn may_dial(&self, a: usize, b: usize, now: Time) -> bool {
        let both = self.links[a].is_some() && self.links[b].is_some();
        let waits = self.redial.get(&(a, b)).is_some_and(|(_, at)| *at > now);
        a != b && both && !waits && !self.pipes.is_cut(a, b) && self.pipes.held_by(a, b) == 0
    }

    /// Records that `at` has lost a connection, and backs off its next dial.
    fn lost(&mut self, at: usize, raw: RawId, now: Time) {
        let (attempts, again) = self.redial.entry((at, Pipes::other_end(raw, at))).or_default();
        *again = now + exponential(REDIAL_BASE, REDIAL_MAX, *attempts);
        *attempts += 1;
        self.blocked[at].remove(&raw);
    }

    /// True if the link layer of `at` still has the session that it last reported up.
    fn session_intact(&self, at: usize, of: usize, peer: &Peer) -> bool {
        let id = self.links[at].as_ref().and_then(|links| links.session_id(peer));
        id.is_some() && id == self.reported_up.get(&(at, of)).map(|key| key.id)
    }

    pub(super) fn is_pending(&self, place: usize) -> bool {
        self.pending[place]
    }

    /// True if a link layer has unreported effects, or a frame waits for capacity.
    pub(super) fn is_any_pending(&self) -> bool {
        self.pending.contains(&true) || !self.retry.is_empty()
    }

    pub(super) fn is_due(&self, place: usize, now: Time) -> bool {
        let due = self.links[place].as_ref().and_then(Links::poll_timeout);
        due.is_some_and(|at| at <= now)
    }

    fn next_timer(&self) -> Option<Time> {
        self.links.iter().flatten().filter_map(Links::poll_timeout).min()
    }

    pub(super) fn tally(&self) -> LinkTally {
        let Pipes { opened, broken, lost, .. } = self.pipes;
        let mut all = LinkTally { opened, broken, lost, ..self.tally };
        for links in self.links.iter().flatten() {
            all.resumed += links.stats().resumed;
            all.duplicates += links.stats().duplicates;
        }
        all
    }
}

fn contract(what: String) -> Violation {
    Violation::new("contract", what)
}

// Steps.
impl Cluster {
    pub(super) fn apply_link(&mut self, step: LinkStep) -> Checked {
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let at = usize::from;
        match step {
            LinkStep::Dial(a, b) => self.dial(at(a), at(b)),
            LinkStep::Carry { from, to, nth, later } => self.carry(at(from), at(to), at(nth), later),
            LinkStep::Report(n) => self.report(at(n)).map(|_| ()),
            LinkStep::Tick(n) => {
                self.link_input(at(n), Links::handle_timeout)?;
                self.carry_out(at(n))
            }
            LinkStep::Break { at: a, of, nth, keep, seen } => {
                self.break_link(at(a), at(of), at(nth), at(keep), seen)
            }
            LinkStep::Drop { from, to, nth } => {
                linked.pipes.drop_or_repeat(at(from), at(to), at(nth), true);
                Ok(())
            }
            LinkStep::Repeat { from, to, nth } => {
                linked.pipes.drop_or_repeat(at(from), at(to), at(nth), false);
                Ok(())
            }
            LinkStep::Hold(a, b) => {
                linked.pipes.hold(at(a), at(b), true);
                Ok(())
            }
            LinkStep::Release(a, b) => {
                linked.pipes.hold(at(a), at(b), false);
                Ok(())
            }
            LinkStep::Cut { at: a, of, seen } => self.cut_link(at(a), at(of), seen),
            LinkStep::Mend(a, b) => {
                linked.pipes.cut(at(a), at(b), false);
                Ok(())
            }
            LinkStep::Disconnect(a, b) => self.disconnect(at(a), at(b)),
            LinkStep::Stop(n) => self.stop(at(n)),
            LinkStep::Vanish(n) => self.terminate(at(n), true),
        }
    }

    fn dial(&mut self, a: usize, b: usize) -> Checked {
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let both = linked.at(a).is_some() && linked.at(b).is_some();
        if a == b || !both || linked.pipes.held_by(a, b) >= MAX_CONNECTIONS {
            return Ok(());
        }
        let Some(raw) = linked.pipes.dial(a, b) else { return Ok(()) };
        self.link_input(a, |links, now| links.handle_opened(raw, now))?;
        self.carry_out(a)
    }

    /// Delivers the next item of the `nth` ready connection to the link layer of `to`. With `later`, the resulting
    /// effects stay unreported until a later step.
    fn carry(&mut self, from: usize, to: usize, nth: usize, later: bool) -> Checked {
        let now = self.now;
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let Some((raw, item)) = linked.pipes.carry(from, to, nth) else { return Ok(()) };
        let writes = linked.blocked[from].contains(&raw);
        let exact = linked.pipes.is_exact(raw);
        match item {
            Some(Item::Opened) => self.link_input(to, |links, now| links.handle_opened(raw, now))?,
            Some(Item::Packet(packet)) => {
                let mut miscounted = None;
                self.link_input(to, |links, now| {
                    let before = links.stats();
                    links.handle_packet(raw, packet, now);
                    let LinkStats { malformed, unexpected, gaps, duplicates, .. } = links.stats();
                    let now = (malformed, unexpected, gaps, duplicates);
                    let before = (before.malformed, before.unexpected, before.gaps, before.duplicates);
                    if now != before {
                        miscounted = Some((before, now));
                    }
                })?;
                if exact && let Some((before, now)) = miscounted {
                    let what = "malformed, unexpected, gaps and duplicates on a connection that lost nothing";
                    return Err(contract(format!("n{to} counts {what}: {now:?} after {before:?}")));
                }
            }
            Some(Item::Closed) => {
                linked.lost(to, raw, now);
                self.link_input(to, |links, now| links.handle_closed(raw, now))?;
            }
            None => {}
        }
        if !later {
            self.carry_out(to)?;
        }
        if writes { self.flush(from) } else { Ok(()) }
    }

    /// Breaks the `nth` connection that `at` has with `of`; see [`LinkStep::Break`].
    fn break_link(&mut self, at: usize, of: usize, nth: usize, keep: usize, seen: Seen) -> Checked {
        let now = self.now;
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let keep = if seen == Seen::Both { Some(keep) } else { None };
        let noticed = seen != Seen::Nobody;
        let Some(raw) = linked.pipes.break_nth(at, of, nth, noticed, keep) else { return Ok(()) };
        if !noticed {
            return Ok(());
        }
        linked.lost(at, raw, now);
        self.link_input(at, |links, now| links.handle_closed(raw, now))?;
        self.carry_out(at)
    }

    /// Breaks the connections between two places, and refuses new ones; see [`LinkStep::Cut`].
    fn cut_link(&mut self, a: usize, b: usize, seen: Seen) -> Checked {
        if let Some(linked) = self.linked.as_mut() {
            linked.pipes.cut(a, b, true);
        }
        for nth in 0..MAX_CONNECTIONS {
            // An end that notices a break forgets the connection, so the next one moves to index 0.
            self.break_link(a, b, if seen == Seen::Nobody { nth } else { 0 }, 0, seen)?;
        }
        if seen == Seen::Both {
            for _ in 0..MAX_CONNECTIONS {
                self.break_link(b, a, 0, 0, seen)?;
            }
        }
        Ok(())
    }

    fn disconnect(&mut self, at: usize, of: usize) -> Checked {
        if at == of {
            return Ok(());
        }
        let (link, side) = self.net().link(at, of);
        let up = link.ends[side] == End::Up;
        let life = link.incarnations[1 - side];
        let peer = self.peer_of(of, life);
        if up {
            self.link_input(at, |links, now| links.disconnect(&peer, now))?
        }
        self.carry_out(at)
    }

    fn stop(&mut self, place: usize) -> Checked {
        self.send_last_reports(place)?;
        self.link_input(place, |links, now| links.shutdown(now))?;
        self.carry_out(place)?;
        self.terminate(place, false)
    }

    /// Gives an input to the link layer, after reporting all effects of the previous one.
    fn link_input(&mut self, place: usize, act: impl FnOnce(&mut Links, Time)) -> Checked {
        self.carry_out(place)?;
        let now = self.now;
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        if let Some(links) = linked.at(place) {
            act(links, now);
            linked.pending[place] = true;
            self.calm_is_stale |= !(0..self.len()).all(|of| of == place || self.end_is_reported(place, of));
        }
        Ok(())
    }

    /// True unless a link layer has ended a session that both nodes still see as up.
    pub(super) fn ends_are_reported(&self) -> bool {
        self.linked.is_none() || self.net().pairs().all(|(a, b)| self.end_is_reported(a, b))
    }

    fn end_is_reported(&self, a: usize, b: usize) -> bool {
        !self.net().link(a, b).0.connected() || self.session_intact(a, b)
    }

    /// Reports all effects of the link layer to its node, then flushes.
    pub(super) fn carry_out(&mut self, place: usize) -> Checked {
        while self.report(place)? {}
        Ok(())
    }

    /// Reports the next effect, or flushes if there is none. Returns true if there was one.
    fn report(&mut self, place: usize) -> Result<bool, Violation> {
        let Some(linked) = self.linked.as_mut().filter(|linked| linked.pending[place]) else {
            return Ok(false);
        };
        let Some(effect) = linked.at(place).and_then(Links::poll_effect) else {
            linked.pending[place] = false;
            self.flush(place)?;
            return Ok(false);
        };
        self.effect(place, effect)?;
        Ok(true)
    }

    /// Writes the link layer's packets to its connections, unless it has unreported effects.
    pub(super) fn flush(&mut self, place: usize) -> Checked {
        let now = self.now;
        let Some(linked) = self.linked.as_mut().filter(|linked| !linked.pending[place]) else {
            return Ok(());
        };
        let mut all = std::mem::take(&mut linked.blocked[place]);
        let Some(links) = linked.links[place].as_mut() else { return Ok(()) };
        let mut closed = Vec::new();
        while let Some(raw) = all.pop_first().or_else(|| links.poll_dirty()) {
            let other = Pipes::other_end(raw, place);
            loop {
                let has_capacity = linked.pipes.has_capacity(raw, place);
                match links.poll_output(raw, has_capacity) {
                    Output::Packet(packet) => {
                        let ours = linked.reported_up.get(&(place, other));
                        if packet.lane().is_some() && ours != linked.reported_up.get(&(other, place)) {
                            let what = format!("n{place} wrote a frame before n{other} saw the session up");
                            linked.broken.get_or_insert_with(|| contract(what));
                        }
                        linked.pipes.write(raw, place, packet);
                    }
                    Output::Close => {
                        linked.pipes.close(raw, place);
                        closed.push(raw);
                        break;
                    }
                    Output::Idle => {
                        if !has_capacity {
                            linked.blocked[place].insert(raw);
                        }
                        break;
                    }
                }
            }
        }
        for raw in closed {
            linked.lost(place, raw, now);
        }
        linked.broken.take().map_or(Ok(()), Err)
    }

    /// Advances time, but not so far that a link timer is too late or a frame on a working connection stays
    /// in flight for too long. Disconnects links on which a frame has expired.
    pub(super) fn pass_linked(&mut self, time: Time) -> Checked {
        for place in 0..self.len() {
            self.carry_out(place)?;
        }
        let Some(linked) = &self.linked else { return Ok(()) };
        let timers = linked.next_timer().map(|at| at + MAX_TIMER_LAG);
        let moving = self.oldest(|from, to| self.flows(from, to)).map(|sent| sent + MAX_TIME_IN_FLIGHT);
        let end = [Some(self.now + time), timers, moving].into_iter().flatten().min();
        self.now = self.now.max(end.unwrap_or_default());
        let now = self.now;
        for (a, b) in self.net().pairs().collect::<Vec<_>>() {
            for (from, to) in [(a, b), (b, a)] {
                let old = |sent: Time| sent + FRAME_EXPIRY <= now;
                if self.oldest(|x, y| (x, y) == (from, to)).is_some_and(old) {
                    self.disconnect(from, to)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the send time of the oldest frame in flight, among the directions that `counts` accepts.
    fn oldest(&self, counts: impl Fn(usize, usize) -> bool) -> Option<Time> {
        let both = |(a, b)| [(a, b), (b, a)];
        let fronts = self.net().pairs().flat_map(both).filter_map(|(from, to)| {
            let (link, side) = self.net().link(from, to);
            let sent =
                link.lanes[side].iter().filter_map(|lane| lane.front()).map(|frame| frame.sent).min()?;
            if counts(from, to) { Some(sent) } else { None }
        });
        fronts.min()
    }

    /// True if both ends carry the session on the same connection, and it delivers in this direction.
    fn flows(&self, from: usize, to: usize) -> bool {
        let Some(linked) = &self.linked else { return false };
        let carrier = |at: usize, of: usize| linked.links[at].as_ref()?.connection(&self.peer(of).node);
        let raw = carrier(from, to).filter(|raw| carrier(to, from) == Some(*raw));
        raw.is_some_and(|raw| linked.pipes.flows(raw, from, to))
    }

    /// True if both link layers still have the session that they reported up, or if there are no link layers.
    pub(super) fn session_intact(&self, a: usize, b: usize) -> bool {
        let Some(linked) = &self.linked else { return true };
        let (link, side) = self.net().link(a, b);
        linked.session_intact(a, b, &self.peer_of(b, link.incarnations[1 - side]))
            && linked.session_intact(b, a, &self.peer_of(a, link.incarnations[side]))
    }
}

// Reports from the link layers, each checked against the contract.
impl Cluster {
    fn effect(&mut self, place: usize, effect: Effect) -> Checked {
        match effect {
            Effect::Up(peer) => self.link_up(place, peer),
            Effect::Down(peer, DownReason::Broken) => {
                Err(contract(format!("n{place} reports a protocol violation by {peer}")))
            }
            Effect::Down(peer, DownReason::NoConnection) if self.refuses_live_peers() => {
                self.dial_refused(place, &peer)?;
                self.link_down(place, &peer)
            }
            Effect::Down(peer, _) => self.link_down(place, &peer),
            Effect::Suspect(peer) => self.link_suspect(place, &peer, true),
            Effect::Resumed(peer) => self.link_suspect(place, &peer, false),
            Effect::Frame(peer, frame) => self.link_frame(place, &peer, frame),
            Effect::Room(peer) => self.link_capacity(place, &peer),
            // Expected when a late handshake of an earlier incarnation arrives.
            Effect::Refused { .. } => Ok(()),
            Effect::Superseded { live } => {
                Err(contract(format!("{} is reported superseded by {live}", self.peer(place))))
            }
            Effect::Reborn => Err(contract(format!("{} changed its incarnation", self.peer(place)))),
        }
    }

    /// Returns the place of `peer`, after checking that `place` currently sees it as up.
    fn reported(&self, place: usize, peer: &Peer, what: &str) -> Result<usize, Violation> {
        let of = self.place_of(peer).filter(|of| *of != place);
        let of = of.ok_or_else(|| contract(format!("n{place}: {what} reported for unknown {peer}")))?;
        let (link, side) = self.net().link(place, of);
        match link.is_up(side, peer.incarnation.get()) {
            true => Ok(of),
            false => Err(contract(format!("n{place}: {what} reported for {peer}, which is not up"))),
        }
    }

    /// Checks that a new session may begin at `place`, records it, and reports the peer up to the node.
    fn link_up(&mut self, place: usize, peer: Peer) -> Checked {
        let of = self.place_of(&peer).filter(|of| *of != place);
        let of = of.ok_or_else(|| contract(format!("n{place}: unknown {peer} reported up")))?;
        let mut incarnations = [self.life(place).life, peer.incarnation.get()];
        if place > of {
            incarnations.reverse();
        }
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let id = linked.at(place).and_then(|links| links.session_id(&peer));
        let id = id.ok_or_else(|| contract(format!("n{place}: {peer} reported up without a session")))?;
        let key = SessionKey { incarnations, id };
        let before = linked.reported_up.insert((place, of), key);
        let theirs = linked.reported_up.get(&(of, place)).copied();
        linked.redial.remove(&(place, of));
        if before == Some(key) {
            return Err(contract(format!("n{place}: a session with {peer} reported up again")));
        }
        let (link, side) = self.net.link_mut(place, of);
        if link.ends[side] == End::Up {
            return Err(contract(format!("n{place}: {peer} reported up while already up")));
        }
        if link.ends[1 - side] == End::Up && theirs != Some(key) {
            let what = format!("n{place}: {peer} reported up before it ended the previous session");
            return Err(contract(what));
        }
        if link.closed() {
            link.begin(incarnations);
        }
        link.ends[side] = End::Up;
        link.open = link.ends[1 - side] == End::Up;
        if link.open {
            linked.tally.sessions += 1;
            linked.tally.replaced +=
                u64::from(before.is_some_and(|before| before.incarnations == incarnations));
        }
        self.calm_is_stale = true;
        self.peer_up(place, peer)
    }

    fn link_down(&mut self, place: usize, peer: &Peer) -> Checked {
        let of = self.reported(place, peer, "down")?;
        let (link, side) = self.net.link_mut(place, of);
        link.end(side, false);
        let now = self.now;
        if let Some(linked) = self.linked.as_mut() {
            linked.retry.remove(&(place, of));
            // The next session may already exist, but a send at this point addresses the one that has ended,
            // so the link layer must refuse it.
            let late = Frame::new(Lane::Data, "late", "");
            if linked.at(place).is_some_and(|links| links.try_send(peer, late, now).is_ok()) {
                return Err(contract(format!(
                    "n{place}'s link accepted a frame for {peer}, which is being reported down"
                )));
            }
        }
        self.calm_is_stale = true;
        self.peer_down(place, peer)
    }

    fn link_suspect(&mut self, place: usize, peer: &Peer, suspect: bool) -> Checked {
        let of = self.reported(place, peer, if suspect { "suspect" } else { "resumed" })?;
        let (link, side) = self.net.link_mut(place, of);
        if std::mem::replace(&mut link.suspect[side], suspect) == suspect {
            return Err(contract(format!("n{place}: {peer} reported twice as suspect={suspect}")));
        }
        self.calm_is_stale = true;
        let now = self.now;
        self.input(place, |node, wire| match suspect {
            true => node.handle_peer_suspect(peer, wire, now),
            false => node.handle_peer_resumed(peer, wire, now),
        })
    }

    fn link_capacity(&mut self, place: usize, peer: &Peer) -> Checked {
        let of = self.reported(place, peer, "capacity")?;
        let (link, side) = self.net.link_mut(place, of);
        link.capacity_freed[side] |= std::mem::take(&mut link.full[side]);
        link.wake[side] = true;
        self.calm_is_stale = true;
        Ok(())
    }

    /// Checks that a delivered frame is the oldest one that the peer sent on this lane in this session, then
    /// gives it to the node.
    fn link_frame(&mut self, place: usize, peer: &Peer, frame: Frame) -> Checked {
        let of = self.reported(place, peer, "a frame")?;
        let lane = frame.lane;
        let (link, side) = self.net.link_mut(place, of);
        if !link.open {
            return Err(contract(format!(
                "n{place} received a frame from {peer}, which has not seen the session up"
            )));
        }
        let next = link.lanes[1 - side][lane.index()].pop_front();
        let same = next.as_ref().is_some_and(|next| next.head == frame.head && next.body == frame.body);
        if !same {
            let what = if next.is_some() { "another one was next" } else { "none is in flight" };
            return Err(contract(format!("n{place} received a frame from {peer} on {lane:?}, but {what}")));
        }
        if let Some(linked) = self.linked.as_mut() {
            linked.tally.frames += 1;
        }
        self.receive(of, place, peer, frame)
    }

    /// Moves the node's pending messages for a peer into the link layer, until that refuses one on each lane.
    pub(super) fn send_linked(&mut self, from: usize, to: usize) -> Checked {
        let (link, side) = self.net.link_mut(from, to);
        link.wake[side] = false;
        if link.ends[side] != End::Up {
            return Ok(());
        }
        let life = link.incarnations[1 - side];
        let peer = self.peer_of(to, life);
        let now = self.now;
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        let Some(node) = &self.slots[from].node else { return Ok(()) };
        let mut retry = linked.retry.remove(&(from, to)).unwrap_or_default();
        let Some(links) = linked.links[from].as_mut() else { return Ok(()) };
        let (link, side) = self.net.link_mut(from, to);
        for lane in Lane::ALL {
            loop {
                let frame = match retry[lane.index()].take() {
                    Some(frame) => frame,
                    None => {
                        let Some(out) = node.poll_outbound(&peer, lane, now) else { break };
                        Frame::new(lane, Self::encode(&out)?, "")
                    }
                };
                let shadow = network::Frame { sent: now, head: frame.head.clone(), body: frame.body.clone() };
                match links.try_send(&peer, frame, now) {
                    Ok(()) => link.lanes[side][lane.index()].push_back(shadow),
                    Err(SendError::Busy(frame) | SendError::NoLink(frame) | SendError::TooLarge(frame)) => {
                        retry[lane.index()] = Some(frame);
                        break;
                    }
                }
            }
        }
        if retry.iter().any(Option::is_some) {
            linked.retry.insert((from, to), retry);
        }
        self.collect(from)
    }
}

// Compound steps.
impl Cluster {
    /// Runs one round of [`Cluster::run`] in a fixed order. Returns true if any step was enabled.
    pub(super) fn run_once_linked(&mut self) -> Result<bool, Violation> {
        let mut moved = false;
        let mut step = |cluster: &mut Self, step: Step| {
            moved = true;
            cluster.apply(step)
        };
        for a in 0..self.len() {
            let pa = a as Place;
            while self.has_work(a) {
                step(self, Step::Work(pa))?;
            }
            if self.linked.as_ref().is_some_and(|linked| linked.is_due(a, self.now)) {
                step(self, Step::Link(LinkStep::Tick(pa)))?;
            }
            for b in (0..self.len()).filter(|b| *b != a) {
                let pb = b as Place;
                let (link, side) = self.net().link(a, b);
                if link.capacity_freed[side] {
                    step(self, Step::Room(pa, pb))?;
                }
                let (link, side) = self.net().link(a, b);
                if link.wake[side] && link.ends[side] == End::Up {
                    step(self, Step::Send(pa, pb))?;
                }
                let Some(linked) = &self.linked else { continue };
                // The lower place dials. The higher one dials only if the lower one still has an old connection open,
                // and therefore does not.
                let is_dialler = a < b || linked.pipes.held_by(b, a) > 0;
                if is_dialler && linked.may_dial(a, b, self.now) {
                    step(self, Step::Link(LinkStep::Dial(pa, pb)))?;
                }
                let ready = self.linked.as_ref().map_or(0, |linked| linked.pipes.ready(a, b));
                for nth in 0..ready as u8 {
                    step(self, Step::Link(LinkStep::Carry { from: pa, to: pb, nth, later: false }))?;
                }
            }
        }
        Ok(moved)
    }

    /// Repairs the raw network. All running nodes must then connect within twice the sum of the ping,
    /// reconnect and handshake timeouts.
    pub(super) fn heal_linked(&mut self) -> Checked {
        let Some(linked) = self.linked.as_mut() else { return Ok(()) };
        linked.pipes.heal();
        linked.redial.clear();
        let LinkConfig { ping_timeout, reconnect_grace, handshake_timeout, .. } = linked.config;
        let limit = self.now + 2 * (ping_timeout + reconnect_grace + handshake_timeout);
        self.calm_is_stale = true;
        loop {
            self.run()?;
            if self.is_meshed() {
                break;
            }
            if self.now > limit {
                let what = format!("the healed mesh is still incomplete at {limit:?}\n{}", self.describe());
                return Err(Violation::new("links", what));
            }
            self.apply(Step::Time(5))?;
        }
        Ok(())
    }

    /// True if all running nodes are connected, no link is disturbed, and no crashed node is still seen as
    /// up.
    pub(super) fn is_meshed(&self) -> bool {
        let pair = |(a, b)| match self.node(a).is_some() && self.node(b).is_some() {
            true => self.connected(a, b),
            false => self.net().link(a, b).0.closed(),
        };
        !self.net().disturbed() && self.net().pairs().all(pair)
    }

    pub(super) fn place_of(&self, peer: &Peer) -> Option<usize> {
        self.names.get(&peer.node).copied()
    }

    /// Returns the counters of the link layers, or zeros in a cluster without them.
    pub fn link_tally(&self) -> LinkTally {
        self.linked.as_ref().map(|linked| linked.tally()).unwrap_or_default()
    }
}
