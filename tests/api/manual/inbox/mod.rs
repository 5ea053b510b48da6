//! Compiles and runs the server of the inbox guide. The other files in this folder are its code blocks.

use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use muster_router::Muster;
use muster_router::transport::memory::Network;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::support::{WATCHDOG, eventually};

#[allow(dead_code, reason = "`main` is only compiled")]
mod one_node {
    include!("server.rs");
    include!("one_node.rs");
    include!("receive.rs");
    include!("send.rs");

    pub(super) fn spawn(listener: TcpListener, muster: Muster) {
        tokio::spawn(serve(listener, muster));
    }
}

#[test]
fn the_guide_shows_this_code() {
    let guide = include_str!("../../../../src/guide/inbox.md").replace("\r\n", "\n");
    let blocks = guide.split("```rust,ignore\n").skip(1);
    let shown: Vec<&str> = blocks.map(|rest| rest.split_once("```").unwrap().0).collect();
    let compiled = [
        include_str!("server.rs"),
        include_str!("one_node.rs"),
        include_str!("receive.rs"),
        include_str!("send.rs"),
    ];
    assert_eq!(shown, compiled.map(|code| code.replace("\r\n", "\n")));
}

struct Client(WebSocketStream<TcpStream>);

impl Client {
    /// Starts the guide's server on `muster`, and joins its lobby.
    async fn of(muster: &Muster) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        one_node::spawn(listener, muster.clone());
        let stream = TcpStream::connect(address).await.unwrap();
        stream.set_nodelay(true).unwrap();
        let (socket, _) = client_async(format!("ws://{address}/rooms/lobby"), stream).await.unwrap();
        let mut client = Self(socket);
        assert_eq!(client.next().await.unwrap(), "joined");
        client
    }

    async fn say(&mut self, text: &str) {
        self.0.send(Message::text(text)).await.unwrap();
    }

    /// Returns the next text, or `None` if the connection has ended.
    async fn next(&mut self) -> Option<String> {
        let message = timeout(WATCHDOG, self.0.next()).await.unwrap()?.ok()?;
        Some(message.to_text().unwrap().to_owned())
    }
}

#[tokio::test]
async fn a_text_reaches_the_other_clients_and_a_graceful_stop_causes_no_gap() {
    let network = Network::new();
    let mut nodes = Vec::new();
    for name in ["a", "b", "c"] {
        let builder = Muster::builder("chat").transport(network.node(name)).min_nodes(3);
        nodes.push(builder.start().await.unwrap());
    }
    for node in &nodes {
        node.until_ready(WATCHDOG).await.unwrap();
    }
    let mut ada = Client::of(&nodes[0]).await;
    let mut bob = Client::of(&nodes[1]).await;
    let mut eve = Client::of(&nodes[2]).await;

    ada.say("hello").await;
    assert_eq!(bob.next().await.unwrap(), "text hello");
    assert_eq!(eve.next().await.unwrap(), "text hello");

    nodes[2].graceful_shutdown(WATCHDOG).await.unwrap();
    assert_eq!(eve.next().await, None);
    bob.say("still here").await;
    // Ada has received neither her own text nor a gap.
    assert_eq!(ada.next().await.unwrap(), "text still here");
}

#[tokio::test]
#[cfg_attr(debug_assertions, ignore = "takes 5 s of real time")]
async fn the_reloads_after_a_crash_are_spread() {
    let network = Network::new();
    let [a, _b, _c] = crate::support::cluster(&network, ["a", "b", "c"]).await;
    let mut clients = join_all((0..30).map(|_| Client::of(&a))).await;
    network.crash("c");
    let told = clients.iter_mut().map(|client| async {
        assert_eq!(client.next().await.unwrap(), "reload");
        Instant::now()
    });
    let mut times = join_all(told).await;
    times.sort();
    assert!((times[29] - times[0]).as_millis() > 1000, "{times:?}");
}

#[tokio::test]
async fn a_client_that_answers_no_ping_leaves_within_a_minute() {
    let [node] = crate::support::cluster(&Network::new(), ["a"]).await;
    let mut vanished = Client::of(&node).await;
    tokio::time::pause();
    eventually("the client has left", || node.local_member_count("lobby") == 0).await;
    tokio::time::resume();
    assert!(vanished.0.next().await.unwrap().unwrap().is_ping());
}

// Catches: Nagle's algorithm, which holds the second frame back for 40 ms in every turn.
#[tokio::test]
async fn two_frames_in_a_row_arrive_without_a_delay() {
    let [node] = crate::support::cluster(&Network::new(), ["a"]).await;
    let mut clients = [Client::of(&node).await, Client::of(&node).await];
    let mut times = Vec::new();
    for _ in 0..60 {
        let start = Instant::now();
        for text in ["one", "two"] {
            clients[0].say(text).await;
            assert_eq!(clients[1].next().await.unwrap(), format!("text {text}"));
        }
        times.push(start.elapsed());
        clients.reverse();
    }
    times.sort();
    println!("median turn: {:?}", times[30]);
    // Linux acknowledges a new connection's first segments at once, so some turns are always fast.
    if crate::support::timing_checks() {
        assert!(times[20].as_millis() < 30, "{times:?}");
    }
}
