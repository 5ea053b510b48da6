//! The start-up sequence: connect, verify permissions, and claim the node's name.
//!
//! Permissions are verified by loopback: the node publishes to each of its subscriptions and waits for its
//! own message. The name is claimed by a request to its subject, which a live holder answers with `Taken`.
//! The node then subscribes to that subject and repeats the claim, so that of two nodes that start
//! simultaneously at least one receives the other's claim.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, Message, StatusCode, Subject, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::time::Instant;

use super::builder::Settings;
use super::directory::{Directory, DirectoryConfig};
use super::envelope::{Envelope, Key, Presence, PresenceKind};
use super::failover::Failover;
use super::io::NatsIo;
use super::opener::Opener;
use super::output::Writer;
use super::server::ServerConnection;
use super::stats::Signals;
use super::subject::{InstanceId, Subjects};
use super::subscriptions::{Subscriptions, Topic};
use super::{Inner, Shared, connection, envelope, failed, within};
use crate::transport::TransportError;
use crate::types::Incarnation;

/// The limit on messages buffered during start-up. The excess is dropped; peers repeat it.
const MAX_EARLY_MESSAGES: usize = 4096;

impl Inner {
    /// Runs the start-up sequence. Discovery continues in the driver's task after this returns.
    pub(super) async fn join(&self, end: &Arc<Shared>) -> Result<NatsIo, TransportError> {
        let Settings { node, prefix, limits, link, .. } = &self.settings;
        let Shared { driver, signals } = &**end;
        let (client, mut failover) = Failover::connect(&self.settings.source, signals).await?;
        let max_payload = client.max_payload();
        if max_payload < connection::MIN_MESSAGE + envelope::DATA_PREFIX {
            return Err(failed(format!("the server's max_payload of {max_payload} bytes is too small")));
        }
        let instance = InstanceId(random()?);
        let seed = random()?;
        let subjects = Subjects::new(prefix, &driver.inbound().terms().scope);
        let config = DirectoryConfig {
            beat: limits.presence_interval,
            window: limits.discovery_window,
            link_timeout: link.handshake_timeout,
            max_instances: limits.peers,
        };
        let directory = Directory::new(driver.me(), instance, config, seed, driver.now());
        let mut inbox = client.subscribe(subjects.everything_for(node, instance)).await.map_err(failed)?;
        let mut presence = client.subscribe(subjects.presence()).await.map_err(failed)?;
        let mut permissions = PermissionCheck {
            client: &client,
            signals,
            prefix,
            // Allow the longer timeout, so that a slow server is not mistaken for missing permissions.
            timeout: limits.claim_timeout.max(link.handshake_timeout),
            early: VecDeque::new(),
            round_trip: Duration::MAX,
        };
        // The loopback test message is a `Close` of a connection that never existed, so every receiver ignores it.
        let key = Key { dialer: instance.0, acceptor: random()? };
        let probe = Envelope::Close { key }.encode();
        let [own, ..] = subjects.lanes(node, instance);
        permissions.verify(&mut inbox, own.clone(), None, &probe).await?;
        permissions.verify(&mut presence, subjects.presence(), None, &probe).await?;
        let claim = directory.presence(PresenceKind::Hello, 0);
        let name = self.claim(&mut permissions, &subjects, &mut inbox, &claim).await?;
        // The failover and the subscriptions' watchdog allow a sixth of this time for a probe to come back, so it
        // must cover six round trips.
        let timeout = link.ping_timeout.max(permissions.round_trip.saturating_mul(6));
        failover.watch(timeout, driver.now());
        let arrived = permissions.early;
        let writer = Writer::new(key, own.clone(), link.ping_timeout);
        let topics = [
            Topic { pattern: subjects.everything_for(node, instance), probe: own },
            Topic { pattern: subjects.name(node), probe: subjects.name(node) },
            Topic { pattern: subjects.presence(), probe: subjects.presence() },
        ];
        let subscriptions = Subscriptions::new([inbox, name, presence], topics, probe, timeout);
        let opener = Opener::new(subjects.reply_prefix(node, instance), limits, link);
        let server = ServerConnection::new(client, failover, subscriptions, arrived);
        end.stats().connected = true;
        Ok(NatsIo::new(end.clone(), server, subjects, directory, limits.clone(), opener, writer))
    }

