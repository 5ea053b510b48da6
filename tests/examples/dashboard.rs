//! The status page, in a browser and over plain HTTP. `MUSTER_SHOTS=DIR` writes screenshots.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use muster_router::cache::{Cache, CacheConfig};
use muster_router::transport::memory::Network;
use muster_router::{Access, Muster, record};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::browser::Browser;

const WATCHDOG: Duration = Duration::from_secs(60);
const TOKEN: &str = "token=a%2Bb";
const MARKUP: &str = "<img src=x onerror=alert(1)>";

async fn start(network: &Network, name: &str) -> (Muster, Cache) {
    let muster =
        Muster::builder("<b>rooms</b>").zone(MARKUP).transport(network.node(name)).start().await.unwrap();
    muster.until_ready(WATCHDOG).await.unwrap();
    let cache = muster.cache(CacheConfig::new("sessions")).await.unwrap();
    (muster, cache)
}

/// Admits a request only if its query has the token.
async fn authenticate(request: Request) -> Result<Request, StatusCode> {
    let has_token = request.uri().query().is_some_and(|query| query.split('&').any(|pair| pair == TOKEN));
    if has_token { Ok(request) } else { Err(StatusCode::UNAUTHORIZED) }
}

async fn serve(muster: &Muster) -> SocketAddr {
    let page = muster_router::dashboard::router(muster, Access::unauthenticated());
    listen(page.layer(axum::middleware::map_request(authenticate))).await
}

async fn listen(page: axum::Router) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let app = axum::Router::new().nest("/admin/muster", page);
    tokio::spawn(async move { axum::serve(listener, app).await });
    address
}

/// Returns the status code and the body.
async fn request(address: SocketAddr, method: &str, query: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream
        .write_all(format!("{method} /admin/muster?{TOKEN}&{query} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

/// Returns a JavaScript condition that holds if the page shows this label for the node.
fn shows(node: &str, label: &str) -> String {
    let row = format!(
        "[...document.querySelectorAll('.node')].find((row) => row.dataset.node === {})",
        json!(node)
    );
    format!("{row}.querySelector('.pill').textContent === '{label}'")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_follows_the_death_and_return_of_a_node() {
    let Some(mut browser) = Browser::start("dashboard").await else { return };
    let network = Network::new();
    let (a, cache) = start(&network, "chat-0").await;
    let (b, _cache) = start(&network, MARKUP).await;
    let _c = start(&network, "chat-2").await;
    let _member = b.join_fn(MARKUP, |_| ()).await.unwrap();
    let sender = a.clone();
    let load = tokio::spawn(async move {
        for key in 0.. {
            // Either may fail while a node is down.
            let _sent = sender.try_broadcast(MARKUP, "hello");
            let _stored =
                tokio::time::timeout(Duration::from_millis(20), cache.put(record![key % 500, "x"])).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    let page = browser.open(&format!("http://{}/admin/muster?{TOKEN}", serve(&a).await)).await;
    browser.until(&page, "document.querySelector('#verdict').textContent === '3 of 3 nodes serving'").await;
    browser.until(&page, "parseFloat(document.querySelector('#charts strong').textContent) > 0").await;

    network.crash("chat-2");
    browser.until(&page, &shows("chat-2", "Down")).await;
    browser.until(&page, "document.querySelector('#events').textContent.includes('chat-2 was lost')").await;
    browser.until(&page, &shows(MARKUP, "Serving")).await;
    browser.write(&page, "#group", MARKUP).await;
    browser.key(&page, "Enter").await;
    let explanation = "document.querySelector('#explanation').textContent";
    browser.until(&page, &format!("{explanation}.startsWith({})", json!(format!("{MARKUP}: router")))).await;
    if let Ok(folder) = std::env::var("MUSTER_SHOTS") {
        browser.shots(&page, [390, 1600], Path::new(&folder), "dashboard").await;
    }

    let _c = start(&network, "chat-2").await;
    browser.until(&page, &shows("chat-2", "Serving")).await;
    browser
        .until(&page, "document.querySelector('.cells') && !document.querySelector('.cells :not(.complete)')")
        .await;
    let zone = json!(format!(" in {MARKUP}"));
    browser
        .until(&page, &format!("document.querySelector('.node .name').textContent.endsWith({zone})"))
        .await;
    browser
        .until(&page, "document.querySelector('.cache').textContent.includes('256 in one zone only')")
        .await;
    assert_eq!(browser.eval(&page, "document.querySelectorAll('img, b').length").await, 0);
    assert_eq!(browser.eval(&page, "document.querySelector('h1').textContent").await, "<b>rooms</b>");

    load.abort();
    a.shutdown().await;
    browser.until(&page, "!document.querySelector('#offline').hidden").await;
}

// Catches: a refresh that grows with the groups, or that asks the peers once per viewer
#[tokio::test]
async fn a_refresh_is_bounded_and_shared() {
    let network = Network::new();
    let ((a, _cache), (b, _other)) = (start(&network, "a").await, start(&network, "b").await);
    let (address, mut inboxes) = (serve(&a).await, Vec::new());
    for number in 0..2000 {
        inboxes.push(b.subscribe(format!("room:{number}")).await.unwrap());
    }
    let viewers = (0..20).map(|_| request(address, "GET", "muster-status"));
    let bodies: Vec<String> =
        futures_util::future::join_all(viewers).await.into_iter().map(|r| r.1).collect();
    let distinct: std::collections::BTreeSet<&String> = bodies.iter().collect();
    assert!(distinct.len() < bodies.len() / 2, "{} snapshots", distinct.len());
    assert!(bodies[0].len() < 16 << 10 && !bodies[0].contains("room:"), "{}", bodies[0]);
    let snapshot: Value = serde_json::from_str(&bodies[0]).unwrap();
    assert_eq!(snapshot["nodes"][1]["numbers"][0], json!(["groups", 2000]));

    let (_, html) = request(address, "GET", "x=&quot;").await;
    for asset in ["style", "script"] {
        assert!(html.contains(&format!("\"?{TOKEN}&amp;x=&amp;quot;&amp;muster-{asset}\"")), "{html}");
    }
    assert_eq!(request(address, "POST", "muster-status").await.0, 405);
    assert_eq!(request(address, "GET", &format!("muster-group={}", "x".repeat(2000))).await.0, 400);
    a.shutdown().await;
    assert_eq!(request(address, "GET", "muster-status").await, (503, "the scope has stopped".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_opens_the_page_to_a_program_and_to_a_browser() {
    const PASSWORD: &str = "the-token-of-this-test";
    let (node, _cache) = start(&Network::new(), "chat-0").await;
    let address = listen(muster_router::dashboard::router(&node, Access::tokens([PASSWORD]).unwrap())).await;
    let respond = async |query: &str, authorization: &str| {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let head = format!("GET /admin/muster?{query} HTTP/1.0\r\nAuthorization: {authorization}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    };
    for query in ["", "muster-status", "muster-group=lobby"] {
        // The last is `ada:wrong`.
        for authorization in ["", "Bearer the-token-of-another-test", "Basic *", "Basic YWRhOndyb25n"] {
            let response = respond(query, authorization).await;
            assert!(response.contains(" 401 ") && response.contains("www-authenticate: Basic"), "{response}");
        }
        assert!(respond(query, &format!("Bearer {PASSWORD}")).await.contains("200 OK"), "{query}");
    }

    let Some(mut browser) = Browser::start("dashboard-token").await else { return };
    let page = browser.open(&format!("http://ada:{PASSWORD}@{address}/admin/muster")).await;
    browser.until(&page, "document.querySelector('[data-node=chat-0]') !== null").await;
}
