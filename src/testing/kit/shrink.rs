//! Shrinks a failing schedule by delta debugging: remove a range of steps, keep the result if it still fails,
//! and halve the size of the range after each pass.
//!
//! A candidate counts as failing only if it violates the same guarantee as the original schedule.

use super::{Simulation, replay};

/// Returns the shortest schedule that violates `promise` among at most `attempts` replays.
///
/// `build` returns a cluster in the state in which the original run began its schedule.
pub(crate) fn shrink<S: Simulation>(
    build: impl Fn() -> Option<S>,
    schedule: Vec<S::Step>,
    seed: u64,
    promise: &str,
    mut attempts: usize,
) -> Vec<S::Step> {
    // Returns the candidate, cut after the failing step, if it still fails.
    let mut attempt = |mut candidate: Vec<S::Step>| {
        attempts = attempts.checked_sub(1)?;
        let (applied, violation) = replay(&mut build()?, &candidate, seed)?;
        candidate.truncate(applied);
        if violation.promise == promise { Some(candidate) } else { None }
    };
    let merged = schedule.iter().fold(Vec::new(), |head, step| concat::<S>(head, &[*step]));
    let mut best = attempt(merged).unwrap_or(schedule);
    let mut size = best.len().div_ceil(2).max(1);
    loop {
        let before = best.len();
        // Start at the end, because later steps depend on earlier ones.
        let mut end = before;
        while end > 0 {
            let start = end.saturating_sub(size);
            best = attempt(concat::<S>(best[..start].to_vec(), &best[end..])).unwrap_or(best);
            end = start.min(best.len());
        }
        if size == 1 && best.len() == before {
            return best;
        }
        size = (size / 2).max(1);
    }
}

/// Appends `tail` to `head` and merges the two steps at the joint if possible.
fn concat<S: Simulation>(mut head: Vec<S::Step>, mut tail: &[S::Step]) -> Vec<S::Step> {
    if let Some(last) = head.last_mut()
        && let [first, rest @ ..] = tail
        && let Some(merged) = S::merge(*last, *first)
    {
        *last = merged;
        tail = rest;
    }
    head.extend_from_slice(tail);
    head
}
