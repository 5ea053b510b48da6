//! The entry point of the cluster benchmark: selects the role of this process and, in the controller, runs
//! the cases in the order of the table.

mod bare;
mod cache;
mod faults;
mod lab;
mod node;
mod pass;
#[path = "../../examples/support/process.rs"]
mod process;
mod replay;
mod rows;
mod words;
mod worker;

use crate::support::report::Report;

use words::{Nanos, now};

pub(crate) fn main() {
    match std::env::var(worker::CHILD).as_deref() {
        Ok("node") => node::main(),
        Ok("pass") => pass::main(),
        Ok(_) => bare::main(),
        Err(_) => conduct(),
    }
}

fn conduct() {
    let mut report = Report::new("cluster");
    let bare = bare::Bare::start();
    rows::joins(&mut report, &bare);
    rows::broadcasts(&mut report, &bare);
    rows::latency(&mut report, &bare);
    rows::fan_out(&mut report, &bare);
    rows::rebalance(&mut report, &bare, 100_000);
    if crate::support::full() {
        rows::rebalance(&mut report, &bare, 1_000_000);
    }
    faults::kill(&mut report, &bare);
    faults::freeze(&mut report);
    faults::drain(&mut report, &bare);
    rows::trace(&mut report, &bare);
    cache::rows(&mut report, &bare);
    report.finish();
}

/// Returns `count`, or `smoke` in a smoke run.
fn many(count: usize, smoke: usize) -> usize {
    if crate::support::smoke() { smoke } else { count }
}

/// How long before its deadline a precise wait stops sleeping and spins, because a sleep overshoots.
const EARLY: Nanos = 100_000;

/// Blocks until `due`, spinning for the last [`EARLY`] nanoseconds.
fn wait_until(due: Nanos) {
    loop {
        match due.saturating_sub(now()) {
            0 => return,
            left if left > EARLY => std::thread::sleep(std::time::Duration::from_nanos(left - EARLY)),
            _ => std::hint::spin_loop(),
        }
    }
}
