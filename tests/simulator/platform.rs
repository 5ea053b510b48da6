//! The faults of a platform that gives each process a new name, for the simulations that run real nodes.

use std::time::Duration;

use muster_router::{Muster, Received};
use tokio::time::{Instant, sleep, timeout};

/// The names of replacements, before and after those of the first nodes. A run needs at most fifteen.
pub(crate) const NEW_NAMES: [&str; 15] =
    ["z", "0", "y", "1", "x", "2", "w", "3", "v", "4", "u", "5", "t", "6", "s"];

/// A fault, on the node at a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Crash(usize),
    Drain(usize),
    /// Starts a node under a new name, and waits for its startup probe.
    Replace(usize),
    /// Cuts the node off until the end of the schedule. Dials to and from it are refused.
    Refuse(usize),
}

/// Returns a crash or a refusal, and then the replacement of all other nodes. No step loses half of the voters at once.
pub(crate) fn schedule(size: usize, mut below: impl FnMut(usize) -> usize) -> Vec<Step> {
    let first = below(size);
    let is_refused = below(2) == 0;
    let mut steps = match is_refused {
        true => vec![Step::Refuse(first)],
        false => vec![Step::Crash(first), Step::Replace(first)],
    };
    for place in (0..size).filter(|place| *place != first) {
        let crashes = !is_refused && below(3) == 0;
        steps.push(if crashes { Step::Crash(place) } else { Step::Drain(place) });
        steps.push(Step::Replace(place));
    }
    steps
}

/// Waits until the startup probe of a new node passes.
pub(crate) async fn until_started(node: &Muster) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !node.health().started.ok {
        if Instant::now() > deadline {
            return Err(format!("unavailable: {} has not started: {}", node.node(), node.health().started));
        }
        sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// Requires that every node passes `majority` within 30 s, and then gives a new member no gap.
pub(crate) async fn check_recovery(nodes: &[Muster]) -> Result<(), String> {
    let deadline = Instant::now() + Duration::from_secs(30);
    let is_healthy = |node: &Muster| node.health().majority.ok && node.health().started.ok;
    let is_whole = |node: &Muster| node.members().len() == nodes.len();
    while let Some(node) = nodes.iter().find(|node| !is_whole(node) || !is_healthy(node)) {
        if Instant::now() > deadline {
            return Err(format!("unrecovered: {}: {:?}", node.node(), node.health()));
        }
        sleep(Duration::from_millis(200)).await;
    }
    // The reports of the broadcasts that a node has missed arrive just after it has returned.
    sleep(Duration::from_secs(1)).await;
    for node in nodes {
        let mut member =
            node.subscribe("newcomers").await.map_err(|error| format!("unrecovered: {error}"))?;
        if let Ok(Some(Received::Gap(gap))) = timeout(Duration::from_millis(100), member.recv_or_gap()).await
        {
            return Err(format!("unrecovered: a new member of {} got {gap:?}", node.node()));
        }
    }
    Ok(())
}
