//! A scripted test of epoch fencing: an owner that has promised a later epoch must not acknowledge a write of
//! an earlier one.
//!
//! Random runs do not expose a violation of this rule. It needs an old primary that survives behind a broken
//! link, and the merge after the split then adopts or reports that primary's writes, which hides the fault.

use super::*;
use crate::testing::cache::oracle::OpState;

impl Cluster {
    /// Delivers the frames now in flight from one node to another, but none that these cause. No time passes.
    fn carry(&mut self, from: usize, to: usize) -> Checked {
        let (link, side) = self.links.link(from, to);
        let session = link.session;
        let counts = link.lanes[side].each_ref().map(|queue| queue.frames.len());
        for (lane, count) in counts.into_iter().enumerate() {
            for _ in 0..count {
                self.deliver(from, to, lane, session)?;
            }
        }
        Ok(())
    }
}

/// Checks that an owner rejects a write from an old primary after promising a later epoch.
///
/// The old primary and its successor are disconnected, and the third owner is connected to both. The third
/// owner promises the successor's epoch and reports its log position. Then the old primary sends it a write.
///
/// # Errors
/// Returns `"fencing"` if the write is acknowledged, because the successor takes over from a position that
/// lacks it. Returns `"schedule"` if the script does not reach the intended state.
pub fn written_behind_a_promise(rules: Rules) -> Result<(), Violation> {
    // No time passes in this schedule, so the successor must not have to wait for the old primary's lease.
    let config = CacheConfig::new("fencing").partitions(1).replicas(3).require_majority(false);
    let mut cluster = Cluster::new(Setup::scripted(3, config, rules, 1));
    let partition = PartitionId::new(0);
    cluster.healing = true;
    cluster.boot()?;
    if !cluster.is_fully_replicated() {
        return broken("schedule", cluster.describe_unrest());
    }
    let [old, next, third] = cluster.wanted(partition)[..] else {
        return broken("schedule", cluster.describe_unrest());
    };
    cluster.report_down(old, next)?;
    cluster.report_down(next, old)?;
    cluster.take_view(next)?;
    cluster.carry(next, third)?;
    cluster.write(old, 0, WriteKind::Put(0), WriteMode::Sync)?;
    cluster.carry(old, third)?;
    cluster.carry(third, old)?;
    if cluster.oracle.op(0).state == OpState::Done {
        let what = format!("n{third} acknowledged a write of n{old} after its promise to n{next}");
        return broken("fencing", what);
    }
    // The successor takes over from the position that the third owner reported before the write.
    for _ in 0..4 {
        cluster.carry(third, next)?;
        cluster.carry(next, third)?;
    }
    match cluster.status(next, partition).is_some_and(|status| status.serving && status.records == 0) {
        true => Ok(()),
        false => broken("schedule", "the next primary does not serve without the write".into()),
    }
}
