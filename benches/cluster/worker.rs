//! The controller's side of the request and response protocol with its child processes.

use std::process::Command;
use std::time::Duration;

use super::process::Process;
use super::words::{Act, Answer};

/// The environment variable that selects the role of a child.
pub(crate) const CHILD: &str = "MUSTER_BENCH_CHILD";

/// One response can take a whole measurement, such as a million joins.
const WATCHDOG: Duration = Duration::from_secs(900);

/// A child in one of the roles `node`, `pass` and `bare`. Any failure panics, which ends the benchmark.
pub(crate) struct Worker {
    pub(crate) process: Process,
}

impl Worker {
    pub(crate) fn spawn(role: &str, name: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        Self { process: Process::spawn(name, command.env(CHILD, role)).unwrap().with_watchdog(WATCHDOG) }
    }

    pub(crate) fn send(&mut self, act: &Act) {
        self.process.send_json(act).unwrap();
    }

    pub(crate) fn recv(&mut self) -> Answer {
        match self.process.recv_json().unwrap() {
            Answer::Failed(reason) => panic!("{}: {reason}", self.process.name()),
            answer => answer,
        }
    }

    pub(crate) fn ask(&mut self, act: &Act) -> Answer {
        self.send(act);
        self.recv()
    }
}
