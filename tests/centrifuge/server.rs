//! The server under test, and its application.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use bytes::Bytes;
use futures_util::future::join_all;
use muster_router::centrifuge::*;
use muster_router::history::{History, HistoryConfig, Position};
use muster_router::transport::memory::Network;
use muster_router::websocket::{HandlerError, Refusal, SocketOptions, Sockets};
use muster_router::{Access, Muster};
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;

use crate::peer::{LARGE_BUFFER, secs, three_nodes};
use crate::support::{WATCHDOG, duplex, start};

pub(crate) const API_KEY: &str = "the-key-of-these-tests";

/// Treats a token, or the method of an `rpc`, as a script for [`obey`]. A login's first word is the user, and each
/// `sub=CHANNEL` a server-side subscription. The user `guest` may only subscribe, and `banned` is not admitted.
#[derive(Clone)]
pub(crate) struct App {
    history: History,
    /// The calls of `authorize`.
    asked: Arc<Mutex<Vec<String>>>,
}

/// Waits or fails as the words of `script` say, and returns its `ttl`.
async fn obey(script: &str) -> Result<Option<Duration>, HandlerError> {
    let mut ttl = None;
    for word in script.split(' ') {
        match word.split_once('=').unwrap_or((word, "")) {
            ("ttl", seconds) => ttl = Some(secs(seconds.parse()?)),
            ("sleep", seconds) => tokio::time::sleep(secs(seconds.parse()?)).await,
            ("forged", _) => Err(Refusal::new("forged"))?,
            ("expired", _) => Err(Refusal::new("expired").with_code(EXPIRED_TOKEN))?,
            ("unknown", _) => Err(Refusal::new("unknown").with_code(UNKNOWN_METHOD))?,
            ("own", _) => Err(Refusal::new("own").with_code("1999"))?,
            ("busy", _) => Err(Refusal::new("busy").temporary())?,
            ("broken", _) => Err("a secret of the database")?,
            ("panic", _) => panic!("a deliberate panic"),
            _ => {}
        }
    }
    Ok(ttl)
}

impl Application for App {
    async fn authenticate(&self, login: Login<'_>) -> Result<Identity, HandlerError> {
        let mut words = login.token().split(' ');
        let cookie = login.headers().get("cookie").map(|cookie| cookie.to_str().unwrap());
        let mut identity = Identity::user(cookie.or(words.next()).unwrap());
        if !login.data().is_empty() {
            identity = identity.info(&serde_json::from_slice(login.data())?);
        }
        let identity = words.filter_map(|word| word.strip_prefix("sub=")).fold(identity, Identity::subscribe);
        Ok(identity.expires_in(obey(login.token()).await?))
    }

    async fn admit(&self, caller: &Caller) -> Result<(), HandlerError> {
        if caller.user() == "banned" { Err(Refusal::new("banned").into()) } else { Ok(()) }
    }

    fn channel(&self, name: &str) -> Option<Channel> {
        match name.split(':').next()? {
            "plain" | "secret" | "censored" => Some(Channel::plain()),
            "binary" => Some(Channel::plain().binary()),
            "cursors" => Some(Channel::plain().ignore_gaps()),
            "stored" => Some(Channel::stored(&self.history)),
            "listed" => Some(Channel::stored(&self.history).presence()),
            "room" => Some(Channel::stored(&self.history).presence().join_leave()),
            "panic" => panic!("a deliberate panic"),
            _ => None,
        }
    }

    async fn authorize(&self, caller: &Caller, channel: &str, ask: Ask<'_>) -> Result<Grant, HandlerError> {
        self.asked.lock().push(format!("{ask:?} {channel}"));
        match ask {
            _ if channel == "secret" => Err(Refusal::new("secret").into()),
            Ask::Subscribe { token, data, .. } => {
                let grant = Grant::default().expires_in(obey(token).await?);
                Ok(if data.is_empty() { grant } else { grant.info(&serde_json::from_slice(data)?) })
            }
            _ if caller.user() == "guest" => Err(Refusal::new("guests only listen").into()),
            Ask::Publish { .. } if channel == "censored" => {
                Ok(Grant::default().data(json!("***").to_string()))
            }
            _ => Ok(Grant::default()),
        }
    }

    async fn rpc(&self, _: &Caller, method: &str, data: Bytes) -> Result<Bytes, HandlerError> {
        obey(method).await.map(|_| data)
    }

