//! Parses and validates the chat's command line.

use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use crate::server::cluster::Ports;
#[cfg(feature = "tcp")]
use crate::server::{single_node::NodeOptions, tcp::Credentials};

/// The largest cluster that fits the page's panel.
const MAX_NODES: i64 = 16;
const DEFAULT_NODES: u8 = 3;
const DEFAULT_PORT: u16 = 8101;

/// The mode that the command line selects.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Task {
    Serve {
        replay: Option<(PathBuf, f64)>,
    },
    Check,
    CheckReplay {
        file: PathBuf,
    },
    /// Print a synthetic trace with this many events.
    PrintTrace(usize),
    /// Run one node of a multi-process cluster.
    #[cfg(feature = "tcp")]
    Node(NodeOptions),
}

/// Where the nodes run, and which transport connects them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Placement {
    /// In this process, on a memory network.
    #[default]
    Memory,
    /// In this process, over TCP.
    #[cfg(feature = "tcp")]
    Tcp,
    /// In this process, over the NATS server at `url`. With `None`, the chat starts its own server.
    #[cfg(feature = "nats")]
    Nats { url: Option<String> },
    /// One process per node, over TCP. The crash phase uses SIGKILL if `kill` is set, and otherwise a
    /// graceful stop.
    #[cfg(feature = "tcp")]
    Processes { kill: bool },
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Options {
    pub(crate) task: Task,
    pub(crate) nodes: usize,
    pub(crate) ports: Ports,
    pub(crate) placement: Placement,
}

fn command() -> Command {
    let option = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).allow_hyphen_values(true).help(help)
    };
    let path = |name, value, help| option(name, value, help).value_parser(value_parser!(PathBuf));
    let flag = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).overrides_with(name).help(help)
    };
    Command::new("chat")
        .about("A chat on a cluster of muster-router nodes. By default all nodes run in this process.")
        .args([
            option("nodes", "N", "Number of nodes, 1 to 16; at least 2 with --check [default: 3]")
                .value_parser(value_parser!(u8).range(1..=MAX_NODES)),
            option(
                "port",
                "BASE",
                "HTTP port of the first node; the other nodes take the following ports.\n\
                 A port that is in use is replaced by a free one [default: 8101]",
            )
            .value_parser(value_parser!(u16).range(1..)),
            path(
                "replay",
                "FILE",
                "Replay a recorded trace with the tab-separated columns\n\
                 minute, room, event (join, msg or leave), user and bytes",
            ),
            option("speed", "X", "With --replay: minutes of the trace per second [default: 1]")
                .value_parser(positive),
            option("print-trace", "EVENTS", "Print a synthetic trace for --replay, and exit")
                .value_parser(value_parser!(usize))
                .exclusive(true),
            flag(
                "check",
                "Send 3000 messages in 50 rooms from websocket clients while a node stops, crashes\n\
                 and restarts, and verify every delivery. With --replay: verify the trace at full speed",
            ),
        ])
        .next_help_heading("Transports (cargo run --features tcp,nats --example chat)")
        .args([
            option("transport", "NAME", "Transport between the nodes [default: memory]")
                .value_parser(["memory", "tcp", "nats"]),
            option(
                "nats",
                "URL",
                "With --transport nats: the server to use.\n\
                 By default the chat starts its own, which --check also restarts",
            ),
            option("processes", "N", "With --check --transport tcp: run N nodes, each in its own process")
                .value_parser(value_parser!(u8).range(2..=MAX_NODES)),
            flag("kill", "With --processes: kill one process with SIGKILL and restart it"),
        ])
        .next_help_heading("One node of a TCP cluster (cargo run --features tcp --example chat)")
        .args([
            option("id", "NAME", "Name of the node"),
            option("listen", "HOST:PORT", "Address on which the node accepts its peers"),
            option("advertise", "HOST:PORT", "Address announced to peers, if it differs from --listen"),
            option("seed", "HOST:PORT", "Address of a node to connect to; repeatable")
                .action(ArgAction::Append),
            path("secret-file", "FILE", "Shared secret that authenticates peers"),
            path("tls-dir", "DIR", "Directory with ca.pem, cert.pem and key.pem for mutual TLS"),
            flag("managed", "Report the state on standard output, and stop when standard input ends")
                .hide(true),
        ])
}

/// Parses the arguments that follow the program's name. As usual with clap, `--help` is returned as an error.
pub(crate) fn parse(arguments: impl IntoIterator<Item = String>) -> Result<Options, clap::Error> {
    let mut command = command().no_binary_name(true);
    let matches = command.try_get_matches_from_mut(arguments)?;
    let options = if given(&matches, "id") || given(&matches, "listen") {
        one_node(&matches)
    } else {
        whole_cluster(&matches)
    };
    options.map_err(|message| command.error(ErrorKind::ArgumentConflict, message))
}

fn given(matches: &ArgMatches, name: &str) -> bool {
    matches.value_source(name) == Some(clap::parser::ValueSource::CommandLine)
}

