//! Scripted breaks, stalls and crashes, for the mutations of order, congestion and gaps.

use muster_router::testing::node::Settings;
use muster_router::testing::oracle::Violation;
use muster_router::testing::sim::{CastKind, Cluster};
use muster_router::transport::Lane;

use super::{SECOND, group_with_routers};

/// Node 0 is cut off, broadcasts after its grace period, and never returns.
pub(super) fn origin_dies_during_a_cut(c: &mut Cluster) -> Result<(), Violation> {
    let g = c.group("g");
    c.join(1, g)?;
    c.run()?;
    c.cut(0, 1)?;
    c.pass_time(7 * SECOND)?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.crash(0)?;
    c.pass_time(10 * SECOND)?;
    c.judge_gaps()
}

/// Node 0 crashes, and its connections close.
pub(super) fn crash_seen_by_the_majority(c: &mut Cluster) -> Result<(), Violation> {
    let g = c.group("g");
    c.join(1, g)?;
    c.run()?;
    c.crash(0)?;
    c.tell_down(1, 0, false)?;
    c.tell_down(2, 0, false)?;
    c.pass_time(10 * SECOND)
}

/// Node 0 is cut off by refusals, broadcasts, and never returns.
pub(super) fn origin_is_refused_by_all(c: &mut Cluster) -> Result<(), Violation> {
    let g = c.group("g");
    c.join(1, g)?;
    c.run()?;
    c.refuse(0, 1)?;
    c.refuse(0, 2)?;
    c.pass_time(3 * SECOND)?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.crash(0)?;
    c.pass_time(10 * SECOND)?;
    c.judge_gaps()
}

/// Node 0 broadcasts between two refusals, while it still counts as the majority.
pub(super) fn origin_is_refused_one_by_one(c: &mut Cluster) -> Result<(), Violation> {
    let g = c.group("g");
    c.join(1, g)?;
    c.run()?;
    c.tell_suspect(0, 2, true)?;
    c.refuse(0, 1)?;
    c.run()?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.refuse(0, 2)?;
    c.run()?;
    c.crash(0)?;
    c.pass_time(10 * SECOND)?;
    c.judge_gaps()
}

/// Returns a group that node 1 routes and node 2 holds.
fn routed_group(c: &mut Cluster) -> Result<usize, Violation> {
    let g = group_with_routers(c, (&[0, 1, 2], 1), (&[0, 1, 2], 1));
    c.join(2, g)?;
    c.run()?;
    Ok(g)
}

/// A broadcast arrives, its confirmation is lost with the session, and a later broadcast overtakes the report.
pub(super) fn confirmation_is_lost(c: &mut Cluster) -> Result<(), Violation> {
    let g = group_with_routers(c, (&[0, 1], 0), (&[0, 1], 0));
    c.join(1, g)?;
    c.run()?;
    c.forbid_gaps();
    c.cast(0, g, CastKind::All)?;
    c.deliver(0, 1, Lane::Data)?;
    c.cut(0, 1)?;
    c.connect(0, 1)?;
    c.cast(0, g, CastKind::All)?;
    c.deliver(0, 1, Lane::Data)?;
    c.pass_time(10 * SECOND)?;
    c.judge_gaps()
}

/// The origin abandons a broadcast that is on its way through the router. The holder drops it, because a later one has
/// overtaken it, and gets the report only then.
pub(super) fn late_copy_before_the_report(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed_group(c)?;
    c.hold(1, 0, Lane::Control, true);
    c.hold(1, 2, Lane::Data, true);
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.cut(0, 2)?;
    c.tell_suspect(0, 1, false)?;
    c.connect(0, 2)?;
    c.hold(0, 2, Lane::Control, true);
    c.hold(0, 2, Lane::Bulk, true);
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.hold(1, 2, Lane::Data, false);
    c.run()?;
    c.heal()?;
    c.pass_time(10 * SECOND)?;
    c.judge_gaps()
}

/// The router's link to the holder is suspect for the first of two broadcasts.
pub(super) fn short_break_behind_the_router(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed_group(c)?;
    c.cast(0, g, CastKind::All)?;
    c.cast(0, g, CastKind::All)?;
    c.tell_suspect(1, 2, false)?;
    c.deliver(0, 1, Lane::Data)?;
    c.tell_resumed(1, 2)?;
    c.deliver(0, 1, Lane::Data)?;
    c.deliver(1, 2, Lane::Data)?;
    c.run()?;
    c.judge()
}

/// A flood has its receipt and still waits for the holder when the router becomes usable again.
pub(super) fn flood_waits_for_a_suspect_holder(c: &mut Cluster) -> Result<(), Violation> {
    let g = routed_group(c)?;
    c.tell_suspect(0, 1, false)?;
    c.tell_suspect(0, 2, false)?;
    c.hold(0, 2, Lane::Data, true);
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.tell_resumed(0, 1)?;
    c.cast(0, g, CastKind::All)?;
    c.run()?;
    c.hold(0, 2, Lane::Data, false);
    c.tell_resumed(0, 2)?;
    c.run()?;
    c.judge()
}

/// Node 1 has a budget of four broadcasts, and sends many more to a holder that has stalled.
pub(super) fn stalled_holder(c: &mut Cluster) -> Result<(), Violation> {
    c.control_congestion();
    c.start_all([0])?;
    let mut settings: Settings = c.settings().clone();
    settings.dedupe_window = 8;
    c.start_with(1, settings)?;
    c.settle(1)?;
    c.connect(0, 1)?;
    let g = group_with_routers(c, (&[0, 1], 1), (&[0, 1], 1));
    c.join(0, g)?;
    c.run()?;
    c.tell_suspect(1, 0, false)?;
    c.hold(1, 0, Lane::Data, true);
    for _ in 0..12 {
        c.cast(1, g, CastKind::All)?;
        c.pass_time(SECOND / 4)?;
    }
    c.hold(1, 0, Lane::Data, false);
    c.tell_resumed(1, 0)?;
    c.run()?;
    c.judge()?;
    c.judge_gaps()
}

/// A burst fills the group's window while the router's link to the holder delivers nothing.
pub(super) fn bottleneck_behind_the_router(c: &mut Cluster) -> Result<(), Violation> {
    c.control_congestion();
    c.start_all(0..3)?;
    c.run()?;
    let g = routed_group(c)?;
    c.hold(1, 2, Lane::Data, true);
    for _ in 0..12 {
        c.cast(0, g, CastKind::All)?;
        c.run()?;
    }
    c.hold(1, 2, Lane::Data, false);
    c.run()?;
    c.check_settled()
}
