//! The start-up sequence: connect, verify permissions, claim the node's name and spawn the event loop.
//!
//! Permissions are verified by loopback: the node publishes to each of its subscriptions and waits for its
//! own message. The name is claimed by a request to its subject, which a live holder answers with `Taken`.
//! The node then subscribes to that subject and repeats the claim, so that of two nodes that start
//! simultaneously at least one receives the other's claim.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_nats::{Client, Message, StatusCode, Subject, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::watch;

use super::builder::{Settings, Source};
use super::directory::{Directory, DirectoryConfig};
use super::end::{End, Progress, Signals};
use super::envelope::{Envelope, Key, Presence, Word};
use super::seat::Seat;
use super::subject::{LifeId, Subjects};
use super::{Ears, Inner, envelope, failed, wire, within};
use crate::transport::link::Links;
use crate::transport::{Inbound, TransportError};
use crate::types::{Incarnation, Peer};

/// The limit on messages buffered for the event loop during start-up. The excess is dropped; peers repeat it.
const EARLY: usize = 4096;

impl Inner {
    /// Runs the start-up sequence. Discovery continues in the event loop after this returns.
    pub(super) async fn join(&self, inbound: Inbound) -> Result<Arc<End>, TransportError> {
        let Settings { node, prefix, limits, link, .. } = &self.settings;
        let signals = Arc::new(Signals { on_event: self.settings.on_event.clone(), ..Signals::default() });
        let client = self.connect(&signals).await?;
        let least = client.max_payload();
        if least < wire::LEAST_MESSAGE + envelope::DATA_PREFIX {
            return Err(failed(format!("the server's max_payload of {least} bytes is too small")));
        }
        let (life, seed) = (LifeId(random()?), random()?);
        let subjects = Subjects::new(prefix, &inbound.terms().scope);
        let me = Peer::new(node.clone(), self.incarnation());
        let config = DirectoryConfig {
            beat: limits.presence_interval,
            window: limits.discovery_window,
            try_for: link.handshake_timeout,
            lives: limits.peers,
        };
        let directory = Directory::new(me.clone(), life, config, seed, Duration::ZERO);
        let mut inbox = client.subscribe(subjects.everything_for(node, life)).await.map_err(failed)?;
        let mut presence = client.subscribe(subjects.presence()).await.map_err(failed)?;
        let mut rights = Rights {
            client: &client,
            signals: &signals,
            prefix,
            // Allow the longer timeout, so that a slow server is not mistaken for missing permissions.
            patience: limits.claim_timeout.max(link.handshake_timeout),
            early: VecDeque::new(),
        };
        // The probe closes a connection that never existed, so every receiver ignores it.
        let mark = Envelope::Close { key: Key { dialer: life.0, acceptor: random()? } }.encode();
        let [own, ..] = subjects.lanes(node, life);
        rights.prove(&mut inbox, own, None, &mark).await?;
        rights.prove(&mut presence, subjects.presence(), None, &mark).await?;
        let claim = directory.presence(Word::Hello, 0);
        let name = self.claim(&mut rights, &subjects, &mut inbox, &claim).await?;
        let early = rights.early;
        let links = Links::new(me, inbound.terms().clone(), link.clone());
        let (started, progress) = watch::channel(Progress::Starting);
        let end = Arc::new(End::new(links, inbound, signals, progress));
        let ears = Ears { inbox, presence, name };
        let seat = Seat::new(end.clone(), client, subjects, (directory, life), ears, limits, started);
        let mut seat = seat.longest_packet(link.max_frame);
        seat.arrived = early;
        self.running.lock().end = Some(end.clone());
        tokio::spawn(seat.run());
        Ok(end)
    }

    async fn connect(&self, signals: &Arc<Signals>) -> Result<Client, TransportError> {
        match &self.settings.source {
            Source::Client(client) => Ok(client.clone()),
            Source::Connect(servers, options) => {
                let signals = signals.clone();
                let hear = move |event| {
                    signals.hear(&event);
                    std::future::ready(())
                };
                options.clone().event_callback(hear).connect(servers.as_slice()).await.map_err(failed)
            }
        }
    }

    /// Returns the wall-clock time in microseconds, raised above this transport's last incarnation if the
    /// clock went backwards.
    fn incarnation(&self) -> Incarnation {
        let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let clock = u64::try_from(clock).unwrap_or(u64::MAX);
        let after = |last: u64| Some(clock.max(last.saturating_add(1)));
        let last = self.last_incarnation.fetch_update(Ordering::SeqCst, Ordering::SeqCst, after);
        let last = last.unwrap_or_default();
        Incarnation::new(clock.max(last.saturating_add(1))).unwrap_or(Incarnation::MIN)
    }

