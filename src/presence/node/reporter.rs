//! The reporter role: turns the [tenures](super::tenure) of a group into the events of this node's `GroupWatcher`.
//!
//! ```text
//!              all tenures ended         count is 0        read            next read
//!   Occupied ───────────────────▶ Counting ──────▶ Empty ──────▶ Reported ───────────▶ tenures concluded
//!      ▲                           │    ▲            │
//!      │ a running tenure,   other ▼    │ tick       │ the cluster has changed since the count began
//!      │ from any state            Due ─┴────────────┘
//! ```
//!
//! With a leave delay, the stage `Delayed` precedes the count. Each change of the ended tenures restarts the delay.
//! Their owners keep them meanwhile, so if this reporter fails, the next one waits for the delay and counts.
//!
//! Tenures move between reporters one by one, so their absence proves nothing. A group is therefore reported as
//! vacated only after a count that every node has answered. Events are derived from the state when they are read.
//!
//! A minority's stream yields nothing, as if it were not read. Its counts are repeated once it is in the majority.
//!
//! # Why the last event is true
//!
//! A listener that cannot count has a lower [`Rank`](super::message::Rank), so even with a link down all owners end
//! up with the same reporter. Until then, a former reporter may yield a late event.
//!
//! * After a late `Occupied`, the former reporter adopts the tenure, so the new reporter counts again.
//! * A node yields `Vacated` only while it is the reporter in its own view. That ends when its own rank falls or when
//!   it learns that another's has risen. The new reporter hears of either afterwards, and repeats `Occupied`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::link_map::LinkMap;
use super::links::{LinkId, Links, Topic};
use super::message::{Notice, Question};
use super::query::{Outcome, Purpose, Queries};
use super::{Effect, Mutation};
use crate::presence::types::GroupEvent;
use crate::types::Group;

/// The memory of a group that is not `Occupied`, beyond its name.
const VACANCY_BYTES: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Occupied,
    Delayed {
        until: Duration,
    },
    Due,
    Counting {
        query: u64,
        epoch: u64,
    },
    Empty {
        epoch: u64,
    },
    Reported,
}

/// The reporter's copy of an owner's tenure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReportedTenure {
    number: u64,
    ended: bool,
}

#[derive(Debug, Default)]
struct Status {
    /// By owner.
    tenures: LinkMap<ReportedTenure>,
    stage: Stage,
    /// True once the stream has yielded `Occupied`.
    announced: bool,
    /// True if another node may have reported the group as vacated since then.
    contested: bool,
    /// The group's key in `unread`.
    place: Option<u64>,
}

#[derive(Debug, Default)]
pub(super) struct Reporter {
    /// The number of the open stream.
    pub(super) stream: Option<u64>,
    /// The time for which that stream lets a group stay empty before the count.
    pub(super) leave_delay: Duration,
    /// True once this node has reported a group as vacated.
    pub(super) has_vacated: bool,
    /// True while this node is outside the majority, so that its counts miss the entries on the other side.
    pub(super) is_minority: bool,
    groups: BTreeMap<Group, Status>,
    /// The tenures of which this node is only the backup.
    backed_up: BTreeSet<(LinkId, Group)>,
    /// The groups that may have an event, oldest first.
    unread: BTreeMap<u64, Group>,
    due: BTreeSet<Group>,
    /// The groups in the stage `Delayed`, by the end of their delay.
    delayed: BTreeSet<(Duration, Group)>,
    /// The group that the stream has just reported as vacated.
    reported: Option<Group>,
    vacancy_bytes: usize,
    missed: u64,
}

/// True if this node is the group's reporter, and knows of no node that a count would miss.
fn may_vacate(links: &Links, group: &Group) -> bool {
    links.reaches_all() && links.keepers(group).is_some_and(|keepers| keepers.reporter == links.me)
}

// Inputs.
impl Reporter {
    /// Returns a measure of the stored state that is zero only if there is none, for the simulator's check for leaks.
    pub(super) fn len(&self) -> usize {
        let queued = self.unread.len() + self.due.len() + self.delayed.len();
        self.groups.len() + self.backed_up.len() + queued + self.vacancy_bytes
    }

    pub(super) fn next_deadline(&self) -> Option<Duration> {
        self.delayed.first().map(|(until, _)| *until)
    }

    pub(super) fn needs_tick(&self) -> bool {
        !self.due.is_empty()
    }

