//! The memory of the batches that the HTTP API is sending.

use std::time::Duration;

use allocation_counter::measure;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::future::join_all;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use muster_router::Muster;
use muster_router::http_api::{Access, HttpApi};
use muster_router::transport::memory::Network;
use tokio::time::{sleep, timeout};

const BATCHES: usize = 30;
const BATCH_BYTES: usize = if cfg!(debug_assertions) { 128 << 10 } else { 4 << 20 };
const LATENCY: Duration = Duration::from_millis(20);

/// Posts concurrent batches that repeat `message`, and returns the peak memory during their first round trip.
fn peak_bytes(message: &str) -> usize {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let network = Network::new();
    network.delay("a", "b", LATENCY..2 * LATENCY);
    let start = |name| runtime.block_on(Muster::builder("s").transport(network.node(name)).start()).unwrap();
    let [a, b] = ["a", "b"].map(start);
    let _member = runtime.block_on(b.subscribe("g")).unwrap();
    runtime.block_on(async { sleep(Duration::from_secs(5)).await });
    let router: Router = HttpApi::new(&a, Access::unauthenticated()).router();
    let api = TowerToHyperService::new(router);
    let messages = vec![message; (BATCH_BYTES - 1) / (message.len() + 1)];
    let body = Bytes::from(format!("[{}]", messages.join(",")));
    let post = |_| api.call(Request::post("/batch").body(Body::from(body.clone())).unwrap());
    let allocated = measure(|| {
        let answers = runtime.block_on(async { timeout(LATENCY, join_all((0..BATCHES).map(post))).await });
        assert!(answers.is_err(), "all batches were refused");
    });
    allocated.bytes_max as usize
}

#[test]
fn batches_of_any_shape_take_about_the_memory_of_their_bodies() {
    let headers: Vec<String> = (0..20).map(|number| format!(r#""{number}":"""#)).collect();
    for message in [
        r#"{"group":"g","payload":"x","headers":{"a":"b"}}"#,
        r#"["g",""]"#,
        r#"{"groups":["g","h"],"json":1}"#,
        &format!(r#"{{"group":"g","payload":"","headers":{{{}}}}}"#, headers.join(",")),
    ] {
        let bodies = BATCHES * BATCH_BYTES;
        let peak = peak_bytes(message);
        println!("{peak} bytes for bodies of {bodies}: {message}");
        assert!(peak < bodies + bodies / 4, "{peak} bytes for bodies of {bodies}: {message}");
    }
}
