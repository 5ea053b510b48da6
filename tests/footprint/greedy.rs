//! Greedy clients and HTTP callers of each kind beside a chat, on two nodes with default options.
//!
//! `GREEDY_PERCENT` scales the inputs. Below 100, `max_memory` shrinks with them. Each further 100 adds a greedy client.

use std::time::Duration;

use allocation_counter::measure;
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use muster_router::Muster;
use muster_router::history::{History, HistoryConfig, Start};
use muster_router::http_api::{Access, HttpApi};
use muster_router::transport::memory::Network;
use muster_router::websocket::{Client, ClientError, Incoming, SocketOptions, Sockets};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const MIB: usize = 1 << 20;
const SECOND: Duration = Duration::from_secs(1);
const LARGE: usize = 65_000;
const CHAT_ROOMS: usize = 20;
/// The chat's messages before the greedy client connects.
const EARLY_MESSAGES: usize = 800;
/// The chat sends two messages a second, and repeats each one this many messages later, within the keys' window.
const REPEAT_AFTER: usize = 200;

/// The budgets of one node, as the security guide lists them.
const BUFFERS: usize = 64 * MIB;
const FETCHES: usize = 64 * MIB;
const PUBLISHES: usize = 64 * MIB;
const PAGES: usize = 64 * MIB;
const QUEUE: usize = 4 * MIB;
/// What one client can follow, or track and watch, in 1,024 groups.
const ROOMS: usize = 16 * MIB;
/// One client's input and pending write, three large messages in all, and five in the test's own strings and streams.
const CONNECTION: usize = 8 * LARGE;
const CHAT: usize = 4 * MIB;

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// Follows 1,000 rooms, and sends 17 large messages to each.
    Follower,
    /// Follows 1,000 rooms that have large messages, reads a few of those, and then stalls.
    Resumer,
    /// 64 callers read a page of 120 large messages at once.
    HttpReader,
    /// Sends a large message to each of 5,000 users.
    Sender,
    HttpSender,
    /// Sends two messages to each of 150,000 users, so that their groups are smaller than the chat's.
    SmallGroupsSender,
    /// Sends 70,000 tiny messages with long keys and room names.
    KeyFlooder,
    HttpKeyFlooder,
    /// Has the largest presence entry in 1,000 rooms, and watches them.
    Tracker,
    /// Joins a room, broadcasts 1,000 large messages to it, and reads nothing.
    Broadcaster,
}

struct Server {
    node: Muster,
    history: History,
    sockets: Sockets,
    api: TowerToHyperService<Router>,
    percent: usize,
    _peer: (Muster, History),
}

impl Server {
    async fn start(percent: usize) -> Self {
        let network = Network::with_seed(1);
        network.delay("a", "b", SECOND / 2000..SECOND / 1000);
        let config = HistoryConfig::new("h").max_memory((256 * MIB * percent.min(100) / 100) as u64);
        let node = Muster::builder("s").transport(network.node("a")).start().await.unwrap();
        let peer = Muster::builder("s").transport(network.node("b")).start().await.unwrap();
        let history = node.history(config.clone()).await.unwrap();
        let replica = peer.history(config).await.unwrap();
        sleep(10 * SECOND).await;
        let sockets = Sockets::new(&node, SocketOptions::default()).unwrap();
        let api = HttpApi::new(&node, Access::unauthenticated()).history(history.clone()).router();
        Self { node, history, sockets, api: TowerToHyperService::new(api), percent, _peer: (peer, replica) }
    }

    fn greedy_clients(&self) -> usize {
        self.percent.div_ceil(100)
    }

    /// Returns one client's part of an input that has the size `full` at 100 percent.
    fn scaled(&self, full: usize) -> usize {
        (full * self.percent.min(100)).div_ceil(100)
    }

