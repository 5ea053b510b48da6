//! Benchmarks whole WebSocket servers, from one client's socket to the others'. README.md has the method.

mod check;
mod client;
mod frame;
mod limit;
mod load;
mod options;
mod process;
mod protocol;
mod row;
mod servers;
mod system;
mod table;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime};

use load::Sample;
use options::{Command, Options};
use protocol::Protocol;
use row::Row;
use servers::Servers;
use system::System;
use table::Line;

/// The file descriptors that a process needs besides those of its clients.
const SPARE_FILES: u64 = 100;
/// A process that crashes closes its sockets before it has an exit status. This is the time allowed for that.
const EXIT_DELAY: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    match Command::parse(std::env::args_os().skip(1))? {
        Command::Help => print!("{}", options::USAGE),
        Command::ServeLimit { port } => runtime()?.block_on(limit::serve(port))?,
        Command::Compare(options) => compare(&options)?,
    }
    Ok(())
}

fn runtime() -> Result<LocalRuntime> {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
    runtime.context("cannot start Tokio")
}

fn compare(options: &Options) -> Result<()> {
    for system in &options.systems {
        system.ensure_installed()?;
    }
    raise_file_limit(&options.rows)?;
    println!("{}", table::HEADER);
    let mut failures = 0;
    for row in &options.rows {
        let lines = measure_row(row, options);
        print!("{}", table::format_row(row, &lines));
        failures += lines.iter().filter(|line| line.samples.is_none()).count();
    }
    ensure!(failures == 0, "{failures} of the table's lines failed");
    Ok(())
}

/// The servers inherit the limit.
fn raise_file_limit(rows: &[Row]) -> Result<()> {
    let clients = rows.iter().map(|row| row.clients).max().unwrap_or(0);
    let needed = clients as u64 + SPARE_FILES;
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    ensure!(hard >= needed, "the load needs {needed} open files, but `ulimit -Hn` is {hard}");
    setrlimit(Resource::RLIMIT_NOFILE, hard, hard).context("cannot raise the limit of open files")
}

/// Alternates the systems, so that a change in the machine's speed affects all of them.
fn measure_row<'a>(row: &Row, options: &'a Options) -> Vec<Line<'a>> {
    let systems = options.systems.iter().filter(|system| system.serves(row));
    let mut lines: Vec<_> = systems.map(|system| Line { system, samples: Some(Vec::new()) }).collect();
    for round in 1..=options.rounds {
        for line in &mut lines {
            let Some(samples) = &mut line.samples else { continue };
            let label = format!("{}, round {round}, {}", row.name, line.system);
            match measure(line.system, row, options.seconds) {
                Ok(sample) => {
                    eprintln!("{label}: {:.2} µs, p99 {:.1} ms", sample.cpu_us, sample.p99_ms);
                    samples.push(sample);
                }
                Err(error) => {
                    eprintln!("{label}: FAILED: {error:#}");
                    line.samples = None;
                }
            }
        }
    }
    lines
}

fn measure(system: &System, row: &Row, seconds: usize) -> Result<Sample> {
    let protocol = match system {
        System::SocketIo => Protocol::SocketIo,
        _ if row.is_stored => Protocol::History,
        _ => Protocol::Rooms,
    };
    // The servers are dropped before the runtime with the clients. The other way round, each client would leave its
    // port in TIME_WAIT, and a few rounds would use up the ports.
    let runtime = runtime()?;
    let mut servers = Servers::start(system, row)?;
    let sample = runtime.block_on(load::run(&servers, protocol, row, seconds));
    if sample.is_err() {
        std::thread::sleep(EXIT_DELAY);
    }
    // A crash explains the load's error, so it is reported first.
    servers.ensure_running()?;
    sample
}
