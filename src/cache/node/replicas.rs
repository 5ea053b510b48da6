//! The replicas of a shard, with their placement on the ring and their timers.
//!
//! The shard refers to a replica by its *index*, the position of its partition among the shard's partitions.

use std::collections::VecDeque;
use std::time::Duration;

use super::any_replica::{InputContext, Replica};
use super::effect::Shard;
use super::placement::Placement;
use super::settings::Settings;
#[cfg(feature = "consensus")]
use super::strong::Strong;
use crate::cache::partition::PartitionId;
use crate::cache::replica::{Config, Context, Participants};
use crate::types::{Peer, VecSet};

/// One replica for each partition of the shard. See the [module documentation](self).
#[derive(Debug)]
pub(super) struct Replicas {
    shard: Shard,
    /// By index. Empty once the shard is closed.
    replicas: Vec<Replica>,
    placement: Placement,
    /// The replicas' timers, as deadline and index. A timer is only ever moved to an earlier time, so it may
    /// expire before its replica has anything to do.
    alarms: VecSet<(Duration, usize)>,
    /// By index, the deadline under which the replica is listed in `alarms`.
    alarm_of: Vec<Option<Duration>>,
    /// The indices of the replicas that may have effects to poll. May contain duplicates.
    touched: VecDeque<usize>,
    /// The consensus group and the leases, which the replicas of a `Strong` cache consult at every input.
    #[cfg(feature = "consensus")]
    strong: Option<Box<Strong>>,
}

// Getters.
impl Replicas {
    pub(super) fn new(settings: &Settings, now: Duration) -> Self {
        let participants = Participants::default();
        let ctx = settings.context(&participants, now);
        let replicas: Vec<_> = settings.partitions().map(|id| Replica::new(id, ctx)).collect();
        let count = replicas.len();
        Self {
            shard: settings.shard,
            replicas,
            placement: Placement::new(settings),
            alarms: VecSet::new(),
            alarm_of: vec![None; count],
            touched: VecDeque::new(),
            #[cfg(feature = "consensus")]
            strong: None,
        }
    }

    /// Adds the consensus state, if the cache is `Strong`.
    #[cfg(feature = "consensus")]
    pub(super) fn with_strong(self, strong: Option<Box<Strong>>) -> Self {
        Self { strong, ..self }
    }

    pub(super) fn len(&self) -> usize {
        self.replicas.len()
    }

    pub(super) fn iter(&self) -> std::slice::Iter<'_, Replica> {
        self.replicas.iter()
    }

    /// Returns each replica with the owners that the ring assigns to its partition.
    pub(super) fn iter_with_wanted(&self) -> impl Iterator<Item = (&Replica, &[Peer])> {
        self.replicas.iter().zip(self.placement.wanted().iter().map(Vec::as_slice))
    }

    /// Returns the latest known config of each partition that has one.
    pub(super) fn configs(&self) -> impl Iterator<Item = &Config> {
        self.replicas.iter().filter_map(Replica::config)
    }

    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&Replica> {
        self.replicas.get(index)
    }

    /// Returns a replica for a change that causes no effect. Use [`Self::input`] for any other.
    #[inline]
    pub(super) fn get_mut(&mut self, index: usize) -> Option<&mut Replica> {
        self.replicas.get_mut(index)
    }

    /// Returns the replica of a partition, or `None` if it is not in this shard.
    #[inline]
    pub(super) fn of(&self, partition: PartitionId) -> Option<&Replica> {
        self.replicas.get(self.index_of(partition)?)
    }

    /// Returns the index of a partition, or `None` if it is not in this shard.
    #[inline]
    pub(super) fn index_of(&self, partition: PartitionId) -> Option<usize> {
        let index = self.shard.index_of(partition);
        (self.shard.holds(partition) && index < self.replicas.len()).then_some(index)
    }

    /// Returns the partition of the replica at an index.
    pub(super) fn partition_at(&self, index: usize) -> PartitionId {
        let number = u32::try_from(index).unwrap_or(u32::MAX).saturating_mul(self.shard.of);
        PartitionId::new(number.saturating_add(self.shard.index))
    }

    /// Returns the owners that the ring assigns to a partition, the preferred primary first.
    pub(super) fn wanted(&self, partition: PartitionId) -> &[Peer] {
        self.index_of(partition).map_or(&[], |index| self.wanted_at(index))
    }

    /// Like [`Self::wanted`], by index.
    pub(super) fn wanted_at(&self, index: usize) -> &[Peer] {
        self.placement.wanted().get(index).map_or(&[], Vec::as_slice)
    }

    /// Adds the consensus state, if any, to `base`, so that the context suits plain and `Strong` replicas alike.
    #[inline(always)]
    pub(super) fn context<'a>(&'a self, base: Context<'a>) -> InputContext<'a> {
        InputContext {
            base,
            #[cfg(feature = "consensus")]
            strong: self.strong.as_deref(),
        }
    }

    #[cfg(feature = "consensus")]
    #[inline]
    pub(super) fn strong(&self) -> Option<&Strong> {
        self.strong.as_deref()
    }

    /// Returns the consensus state, together with the replicas that it reads.
    #[cfg(feature = "consensus")]
    #[inline]
    pub(super) fn strong_mut(&mut self) -> Option<(&mut Strong, &[Replica])> {
        Some((self.strong.as_deref_mut()?, &self.replicas))
    }

    /// Returns the voters of a `Strong` shard's consensus group, as far as this node knows them.
    pub(super) fn consensus_voters(&self) -> Vec<Peer> {
        #[cfg(feature = "consensus")]
        if let Some(strong) = &self.strong {
            return strong.voters();
        }
        Vec::new()
    }

    /// Returns the next timeout of a `Strong` shard's consensus group and leases.
    #[inline]
    pub(super) fn consensus_timeout(&self) -> Option<Duration> {
        #[cfg(feature = "consensus")]
        if let Some(strong) = &self.strong {
            return strong.poll_timeout();
        }
        None
    }

    /// Returns the time at which to call [`Self::handle_timeout`].
    pub(super) fn next_alarm(&self) -> Option<Duration> {
        self.alarms.first().map(|(at, _)| *at)
    }

    /// Returns the number of timers and of entries in the consensus state.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn footprint(&self) -> usize {
        #[cfg(feature = "consensus")]
        if let Some(strong) = &self.strong {
            return self.alarms.len() + strong.len();
        }
        self.alarms.len()
    }

    /// Checks the invariants of each replica, and that its timer is not late.
    pub(super) fn check_invariants(&self, settings: &Settings) -> Result<(), String> {
        let me = &settings.me;
        for (index, partition) in settings.partitions().enumerate() {
            let Some(replica) = self.replicas.get(index) else {
                return Err(format!("partition {partition} has no replica"));
            };
            let sound = replica.check_invariants();
            sound.map_err(|broken| format!("partition {partition} of {me}: {broken}"))?;
            let alarm = self.alarm_of.get(index).copied().flatten();
            if replica.poll_timeout().is_some_and(|wanted| alarm.is_none_or(|at| at > wanted)) {
                return Err(format!("late timer for partition {partition} on {me}"));
            }
        }
        Ok(())
    }
}