    /// Removes and returns the groups of which this node has a tenure of `owner`. The caller must review each.
    pub(super) fn take_tenures(&mut self, owner: LinkId) -> Vec<Group> {
        let mut groups = Vec::new();
        for (group, status) in
            self.groups.iter_mut().filter(|(_, status)| status.tenures.get(owner).is_some())
        {
            status.tenures.remove(owner);
            groups.push(group.clone());
        }
        groups.extend(self.backed_up.iter().filter(|(of, _)| *of == owner).map(|(_, group)| group.clone()));
        self.backed_up.retain(|(of, _)| *of != owner);
        groups
    }

    /// Applies an owner's message about its tenure in `group`. Returns true if this node must adopt the tenure.
    pub(super) fn handle_notice(
        &mut self,
        links: &mut Links,
        queries: &mut Queries,
        from: LinkId,
        group: &Group,
        notice: Notice,
    ) -> bool {
        let was_backup = self.backed_up.remove(&(from, group.clone()));
        if let Notice::Report { number, ended } = notice {
            let status = self.groups.entry(group.clone()).or_default();
            let tenure = ReportedTenure { number, ended };
            // An owner repeats its report when only the backup changes, which must not restart the leave delay.
            if status.tenures.get(from) != Some(&tenure) {
                *status.tenures.get_or_insert(from, tenure) = tenure;
                self.review(links, queries, group);
            }
            return false;
        }
        if matches!(notice, Notice::Backup(_)) {
            self.backed_up.insert((from, group.clone()));
        }
        let Some(status) = self.groups.get_mut(group).filter(|status| status.tenures.get(from).is_some())
        else {
            return was_backup && notice == Notice::Moved;
        };
        status.tenures.remove(from);
        self.review(links, queries, group);
        true
    }

    /// Applies the outcome of the count `id`. The group is empty only if every node has answered with zero; otherwise a
    /// later tick counts again.
    pub(super) fn handle_count(&mut self, links: &mut Links, group: &Group, id: u64, outcome: &Outcome) {
        let Some(Stage::Counting { query, epoch }) = self.groups.get(group).map(|status| status.stage) else {
            return;
        };
        if query != id {
            return;
        }
        let is_empty = outcome.count == 0 && outcome.missing.is_empty();
        if is_empty || links.breaks(Mutation::VacancyNotChecked) {
            self.set_stage(links, group, Stage::Empty { epoch });
        } else {
            self.set_stage(links, group, Stage::Due);
        }
    }

    /// Counts the `Due` groups again, unless some node is known to be out of reach.
    pub(super) fn handle_tick(&mut self, links: &mut Links, queries: &mut Queries) {
        if links.reaches_all() {
            for group in std::mem::take(&mut self.due) {
                self.count(links, queries, &group);
            }
        }
    }

    /// Counts the groups whose leave delay has ended.
    pub(super) fn handle_time(&mut self, links: &mut Links, queries: &mut Queries) {
        while self.next_deadline().is_some_and(|until| until <= links.now) {
            if let Some((_, group)) = self.delayed.pop_first() {
                self.count(links, queries, &group);
            }
        }
    }

    /// Repeats `Occupied` for the groups that another node may have reported as vacated, once they have entries.
    pub(super) fn repeat(&mut self, links: &mut Links, is_contested: impl Fn(&Links, &Group) -> bool) {
        let mut occupied = Vec::new();
        for (group, status) in self.groups.iter_mut().filter(|(group, _)| is_contested(links, group)) {
            status.contested = !links.breaks(Mutation::OccupiedNotRepeated);
            if status.stage == Stage::Occupied {
                occupied.push(group.clone());
            }
        }
        for group in &occupied {
            self.set_stage(links, group, Stage::Occupied);
        }
    }

    /// Chooses the stage of a group whose tenures have changed.
    pub(super) fn review(&mut self, links: &mut Links, queries: &mut Queries, group: &Group) {
        let Some(Status { tenures, stage, announced, .. }) = self.groups.get_mut(group) else { return };
        if *stage == Stage::Reported {
            *announced = false;
        }
        if tenures.is_empty() || tenures.values().any(|tenure| !tenure.ended) {
            self.conclude(links, group);
        } else if *stage == Stage::Occupied && self.vacancy_bytes >= links.settings.vacancy_bytes {
            self.missed += 1;
            links.effects.extend(self.stream.map(Effect::Wake));
            self.conclude(links, group);
        } else if self.leave_delay.is_zero() {
            self.count(links, queries, group);
        } else {
            let until = links.now.saturating_add(self.leave_delay);
            self.set_stage(links, group, Stage::Delayed { until });
        }
    }

