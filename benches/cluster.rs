//! Benchmarks of real processes over loopback TCP, each paired with a baseline from the same run.
//!
//! This program is the controller. It starts itself again with `MUSTER_BENCH_CHILD` set, and that child runs
//! a node or the remote end of a baseline.
//!
//! `cargo bench --features tcp --bench cluster -- latency` runs only the cases whose name contains `latency`.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, missing_docs, reason = "a bench")]

mod support;

#[cfg(feature = "tcp")]
#[path = "cluster/mod.rs"]
mod cluster;

fn main() {
    #[cfg(feature = "tcp")]
    cluster::main();
    #[cfg(not(feature = "tcp"))]
    rerun_with_tcp();
}

/// Reruns this benchmark with the `tcp` feature, so that a plain `cargo bench` prints the whole table.
#[cfg(not(feature = "tcp"))]
fn rerun_with_tcp() {
    let mut cargo = std::process::Command::new(env!("CARGO"));
    cargo.args(["bench", "--features", "tcp", "--bench", "cluster", "--"]);
    cargo.args(std::env::args().skip(1).filter(|arg| arg != "--bench"));
    cargo.env(support::report::RUN_ID_VAR, support::report::run_id()).current_dir(env!("CARGO_MANIFEST_DIR"));
    let status = cargo.status().expect("failed to run cargo");
    std::process::exit(status.code().unwrap_or(1));
}