    fn connect(&self, user: String) -> (Sending, ReadHalf<DuplexStream>) {
        let (near, far) = tokio::io::duplex(64 << 10);
        let (finish, finished) = oneshot::channel();
        let history = self.history.clone();
        tokio::spawn(self.sockets.serve(far, async move |mut client| {
            while let Some(Incoming::Message(frame)) = client.recv().await
                && !frame.as_bytes().is_empty()
            {
                let result = handle(&client, &history, &user, frame.as_bytes()).await;
                assert!(result.as_ref().err().is_none_or(ClientError::is_retryable), "{result:?}");
                assert!(result.is_ok() || user != "chat", "{result:?}");
            }
            let _unawaited = finish.send(());
            client.closed().await;
            Ok(())
        }));
        let (reading, stream) = tokio::io::split(near);
        (Sending { stream, finished }, reading)
    }

    /// Makes a call, and reads the answer after `pause`. Returns its status.
    async fn call(&self, request: Request<Body>, pause: Duration) -> u16 {
        let response = self.api.call(request).await.unwrap();
        sleep(pause).await;
        response.status().as_u16()
    }
}

/// Handles the request `VERB ROOM KEY PAYLOAD`.
async fn handle(client: &Client, history: &History, user: &str, request: &[u8]) -> Result<(), ClientError> {
    let fields = Vec::from_iter(request.splitn(4, |byte| *byte == b' '));
    let [verb, room, key, payload] = fields[..] else { panic!("malformed request") };
    let key = str::from_utf8(key).unwrap();
    match verb {
        b"follow" => client.follow(history, room, Start::Last(50)).await,
        b"say" => client.publish_once(history, room, user, key, payload.to_vec()).await,
        b"track" => client.track(room, user, payload).await,
        b"watch" => client.watch(room).await,
        b"join" => client.join(room).await,
        b"shout" => client.broadcast_with(room, payload.to_vec(), Default::default()).await.map(drop),
        _ => panic!("unknown verb"),
    }
}

struct Sending {
    stream: WriteHalf<DuplexStream>,
    finished: oneshot::Receiver<()>,
}

impl Sending {
    async fn send(&mut self, verb: &str, room: &str, key: &str, payload: &str) {
        self.send_frame(&[verb, room, key, payload].join(" ")).await;
    }

    /// Writes a binary frame, whose mask changes nothing.
    async fn send_frame(&mut self, payload: &str) {
        let header = match u16::try_from(payload.len()).unwrap() {
            len @ ..126 => vec![0x82, 0x80 | len as u8],
            len => [[0x82, 0xfe], len.to_be_bytes()].concat(),
        };
        self.stream.write_all(&[&header[..], &[0; 4], payload.as_bytes()].concat()).await.unwrap();
    }

    /// Waits until the handler has finished with all requests.
    async fn finish(&mut self) {
        self.send_frame("").await;
        (&mut self.finished).await.unwrap();
    }
}

/// Returns the numbers of the chat's messages in the order of their arrival. Fails for a reset or a gap.
async fn read_chat(mut stream: ReadHalf<DuplexStream>) -> Vec<usize> {
    let mut numbers = Vec::new();
    while let Ok(first_byte) = timeout(5 * SECOND, stream.read_u8()).await {
        let len = match stream.read_u8().await.unwrap() {
            126 => stream.read_u16().await.unwrap(),
            len => len.into(),
        };
        let mut payload = vec![0; len.into()];
        stream.read_exact(&mut payload).await.unwrap();
        if first_byte.unwrap() == 0x89 {
            continue;
        }
        let event: Value = serde_json::from_slice(&payload).unwrap();
        if event["type"] != "heartbeat" && event["type"] != "following" {
            numbers.push(event["text"].as_str().unwrap_or_else(|| panic!("{event}")).parse().unwrap());
        }
    }
    numbers
}

fn chat_room(number: usize) -> String {
    format!("chat:{}", number % CHAT_ROOMS)
}

async fn say(chat: &mut Sending, number: usize) {
    chat.send("say", &chat_room(number), &number.to_string(), &number.to_string()).await;
}

