//! The test's handle to one node process: sends commands and records the node's output.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::process::Command as Program;
use std::time::Instant;

use super::child;
use super::protocol::*;
use crate::process::{Process, WATCHDOG};

pub struct Agent {
    pub name: String,
    /// The number of this process's deliveries that the ledger has.
    pub recorded: usize,
    process: Process,
    log: RefCell<OutputLog>,
    next: u64,
}

/// The node's output so far. A response is removed when it is claimed.
#[derive(Default)]
pub struct OutputLog {
    answers: Vec<(u64, Result<Response, String>)>,
    pub states: Vec<State>,
    pub events: Vec<(Micros, EventKind, String)>,
    pub broadcasts: Vec<BroadcastRecord>,
}

impl Agent {
    /// Starts the process, in the network namespace if there is one.
    pub fn spawn(name: &str, namespace: Option<&str>) -> Self {
        let binary = std::env::current_exe().unwrap();
        let mut program = match namespace {
            None => Program::new(&binary),
            Some(namespace) => {
                let mut program = Program::new("ip");
                program.args(["netns", "exec", namespace]).arg(&binary);
                program
            }
        };
        program.args(["--exact", child::TEST, "--nocapture", "--test-threads=1"]).env(child::NODE_VAR, "1");
        let process = Process::spawn(name, &mut program).unwrap();
        Self { name: name.to_owned(), recorded: 0, process, log: RefCell::default(), next: 1 }
    }

    /// Sends a command without waiting. Returns the request id to pass to [`Agent::wait_for_response`].
    pub fn send(&mut self, act: Action) -> u64 {
        let re = self.next;
        self.next += 1;
        self.process.send_json(&Command { re, act }).unwrap();
        re
    }

    pub fn wait_for_response(&mut self, re: u64) -> Result<Response, String> {
        let found = self.wait("a response", |log| {
            let place = log.answers.iter().position(|(about, _)| *about == re)?;
            Some(log.answers.swap_remove(place).1)
        });
        found.unwrap_or_else(|| Err(format!("{} exited without a response", self.name)))
    }

    pub fn ask(&mut self, act: Action) -> Response {
        let what = format!("{act:?}");
        let re = self.send(act);
        self.wait_for_response(re).unwrap_or_else(|error| panic!("{}: {what}: {error}", self.name))
    }

    /// Waits until `look` returns a value. Returns `None` if the process exits first, and panics when the
    /// watchdog expires.
    pub fn wait<T>(&self, what: &str, mut look: impl FnMut(&mut OutputLog) -> Option<T>) -> Option<T> {
        let deadline = Instant::now() + WATCHDOG;
        loop {
            self.catch_up();
            if let Some(found) = look(&mut self.log.borrow_mut()) {
                return Some(found);
            }
            match self.process.recv_line_before(deadline) {
                Ok(line) => self.record(&line),
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return None,
                Err(error) => panic!("{error}: expected {what}\n{}", self.history()),
            }
        }
    }

    pub fn with_output<T>(&self, look: impl FnOnce(&OutputLog) -> T) -> T {
        self.catch_up();
        look(&self.log.borrow())
    }

    /// Formats the node's states and events in time order, for a failure message.
    pub fn history(&self) -> String {
        self.catch_up();
        let log = self.log.borrow();
        let states = log.states.iter().map(|s| (s.at, format!("ready {} {:?}", s.ready, s.view)));
        let events = log.events.iter().map(|(at, what, node)| (*at, format!("{what:?} {node}")));
        let mut all: Vec<_> = states.chain(events).collect();
        all.sort();
        all.iter().map(|(at, what)| format!("  {at} {what}\n")).collect()
    }

    /// Sends `SIGKILL` and reads the remaining output.
    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.read_to_end();
    }

    /// Closes standard input, waits for the process to exit and reads the remaining output.
    pub fn end(&mut self) {
        self.process.close_input();
        self.process.wait().unwrap();
        self.read_to_end();
    }

    /// Stops the process with `SIGSTOP`.
    pub fn freeze(&mut self) {
        self.process.freeze().unwrap();
    }

    /// Resumes the process with `SIGCONT`.
    pub fn thaw(&mut self) {
        self.process.thaw().unwrap();
    }

    fn read_to_end(&self) {
        self.wait("the end of the output", |_| None::<()>);
    }

    /// Records all lines that have arrived, so that a condition is never tested against an outdated state.
    fn catch_up(&self) {
        while let Some(line) = self.process.try_recv_line() {
            self.record(&line);
        }
    }

    fn record(&self, line: &str) {
        // The child's test runner prints lines of its own.
        if !line.starts_with('{') {
            return;
        }
        let mut log = self.log.borrow_mut();
        match serde_json::from_str(line).unwrap_or_else(|error| panic!("{}: {error}: {line}", self.name)) {
            Output::Answer { re, result } => log.answers.push((re, result)),
            Output::State(state) => log.states.push(state),
            Output::Event { at, what, node } => log.events.push((at, what, node)),
            Output::Cast(broadcast) => log.broadcasts.push(broadcast),
        }
    }
}
