//! Starts the server and application processes, and runs one measurement on them.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use crate::plan::{Call, Case, SPARSE_NODES, System, Workload};
use crate::{Res, clock, now, parse_numbers};

const SECOND: u64 = 1_000_000_000;
const TIMEOUT_SECONDS: u64 = 120;

/// A child process, which is killed when this value is dropped or the harness exits.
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

    fn read_line(&self, awaited: &str) -> Res<String> {
        let timeout = Duration::from_secs_f64(TIMEOUT_SECONDS as f64 + crate::seconds());
        Ok(self.lines.recv_timeout(timeout).map_err(|error| format!("no answer for `{awaited}`: {error}"))?)
    }

    fn wait_for_line(&self, text: &str) -> Res<()> {
        while !self.read_line(text)?.contains(text) {}
        Ok(())
    }

    /// Returns the user and system time of all its threads, in nanoseconds.
    fn cpu(&self) -> u64 {
        let mut id = 0;
        // SAFETY: writes to `id` only
        assert_eq!(unsafe { libc::clock_getcpuclockid(self.child.id() as i32, &mut id) }, 0);
        clock(id)
    }

    /// Returns a memory field of `/proc/<pid>/status`, in MiB.
    fn memory_mib(&self, field: &str) -> f64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap_or_default();
        status
            .lines()
            .find(|line| line.starts_with(field))
            .map_or(0.0, |line| parse_numbers(line)[0] as f64 / 1024.0)
    }

    fn send_command(&mut self, command: &str) -> Res<()> {
        let stdin = self.child.stdin.as_mut().ok_or("the process has no standard input")?;
        Ok(stdin.write_all(format!("{command}\n").as_bytes())?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn request_all(nodes: &mut [Process], command: &str) -> Res<Vec<Vec<u64>>> {
    request_each(nodes, |_| command.to_owned())
}

fn request_each(nodes: &mut [Process], command: impl Fn(usize) -> String) -> Res<Vec<Vec<u64>>> {
    nodes.iter_mut().enumerate().try_for_each(|(index, node)| node.send_command(&command(index)))?;
    nodes
        .iter()
        .enumerate()
        .map(|(index, node)| Ok(parse_numbers(&node.read_line(&command(index))?)))
        .collect()
}

/// The CPU time of each application and each server, in ns.
fn cpu(nodes: &[Process], servers: &[(Process, u16)]) -> Vec<u64> {
    nodes.iter().chain(servers.iter().map(|server| &server.0)).map(Process::cpu).collect()
}

/// The CPU time that each of them has used since `before`, in ns.
fn cpu_since(before: &[u64], nodes: &[Process], servers: &[(Process, u16)]) -> Vec<u64> {
    cpu(nodes, servers).iter().zip(before).map(|(after, before)| after - before).collect()
}

/// The bytes sent on the loopback interface, by any process and with TCP/IP headers.
fn loopback_bytes() -> Res<u64> {
    let devices = std::fs::read_to_string("/proc/net/dev")?;
    let line = devices.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    Ok(*parse_numbers(line.unwrap_or_default()).first().ok_or("/proc/net/dev lists no loopback interface")?)
}

/// Waits until every node has received a message from every other one, which shows that its joins are in effect.
fn greet(nodes: &mut [Process]) -> Res<()> {
    let (started, all) = (now(), nodes.len() as u64);
    while request_all(nodes, "greet")?.iter().any(|greeted| greeted[0] < all) {
        if now() - started > TIMEOUT_SECONDS * SECOND {
            return Err("the nodes receive nothing from each other".into());
        }
        std::thread::sleep(Duration::from_millis(nodes.len() as u64));
    }
    Ok(())
}

/// Tells the nodes of the sparse row to join their groups, and measures the joins.
fn join(case: Case, nodes: &mut [Process], servers: &[(Process, u16)]) -> Res<Joins> {
    nodes.iter().try_for_each(|node| node.wait_for_line("connected"))?;
    let memory = |process: &Process| process.memory_mib("VmRSS");
    let mean = |nodes: &[Process]| nodes.iter().map(memory).sum::<f64>() / nodes.len() as f64;
    let (memory_before, cpu_before, started) = (mean(nodes), cpu(nodes, servers), now());
    nodes.iter_mut().try_for_each(|node| node.send_command("join"))?;
    nodes.iter().try_for_each(|node| node.wait_for_line("ready"))?;
    greet(nodes)?;
    let joins = case.row.groups as f64 * case.row.holders() as f64;
    Ok(Joins {
        seconds: (now() - started) as f64 / 1e9,
        cpu_us: cpu_since(&cpu_before, nodes, servers).iter().sum::<u64>() as f64 / 1e3 / joins,
        node_mib: mean(nodes) - memory_before,
        server_mib: servers.iter().fold(0.0, |sum, server| sum + memory(&server.0)),
    })
}

fn measure_threads(case: Case, program: &Path) -> Res<Sample> {
    let mut command = Command::new(program);
    command.args(["--node", &case.name(), "0"]);
    let line = Process::start(command, false)?.read_line("threads")?;
    let [expected, done, elapsed_ns, cpu_ns] = parse_numbers(&line)[..] else {
        return Err(format!("unexpected answer `{line}`").into());
    };
    let rate = done as f64 * 1e9 / elapsed_ns as f64;
    let cpu_us = cpu_ns as f64 / 1e3 / done as f64;
    Ok(Sample { rate, cpu_us, busiest_us: cpu_us, expected, lost: expected - done, ..Sample::default() })
}

fn free_port() -> Res<u16> {
    Ok(std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port())
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Broker {
    Nats,
    Redis,
    RedisWithReplica,
    RedisShards,
}

/// Runs measurements. Servers start on first use and are reused; each measurement has new application
/// processes.
pub struct Harness {
    servers: HashMap<Broker, Vec<(Process, u16)>>,
    dir: PathBuf,
    serial: u32,
    failures: Vec<String>,
}

#[derive(Default)]
pub struct Sample {
    pub rate: f64,
    pub cpu_us: f64,
    /// The part of `cpu_us` that the busiest process used.
    pub busiest_us: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub peak_mib: f64,
    pub drain_ms: f64,
    pub expected: u64,
    pub lost: u64,
    pub gaps: u64,
    /// Loopback bytes per message.
    pub bytes: f64,
    pub joins: Joins,
}

/// The cost of the sparse row's joins.
#[derive(Default)]
pub struct Joins {
    pub seconds: f64,
    /// CPU time per join.
    pub cpu_us: f64,
    /// The mean growth of an application process.
    pub node_mib: f64,
    pub server_mib: f64,
}

impl Harness {
    pub fn new() -> Res<Self> {
        let dir = std::env::temp_dir().join(format!("muster-peers-{}-{}", std::process::id(), now()));
        std::fs::create_dir(&dir)?;
        Ok(Self { servers: HashMap::new(), dir, serial: 0, failures: Vec::new() })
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
        // By default, Redis disconnects a subscriber that is 32 MB behind.
        command.args(["--client-output-buffer-limit", "pubsub", "1gb", "0", "0"]);
        if let Some(primary) = primary {
            command.args(["--replicaof", "127.0.0.1", &primary.to_string()]);
        }
        let server = Process::start(command, true)?;
        server.wait_for_line(if primary.is_some() { "Finished with success" } else { "Ready to accept" })?;
        Ok((server, port))
    }

    fn start(&self, broker: Broker) -> Res<Vec<(Process, u16)>> {
        Ok(match broker {
            Broker::Nats => {
                let port = free_port()?;
                let mut command = Command::new("nats-server");
                command.args(["-a", "127.0.0.1", "-p", &port.to_string()]);
                let server = Process::start(command, true)?;
                server.wait_for_line("Server is ready")?;
                vec![(server, port)]
            }
            Broker::Redis => vec![self.redis(None)?],
            Broker::RedisShards => (0..SPARSE_NODES).map(|_| self.redis(None)).collect::<Res<_>>()?,
            Broker::RedisWithReplica => {
                let primary = self.redis(None)?;
                let replica = self.redis(Some(primary.1))?;
                // Replication starts with the replica's first acknowledgement, which may take a second.
                let mut connection = redis::Client::open(("127.0.0.1", primary.1))?.get_connection()?;
                redis::pipe()
                    .cmd("SET")
                    .arg("up")
                    .arg(1)
                    .cmd("WAIT")
                    .arg(1)
                    .arg(10_000)
                    .exec(&mut connection)?;
                vec![primary, replica]
            }
        })
    }

    pub fn failures(&self) -> &[String] {
        &self.failures
    }

    /// Measures a case with application processes of `program`. Prints the outcome, and records a failure.
    pub fn sample(&mut self, label: &str, case: Case, program: &Path) -> Option<Sample> {
        let name = format!("{label} {}", case.name());
        let started = now();
        match self.measure(case, program) {
            Ok(sample) => {
                let Sample { rate, cpu_us, lost, expected, .. } = sample;
                let elapsed = (now() - started) as f64 / 1e9;
                eprintln!(
                    "{name}: {rate:.0}/s, {cpu_us:.2} us CPU, lost {lost} of {expected} ({elapsed:.2} s)"
                );
                if lost > 0 && case.guarantees_delivery() {
                    self.failures.push(format!("{name}: lost {lost} of {expected}"));
                }
                Some(sample)
            }
            Err(error) => {
                eprintln!("{name}: FAILED: {error}");
                self.failures.push(format!("{name}: {error}"));
                None
            }
        }
    }

    fn measure(&mut self, case: Case, program: &Path) -> Res<Sample> {
        self.serial += 1;
        // Twelve idle servers would take CPU time from other measurements.
        self.servers.remove(&Broker::RedisShards);
        if case.row.workload == Workload::Local {
            return measure_threads(case, program);
        }
        let broker = match case.system {
            System::Nats | System::MusterNats => Some(Broker::Nats),
            System::Redis if case.is_cache() || case.call == Call::Ordered => Some(Broker::RedisWithReplica),
            System::Redis => Some(Broker::Redis),
            System::RedisSharded => Some(Broker::RedisShards),
            _ => None,
        };
        if matches!(case.row.workload, Workload::Sparse | Workload::Chat) {
            // The sparse row reports the memory of its server, and leaves it with large tables.
            self.servers.clear();
        }
        if let Some(broker) = broker.filter(|broker| !self.servers.contains_key(broker)) {
            self.servers.insert(broker, self.start(broker)?);
        }
        let servers = broker.map_or(&[][..], |broker| &self.servers[&broker]);
        let mut ports: Vec<_> = servers.iter().map(|server| server.1).collect();
        let mut nodes = Vec::new();
        for me in 0..case.row.nodes() {
            if broker.is_none() {
                ports.push(free_port()?);
            }
            let mut command = Command::new(program);
            command.args(["--node", &case.name(), &me.to_string()]).args(ports.iter().map(u16::to_string));
            command.env("PEERS_SERIAL", self.serial.to_string());
            nodes.push(Process::start(command, false)?);
            nodes[me].wait_for_line("up")?;
        }
        let mut joins = Joins::default();
        match case.row.workload {
            Workload::Sparse => joins = join(case, &mut nodes, servers)?,
            _ => nodes.iter().try_for_each(|node| node.wait_for_line("ready"))?,
        }
        if case.is_cache() {
            request_all(&mut nodes[..1], "fill")?;
        } else if case.row.workload == Workload::Chat {
            greet(&mut nodes)?;
            request_all(&mut nodes[..1], "stall")?;
            run(case, &mut nodes, servers, SECOND / 4, 0)?;
        } else {
            greet(&mut nodes)?;
            run(case, &mut nodes, servers, SECOND / 25, 1000 / case.row.callers as u64)?;
        }
        let sample = run(case, &mut nodes, servers, (crate::seconds() * 1e9) as u64, u64::MAX)?;
        if crate::verbose() {
            nodes.chunks_mut(1).try_for_each(|node| request_all(node, "account").map(drop))?;
            servers
                .iter()
                .flat_map(|server| server.0.lines.try_iter())
                .for_each(|line| eprintln!("    server: {line}"));
        }
        Ok(Sample { joins, ..sample })
    }
}

impl Drop for Harness {
    fn drop(&mut self) {
        self.servers.clear();
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Returns the p50 and p99 latency in µs, from each node's pairs of send and receive times. The chat row counts
/// every delivery, and the latency row each message's slowest.
fn percentiles(case: Case, times: &[Vec<u64>]) -> [f64; 2] {
    let pairs = times.iter().flat_map(|node| node.chunks(2));
    let mut latencies: Vec<_> = pairs.map(|pair| (pair[0], pair[1].saturating_sub(pair[0]))).collect();
    if case.row.workload == Workload::Latency {
        latencies.sort_unstable_by(|a, b| b.cmp(a));
        latencies.dedup_by_key(|(sent, _)| *sent);
    }
    latencies.sort_unstable_by_key(|(_, ns)| *ns);
    [50, 99].map(|p| latencies.get(latencies.len() * p / 100).map_or(0.0, |&(_, ns)| ns as f64 / 1e3))
}

fn run(
    case: Case,
    nodes: &mut [Process],
    servers: &[(Process, u16)],
    duration_ns: u64,
    max_calls: u64,
) -> Res<Sample> {
    let (bytes_before, cpu_before, started) = (loopback_bytes()?, cpu(nodes, servers), now());
    let callers = request_all(nodes, &format!("run {started} {} {max_calls}", started + duration_ns))?;
    let sent: u64 = callers.iter().map(|caller| caller[0]).sum();
    let sum = callers.iter().fold(0u64, |sum, caller| sum.wrapping_add(caller[1]));
    let mut sample = Sample::default();
    let (done, ended, cpu_used);
    if case.is_cache() {
        (ended, cpu_used) = (callers[0][2], cpu_since(&cpu_before, nodes, servers));
        let mut found = sum;
        while case.row.workload == Workload::Put && found != sent && now() - ended < 3 * SECOND {
            found = request_all(&mut nodes[1..2], "audit")?[0][0];
        }
        (done, sample.expected, sample.lost) = (found, sent, sent.abs_diff(found));
    } else {
        let timeout = if case.guarantees_delivery() { 10 * SECOND } else { SECOND * 7 / 10 };
        let expected = |node: usize| match case.row.workload {
            Workload::Sparse | Workload::Chat => callers.iter().map(|caller| caller[3 + node]).sum(),
            _ => sent,
        };
        let received = request_each(nodes, |node| format!("collect {} {timeout}", expected(node)))?;
        cpu_used = cpu_since(&cpu_before, nodes, servers);
        let counts: Vec<_> = received.iter().map(|node| node[0]).collect();
        sample.expected = sent * case.row.holders();
        let (deliveries, ids) =
            received.iter().fold((0, 0u64), |(n, ids), node| (n + node[0], ids.wrapping_add(node[1])));
        let wrong_ids = deliveries == sample.expected && ids != sum.wrapping_mul(case.row.holders());
        if wrong_ids || counts.iter().enumerate().any(|(node, count)| *count > expected(node)) {
            return Err(format!("duplicates or wrong messages: sent {sent}, received {counts:?}").into());
        }
        if crate::verbose() && max_calls == u64::MAX {
            eprintln!("    sent {sent}, received {counts:?}");
        }
        done = match case.row.workload {
            Workload::Sparse | Workload::Chat => deliveries / case.row.holders(),
            _ => counts.iter().copied().min().unwrap_or(0),
        };
        ended = received.iter().map(|node| node[2]).max().unwrap_or(started);
        sample.lost = sample.expected - deliveries;
        sample.gaps = received.iter().map(|node| node[3]).sum();
        [sample.p50_us, sample.p99_us] = percentiles(case, &request_all(nodes, "times")?);
    }
    if done == 0 {
        return Err(format!("nothing arrived, of {sent} sent").into());
    }
    sample.rate = done as f64 * 1e9 / (ended - started) as f64;
    sample.cpu_us = cpu_used.iter().sum::<u64>() as f64 / 1e3 / done as f64;
    sample.busiest_us = cpu_used.into_iter().max().unwrap_or(0) as f64 / 1e3 / done as f64;
    sample.bytes = (loopback_bytes()? - bytes_before) as f64 / done as f64;
    sample.drain_ms = ended.saturating_sub(started + duration_ns) as f64 / 1e6;
    sample.peak_mib = nodes.iter().map(|node| node.memory_mib("VmHWM")).fold(0.0, f64::max);
    Ok(sample)
}