impl Kind {
    /// Returns the sum of the budgets that this kind touches.
    fn budget(self, server: &Server) -> usize {
        // Both nodes store every message.
        let stored = 2 * server.history.config().max_memory as usize;
        let queues = server.greedy_clients() * QUEUE;
        let rooms = server.greedy_clients() * server.scaled(ROOMS);
        match self {
            Self::Follower => stored + BUFFERS + rooms + queues,
            Self::Resumer => BUFFERS + FETCHES + rooms,
            Self::HttpReader => PAGES + FETCHES,
            Self::Sender
            | Self::HttpSender
            | Self::SmallGroupsSender
            | Self::KeyFlooder
            | Self::HttpKeyFlooder => stored + PUBLISHES,
            Self::Tracker => rooms,
            Self::Broadcaster => queues,
        }
    }

    /// Publishes the messages that this kind reads, or that it must not push out.
    async fn prepare(self, server: &Server) {
        let (rooms, messages) = match self {
            Self::Resumer => (server.scaled(1000), 3),
            Self::HttpReader => (1, 120),
            Self::SmallGroupsSender => {
                server.history.publish("inbox", vec![0; 2000]).await.unwrap();
                return;
            }
            _ => return,
        };
        let large = Bytes::from(vec![b'x'; LARGE]);
        for number in 0..rooms * messages {
            server.history.publish(format!("full:{}", number % rooms), large.clone()).await.unwrap();
        }
    }

    async fn run(self, server: &Server, client: usize) {
        let large = "x".repeat(LARGE);
        let room = |number: usize| format!("room:{client}:{number}");
        let long_room = |number: usize| format!("{:x<1000}", room(number));
        let long_key = |number: usize| format!("{number:x<240}");
        let post = |room: String| Request::post(format!("/history?name=h&group={room}"));
        let (mut greedy, mut reading) = server.connect(format!("greedy{client}"));
        let read_limit = match self {
            Self::Resumer => MIB as u64,
            Self::Broadcaster => 0,
            _ => u64::MAX,
        };
        tokio::spawn(async move {
            if let Self::Resumer = self {
                // By then, all its rooms wait for space in its queue.
                sleep(10 * SECOND).await;
            }
            tokio::io::copy(&mut (&mut reading).take(read_limit), &mut tokio::io::sink()).await
        });
        match self {
            Self::Follower => {
                for room in (0..server.scaled(1000)).map(room) {
                    greedy.send("follow", &room, "", "").await;
                    for key in 0..17 {
                        greedy.send("say", &room, &key.to_string(), &large).await;
                    }
                }
            }
            Self::Resumer => {
                for number in 0..server.scaled(1000) {
                    greedy.send("follow", &format!("full:{number}"), "", "").await;
                }
                sleep(15 * SECOND).await;
            }
            Self::HttpReader => {
                let get = || Request::get("/history?name=h&group=full:0&limit=120").body(Body::empty());
                let statuses = join_all((0..64).map(|_| server.call(get().unwrap(), 2 * SECOND))).await;
                assert!(statuses.iter().all(|status| [200, 503].contains(status)), "{statuses:?}");
                assert!(client > 0 || statuses.contains(&200));
            }
            Self::Sender => {
                for room in (0..server.scaled(5000)).map(room) {
                    greedy.send("say", &room, "key", &large).await;
                }
            }
            Self::HttpSender => {
                let requests = (0..server.scaled(5000)).map(|it| post(room(it)).body(large.clone().into()));
                let calls =
                    stream::iter(requests).map(|request| server.call(request.unwrap(), Duration::ZERO));
                assert!(calls.buffered(32).all(async |status| status == 200).await);
            }
            Self::SmallGroupsSender => {
                for room in (0..server.scaled(150_000)).map(room) {
                    for key in ["1", "2"] {
                        greedy.send("say", &room, key, &large[..1500]).await;
                    }
                }
                assert_eq!(server.history.read("inbox", Start::Last(1), 1).await.unwrap().messages.len(), 1);
            }
            Self::KeyFlooder => {
                for number in 0..server.scaled(70_000) {
                    greedy.send("say", &long_room(number), &long_key(number), "x").await;
                }
            }
            Self::HttpKeyFlooder => {
                let request =
                    |it| post(long_room(it)).header("idempotency-key", long_key(it)).body("x".into());
                let requests = (0..server.scaled(70_000)).map(request);
                let calls =
                    stream::iter(requests).map(|request| server.call(request.unwrap(), Duration::ZERO));
                assert!(calls.buffered(32).all(async |status| status == 200 || status == 503).await);
            }
            Self::Tracker => {
                for room in (0..server.scaled(1000)).map(room) {
                    greedy.send("track", &room, "", &large[..8 << 10]).await;
                    greedy.send("watch", &room, "", "").await;
                }
            }
            Self::Broadcaster => {
                greedy.send("join", &room(0), "", "").await;
                // The node closes a client that has read nothing for 45 s.
                let flood = async {
                    for _ in 0..server.scaled(1000) {
                        greedy.send("shout", &room(0), "", &large).await;
                    }
                };
                if timeout(30 * SECOND, flood).await.is_err() {
                    return;
                }
            }
        }
        if !matches!(self, Self::HttpReader | Self::HttpSender | Self::HttpKeyFlooder) {
            greedy.finish().await;
        }
        sleep(2 * SECOND).await;
    }
}

