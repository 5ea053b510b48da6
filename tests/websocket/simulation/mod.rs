//! A seeded simulation of a chat on three nodes, whose users have fast, slow, stalling and vanishing sockets.
//!
//! Node `a` broadcasts numbered news and prices. The users join them, follow and publish to a history, and track and
//! watch presence. Each reconnects to a random node, resumes, and repeats its unconfirmed message. Some are kicked. Every
//! other seed also stops or crashes a node. [`oracle`] checks each event, and the state after the faults have ended.
//!
//! `SIM_SEED` is the first seed, and `SIM_RUNS` the number of seeds.

mod oracle;
mod user;

use std::sync::Arc;

use muster_router::history::{History, Start};
use muster_router::websocket::{Action, Client, HandlerError, Incoming, Request, SocketOptions, Sockets};
use muster_router::{BroadcastOptions, Muster};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use self::oracle::{Coverage, Truth};
use self::user::{Speed, User};
use crate::peer::*;
use crate::support::{metric, random_below};

const SYMBOLS: u64 = 8;
const TRAFFIC_SECS: u64 = 60;

/// One node's server.
#[derive(Clone)]
struct Server {
    muster: Muster,
    sockets: Sockets,
    history: History,
}

/// The state that the users and the faults share.
struct World {
    /// The servers to which a load balancer sends clients.
    servers: Mutex<Vec<Server>>,
    truth: Mutex<Truth>,
    /// From then on, the users read quickly and send nothing new.
    calm_at: Instant,
}

async fn handle(server: Server, user: String, mut client: Client) -> Result<(), HandlerError> {
    client.join(&user).await?;
    while let Some(incoming) = client.recv_json::<Request<String>>().await {
        let Incoming::Message(Request { key, position, action, .. }) = incoming else { continue };
        match action {
            Action::Join => {
                client.join("news").await?;
                client.join_latest("prices", Some("symbol")).await?;
                client
                    .follow(&server.history, "chat", position.map_or(Start::Last(10_000), Start::After))
                    .await?;
                client.track("chat", &user, "").await?;
                client.watch("chat").await?;
            }
            Action::Send(text) => client.publish_once(&server.history, "chat", &user, &key, text).await?,
            Action::Leave => {}
        }
        client.reply(&key, Ok(())).await;
    }
    Ok(())
}

async fn broadcast(node: Muster, world: Arc<World>, mut random: impl FnMut(u64) -> u64) {
    for number in 0.. {
        if Instant::now() >= world.calm_at {
            return;
        }
        world.truth.lock().news_begun = number + 1;
        node.broadcast("news", numbered(number, random(600) as usize)).await.unwrap();
        let symbol = random(SYMBOLS);
        let options = BroadcastOptions::default().header("symbol", symbol.to_string());
        let begun = Instant::now();
        node.broadcast_with("prices", numbered(number, random(100) as usize), options).await.unwrap();
        world.truth.lock().prices.insert(symbol, (number, begun));
        // Bursts alternate with quiet times.
        sleep(millis(if number / 100 % 2 == 0 { 0 } else { random(200) })).await;
    }
}

async fn run(seed: u64) -> Coverage {
    let mut random = random_below(seed);
    let (network, nodes) = three_nodes(seed).await;
    let options =
        SocketOptions::default().max_queued_bytes(2048 << random(4)).write_interval(millis(random(3) * 10));
    let mut servers = Vec::new();
    for muster in &nodes {
        let sockets = Sockets::new(muster, options.clone()).unwrap();
        servers.push(Server {
            muster: muster.clone(),
            sockets,
            history: muster.history("rooms").await.unwrap(),
        });
    }
    servers[0].history.until_ready(secs(60)).await.unwrap();
    let start = Instant::now();
    let has_crash = seed % 4 == 1;
    let truth = Mutex::new(Truth { has_crash, ..Truth::default() });
    let world =
        Arc::new(World { servers: Mutex::new(servers.clone()), truth, calm_at: start + secs(TRAFFIC_SECS) });
    let speeds = [Speed::Fast, Speed::Slow, Speed::Stalling, Speed::Vanishing].repeat(2);
    let mut users = Vec::new();
    for (index, speed) in speeds.into_iter().enumerate() {
        let user = User::new(format!("user{index}"), speed, world.clone(), random(u64::MAX));
        users.push(tokio::spawn(user.run()));
    }
    tokio::spawn(broadcast(nodes[0].clone(), world.clone(), random_below(random(u64::MAX))));

    sleep(millis(5000 + random(20_000))).await;
    let kicked = format!("user{}", random(8));
    nodes[0].remove_members(&kicked, "news").await.unwrap();
    sleep(millis(random(20_000))).await;
    if seed % 2 == 1 {
        let lost = world.servers.lock().pop().unwrap();
        servers.pop();
        if has_crash {
            network.crash("c");
            // The clients' connections end with the process.
            lost.muster.shutdown().await;
        } else {
            lost.sockets.stop(secs(10)).await.unwrap();
            lost.muster.graceful_shutdown(secs(20)).await.unwrap();
        }
    }

    // A socket that vanishes in the last moment has a minute to leave presence.
    sleep_until(world.calm_at + secs(60)).await;
    let log = servers[0].history.read("chat", Start::Last(10_000), 10_000).await.unwrap();
    let log =
        Vec::from_iter(log.messages.iter().map(|message| String::from_utf8_lossy(message.payload()).into()));
    let mut coverage = Coverage::default();
    let mut ended = Vec::new();
    for user in users {
        ended.push(user.await.unwrap());
    }
    let names = Vec::from_iter((0..ended.len()).map(|index| format!("user{index}")));
    for (oracle, _peer) in &ended {
        oracle.check_end(&world.truth.lock(), &log, &names);
        coverage.add(oracle.coverage);
    }
    drop(ended);
    sleep(secs(10)).await;
    for server in &servers {
        for name in [
            "muster_websocket_clients",
            "muster_websocket_queued_bytes",
            "muster_members",
            "muster_panics_total",
        ] {
            assert_eq!(metric(&server.muster, name), 0, "{name}");
        }
    }
    coverage
}

#[test]
#[cfg_attr(debug_assertions, ignore = "slow without optimisation")]
fn every_user_receives_everything_or_is_told() {
    let variable = |name| std::env::var(name).ok().map(|value: String| value.parse::<u64>().unwrap());
    let first = variable("SIM_SEED").unwrap_or(0);
    let mut coverage = Coverage::default();
    for seed in first..first + variable("SIM_RUNS").unwrap_or(4) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        let result =
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| runtime.unwrap().block_on(run(seed))));
        let replay =
            format!("replay: SIM_SEED={seed} SIM_RUNS=1 cargo test --release --test websocket simulation::");
        coverage.add(result.expect(&replay));
    }
    println!("{coverage:?}");
    if variable("SIM_RUNS").is_none() {
        coverage.assert_complete();
    }
}
