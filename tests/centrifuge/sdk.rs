//! A client that takes an SDK's place. It shows both encodings as JSON, and reads only when the test does.

use std::collections::VecDeque;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::peer::*;
use crate::protobuf;
use crate::server::Server;
use crate::support::WATCHDOG;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Encoding {
    Json,
    Protobuf,
}

pub(crate) use Encoding::{Json, Protobuf};

pub(crate) const ENCODINGS: [Encoding; 2] = [Json, Protobuf];

/// A command's result, or the code of its error or of the connection's close.
pub(crate) type Outcome = Result<Value, u64>;

pub(crate) struct Sdk {
    pub(crate) peer: Peer,
    encoding: Encoding,
    last_id: u32,
    unread: VecDeque<Value>,
    /// The pushes that have arrived during a call.
    skipped: VecDeque<Value>,
}

/// Returns a handshake. Each of `headers` ends with a line break.
pub(crate) fn handshake(query: &str, headers: &str) -> String {
    format!(
        "GET /connection/websocket{query} HTTP/1.1\r\nHost: a\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n{headers}\r\n"
    )
}

impl Sdk {
    pub(crate) fn new(peer: Peer, encoding: Encoding) -> Self {
        Self { peer, encoding, last_id: 0, unread: VecDeque::new(), skipped: VecDeque::new() }
    }

    /// Opens a WebSocket, and sends nothing.
    pub(crate) async fn open(server: &Server, encoding: Encoding) -> Self {
        Self::open_with(server, encoding, LARGE_BUFFER).await
    }

    pub(crate) async fn open_with(server: &Server, encoding: Encoding, buffer: usize) -> Self {
        let query = if encoding == Protobuf { "?format=protobuf" } else { "" };
        let (head, stream) = server.request(&handshake(query, ""), buffer).await;
        assert!(head.starts_with("HTTP/1.1 101"), "{head}");
        Self::new(Peer(stream), encoding)
    }

    pub(crate) async fn connect(server: &Server, encoding: Encoding, token: &str) -> Self {
        let mut sdk = Self::open(server, encoding).await;
        sdk.call("connect", json!({ "token": token })).await.unwrap();
        sdk
    }

    pub(crate) async fn subscribed(server: &Server, encoding: Encoding, token: &str, channel: &str) -> Self {
        let mut sdk = Self::connect(server, encoding, token).await;
        sdk.call_on("subscribe", channel).await.unwrap();
        sdk
    }

    /// Sends the commands in one message.
    pub(crate) async fn send(&mut self, commands: &[Value]) {
        let frame = match self.encoding {
            Json => masked(TEXT, Vec::from_iter(commands.iter().map(Value::to_string)).join("\n").as_bytes()),
            Protobuf => masked(BINARY, &Vec::from_iter(commands.iter().flat_map(protobuf::encode_command))),
        };
        let _closed = self.peer.0.write_all(&frame).await;
    }

    /// Returns the next reply, push or ping. A close is `{"close": CODE}`, and is repeated.
    pub(crate) async fn read(&mut self) -> Value {
        while self.unread.is_empty() {
            match (self.peer.message().await, self.encoding) {
                (Some((TEXT, text)), Json) => {
                    let lines = text.split(|byte| *byte == b'\n');
                    self.unread.extend(lines.map(|line| serde_json::from_slice::<Value>(line).unwrap()));
                }
                (Some((BINARY, bytes)), Protobuf) => self.unread.extend(protobuf::decode_replies(&bytes)),
                (Some((CLOSE, code)), _) => {
                    self.unread.push_back(json!({ "close": u16::from_be_bytes([code[0], code[1]]) }));
                }
                other => panic!("unexpected frame {other:?}"),
            }
        }
        if is_close(&self.unread[0]) { self.unread[0].clone() } else { self.unread.pop_front().unwrap() }
    }

    /// Returns the next item but a ping, or `None` after `limit`. Answers pings meanwhile.
    pub(crate) async fn next_within(&mut self, limit: Duration) -> Option<Value> {
        let next = async {
            loop {
                match self.read().await {
                    item if item == json!({}) => self.send(&[json!({})]).await,
                    item => return item,
                }
            }
        };
        timeout(limit, next).await.ok()
    }

    pub(crate) async fn next(&mut self) -> Value {
        self.next_within(2 * WATCHDOG).await.expect("nothing arrived")
    }

    /// Returns the whole reply to a command, or the close.
    pub(crate) async fn reply(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        self.send(&[json!({ "id": self.last_id, method: params })]).await;
        loop {
            let item = self.next().await;
            if item.get("push").is_none() {
                assert!(item["id"] == self.last_id || is_close(&item), "{item}");
                return item;
            }
            self.skipped.push_back(item);
        }
    }

    pub(crate) async fn call(&mut self, method: &str, params: Value) -> Outcome {
        let reply = self.reply(method, params).await;
        match reply["error"]["code"].as_u64().or(reply["close"].as_u64()) {
            Some(code) => Err(code),
            None => Ok(reply.get(method).expect("a reply has its result").clone()),
        }
    }

    pub(crate) async fn call_on(&mut self, method: &str, channel: &str) -> Outcome {
        self.call(method, json!({ "channel": channel })).await
    }

    pub(crate) async fn publish(&mut self, channel: &str, data: Value) -> Outcome {
        self.call("publish", json!({ "channel": channel, "data": data })).await
    }

    /// Returns what arrives until the close, or until there is nothing for a second.
    pub(crate) async fn items(&mut self) -> Vec<Value> {
        let mut items = Vec::from(std::mem::take(&mut self.skipped));
        while !items.last().is_some_and(is_close)
            && let Some(item) = self.next_within(secs(1)).await
        {
            items.push(item);
        }
        items
    }

    /// Returns the [`summary`] of each of those items.
    pub(crate) async fn events(&mut self) -> String {
        Vec::from_iter(self.items().await.iter().map(summary)).join(", ")
    }
}

fn is_close(item: &Value) -> bool {
    item.get("close").is_some()
}

/// Returns a publication's data, or words such as `join ada`, `unsubscribe 2500`, `#2 ok`, `#2 103` and `close 3010`.
pub(crate) fn summary(item: &Value) -> String {
    let Some(push) = item["push"].as_object() else {
        return match (item.get("close"), item.get("error")) {
            (Some(code), _) => format!("close {code}"),
            (_, Some(error)) => format!("#{} {}", item["id"], error["code"]),
            _ => format!("#{} ok", item["id"]),
        };
    };
    let (kind, body) = push.iter().find(|(name, _)| *name != "channel").unwrap();
    match &kind[..] {
        "pub" => body["data"].to_string(),
        "message" => format!("message {}", body["data"].as_str().unwrap()),
        "unsubscribe" => format!("unsubscribe {}", body["code"]),
        _ => format!("{kind} {}", body["info"]["user"].as_str().unwrap_or("anonymous")),
    }
}

/// Returns the offsets of a result's publications. Each must have its offset as its data.
pub(crate) fn offsets(result: &Value) -> Vec<u64> {
    let publications = result["publications"].as_array().into_iter().flatten();
    let checked = publications.inspect(|publication| assert_eq!(publication["data"], publication["offset"]));
    checked.map(|publication| publication["offset"].as_u64().unwrap()).collect()
}
