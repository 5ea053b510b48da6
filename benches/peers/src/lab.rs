//! Processes, and one measurement with them.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::plan::{Call, Cell, NODES, System, Work};
use crate::{Res, clock, now, numbers};

const SECOND: u64 = 1_000_000_000;

/// A child that ends when this is dropped, or when the harness ends.
struct Process {
    child: Child,
    lines: Receiver<String>,
}

impl Process {
    fn start(mut command: Command, read_stderr: bool) -> Res<Self> {
        let (reader, writer) = std::io::pipe()?;
        if read_stderr {
            command.stderr(writer.try_clone()?);
        }
        // SAFETY: one system call between fork and exec
        unsafe {
            command.pre_exec(|| {
                libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
                Ok(())
            })
        };
        let child = command.stdin(Stdio::piped()).stdout(writer).spawn();
        let child = child.map_err(|error| format!("{:?}: {error}", command.get_program()))?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Ok(Self { child, lines })
    }

    fn line(&self, after: &str) -> Res<String> {
        let timeout = Duration::from_secs_f64(30.0 + crate::seconds());
        Ok(self.lines.recv_timeout(timeout).map_err(|error| format!("no answer for `{after}`: {error}"))?)
    }

    fn until(&self, words: &str) -> Res<()> {
        while !self.line(words)?.contains(words) {}
        Ok(())
    }

    /// User and system time of all its threads, in ns.
    fn cpu(&self) -> u64 {
        let mut id = 0;
        // SAFETY: writes to `id` only
        assert_eq!(unsafe { libc::clock_getcpuclockid(self.child.id() as i32, &mut id) }, 0);
        clock(id)
    }

    fn peak_mib(&self) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        status
            .lines()
            .find(|line| line.starts_with("VmHWM"))
            .map_or(0.0, |line| numbers(line)[0] as f64 / 1024.0)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn ask(nodes: &mut [Process], command: &str) -> Res<Vec<Vec<u64>>> {
    for node in nodes.iter_mut() {
        node.child.stdin.as_mut().unwrap().write_all(format!("{command}\n").as_bytes())?;
    }
    nodes.iter().map(|node| Ok(numbers(&node.line(command)?))).collect()
}

fn free_port() -> Res<u16> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Broker {
    Nats,
    Redis,
    RedisWithReplica,
}

/// Servers start when first needed and stay; application processes are new for each measurement.
pub struct Lab {
    servers: HashMap<Broker, Vec<(Process, u16)>>,
    dir: PathBuf,
    serial: u32,
}

#[derive(Default)]
pub struct Sample {
    pub rate: f64,
    pub cpu_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub peak_mib: f64,
    pub drain_ms: f64,
    pub expected: u64,
    pub lost: u64,
}

impl Lab {
    pub fn new() -> Res<Self> {
        let dir = std::env::temp_dir().join(format!("muster-peers-{}-{}", std::process::id(), now()));
        std::fs::create_dir(&dir)?;
        Ok(Self { servers: HashMap::new(), dir, serial: 0 })
    }

    fn redis(&self, primary: Option<u16>) -> Res<(Process, u16)> {
        let port = free_port()?;
        let mut command = Command::new("redis-server");
        command.current_dir(&self.dir).args([
            "--bind",
            "127.0.0.1",
            "--port",
            &port.to_string(),
            "--save",
            "",
        ]);
        command.args(["--dbfilename", &format!("{port}.rdb"), "--repl-diskless-sync-delay", "0"]);
        // the default throws out a subscriber that is 32 MB behind
        command.args(["--client-output-buffer-limit", "pubsub", "1gb", "0", "0"]);
        if let Some(primary) = primary {
            command.args(["--replicaof", "127.0.0.1", &primary.to_string()]);
        }
        let server = Process::start(command, true)?;
        server.until(if primary.is_some() { "Finished with success" } else { "Ready to accept" })?;
        Ok((server, port))
    }

    fn start(&self, broker: Broker) -> Res<Vec<(Process, u16)>> {
        Ok(match broker {
            Broker::Nats => {
                let port = free_port()?;
                let mut command = Command::new("nats-server");
                command.args(["-a", "127.0.0.1", "-p", &port.to_string()]);
                let server = Process::start(command, true)?;
                server.until("Server is ready")?;
                vec![(server, port)]
            }
            Broker::Redis => vec![self.redis(None)?],
            Broker::RedisWithReplica => {
                let primary = self.redis(None)?;
                let replica = self.redis(Some(primary.1))?;
                // the stream to a new replica begins with its first acknowledgement, which may take a second
                let mut link = redis::Client::open(("127.0.0.1", primary.1))?.get_connection()?;
                redis::pipe().cmd("SET").arg("up").arg(1).cmd("WAIT").arg(1).arg(10_000).exec(&mut link)?;
                vec![primary, replica]
            }
        })
    }

