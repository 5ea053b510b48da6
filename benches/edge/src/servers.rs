//! Starts the processes of one system on loopback, for one measurement.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::process::Process;
use crate::row::Row;
use crate::system::{BUN, PEERS, System};

const NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Servers {
    /// All processes whose CPU time and memory count, including Redis.
    processes: Vec<Process>,
    /// The ports that accept clients.
    ports: Vec<u16>,
}

impl Servers {
    /// Returns once all nodes are serving.
    pub fn start(system: &System, row: &Row) -> Result<Self> {
        let mut servers = Self::default();
        match system {
            System::Program(path) => servers.start_mesh(path)?,
            System::Bun => servers.start_peer(BUN, "bun-redis.mjs", row)?,
            System::SocketIo => servers.start_peer("node", "socketio-redis.mjs", row)?,
            System::Limit => servers.start_limit()?,
        }
        for port in servers.ports.clone() {
            servers.wait_for(port, probe_http)?;
        }
        Ok(servers)
    }

    /// Spreads the clients over the nodes, so that each room has clients on all of them.
    pub fn port_for(&self, client: usize) -> u16 {
        self.ports[client % self.ports.len()]
    }

    pub fn cpu_time(&self) -> Result<Duration> {
        self.processes.iter().map(Process::cpu_time).sum()
    }

    pub fn resident_kib(&self) -> Result<u64> {
        self.processes.iter().map(Process::resident_kib).sum()
    }

    pub fn ensure_running(&mut self) -> Result<()> {
        self.processes.iter_mut().try_for_each(Process::ensure_running)
    }

    fn start_mesh(&mut self, program: &Path) -> Result<()> {
        let ports = free_ports(2 * NODES)?;
        let (http, mesh) = ports.split_at(NODES);
        let mesh: Vec<_> = mesh.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        for node in 0..NODES {
            let mut command = Command::new(program);
            command.env("NODE", format!("n{node}"));
            command.env("MESH", &mesh[node]);
            command.env("HTTP", format!("127.0.0.1:{}", http[node]));
            command.env("SEEDS", mesh.join(","));
            command.env("MIN_NODES", NODES.to_string());
            self.start_node(&mut command, http[node])?;
        }
        Ok(())
    }

    fn start_peer(&mut self, runtime: &str, script: &str, row: &Row) -> Result<()> {
        let ports = free_ports(2 + NODES)?;
        let primary = ports[0];
        self.start_redis("redis", primary, &[])?;
        if row.is_stored {
            let options =
                ["--replicaof", "127.0.0.1", &primary.to_string(), "--repl-diskless-load", "swapdb"];
            self.start_redis("redis-replica", ports[1], &options)?;
        }
        for &port in &ports[2..] {
            let mut command = Command::new(runtime);
            command.arg(format!("{PEERS}/{script}"));
            command.env("PORT", port.to_string());
            command.env("REDIS", format!("redis://127.0.0.1:{primary}"));
            command.env("DO_NOT_TRACK", "1");
            self.start_node(&mut command, port)?;
        }
        Ok(())
    }

    fn start_redis(&mut self, name: &str, port: u16, options: &[&str]) -> Result<()> {
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--repl-diskless-sync-delay", "0"]);
        command.args(["--port", &port.to_string()]);
        command.args(options);
        self.processes.push(Process::start(name, &mut command)?);
        self.wait_for(port, |_connected| Ok(()))
    }

    fn start_limit(&mut self) -> Result<()> {
        let port = free_ports(1)?[0];
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--serve-limit", &port.to_string()]);
        self.start_node(&mut command, port)
    }

    fn start_node(&mut self, command: &mut Command, port: u16) -> Result<()> {
        let name = format!("n{}", self.ports.len());
        self.processes.push(Process::start(&name, command)?);
        self.ports.push(port);
        Ok(())
    }

    fn wait_for(&mut self, port: u16, probe: fn(TcpStream) -> Result<()>) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            self.ensure_running()?;
            let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port));
            let result = socket.map_err(Into::into).and_then(probe);
            if result.is_ok() || Instant::now() > deadline {
                return result.with_context(|| format!("port {port} is not serving after {START_TIMEOUT:?}"));
            }
            std::thread::sleep(PROBE_INTERVAL);
        }
    }
}

fn probe_http(mut socket: TcpStream) -> Result<()> {
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    socket.write_all(b"GET /serving HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")?;
    let mut status = [0; "HTTP/1.1 200".len()];
    socket.read_exact(&mut status)?;
    ensure!(status.ends_with(b" 200"), "/serving answered {}", status.escape_ascii());
    Ok(())
}

fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    // All listeners are open at once, so that their ports differ.
    let listeners = (0..count).map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)));
    let listeners: Vec<_> = listeners.collect::<io::Result<_>>()?;
    listeners.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}