    /// Checks that no live node holds the name, then subscribes to its subject.
    ///
    /// If the subject has no subscriber, the server replies "no responders" immediately. Otherwise the
    /// subscriber has `claim_timeout` to answer.
    async fn claim(
        &self,
        permissions: &mut PermissionCheck<'_>,
        subjects: &Subjects,
        inbox: &mut Subscriber,
        claim: &Presence,
    ) -> Result<Subscriber, TransportError> {
        let Settings { node, limits, .. } = &self.settings;
        let client = permissions.client;
        let holders = subjects.name(node);
        let [reply, ..] = subjects.lanes(node, claim.instance);
        let bytes: Bytes = Envelope::Claim(claim.clone()).encode();
        let answer = within(limits.claim_timeout, async {
            let asked = client.publish_with_reply(holders.clone(), reply.clone(), bytes.clone());
            asked.await.map_err(failed)?;
            while let Some(message) = inbox.next().await {
                if let Some(verdict) = verdict(&message, claim) {
                    return Ok(verdict);
                }
            }
            Err(closed())
        });
        // A holder that does not answer in time counts as absent.
        if let Some(Verdict::HeldBy(live)) = answer.await.transpose()? {
            return Err(TransportError::Superseded { node: node.clone(), live });
        }
        let mut name = client.subscribe(holders.clone()).await.map_err(failed)?;
        // Two nodes that start simultaneously both find the name free. Each subscribes before it repeats its
        // claim, so at least one receives the other's.
        permissions.verify(&mut name, holders, Some(reply), &bytes).await?;
        Ok(name)
    }
}

/// Verifies by loopback that the node may publish and subscribe.
///
/// A publish or subscribe call succeeds even without permission. Without this check such a node would believe
/// that it is alone, and its members would miss every remote broadcast.
struct PermissionCheck<'a> {
    client: &'a Client,
    signals: &'a Signals,
    prefix: &'a str,
    timeout: Duration,
    /// Messages from other nodes that arrived during the checks.
    early: VecDeque<Message>,
    /// The duration of the fastest check.
    round_trip: Duration,
}

impl PermissionCheck<'_> {
    /// Publishes `bytes`, which must be unique to this node, and waits for the message to come back.
    async fn verify(
        &mut self,
        subscriber: &mut Subscriber,
        subject: Subject,
        reply: Option<Subject>,
        bytes: &Bytes,
    ) -> Result<(), TransportError> {
        let client = self.client;
        let early = &mut self.early;
        let round_trip = &mut self.round_trip;
        let began = Instant::now();
        let loopback = async {
            match reply {
                Some(reply) => client.publish_with_reply(subject.clone(), reply, bytes.clone()).await,
                None => client.publish(subject.clone(), bytes.clone()).await,
            }
            .map_err(failed)?;
            while let Some(message) = subscriber.next().await {
                if message.status.is_none() && message.payload == *bytes {
                    *round_trip = began.elapsed().min(*round_trip);
                    return Ok(());
                }
                if early.len() < MAX_EARLY_MESSAGES {
                    early.push_back(message);
                }
            }
            Err(closed())
        };
        let prefix = self.prefix;
        tokio::select! {
            loopback = within(self.timeout, loopback) => loopback.unwrap_or_else(|| Err(failed(format!(
                "a test message to `{subject}` was not received within {:?}: the account may not publish or \
                 subscribe there (it needs `{prefix}.>`), or the client has `no_echo` set",
                self.timeout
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

/// The answer to a claim of a name.
enum Verdict {
    Free,
    HeldBy(Incarnation),
}

/// Interprets a reply to `claim`. Returns `None` for an unrelated message.
fn verdict(message: &Message, claim: &Presence) -> Option<Verdict> {
    if message.status == Some(StatusCode::NO_RESPONDERS) {
        return Some(Verdict::Free);
    }
    match Envelope::decode(message.payload.clone()) {
        Ok(Envelope::Taken(holder)) if holder.node == claim.node && holder.instance != claim.instance => {
            Some(Verdict::HeldBy(holder.incarnation))
        }
        Ok(Envelope::Presence(Presence { node, kind: PresenceKind::Leaving, .. })) if node == claim.node => {
            Some(Verdict::Free)
        }
        Ok(_) | Err(_) => None,
    }
}

fn random() -> Result<u64, TransportError> {
    getrandom::u64().map_err(failed)
}
