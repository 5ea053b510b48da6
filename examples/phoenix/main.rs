//! A server for the clients of Phoenix Channels and of Supabase Realtime's broadcast, presence and replay.
//!
//! ```sh
//! cargo run --features tcp --example phoenix
//! NODE=b HTTP=127.0.0.1:4001 MESH=127.0.0.1:7002 SEEDS=127.0.0.1:7001 cargo run --features tcp --example phoenix
//! ```
//!
//! Phoenix clients connect to `ws://127.0.0.1:4000/socket`, and Supabase clients to `/realtime/v1`.
//!
//! **It has no Postgres features and checks no tokens**: every client may use every topic, private ones included. So it
//! listens on loopback by default. [`node::Node::authorize`] is the place for your checks, and
//! `muster_router::guide::clients` has the settings and the limits.

mod channel;
mod frame;
mod http;
mod node;
mod presence;
#[path = "../support/serving.rs"]
mod serving;
mod socket;

use std::sync::Arc;
use std::time::Duration;

use serving::{Failure, setting};
use tokio::sync::watch;

#[tokio::main]
async fn main() -> Result<(), Failure> {
    let millis = |name, default| setting::<u32>(name, default).map(|it| Duration::from_millis(it.into()));
    let (muster, listener) = serving::start("phoenix", "127.0.0.1:4000").await?;
    let node = Arc::new(node::Node {
        history: muster.history("replay").await?,
        muster,
        origins: setting::<String>("ORIGINS", "")?.split([',', ' ']).map(String::from).collect(),
        leave_delay: millis("LEAVE_DELAY_MS", "2000")?,
        idle_timeout: millis("IDLE_TIMEOUT_MS", "90000")?,
        stopping: watch::Sender::new(false),
    });

    tokio::select! {
        served = axum::serve(listener, http::router(node.clone())) => served?,
        signal = serving::stop_signal() => signal?,
    }

    // Disconnect the clients, which reconnect to other nodes, then hand the stored broadcasts over.
    node.stopping.send_replace(true);
    let _slow_clients = tokio::time::timeout(Duration::from_secs(5), node.stopping.closed()).await;
    node.muster.graceful_shutdown(Duration::from_secs(20)).await?;
    Ok(())
}