    /// Starts a count of the group's entries on all nodes. If this node may not report it as vacated now, a later tick
    /// tries again.
    fn count(&mut self, links: &mut Links, queries: &mut Queries, group: &Group) {
        let mut stage = Stage::Due;
        if may_vacate(links, group) {
            let query = queries.start(links, group, Question::Count, Purpose::Vacancy);
            stage = Stage::Counting { query, epoch: links.epoch };
        }
        self.set_stage(links, group, stage);
    }

    /// Tells the owners of the ended tenures that these need no further report, and forgets the group unless a tenure
    /// is running.
    fn conclude(&mut self, links: &mut Links, group: &Group) {
        self.set_stage(links, group, Stage::Occupied);
        let Some(status) = self.groups.get_mut(group) else { return };
        let ended = status
            .tenures
            .iter()
            .filter(|(_, tenure)| tenure.ended)
            .map(|(owner, tenure)| (*owner, tenure.number));
        for (owner, number) in ended.collect::<Vec<_>>() {
            status.tenures.remove(owner);
            links.mark(owner, Topic::Concluded(number), group);
        }
        if status.tenures.is_empty() {
            if let Some(place) = status.place {
                self.unread.remove(&place);
            }
            self.groups.remove(group);
        }
    }

    /// Moves a group to `stage`, updates the timers and the memory count, and wakes the stream if the group now has an
    /// event.
    fn set_stage(&mut self, links: &mut Links, group: &Group, stage: Stage) {
        let Some(status) = self.groups.get_mut(group) else { return };
        let bytes = |stage| if stage == Stage::Occupied { 0 } else { VACANCY_BYTES + group.as_bytes().len() };
        self.vacancy_bytes = self.vacancy_bytes + bytes(stage) - bytes(status.stage);
        if let Stage::Delayed { until } = std::mem::replace(&mut status.stage, stage) {
            self.delayed.remove(&(until, group.clone()));
        }
        if let Stage::Delayed { until } = stage {
            self.delayed.insert((until, group.clone()));
            links.effects.push(Effect::Deadline);
        }
        if status.contested && stage == Stage::Occupied {
            status.announced = false;
        }
        if stage == Stage::Due {
            self.due.insert(group.clone());
            links.effects.push(Effect::Tick);
        } else {
            self.due.remove(group);
        }
        if status.place.is_none() && (!status.announced || matches!(stage, Stage::Empty { .. })) {
            let place = links.next_number();
            status.place = Some(place);
            self.unread.insert(place, group.clone());
            links.effects.extend(self.stream.map(Effect::Wake));
        }
    }
}

// The stream.
impl Reporter {
    /// Concludes the group that was reported last, which the application has now handled.
    pub(super) fn confirm(&mut self, links: &mut Links) {
        let is_reported =
            |group: &Group| self.groups.get(group).is_some_and(|status| status.stage == Stage::Reported);
        if let Some(group) = self.reported.take().filter(is_reported) {
            self.conclude(links, &group);
        }
    }

    /// Returns the stream's next event. The call also shows that the application has handled the previous one.
    pub(super) fn poll_event(&mut self, links: &mut Links, queries: &mut Queries) -> Option<GroupEvent> {
        self.confirm(links);
        if self.is_minority {
            return None;
        }
        if self.missed > 0 {
            return Some(GroupEvent::Lagged { missed: std::mem::take(&mut self.missed) });
        }
        loop {
            let (_, group) = self.unread.pop_first()?;
            let Some(status) = self.groups.get_mut(&group) else { continue };
            status.place = None;
            let stage = status.stage;
            if !status.announced {
                status.announced = true;
                status.contested = false;
                self.set_stage(links, &group, stage);
                return Some(GroupEvent::Occupied(group));
            }
            match stage {
                Stage::Empty { epoch } if epoch == links.epoch && may_vacate(links, &group) => {
                    self.set_stage(links, &group, Stage::Reported);
                    self.reported = Some(group.clone());
                    self.has_vacated = true;
                    return Some(GroupEvent::Vacated(group));
                }
                // The cluster has changed since the count began.
                Stage::Empty { .. } => self.count(links, queries, &group),
                Stage::Occupied
                | Stage::Delayed { .. }
                | Stage::Due
                | Stage::Counting { .. }
                | Stage::Reported => {}
            }
        }
    }
}
