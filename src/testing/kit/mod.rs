//! Parts that the routing simulator and the cache simulator share: the table of links, the replay of a
//! schedule, the shrinker and the failure report.
//!
//! Nothing here draws a random number or reads a clock, so a replay depends only on the seed and the
//! schedule.

mod mesh;
mod shrink;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use super::oracle::Violation;

pub(super) use mesh::{End, Mesh};
pub(super) use shrink::shrink;

/// The result of a step or a check: the first violation, if there is one.
pub(super) type Checked = Result<(), Violation>;

/// A simulated cluster that runs in two phases: a schedule with faults, then convergence without them.
pub(super) trait Simulation {
    /// One entry of a schedule. A step that is not enabled must be a no-op, so that every subsequence of a
    /// schedule is a schedule too.
    type Step: Copy;

    /// Applies the step at position `index` of a schedule, and runs the checks that are due after it.
    fn apply_nth(&mut self, index: usize, step: Self::Step) -> Checked;

    /// Ends all faults and checks that the cluster converges. Returns the virtual time that it took.
    fn converge(&mut self, seed: u64) -> Result<Duration, Violation>;

    /// Returns one step with the effect of two adjacent ones, if there is one, such as the sum of two waits.
    fn merge(first: Self::Step, second: Self::Step) -> Option<Self::Step>;
}

/// Runs both phases. On a violation, returns it with the number of steps that were applied.
pub(super) fn replay<S: Simulation>(
    cluster: &mut S,
    schedule: &[S::Step],
    seed: u64,
) -> Option<(usize, Violation)> {
    for (index, step) in schedule.iter().enumerate() {
        if let Err(violation) = catch_panic(|| cluster.apply_nth(index, *step)) {
            return Some((index + 1, violation));
        }
    }
    match catch_panic(|| cluster.converge(seed)) {
        Ok(_) => None,
        Err(violation) => Some((schedule.len(), violation)),
    }
}

/// Runs `act` and reports a panic in it as the violation `"panic"`.
pub(super) fn catch_panic<T>(act: impl FnOnce() -> Result<T, Violation>) -> Result<T, Violation> {
    // Unwind safety: after a panic the cluster is only read for the report.
    catch_unwind(AssertUnwindSafe(act)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
        Err(Violation::new("panic", text.unwrap_or("panic without a message")))
    })
}

/// Formats the shell command that replays a run with the test `replay` of `tests/simulator/<module>.rs`.
pub(super) fn replay_command(module: &str, seed: u64, nodes: Option<usize>, steps: usize) -> String {
    let nodes = nodes.map(|nodes| format!(" SIM_NODES={nodes}")).unwrap_or_default();
    format!(
        "SIM_SEED={seed}{nodes} SIM_STEPS={steps} cargo test --all-features --test simulator \
         {module}::replay -- --nocapture --ignored"
    )
}

/// Writes a shrunk schedule, one numbered step per line, below the violation that it causes.
pub(super) fn write_schedule(
    f: &mut fmt::Formatter<'_>,
    schedule: &[impl fmt::Display],
    violation: &Violation,
) -> fmt::Result {
    writeln!(f, "shrunk to {} steps, which violate {violation}:", schedule.len())?;
    for (index, step) in schedule.iter().enumerate() {
        writeln!(f, "  {index:3} {step}")?;
    }
    Ok(())
}