// Inputs.
impl Replicas {
    /// Passes an input to a replica, and queues the replica for [`Self::pop_touched`].
    #[inline(always)]
    pub(super) fn input<R>(
        &mut self,
        index: usize,
        base: Context<'_>,
        input: impl FnOnce(&mut Replica, InputContext<'_>) -> R,
    ) -> Option<R> {
        let result = self.input_without_effects(index, base, input)?;
        if self.touched.back() != Some(&index) {
            self.touched.push_back(index);
        }
        Some(result)
    }

    /// Passes an input that causes no effect and sets no timer to a replica.
    #[inline(always)]
    pub(super) fn input_without_effects<R>(
        &mut self,
        index: usize,
        base: Context<'_>,
        input: impl FnOnce(&mut Replica, InputContext<'_>) -> R,
    ) -> Option<R> {
        let replica = self.replicas.get_mut(index)?;
        let context = InputContext {
            base,
            #[cfg(feature = "consensus")]
            strong: self.strong.as_deref(),
        };
        Some(input(replica, context))
    }

    /// Returns the index of the next replica that may have effects to poll.
    #[inline]
    pub(super) fn pop_touched(&mut self) -> Option<usize> {
        self.touched.pop_front()
    }

    /// Lets every replica act on the participants and on its wanted owners.
    pub(super) fn handle_members(&mut self, base: Context<'_>) {
        for index in 0..self.replicas.len() {
            let wanted = self.wanted_at(index).to_vec();
            self.input(index, base, |replica, context| replica.handle_members(&wanted, context));
        }
    }

    /// Passes the timeout to each replica whose timer has expired.
    pub(super) fn handle_timeout(&mut self, base: Context<'_>) {
        let now = base.now;
        let due: Vec<(Duration, usize)> =
            self.alarms.iter().copied().take_while(|(at, _)| *at <= now).collect();
        for (at, index) in due {
            self.alarms.remove(&(at, index));
            if let Some(alarm) = self.alarm_of.get_mut(index) {
                *alarm = None;
            }
            self.input(index, base, |replica, context| {
                if replica.poll_timeout().is_some_and(|wanted| wanted <= now) {
                    replica.handle_timeout(context);
                }
            });
        }
    }

    /// Sets a replica's timer, or moves it to an earlier time if the replica needs that.
    pub(super) fn set_alarm(&mut self, index: usize) {
        let Some(wanted) = self.replicas.get(index).and_then(Replica::poll_timeout) else { return };
        let Some(alarm) = self.alarm_of.get_mut(index) else { return };
        if alarm.is_some_and(|at| at <= wanted) {
            return;
        }
        if let Some(old) = alarm.replace(wanted) {
            self.alarms.remove(&(old, index));
        }
        self.alarms.insert((wanted, index));
    }

    /// Tells a replica that no caller waits for the write `id` any more.
    pub(super) fn forget_write(&mut self, partition: PartitionId, id: u64) {
        let Some(index) = self.index_of(partition) else { return };
        if let Some(replica) = self.replicas.get_mut(index) {
            replica.forget(id);
        }
        self.set_alarm(index);
    }

    /// Recomputes the wanted owners. Returns `true` if the ring has changed.
    pub(super) fn place_on_ring(&mut self, participants: &Participants) -> bool {
        self.placement.handle_participants(participants)
    }

    /// Drops all replicas and their timers.
    pub(super) fn close(&mut self) {
        self.alarms.clear();
        self.replicas.clear();
    }
}