    /// Checks that no live node holds the name, then subscribes to its subject.
    ///
    /// If the subject has no subscriber, the server replies "no responders" immediately. Otherwise the
    /// subscriber has `claim_timeout` to answer.
    async fn claim(
        &self,
        rights: &mut Rights<'_>,
        subjects: &Subjects,
        inbox: &mut Subscriber,
        claim: &Presence,
    ) -> Result<Subscriber, TransportError> {
        let Settings { node, limits, .. } = &self.settings;
        let client = rights.client;
        let holders = subjects.name(node);
        let [reply, ..] = subjects.lanes(node, claim.life);
        let bytes: Bytes = Envelope::Claim(claim.clone()).encode();
        let live = within(limits.claim_timeout, async {
            let asked = client.publish_with_reply(holders.clone(), reply.clone(), bytes.clone());
            asked.await.map_err(failed)?;
            while let Some(message) = inbox.next().await {
                match verdict(&message, claim) {
                    Some(live) => return Ok(live),
                    None => continue,
                }
            }
            Err(closed())
        });
        match live.await {
            Some(Ok(Some(live))) => {
                return Err(TransportError::Superseded { node: node.clone(), live });
            }
            Some(Err(error)) => return Err(error),
            // There is no holder, or it did not answer in time.
            Some(Ok(None)) | None => {}
        }
        let mut name = client.subscribe(holders.clone()).await.map_err(failed)?;
        // Two nodes that start simultaneously both find the name free. Each subscribes before it repeats its
        // claim, so at least one receives the other's.
        rights.prove(&mut name, holders, Some(reply), &bytes).await?;
        Ok(name)
    }
}

/// Verifies by loopback that the node may publish and subscribe.
///
/// A publish or subscribe call succeeds even without permission. Without this check such a node would believe
/// that it is alone, and its members would miss every remote broadcast.
struct Rights<'a> {
    client: &'a Client,
    signals: &'a Signals,
    prefix: &'a str,
    patience: Duration,
    /// Messages from other nodes that arrived during the checks.
    early: VecDeque<Message>,
}

impl Rights<'_> {
    /// Publishes `bytes`, which must be unique to this node, and waits for the message to come back.
    async fn prove(
        &mut self,
        ear: &mut Subscriber,
        subject: Subject,
        reply: Option<Subject>,
        bytes: &Bytes,
    ) -> Result<(), TransportError> {
        let (client, early) = (self.client, &mut self.early);
        let back = async {
            match reply {
                Some(reply) => client.publish_with_reply(subject.clone(), reply, bytes.clone()).await,
                None => client.publish(subject.clone(), bytes.clone()).await,
            }
            .map_err(failed)?;
            while let Some(message) = ear.next().await {
                if message.status.is_none() && message.payload == *bytes {
                    return Ok(());
                }
                if early.len() < EARLY {
                    early.push_back(message);
                }
            }
            Err(closed())
        };
        let prefix = self.prefix;
        tokio::select! {
            back = within(self.patience, back) => back.unwrap_or_else(|| Err(failed(format!(
                "a test message to `{subject}` was not received within {:?}: the account may not publish or \
                 subscribe there (it needs `{prefix}.>`), or the client has `no_echo` set",
                self.patience
            )))),
            denial = self.signals.denied() => Err(failed(format!(
                "{denial}: the account may not publish or subscribe there (it needs `{prefix}.>`)"
            ))),
        }
    }
}

fn closed() -> TransportError {
    failed("the connection to NATS was closed")
}

/// Interprets a reply to `claim`: `Some(None)` if the name is free, `Some(Some(_))` with the holder's
/// incarnation if it is taken, and `None` for an unrelated message.
fn verdict(message: &Message, claim: &Presence) -> Option<Option<Incarnation>> {
    if message.status == Some(StatusCode::NO_RESPONDERS) {
        return Some(None);
    }
    match Envelope::decode(message.payload.clone()) {
        Ok(Envelope::Taken(holder)) if holder.node == claim.node && holder.life != claim.life => {
            Some(Some(holder.incarnation))
        }
        Ok(_) | Err(_) => None,
    }
}

fn random() -> Result<u64, TransportError> {
    getrandom::u64().map_err(failed)
}
