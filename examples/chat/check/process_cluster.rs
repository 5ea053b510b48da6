//! Runs each node of the check in a child process: this executable with `--managed`.
//!
//! A child reports its state on standard output, and stops gracefully when its standard input closes.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::server::Failure;
use crate::server::cluster::Stop;
use crate::server::tcp::{Mesh, free_addresses};
use crate::support::process::Process;

/// Timeout for a child process to become ready or to exit.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a node is `Ready`, and the size of its view.
type State = (bool, usize);

pub(crate) struct ProcessCluster {
    mesh: Mesh,
    slots: Vec<Slot>,
}

struct Slot {
    name: Arc<str>,
    http: SocketAddr,
    process: Mutex<Option<Running>>,
}

/// A node process and the last state that it reported.
struct Running {
    process: Process,
    state: watch::Receiver<State>,
}

impl ProcessCluster {
    /// Starts `count` processes, n1, n2, …, and returns when all are ready.
    pub(crate) async fn start(count: usize) -> Result<Self, Failure> {
        let mesh = Mesh::local((1..=count).map(|number| format!("n{number}").into()))?;
        let http = free_addresses(2 * count)?.into_iter().skip(count);
        let slots = mesh.nodes().iter().zip(http).map(|((name, _), http)| Slot {
            name: name.clone(),
            http,
            process: Mutex::new(None),
        });
        let cluster = Self { slots: slots.collect(), mesh };
        for slot in &cluster.slots {
            cluster.launch(slot)?;
        }
        cluster.until_all_ready().await?;
        Ok(cluster)
    }

    pub(crate) fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        self.slots.iter().map(|slot| (slot.name.clone(), slot.http)).collect()
    }

    /// Restarts a stopped node and waits until it is ready.
    pub(crate) async fn start_node(&self, name: &str) -> Result<(), Failure> {
        let slot = self.slot(name)?;
        self.launch(slot)?;
        until(slot, |(ready, _)| ready).await
    }

    /// Stops a node gracefully or kills it, and waits for its process to exit.
    pub(crate) async fn stop_node(&self, name: &str, stop: Stop) -> Result<(), Failure> {
        let slot = self.slot(name)?;
        let process = slot.process.lock().take();
        let mut process = process.ok_or_else(|| format!("{name} is not running"))?.process;
        let exited = tokio::task::spawn_blocking(move || match stop {
            Stop::Graceful => {
                process.close_input();
                process.wait()
            }
            Stop::Crash => process.kill(),
        });
        let status = exited.await??;
        match stop {
            Stop::Graceful if !status.success() => Err(format!("{name} exited with {status}").into()),
            Stop::Graceful | Stop::Crash => Ok(()),
        }
    }

    /// Waits until every running node is ready, with a view of all running nodes.
    pub(crate) async fn until_all_ready(&self) -> Result<(), Failure> {
        let running: Vec<_> = self.slots.iter().filter(|slot| slot.process.lock().is_some()).collect();
        for slot in &running {
            until(slot, |(ready, view_size)| ready && view_size == running.len()).await?;
        }
        Ok(())
    }

    pub(crate) async fn shutdown(&self) {
        for slot in &self.slots {
            let process = slot.process.lock().take();
            drop(process);
        }
    }

    fn slot(&self, name: &str) -> Result<&Slot, Failure> {
        self.slots
            .iter()
            .find(|slot| *slot.name == *name)
            .ok_or_else(|| format!("unknown node {name}").into())
    }

    /// Spawns the child process of a slot, with all nodes as its seeds.
    fn launch(&self, slot: &Slot) -> Result<(), Failure> {
        let mut process = slot.process.lock();
        if process.is_some() {
            return Err(format!("{} is already running", slot.name).into());
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--id", &*slot.name, "--port", &slot.http.port().to_string(), "--managed"]);
        for (name, address) in self.mesh.nodes() {
            if *name == slot.name {
                command.args(["--listen", address.as_str()]);
            }
            command.args(["--seed", address.as_str()]);
        }
        let (sender, state) = watch::channel((false, 0));
        let child = Process::spawn_with(&slot.name, &mut command, move |line| {
            if let Some(state) = parse_state(&line) {
                sender.send_replace(state);
            }
        })?;
        *process = Some(Running { process: child.with_watchdog(TIMEOUT), state });
        Ok(())
    }
}

/// Waits until the state that a node reports satisfies `holds`.
async fn until(slot: &Slot, holds: impl Fn(State) -> bool) -> Result<(), Failure> {
    let state = slot.process.lock().as_ref().map(|process| process.state.clone());
    let mut state = state.ok_or_else(|| format!("{} is not running", slot.name))?;
    let reached = tokio::time::timeout(TIMEOUT, state.wait_for(|state| holds(*state))).await;
    match reached {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(format!("{} exited unexpectedly", slot.name).into()),
        Err(_) => Err(format!("{} timed out before it was ready", slot.name).into()),
    }
}

/// Parses a child's status line, such as `state ready 3`.
fn parse_state(line: &str) -> Option<State> {
    let (status, view_size) = line.strip_prefix("state ")?.split_once(' ')?;
    Some((status == "ready", view_size.parse().ok()?))
}