/// Returns the message of the first rule that is violated. The rules depend on values and combinations of
/// options, which clap's `requires` and `conflicts_with` cannot express.
fn reject(rules: &[(bool, &'static str)]) -> Result<(), &'static str> {
    rules.iter().find(|(violated, _)| *violated).map_or(Ok(()), |(_, message)| Err(message))
}

/// Validates the options of a run that starts all nodes itself.
fn whole_cluster(matches: &ArgMatches) -> Result<Options, &'static str> {
    let has = |name| given(matches, name);
    let check = has("check");
    let transport = matches.get_one::<String>("transport").map_or("memory", String::as_str);
    let nodes = matches.get_one("processes").or(matches.get_one("nodes")).copied().unwrap_or(DEFAULT_NODES);
    reject(&[
        (
            ["advertise", "seed", "secret-file", "tls-dir", "managed"].into_iter().any(has),
            "--advertise, --seed, --secret-file and --tls-dir require --id and --listen",
        ),
        (has("nats") && transport != "nats", "--nats requires --transport nats"),
        (has("processes") && !(check && transport == "tcp"), "--processes requires --check --transport tcp"),
        (
            has("processes") && (has("nodes") || has("replay")),
            "--processes conflicts with --nodes and --replay",
        ),
        (has("kill") && !has("processes"), "--kill requires --processes"),
        (check && nodes == 1, "--check stops one of the nodes, so --nodes must be 2 to 16"),
        (check && has("port"), "--check uses any free ports and conflicts with --port"),
        (has("speed") && !has("replay"), "--speed requires --replay"),
        (has("speed") && check, "--check --replay runs at full speed and conflicts with --speed"),
    ])?;
    let placement = match transport {
        #[cfg(feature = "tcp")]
        "tcp" if has("processes") => Placement::Processes { kill: has("kill") },
        #[cfg(feature = "tcp")]
        "tcp" => Placement::Tcp,
        #[cfg(not(feature = "tcp"))]
        "tcp" => return Err(NEEDS_TCP),
        #[cfg(feature = "nats")]
        "nats" => Placement::Nats { url: matches.get_one("nats").cloned() },
        #[cfg(not(feature = "nats"))]
        "nats" => {
            return Err("NATS requires the feature nats: cargo run --features nats --example chat -- …");
        }
        _ => Placement::Memory,
    };
    let speed = matches.get_one("speed").copied().unwrap_or(1.0);
    let print = matches.get_one("print-trace").copied().map(Task::PrintTrace);
    let task = print.unwrap_or(match (check, matches.get_one::<PathBuf>("replay").cloned()) {
        (true, Some(file)) => Task::CheckReplay { file },
        (true, None) => Task::Check,
        (false, replay) => Task::Serve { replay: replay.map(|file| (file, speed)) },
    });
    let port = matches.get_one("port").copied().unwrap_or(DEFAULT_PORT);
    let ports = if check { Ports::Any } else { Ports::From(port) };
    Ok(Options { task, nodes: nodes.into(), ports, placement })
}

#[cfg(not(feature = "tcp"))]
const NEEDS_TCP: &str = "TCP requires the feature tcp: cargo run --features tcp --example chat -- …";

#[cfg(not(feature = "tcp"))]
fn one_node(_matches: &ArgMatches) -> Result<Options, &'static str> {
    Err(NEEDS_TCP)
}

#[cfg(feature = "tcp")]
fn one_node(matches: &ArgMatches) -> Result<Options, &'static str> {
    reject(&[
        (
            ["check", "nodes", "replay", "processes", "kill"].into_iter().any(|name| given(matches, name)),
            "--id and --listen conflict with --check, --nodes, --replay, --processes and --kill",
        ),
        (
            matches.get_one::<String>("transport").is_some_and(|transport| transport != "tcp"),
            "--id and --listen require --transport tcp",
        ),
    ])?;
    let options = NodeOptions {
        id: matches.get_one("id").cloned().ok_or("--listen requires --id")?,
        listen: matches.get_one("listen").cloned().ok_or("--id requires --listen")?,
        advertise: matches.get_one("advertise").cloned(),
        seeds: matches.get_many("seed").unwrap_or_default().cloned().collect(),
        credentials: Credentials {
            secret_file: matches.get_one("secret-file").cloned(),
            tls_dir: matches.get_one("tls-dir").cloned(),
        },
        managed: matches.get_flag("managed"),
    };
    let ports = match matches.get_one("port").copied() {
        Some(port) if options.managed => Ports::Exact(port),
        port => Ports::From(port.unwrap_or(DEFAULT_PORT)),
    };
    Ok(Options { task: Task::Node(options), nodes: 1, ports, placement: Placement::Tcp })
}

fn positive(text: &str) -> Result<f64, &'static str> {
    text.parse()
        .ok()
        .filter(|speed: &f64| *speed > 0.0 && speed.is_finite())
        .ok_or("expected a number above 0")
}
