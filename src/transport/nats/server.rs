//! A node's connection to the NATS server: the client, its subscriptions, and its replacement after a failure.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use async_nats::connection::State;
use async_nats::{Client, Message, Subject};
use bytes::Bytes;
use futures_sink::Sink;

use super::Shared;
use super::failover::Failover;
use super::outbox::Outbox;
use super::subscriptions::Subscriptions;
use crate::transport::link::Time;

/// Sends and receives NATS messages, and detects when that is impossible.
pub(super) struct ServerConnection {
    client: Client,
    failover: Failover,
    subscriptions: Subscriptions,
    /// Received messages that the node has not handled yet.
    arrived: VecDeque<Message>,
    /// The client's count of its connects at the last check. A change reveals a reconnect.
    connects: u64,
}

impl ServerConnection {
    /// Takes over a connected client. `arrived` holds the messages that were received during start-up.
    pub(super) fn new(
        client: Client,
        failover: Failover,
        subscriptions: Subscriptions,
        arrived: VecDeque<Message>,
    ) -> Self {
        let connects = count_connects(&client);
        Self { client, failover, subscriptions, arrived, connects }
    }

    /// Returns the server's limit on a message's payload, in bytes.
    pub(super) fn max_payload(&self) -> usize {
        self.client.max_payload()
    }

    /// Returns `true` if the client has been closed for good.
    pub(super) fn is_closed(&self) -> bool {
        self.subscriptions.is_closed()
    }

    /// Returns the reason why the node cannot receive, if any. `connected` is the result of
    /// [`ServerConnection::check_connected`].
    pub(super) fn outage(&self, connected: bool) -> Option<&str> {
        if self.is_closed() {
            Some("the NATS client was closed")
        } else if !connected {
            Some("the connection to NATS was lost")
        } else {
            self.subscriptions.outage()
        }
    }

    pub(super) fn has_messages(&self) -> bool {
        !self.arrived.is_empty()
    }

    #[inline]
    pub(super) fn pop_message(&mut self) -> Option<Message> {
        self.arrived.pop_front()
    }

    /// Receives further messages once the earlier ones have all been taken. Returns whether that made progress.
    pub(super) fn poll_receive(&mut self, context: &mut Context<'_>) -> bool {
        if self.has_messages() {
            return false;
        }
        self.subscriptions.receive(context, &mut self.arrived)
    }

    /// Advances the attempts to reach another server. Returns whether that made progress.
    pub(super) fn poll_failover(&mut self, context: &mut Context<'_>) -> bool {
        self.failover.poll(context)
    }

    /// Passes messages to the client until it is full, and returns whether the outbox shrank.
    pub(super) fn send(&mut self, outbox: &mut Outbox, end: &Shared, context: &mut Context<'_>) -> bool {
        let mut any = false;
        while !outbox.is_empty() {
            match Pin::new(&mut self.client).poll_ready(context) {
                Poll::Pending => return any,
                Poll::Ready(Err(_)) => {
                    // The client is permanently closed.
                    outbox.clear();
                    return true;
                }
                Poll::Ready(Ok(())) => {}
            }
            let Some(message) = outbox.pop() else { return any };
            let len = message.payload.len();
            any = true;
            match Pin::new(&mut self.client).start_send(message) {
                Ok(()) => {
                    end.stats().messages_out += 1;
                    end.stats().bytes_out += len as u64;
                }
                // The server's payload limit has shrunk. The peer will detect the gap.
                Err(_) => end.stats().errors += 1,
            }
        }
        any
    }

    /// Fails over if necessary, and returns whether the client is connected. A replaced client counts as a disconnect
    /// until the next call, and so does a reconnect since the last call if the node `was_online`: messages may have
    /// been lost in both cases.
    pub(super) fn check_connected(&mut self, was_online: bool, now: Time) -> bool {
        let replaced = self.fail_over(now);
        let connects = count_connects(&self.client);
        let reconnected = std::mem::replace(&mut self.connects, connects) != connects;
        let missed = replaced || (reconnected && was_online);
        self.client.connection_state() == State::Connected && !missed && !self.is_closed()
    }

    /// Renews the subscriptions if they have stopped receiving, and returns the test messages that the caller must
    /// publish to silent ones; see [`Subscriptions::check`].
    pub(super) fn check_subscriptions(
        &mut self,
        connected: bool,
        denial: Option<String>,
        now: Time,
    ) -> Vec<(Subject, Bytes)> {
        self.subscriptions.check(&self.client, connected, denial, now)
    }

    /// Ends the subscriptions with [`Subscriptions::close`], and flushes the client.
    pub(super) async fn close(&mut self, token: Bytes) {
        self.subscriptions.close(&self.client, token).await;
        self.client.flush().await.ok();
    }

    /// Replaces the client if its server is silent and another connection is ready. Returns whether it did.
    fn fail_over(&mut self, now: Time) -> bool {
        if self.subscriptions.is_closed() {
            return false;
        }
        let Some(client) = self.failover.check(&self.client, now) else { return false };
        self.subscriptions.renew(&client);
        self.client = client;
        true
    }
}

fn count_connects(client: &Client) -> u64 {
    client.statistics().connects.load(Ordering::Relaxed)
}
