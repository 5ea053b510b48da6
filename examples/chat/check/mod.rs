//! Websocket clients that exercise the chat server. The server does not depend on this module.
//!
//! * [`scenario`] (`--check`) sends messages while a node stops, crashes and restarts, and
//!   [`crate::support::ledger`] decides which deliveries were required.
//! * [`rooms`] (also `--check`) verifies presence and history through a network cut and a crash.
//! * [`replay`] (`--check --replay`) sends a recorded [`trace`] at full speed and verifies every delivery.
//! * [`playback`] (`--replay`) plays a trace at a chosen speed, so that it can be watched on the page.

pub(crate) mod client;
pub(crate) mod deployment;
pub(crate) mod playback;
#[cfg(feature = "tcp")]
mod process_cluster;
pub(crate) mod replay;
pub(crate) mod rooms;
pub(crate) mod scenario;
pub(crate) mod trace;

use std::process::ExitCode;
use std::time::Duration;

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

use self::scenario::{Plan, Report};
use crate::cli::Placement;
use crate::server::Failure;

/// How long the check of presence and history cuts a node off.
const CUT: Duration = Duration::from_secs(10);

/// Runs both parts of `--check`, each on a new cluster.
pub(crate) async fn run(nodes: usize, placement: Placement) -> Result<Report, Failure> {
    let plan = Plan { nodes, placement, ..Plan::default() };
    let mut report = scenario::run(&plan).await?;
    let findings = rooms::run(plan.placement, nodes, CUT).await?;
    report.lines.extend(findings.lines);
    report.violations.extend(findings.violations);
    Ok(report)
}

/// Prints a report, and returns the exit code for its verdict.
pub(crate) fn conclude(report: &Report) -> ExitCode {
    println!("{report}");
    if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns a generator of pseudo-random numbers below a given limit. The sequence depends only on `seed`.
fn seeded(seed: u64) -> impl FnMut(usize) -> usize {
    let mut random = SplitMix64::seed_from_u64(seed);
    move |limit| (random.next_u64() % limit.max(1) as u64) as usize
}