fn run_beside_a_chat(kind: Kind) {
    let default = if cfg!(debug_assertions) { 10 } else { 100 };
    let percent = std::env::var("GREEDY_PERCENT").map_or(default, |percent| percent.parse().unwrap());
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let server = runtime.block_on(Server::start(percent));
    runtime.block_on(kind.prepare(&server));
    let (mut chat, received) = runtime.block_on(async {
        let (mut chat, reading) = server.connect("chat".into());
        let received = tokio::spawn(read_chat(reading));
        for number in 0..CHAT_ROOMS {
            chat.send("follow", &chat_room(number), "", "").await;
        }
        for number in 0..EARLY_MESSAGES {
            say(&mut chat, number).await;
        }
        sleep(3 * SECOND).await;
        (chat, received)
    });

    let mut sent = EARLY_MESSAGES;
    let heap = measure(|| {
        runtime.block_on(async {
            let mut greedy = join_all((0..server.greedy_clients()).map(|client| kind.run(&server, client)));
            while timeout(SECOND / 2, &mut greedy).await.is_err() {
                say(&mut chat, sent).await;
                say(&mut chat, sent - REPEAT_AFTER).await;
                sent += 1;
            }
        });
    });
    let growth = heap.bytes_max as usize;
    let budget = kind.budget(&server) + server.greedy_clients() * CONNECTION + CHAT;
    println!("{kind:?}: the heap grows by {} MiB, within {} MiB", growth / MIB, budget / MIB);

    runtime.block_on(async {
        for number in sent - REPEAT_AFTER..sent {
            say(&mut chat, number).await;
        }
        chat.finish().await;
        let mut received = received.await.unwrap();
        // A stable sort, because only the messages of one room have an order.
        received.sort_by_key(|number| number % CHAT_ROOMS);
        let all = (0..CHAT_ROOMS).flat_map(|room| (room..sent).step_by(CHAT_ROOMS));
        assert!(received.iter().copied().eq(all), "{kind:?}: received {} of {sent}", received.len());
        let mut stored = 0;
        for room in (0..CHAT_ROOMS).map(chat_room) {
            stored += server.history.read(room, Start::Last(sent), sent).await.unwrap().messages.len();
        }
        assert_eq!(stored, sent, "{kind:?}: the chat's stored messages");
        assert!(server.node.health().serving.ok);
    });
    assert!(growth <= budget, "{kind:?}");
}

macro_rules! kinds {
    ($($name:ident: $kind:ident,)*) => {
        $(
            #[test]
            fn $name() {
                run_beside_a_chat(Kind::$kind);
            }
        )*
    };
}

kinds! {
    a_follower_of_many_busy_rooms: Follower,
    a_client_that_resumes_and_stalls: Resumer,
    callers_that_read_large_pages: HttpReader,
    a_client_that_writes_to_many_users: Sender,
    a_caller_that_writes_to_many_users: HttpSender,
    a_client_that_writes_twice_to_many_users: SmallGroupsSender,
    a_client_with_long_keys: KeyFlooder,
    a_caller_with_long_keys: HttpKeyFlooder,
    a_client_with_large_presence_entries: Tracker,
    a_member_that_broadcasts_and_reads_nothing: Broadcaster,
}