    pub fn measure(&mut self, cell: Cell) -> Res<Sample> {
        self.serial += 1;
        let broker = match cell.system {
            System::Nats | System::MusterNats => Some(Broker::Nats),
            System::Redis if cell.is_cache() || cell.call == Call::Ordered => Some(Broker::RedisWithReplica),
            System::Redis => Some(Broker::Redis),
            _ => None,
        };
        if let Some(broker) = broker.filter(|broker| !self.servers.contains_key(broker)) {
            self.servers.insert(broker, self.start(broker)?);
        }
        let servers = broker.map_or(&[][..], |broker| &self.servers[&broker]);
        let mut ports: Vec<_> = servers.iter().map(|server| server.1).collect();
        let mut nodes = Vec::new();
        for me in 0..NODES {
            if broker.is_none() {
                ports.push(free_port()?);
            }
            let mut command = Command::new(std::env::current_exe()?);
            command.args(["--node", &cell.name(), &me.to_string()]).args(ports.iter().map(u16::to_string));
            command.env("PEERS_SERIAL", self.serial.to_string());
            nodes.push(Process::start(command, false)?);
            nodes[me].until("up")?;
        }
        nodes.iter().try_for_each(|node| node.until("ready"))?;
        if cell.is_cache() {
            ask(&mut nodes[..1], "fill")?;
        } else {
            let began = now();
            while ask(&mut nodes, "greet")?.iter().any(|greeted| greeted[0] < NODES as u64) {
                if now() - began > 20 * SECOND {
                    return Err("the nodes do not hear each other".into());
                }
                std::thread::sleep(Duration::from_millis(3));
            }
            run(cell, &mut nodes, servers, SECOND / 25, 1000 / cell.row.callers as u64)?;
        }
        let sample = run(cell, &mut nodes, servers, (crate::seconds() * 1e9) as u64, u64::MAX)?;
        if crate::verbose() {
            nodes.chunks_mut(1).try_for_each(|node| ask(node, "account").map(drop))?;
            servers
                .iter()
                .flat_map(|server| server.0.lines.try_iter())
                .for_each(|line| eprintln!("    server: {line}"));
        }
        Ok(sample)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

fn run(cell: Cell, nodes: &mut [Process], servers: &[(Process, u16)], length: u64, most: u64) -> Res<Sample> {
    let cpu = |nodes: &[Process]| {
        nodes.iter().chain(servers.iter().map(|server| &server.0)).map(Process::cpu).sum::<u64>()
    };
    let (cpu_before, began) = (cpu(nodes), now());
    let callers = ask(nodes, &format!("run {} {most}", began + length))?;
    let sent: u64 = callers.iter().map(|caller| caller[0]).sum();
    let sum = callers.iter().fold(0u64, |sum, caller| sum.wrapping_add(caller[1]));
    let mut sample = Sample::default();
    let (done, ended, cpu_after);
    if cell.is_cache() {
        (ended, cpu_after) = (callers[0][2], cpu(nodes));
        let mut found = sum;
        while cell.row.work == Work::Put && found != sent && now() - ended < 3 * SECOND {
            found = ask(&mut nodes[1..2], "audit")?[0][0];
        }
        (done, sample.expected, sample.lost) = (found, sent, sent.abs_diff(found));
    } else {
        let timeout = if cell.promises_delivery() { 10 * SECOND } else { SECOND * 7 / 10 };
        let heard = ask(nodes, &format!("collect {sent} {timeout}"))?;
        cpu_after = cpu(nodes);
        let counts: Vec<_> = heard.iter().map(|node| node[0]).collect();
        if heard.iter().any(|node| node[0] > sent || (node[0] == sent && node[1] != sum)) {
            return Err(format!("duplicates or wrong messages: sent {sent}, heard {counts:?}").into());
        }
        if crate::verbose() && most == u64::MAX {
            eprintln!("    sent {sent}, heard {counts:?}");
        }
        (done, ended) = (*counts.iter().min().unwrap(), heard.iter().map(|node| node[2]).max().unwrap());
        sample.expected = sent * NODES as u64;
        sample.lost = sample.expected - counts.iter().sum::<u64>();
        let mut slowest = HashMap::new();
        for times in heard.iter().flat_map(|node| node[3..].chunks(2)) {
            let took = slowest.entry(times[0]).or_insert(0);
            *took = times[1].saturating_sub(times[0]).max(*took);
        }
        let mut took: Vec<u64> = slowest.into_values().collect();
        took.sort_unstable();
        [sample.p50_us, sample.p99_us] =
            [50, 99].map(|p| took.get(took.len() * p / 100).map_or(0.0, |&ns| ns as f64 / 1e3));
    }
    sample.rate = done as f64 * 1e9 / (ended - began) as f64;
    sample.cpu_us = (cpu_after - cpu_before) as f64 / 1e3 / done as f64;
    sample.drain_ms = ended.saturating_sub(began + length) as f64 / 1e6;
    sample.peak_mib = nodes.iter().map(Process::peak_mib).fold(0.0, f64::max);
    Ok(sample)
}