    /// Obeys the message, and sends it back.
    async fn message(&self, caller: &Caller, data: Bytes) -> Result<(), HandlerError> {
        obey(&serde_json::from_slice::<String>(&data)?).await?;
        Ok(caller.send(data).await?)
    }
}

pub(crate) struct Server {
    pub(crate) node: Muster,
    pub(crate) sockets: Sockets,
    pub(crate) history: History,
    app: App,
    connections: mpsc::Sender<DuplexStream>,
}

impl Server {
    pub(crate) async fn alone() -> Self {
        Self::alone_with("h", SocketOptions::default()).await
    }

    pub(crate) async fn alone_with(history: impl Into<HistoryConfig>, options: SocketOptions) -> Self {
        Self::on(start(&Network::new(), "a").await, history, options).await
    }

    /// Starts one more node in `network`.
    pub(crate) async fn join(network: &Network, name: &str) -> Self {
        Self::on(start(network, name).await, "h", SocketOptions::default()).await
    }

    /// Starts the nodes `a`, `b` and `c`, on links with latency.
    pub(crate) async fn three(history: impl Into<HistoryConfig>) -> (Network, [Self; 3]) {
        let history = history.into();
        let (network, nodes) = three_nodes(1).await;
        let servers = join_all(nodes.map(|node| Self::on(node, history.clone(), SocketOptions::default())));
        (network, servers.await.try_into().ok().unwrap())
    }

    pub(crate) async fn on(node: Muster, history: impl Into<HistoryConfig>, options: SocketOptions) -> Self {
        node.until_ready(WATCHDOG).await.unwrap();
        let history = node.history(history).await.unwrap();
        history.until_ready(WATCHDOG).await.unwrap();
        let sockets = Sockets::new(&node, options).unwrap();
        let app = App { history: history.clone(), asked: Arc::default() };
        let connections = serve(&sockets, app.clone());
        Self { node, sockets, history, app, connections }
    }

    /// Serves another application to the next clients.
    pub(crate) fn replace_application(&mut self, application: impl Application) {
        self.connections = serve(&self.sockets, application);
    }

    /// Returns the calls of `authorize` since the last look, such as `Subscribe room`.
    pub(crate) fn take_asked(&self) -> Vec<String> {
        std::mem::take(&mut self.app.asked.lock())
    }

    /// Stores each number as a message, and returns the last position.
    pub(crate) async fn store(&self, channel: &str, numbers: impl IntoIterator<Item = u64>) -> Position {
        let calls = numbers.into_iter().map(|number| self.history.publish(channel, number.to_string()));
        join_all(calls).await.into_iter().map(Result::unwrap).last().unwrap()
    }

    /// Like [`Server::store`], but returns the channel's epoch, as the protocol writes it.
    pub(crate) async fn store_in_epoch(
        &self,
        channel: &str,
        numbers: impl IntoIterator<Item = u64>,
    ) -> String {
        self.store(channel, numbers).await;
        let request = json!({ "channel": channel }).to_string();
        let (_, body) = self.post("/api/history", &format!("X-API-Key: {API_KEY}"), &request).await;
        serde_json::from_str::<serde_json::Value>(&body).unwrap()["result"]["epoch"].as_str().unwrap().into()
    }

    /// Sends an HTTP request on a new connection that buffers `buffer` bytes. Returns the head of the response.
    pub(crate) async fn request(&self, request: &str, buffer: usize) -> (String, DuplexStream) {
        let (mut stream, far) = tokio::io::duplex(buffer);
        self.connections.send(far).await.unwrap();
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap().into());
        }
        (head, stream)
    }

    /// Returns the status and the body of the response.
    pub(crate) async fn post(&self, path: &str, header: &str, body: &str) -> (u16, String) {
        let request =
            format!("POST {path} HTTP/1.0\r\n{header}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        let (head, mut stream) = self.request(&request, LARGE_BUFFER).await;
        let mut body = String::new();
        stream.read_to_string(&mut body).await.unwrap();
        (head[9..12].parse().unwrap(), body)
    }
}

fn serve(sockets: &Sockets, application: impl Application) -> mpsc::Sender<DuplexStream> {
    let centrifuge = Centrifuge::new(sockets, application);
    let api = centrifuge.server_api(Access::tokens([API_KEY]).unwrap());
    duplex::serve(Router::new().route("/connection/websocket", centrifuge.route()).merge(api))
}
