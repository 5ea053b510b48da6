//! Calls the local members on behalf of the fan-out, and removes those that have ended.
//!
//! An ordinary delivery costs one unit of a turn's work.

use std::ops::Range;
use std::time::{Duration, Instant};

use tokio::runtime::RuntimeFlavor;

use super::events::Event;
use super::member::{Member, Target};
use super::{Driver, reentry};
use crate::delivery::{Gap, GapCause, Message, Offer, Recipients, Scheduler};
use crate::node::{MemberRef, Node, Time};

/// The time that one unit of work stands for.
const NANOS_PER_WORK: u128 = 100;
/// A subscriber that takes longer is charged by time, so that a slow one cannot prolong a turn.
const CHARGE_BY_TIME_ABOVE: Duration = Duration::from_micros(2);

/// The fan-out's access to the members, for one frame, broadcast or turn.
pub(super) struct DeliveryContext<'a> {
    driver: &'a Driver,
    scheduler: Scheduler,
    /// The end of the previous timed delivery, so that consecutive ones read the clock once each.
    clock: Option<Instant>,
    accepted: u64,
    dropped: u64,
    ended: Vec<Member>,
    /// The messages of the frame that is being received, if they were unpacked before the queue was locked.
    unpacked: Vec<Option<Message>>,
}

impl<'a> DeliveryContext<'a> {
    pub(super) fn new(driver: &'a Driver, now: Time) -> Self {
        let single_threaded = driver.runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;
        let scheduler = Scheduler { now, yields: driver.deliveries.yields(), single_threaded };
        Self {
            driver,
            scheduler,
            clock: None,
            accepted: 0,
            dropped: 0,
            ended: Vec::new(),
            unpacked: Vec::new(),
        }
    }

    pub(super) fn set_unpacked(&mut self, messages: Vec<Option<Message>>) {
        self.unpacked = messages;
    }

    /// Converts the time since the last charge into work. Uses Tokio's clock, so that turns are deterministic in
    /// virtual time.
    #[cold]
    fn charge_elapsed(&mut self) -> usize {
        let before = std::mem::replace(&mut self.scheduler.now, self.driver.now());
        let work = self.scheduler.now.saturating_sub(before).as_nanos() / NANOS_PER_WORK;
        work.clamp(1, 1 << 24) as usize
    }

    /// Counts the result of a delivery, and notes a member that has closed for removal.
    ///
    /// # Errors
    /// The deadline of an [`Offer::Wait`].
    #[inline]
    pub(super) fn record(&mut self, member: &Member, offer: Offer) -> Result<(), Time> {
        match offer {
            Offer::Accepted => self.accepted += 1,
            Offer::Buffered => {
                self.accepted += 1;
                self.driver.deliveries.watch_burst(member);
            }
            Offer::Dropped(count) => self.dropped += count,
            Offer::Disconnected | Offer::Closed => {
                self.dropped += u64::from(offer == Offer::Disconnected);
                self.ended.push(member.clone());
            }
            Offer::Wait(deadline) => return Err(deadline),
        }
        Ok(())
    }

    /// Adds the counts to the scope's statistics, and removes the members that have ended.
    #[inline]
    fn flush(&mut self) {
        self.driver.stats.delivered.add(std::mem::take(&mut self.accepted));
        self.driver.stats.dropped.add(std::mem::take(&mut self.dropped));
        if !self.ended.is_empty() {
            self.remove_ended();
        }
    }

    #[cold]
    fn remove_ended(&mut self) {
        while let Some(member) = self.ended.pop() {
            self.clock = None;
            self.driver.contain("leave", || end_member(self.driver, &member));
        }
    }
}

impl Drop for DeliveryContext<'_> {
    fn drop(&mut self) {
        self.flush();
    }
}

impl Recipients for DeliveryContext<'_> {
    type Member = Member;

    fn node(&self) -> &Node<Member> {
        &self.driver.node
    }

    fn now(&self) -> Time {
        self.scheduler.now
    }

    fn unpacked(&self) -> &[Option<Message>] {
        &self.unpacked
    }

    #[inline]
    fn prefetch(&self, member: &Member) {
        member.prefetch();
    }

    fn is_muted(&self, member: &Member) -> bool {
        matches!(member.target(), Some(Target::Socket(socket)) if socket.is_muted(member.group()))
    }

    #[inline(always)]
    fn offer(&mut self, member: &MemberRef<Member>, message: &Message) -> Result<usize, Time> {
        if let Some(Target::Mailbox(mailbox)) = member.handle.target() {
            self.clock = None;
            match mailbox.offer(message, Some(&self.scheduler)) {
                Offer::Accepted => self.accepted += 1,
                other => self.record(&member.handle, other)?,
            }
            return Ok(1);
        }
        let (offer, took) = member.handle.offer(message, Some(&self.scheduler), &mut self.clock);
        self.record(&member.handle, offer)?;
        Ok(if took.is_some_and(|took| took > CHARGE_BY_TIME_ABOVE) { self.charge_elapsed() } else { 1 })
    }

    fn tell(&mut self, member: &MemberRef<Member>, gap: &Gap, generations: &Range<u64>) {
        if generations.contains(&member.handle.generation()) {
            self.clock = None;
            if gap.cause() == GapCause::Overflow {
                self.dropped += gap.missed();
            }
            self.driver.stats.count_gap(gap.cause());
            if !member.handle.tell(gap) {
                self.ended.push(member.handle.clone());
            }
        }
    }

    fn end_message(&mut self) -> usize {
        self.flush();
        // After each message, because the subscribers may answer a burst with more broadcasts than the admission queue
        // holds.
        let caused = reentry::release_postponed();
        if caused > 0 {
            self.clock = None;
        }
        caused
    }
}

/// Removes a member whose subscriber has closed or panicked.
fn end_member(driver: &Driver, member: &Member) {
    driver.update(|node, _| {
        let leave = || node.leave(member.group().as_bytes(), member.id().number, driver.now());
        if driver.registry.end(member, leave) {
            driver.stats.closed_members.add(1);
            driver
                .events
                .publish(Event::MemberEnded { member: member.id().clone(), group: member.group().clone() });
        }
    });
}
