//! Runs each node of the check in a child process: this executable with `--managed`.
//!
//! A child reports its state on standard output, and stops gracefully when its standard input closes.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::process::Process;
use crate::server::Failure;
use crate::server::cluster::Stop;
use crate::server::tcp::{Mesh, free_addresses};

/// Timeout for a child process to become ready or to exit.
const PATIENCE: Duration = Duration::from_secs(30);

/// Whether a node is `Ready`, and the size of its view.
type State = (bool, usize);

pub(crate) struct Fleet {
    mesh: Mesh,
    places: Vec<Place>,
}

struct Place {
    name: Arc<str>,
    http: SocketAddr,
    process: Mutex<Option<Running>>,
}

/// A node process and the last state that it reported.
struct Running {
    process: Process,
    state: watch::Receiver<State>,
}

impl Fleet {
    /// Starts `count` processes, n1, n2, …, and returns when all are ready.
    pub(crate) async fn start(count: usize) -> Result<Self, Failure> {
        let mesh = Mesh::local((1..=count).map(|number| format!("n{number}").into()))?;
        let http = free_addresses(2 * count)?.into_iter().skip(count);
        let places = mesh.nodes().iter().zip(http).map(|((name, _), http)| Place {
            name: name.clone(),
            http,
            process: Mutex::new(None),
        });
        let fleet = Self { places: places.collect(), mesh };
        for place in &fleet.places {
            fleet.launch(place)?;
        }
        fleet.until_all_ready().await?;
        Ok(fleet)
    }

    pub(crate) fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        self.places.iter().map(|place| (place.name.clone(), place.http)).collect()
    }

    /// Restarts a stopped node and waits until it is ready.
    pub(crate) async fn start_node(&self, name: &str) -> Result<(), Failure> {
        let place = self.place(name)?;
        self.launch(place)?;
        until(place, |(ready, _)| ready).await
    }

    /// Stops a node gracefully or kills it, and waits for its process to exit.
    pub(crate) async fn stop_node(&self, name: &str, stop: Stop) -> Result<(), Failure> {
        let place = self.place(name)?;
        let process = place.process.lock().take();
        let mut process = process.ok_or_else(|| format!("{name} is not running"))?.process;
        let exited = tokio::task::spawn_blocking(move || match stop {
            Stop::Orderly => {
                process.close_input();
                process.wait()
            }
            Stop::Crash => process.kill(),
        });
        let status = exited.await??;
        match stop {
            Stop::Orderly if !status.success() => Err(format!("{name} exited with {status}").into()),
            Stop::Orderly | Stop::Crash => Ok(()),
        }
    }

    /// Waits until every running node is ready, with a view of all running nodes.
    pub(crate) async fn until_all_ready(&self) -> Result<(), Failure> {
        let running: Vec<_> = self.places.iter().filter(|place| place.process.lock().is_some()).collect();
        for place in &running {
            until(place, |(ready, seen)| ready && seen == running.len()).await?;
        }
        Ok(())
    }

    pub(crate) async fn shutdown(&self) {
        for place in &self.places {
            let process = place.process.lock().take();
            drop(process);
        }
    }

    fn place(&self, name: &str) -> Result<&Place, Failure> {
        self.places
            .iter()
            .find(|place| *place.name == *name)
            .ok_or_else(|| format!("unknown node {name}").into())
    }

    fn launch(&self, place: &Place) -> Result<(), Failure> {
        let mut process = place.process.lock();
        if process.is_some() {
            return Err(format!("{} is already running", place.name).into());
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--id", &*place.name, "--port", &place.http.port().to_string(), "--managed"]);
        for (name, address) in self.mesh.nodes() {
            if *name == place.name {
                command.args(["--listen", address.as_str()]);
            }
            command.args(["--seed", address.as_str()]);
        }
        let (sender, state) = watch::channel((false, 0));
        let child = Process::spawn_with(&place.name, &mut command, move |line| {
            if let Some(state) = read(&line) {
                sender.send_replace(state);
            }
        })?;
        *process = Some(Running { process: child.with_watchdog(PATIENCE), state });
        Ok(())
    }
}

async fn until(place: &Place, holds: impl Fn(State) -> bool) -> Result<(), Failure> {
    let state = place.process.lock().as_ref().map(|process| process.state.clone());
    let mut state = state.ok_or_else(|| format!("{} is not running", place.name))?;
    let reached = tokio::time::timeout(PATIENCE, state.wait_for(|state| holds(*state))).await;
    match reached {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(format!("{} exited unexpectedly", place.name).into()),
        Err(_) => Err(format!("{} timed out before it was ready", place.name).into()),
    }
}

/// Parses a child's status line, such as `state ready 3`.
fn read(line: &str) -> Option<State> {
    let (status, seen) = line.strip_prefix("state ")?.split_once(' ')?;
    Some((status == "ready", seen.parse().ok()?))
}
