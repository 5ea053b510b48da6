//! The controller's side of the request and response protocol with its child processes.

use std::process::Command;
use std::time::Duration;

use super::process::Process;
use super::protocol::{Request, Response};

/// The environment variable that selects the role of a child.
pub(crate) const ROLE_VAR: &str = "MUSTER_BENCH_CHILD";

/// One response can take a whole measurement, such as a million joins.
const WATCHDOG: Duration = Duration::from_secs(900);

/// A child in one of the roles `node`, `pass` and `bare`. Any failure panics, which ends the benchmark.
pub(crate) struct Worker {
    pub(crate) process: Process,
}

impl Worker {
    pub(crate) fn spawn(role: &str, name: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        Self { process: Process::spawn(name, command.env(ROLE_VAR, role)).unwrap().with_watchdog(WATCHDOG) }
    }

    pub(crate) fn send(&mut self, request: &Request) {
        self.process.send_json(request).unwrap();
    }

    pub(crate) fn recv(&mut self) -> Response {
        match self.process.recv_json().unwrap() {
            Response::Failed(reason) => panic!("{}: {reason}", self.process.name()),
            response => response,
        }
    }

    pub(crate) fn ask(&mut self, request: &Request) -> Response {
        self.send(request);
        self.recv()
    }
}
