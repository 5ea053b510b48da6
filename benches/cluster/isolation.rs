//! The latency of a quiet group while another group is busy or one node is slow, beside that of the idle
//! cluster.
//!
//! Each row is the slowest of the receipts for one broadcast per millisecond. A receipt includes the
//! delivery.

use super::harness::{Cluster, group_routed_by, sleep_millis};
use super::protocol::*;
use super::scaled;
use crate::support::report::{Report, Row, Target, Unit};
use crate::support::{Round, selected};

const TARGET: Target = Target::AtMost(0.05);
const AGAINST: &str = "the slowest in an idle cluster";

pub(crate) fn rows(report: &mut Report) {
    if selected("isolation") {
        large_group(report);
        slow_node(report);
        super::neighbours::rows(report);
    }
}

/// Returns the slowest receipt of each sender's broadcasts to its group, in seconds. The senders run
/// concurrently.
fn slowest<const N: usize>(cluster: &mut Cluster, probes: [(&str, &Groups); N], millis: usize) -> [f64; N] {
    for (sender, groups) in probes {
        cluster.node(sender).send(&Request::TimeReceipts { groups: groups.clone(), millis: millis as u64 });
    }
    probes.map(|(sender, _)| match cluster.node(sender).recv() {
        Response::Took { nanos, .. } => seconds(nanos),
        other => panic!("{other:?}"),
    })
}

/// `a` sends a burst to the mailboxes on `b`. Meanwhile `c` sends to a quiet group on `b`, and `a` to a group
/// that `b` only routes.
fn large_group(report: &mut Report) {
    let (members, burst, millis) = (scaled(50_000, 500), scaled(1000, 20), scaled(1000, 50));
    let mut cluster = Cluster::launch(&["a", "b", "c"]);
    let [hall, quiet, routed] = ["hall", "quiet", "routed"].map(|prefix| group_routed_by(prefix, "b"));
    cluster.ask("b", Request::Subscribe { groups: hall.clone(), members });
    cluster.join(&["b"], &quiet, 1, MemberKind::Counts);
    cluster.join(&["c"], &routed, 1, MemberKind::Counts);
    let probes = [("c", &quiet), ("a", &routed)];
    let mut rounds = [Vec::new(), Vec::new()];
    for _ in 0..scaled(3, 1) {
        let idle = slowest(&mut cluster, probes, millis);
        cluster.ask("a", Request::Burst { groups: hall.clone(), count: burst });
        let busy = slowest(&mut cluster, probes, millis);
        for (rounds, (ours, baseline)) in rounds.iter_mut().zip(busy.into_iter().zip(idle)) {
            rounds.push(Round { ours, baseline });
        }
        // This receipt follows those of the burst.
        slowest(&mut cluster, [("a", &hall)], 0);
    }
    for (rounds, group) in
        rounds.iter().zip(["a quiet group on that node", "a group that the node only routes"])
    {
        let what = format!("1,000 broadcasts to 50,000 mailboxes: slowest receipt of {group}");
        report.row(Row::worst(&what, Unit::Seconds, rounds, AGAINST, TARGET));
    }
}

/// `a` sends `c` four times as much as it can take, and also sends to a group with the same router and no
/// member on `c`.
fn slow_node(report: &mut Report) {
    let mut cluster = Cluster::launch(&["a", "b", "c"]);
    let [slow, other] = ["slow", "other"].map(|prefix| group_routed_by(prefix, "b"));
    cluster.join(&["c"], &slow, 1, MemberKind::Sleeps);
    cluster.join(&["b"], &other, 1, MemberKind::Counts);
    let millis = scaled(2000, 50);
    let [baseline] = slowest(&mut cluster, [("a", &other)], millis);
    cluster.ask("a", Request::Pace { groups: slow, a_second: 500, size: 64 << 10, exactly: false });
    // Long enough to exhaust the budget for `c`.
    sleep_millis(scaled(3000, 50) as u64);
    let [ours] = slowest(&mut cluster, [("a", &other)], millis);
    let what = "a node takes 8 ms a message: slowest receipt of a group without members there";
    report.row(Row::worst(what, Unit::Seconds, &[Round { ours, baseline }], AGAINST, TARGET));
}
