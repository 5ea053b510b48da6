//! One simulated user, over all its connections.

use std::sync::Arc;

use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::oracle::Oracle;
use super::{World, handle};
use crate::peer::*;
use crate::support::random_below;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Speed {
    Fast,
    Slow,
    /// Stops reading for up to a minute, which can be too long.
    Stalling,
    /// Abandons its connection without closing it.
    Vanishing,
}

pub(super) struct User {
    name: String,
    speed: Speed,
    world: Arc<World>,
    random: Box<dyn FnMut(u64) -> u64 + Send>,
    oracle: Oracle,
    /// The number of its messages that are confirmed. The next one has that number as its key, as for all users.
    confirmed: u64,
    is_sending: bool,
    vanished: Vec<Peer>,
}

impl User {
    pub(super) fn new(name: String, speed: Speed, world: Arc<World>, seed: u64) -> Self {
        let oracle = Oracle::new(name.clone(), speed == Speed::Fast);
        let random = Box::new(random_below(seed));
        Self { name, speed, world, random, oracle, confirmed: 0, is_sending: false, vanished: Vec::new() }
    }

    /// Returns the oracle, and the connection that is open at the end.
    pub(super) async fn run(mut self) -> (Oracle, Peer) {
        loop {
            let server = {
                let servers = self.world.servers.lock();
                servers[(self.random)(servers.len() as u64) as usize].clone()
            };
            let name = self.name.clone();
            let buffer =
                if self.speed == Speed::Fast { LARGE_BUFFER } else { 200 + (self.random)(4000) as usize };
            let mut peer =
                Peer::served_by(&server.sockets.clone(), buffer, |client| handle(server, name, client));
            self.oracle.handle_connect();
            match self.converse(&mut peer).await {
                End::Finished => return (self.oracle, peer),
                End::Vanished => self.vanished.push(peer),
                End::Closed(code) => self.oracle.handle_close(code, &self.world.truth.lock()),
            }
            sleep(millis((self.random)(2000))).await;
        }
    }

    async fn converse(&mut self, peer: &mut Peer) -> End {
        let end = self.world.calm_at + secs(60);
        let vanish_at = Instant::now() + millis((self.random)(30_000));
        send(peer, json!({ "type": "join", "room": "", "key": "join", "position": self.oracle.position() }))
            .await;
        if self.is_sending {
            self.send_message(peer).await;
        }
        loop {
            let event = match timeout_at(end, peer.read()).await {
                Ok(Ok(event)) => event,
                Ok(Err(code)) => return End::Closed(code),
                Err(_) => return End::Finished,
            };
            self.oracle.handle_event(&event, &self.world.truth.lock());
            if event["type"] == "ok" && event["key"] != "join" {
                self.oracle.handle_confirmation(self.message());
                self.confirmed += 1;
                self.is_sending = false;
            }
            if Instant::now() >= self.world.calm_at {
                continue;
            }
            if !self.is_sending && (self.random)(20) == 0 {
                self.is_sending = true;
                self.send_message(peer).await;
            }
            match self.speed {
                Speed::Slow => sleep(millis((self.random)(200))).await,
                Speed::Stalling if (self.random)(300) == 0 => {
                    let stall = millis((self.random)(60_000));
                    sleep_until((Instant::now() + stall).min(self.world.calm_at + secs(20))).await;
                }
                Speed::Vanishing if Instant::now() >= vanish_at => return End::Vanished,
                Speed::Fast | Speed::Stalling | Speed::Vanishing => {}
            }
        }
    }

    fn message(&self) -> String {
        format!("{} says {} {}", self.name, self.confirmed, "x".repeat(200))
    }

    async fn send_message(&mut self, peer: &mut Peer) {
        let key = self.confirmed.to_string();
        send(peer, json!({ "type": "send", "room": "chat", "key": key, "data": self.message() })).await;
    }
}

enum End {
    Finished,
    Vanished,
    Closed(u16),
}

async fn send(peer: &mut Peer, request: Value) {
    let _closed = peer.0.write_all(&masked(TEXT, request.to_string().as_bytes())).await;
}
