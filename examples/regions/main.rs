//! Broadcasts between two regions, each its own scope, connected by gateways.
//!
//! ```sh
//! cargo run --release --example regions             # six rounds, each printed
//! cargo run --release --example regions -- --check  # 18 rounds, and only the result
//! ```
//!
//! [`app`] is the application: read [`app::node`] first, with the README beside this file. [`check`] runs it while both
//! clusters change and all nodes broadcast, and then verifies every delivery.

use std::process::ExitCode;

mod app;
mod check;
#[path = "../support"]
mod support {
    pub(crate) mod ledger;
}

use check::Plan;
use clap::{Arg, ArgAction, Command, value_parser};

fn command() -> Command {
    let check =
        "Run more rounds and print only the result. Exits with 1 if a delivery is missed or duplicated";
    let rounds = "Number of times that both clusters change [default: 6, or 18 with --check]";
    Command::new("regions")
        .about("Two regions joined by gateways. Without --check, runs a few rounds and prints each.")
        .args_override_self(true)
        .arg(Arg::new("check").long("check").action(ArgAction::SetTrue).help(check))
        .arg(Arg::new("rounds").long("rounds").value_name("N").value_parser(value_parser!(u64)).help(rounds))
}

fn main() -> ExitCode {
    let options = command().get_matches();
    let mut plan = Plan::default();
    if !options.get_flag("check") {
        plan.verbose = true;
        plan.rounds = 6;
    }
    plan.rounds = options.get_one("rounds").copied().unwrap_or(plan.rounds);
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("regions: cannot start the runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    match runtime.block_on(check::run(&plan)) {
        Ok(report) => {
            println!("{report}");
            if report.passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
        }
        Err(error) => {
            eprintln!("regions: {error}");
            ExitCode::FAILURE
        }
    }
}
