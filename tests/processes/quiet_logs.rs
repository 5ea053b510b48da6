//! The logs of three processes that start, are replaced one by one and stop, under traffic.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic in a helper fails the test")]

use std::convert::Infallible;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;

use muster_router::Muster;
use muster_router::history::History;
use muster_router::transport::tcp::{Secret, TcpTransport};
use tokio::time::sleep;

use crate::process::{Process, WATCHDOG};
use crate::run_permit::RunPermit;

/// The test below, which is also the entry point of its node processes.
const TEST: &str = "quiet_logs::a_start_a_rollout_and_a_stop_log_no_warning";
const INDEX_VAR: &str = "MUSTER_TEST_INDEX";
const SEEDS_VAR: &str = "MUSTER_TEST_SEEDS";
/// The line that a node prints once its startup probe passes and it has carried traffic.
const STARTED: &str = "the node has started";
const PAUSE: Duration = Duration::from_millis(50);

#[test]
fn a_start_a_rollout_and_a_stop_log_no_warning() {
    if let Ok(index) = std::env::var(INDEX_VAR) {
        return run_node(index.parse().unwrap(), &std::env::var(SEEDS_VAR).unwrap());
    }
    let _permit = RunPermit::exclusive();
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.10.1:0").unwrap());
    let seeds = listeners.map(|listener| listener.local_addr().unwrap().to_string()).join(",");
    let mut log = Log::default();

    // The third node is late, so the first two start with a silent seed.
    let mut nodes = vec![spawn(0, &seeds), spawn(1, &seeds)];
    for node in &nodes {
        log.read_until_started(node);
    }
    nodes.push(spawn(2, &seeds));
    log.read_until_started(&nodes[2]);

    for (index, node) in nodes.iter_mut().enumerate() {
        log.stop(node);
        *node = spawn(index, &seeds);
        log.read_until_started(node);
    }
    for node in &mut nodes {
        log.stop(node);
    }

    assert!(log.0.iter().any(|line| line.contains("INFO muster_router")), "no log was captured: {log:#?}");
    log.0.retain(|line| line.contains("WARN") || line.contains("ERROR"));
    assert!(log.0.is_empty(), "{log:#?}");
}

fn spawn(index: usize, seeds: &str) -> Process {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", TEST, "--nocapture", "--test-threads=1"]);
    command.env(INDEX_VAR, index.to_string()).env(SEEDS_VAR, seeds);
    Process::spawn(&format!("n{index}"), &mut command).unwrap()
}

/// The output of all processes.
#[derive(Debug, Default)]
struct Log(Vec<String>);

impl Log {
    fn read_until_started(&mut self, node: &Process) {
        while let Some(line) = self.read_line(node) {
            if line.ends_with(STARTED) {
                return;
            }
        }
        panic!("{} has exited: {self:#?}", node.name());
    }

    fn stop(&mut self, node: &mut Process) {
        node.close_input();
        while self.read_line(node).is_some() {}
        assert!(node.wait().unwrap().success(), "{self:#?}");
    }

    /// Records and returns the node's next line, or returns `None` at the end of its output.
    fn read_line(&mut self, node: &Process) -> Option<String> {
        match node.recv_line() {
            Ok(line) => {
                self.0.push(format!("{}: {line}", node.name()));
                Some(line)
            }
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => None,
            Err(error) => panic!("{error}: {self:#?}"),
        }
    }
}

/// Runs a server until its standard input closes. It sets only the options that the operations guide asks for.
#[tokio::main(worker_threads = 2)]
async fn run_node(index: usize, seeds: &str) {
    tracing_subscriber::fmt().with_ansi(false).init();
    let transport = TcpTransport::builder(format!("n{index}"))
        .listen(seeds.split(',').nth(index).unwrap())
        .seed(seeds)
        .secret(Secret::new("the secret of this test").unwrap())
        .build()
        .unwrap();
    let builder = Muster::builder("rooms").transport(transport).min_nodes(2).zone(format!("host-{index}"));
    let muster = builder.start().await.unwrap();
    let input_closed = tokio::task::spawn_blocking(|| std::io::stdin().lines().count());
    tokio::select! {
        never = serve(&muster) => match never {},
        _ = input_closed => {}
    }
    muster.graceful_shutdown(WATCHDOG / 2).await.unwrap();
}

async fn serve(muster: &Muster) -> Infallible {
    // A history runs on a cache. In a debug build, a second one would overload a busy machine, and make links slow.
    let history = muster.history("rooms").await.unwrap();
    while !muster.health().started.ok {
        sleep(PAUSE).await;
    }
    let mut inbox = muster.subscribe("lobby").await.unwrap();
    tokio::spawn(async move { while inbox.recv().await.is_some() {} });
    let mut rounds = 0;
    loop {
        // Each round waits for the one before, so that a busy machine gets less traffic.
        match send_round(muster, &history, rounds).await {
            Ok(()) => rounds += 1,
            Err(error) => println!("a round of traffic has failed: {error}"),
        }
        if rounds == 5 {
            println!("{STARTED}");
        }
        sleep(PAUSE).await;
    }
}

async fn send_round(
    muster: &Muster,
    history: &History,
    round: u64,
) -> Result<(), Box<dyn std::error::Error>> {
    let _online = muster.track("lobby", muster.node().as_str(), "").await?;
    muster.broadcast("lobby", "hello").await?;
    history.publish(format!("room-{}", round % 8), "hello").await?;
    Ok(())
}
