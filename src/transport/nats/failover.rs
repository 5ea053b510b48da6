//! Connects to NATS, and leaves a silent server before the sessions time out.
//!
//! The NATS client's own pings cannot detect the silence in time. Only a `PONG` answers one, and both wait behind data,
//! so a short interval disconnects a busy line. Here any received byte counts as a sign of life. On an idle line, the
//! test messages that the node publishes to its own subscriptions provide those bytes.
//!
//! After a silence, new clients connect in a staggered race, so an unreachable address or a load balancer that
//! picks the frozen server again costs one step and not a connection timeout. The first to connect replaces the
//! old client, which takes no command to reconnect while its socket is full. A client supplied by the application
//! cannot be replaced: it is told to reconnect if that would help.
//!
//! ```text
//!              silence                 an attempt succeeds
//!   Watching ───────────▶ Racing ───────────────────────────▶ replace or reconnect the client
//!      ▲                    │ a byte arrives, or all attempts fail          │
//!      └────────────────────┴───────────────────────────────────────────────┘
//! ```

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use async_nats::connection::State;
use async_nats::{Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, ServerAddr};

use super::builder::Source;
use super::failed;
use super::greeting::reconnect_helps;
use super::stats::Signals;
use crate::transport::TransportError;
use crate::transport::link::Time;
use crate::transport::tick_timeout::TickTimeout;

/// The delay between the attempts of a race. It is also the head start of the old connection, since a server that
/// resumes after a pause answers old and new connections at once.
const STEP: Duration = Duration::from_millis(100);
/// The further attempts at the configured servers after each has had one, in case they are load balancers.
const REPEATS: usize = 6;

/// Opens connections with the application's options.
struct Connector {
    servers: Vec<ServerAddr>,
    options: ConnectOptions,
    signals: Arc<Signals>,
}

/// The state needed to replace a client that the transport has connected itself, as opposed to one that the application
/// has supplied.
struct Owned {
    connector: Arc<Connector>,
    /// The servers that the cluster has advertised, unless the options ignore them.
    discovered: Vec<ServerAddr>,
    /// True while this is the node's client, whose events are reported.
    is_current: Arc<AtomicBool>,
}

/// The result of a successful attempt to find a responsive server.
enum Outcome {
    Connected(Box<(Client, Owned)>),
    /// The supplied client should reconnect.
    Reconnect,
}

type Attempt = Pin<Box<dyn Future<Output = Option<Outcome>> + Send>>;

impl Connector {
    /// Connects to `first`, or else to a configured server.
    async fn connect(
        self: Arc<Self>,
        first: Option<ServerAddr>,
        is_current: bool,
    ) -> Result<(Client, Owned), TransportError> {
        let is_current = Arc::new(AtomicBool::new(is_current));
        let signals = self.signals.clone();
        let reports = is_current.clone();
        let mut options = self.options.clone().event_callback(move |event| {
            if reports.load(Ordering::Acquire) {
                signals.handle_event(&event);
            }
            std::future::ready(())
        });
        // The other servers stay in the list behind `first`. With `retry_on_initial_connect`, a client that has lost
        // the race ends only when it has connected, which it might never do to `first` alone.
        let mut servers = self.servers.clone();
        if let Some(first) = &first {
            servers.retain(|server| server != first);
            servers.insert(0, first.clone());
            options = options.retain_servers_order();
        }
        let client = options.connect(servers).await.map_err(|error| self.explain(&error))?;
        let pool = client.server_pool().await.map_err(failed)?.into_iter().map(|server| server.addr);
        let discovered: Vec<ServerAddr> = pool.filter(|server| !self.servers.contains(server)).collect();
        if first.is_some() {
            client.set_server_pool([&self.servers[..], &discovered].concat()).await.map_err(failed)?;
        }
        Ok((client, Owned { connector: self, discovered, is_current }))
    }

    /// Describes a failed connect. The client's error for a timeout names neither the limit nor its option, so this
    /// adds both.
    fn explain(&self, error: &ConnectError) -> TransportError {
        if error.kind() != ConnectErrorKind::TimedOut {
            return failed(format!("could not connect to NATS: {error}"));
        }
        // `ConnectOptions` has no getter for the timeout, so it is read from the `Debug` output.
        let options = format!("{:?}", self.options);
        let limit =
            options.split_once(r#""connection_timeout": "#).and_then(|(_, rest)| rest.split_once(','));
        failed(format!(
            "could not connect to NATS: the handshake timed out after {}; if the server is reachable but slow, \
             pass `NatsTransport::connect_options().connection_timeout(..)` to `NatsBuilder::options`",
            limit.map_or("`connection_timeout`", |(limit, _)| limit)
        ))
    }
}

impl Owned {
    /// Returns one entry for each connection attempt that begins at `step` of the race: the server that it tries first.
    /// `None` leaves the choice to the client.
    fn targets(&self, step: usize) -> Vec<Option<ServerAddr>> {
        let Some(index) = step.checked_sub(1) else { return vec![None] };
        let servers = &self.connector.servers;
        let configured = servers.iter().cycle().take(servers.len() + REPEATS).nth(index);
        let discovered = index.checked_sub(servers.len()).and_then(|index| self.discovered.get(index));
        configured.into_iter().chain(discovered).cloned().map(Some).collect()
    }
}

/// Watches the node's client for silence, and finds another server.
pub(super) struct Failover {
    /// `None` for a supplied client.
    owned: Option<Owned>,
    /// The silence after which a race begins.
    timeout: Duration,
    silence: TickTimeout,
    /// The client's count of received bytes at the last check.
    received: u64,
    /// The number of the race's next step, from 0. Each step begins the attempts of [`Owned::targets`].
    step: usize,
    /// The earliest time of that step.
    step_at: Time,
    attempts: Vec<Attempt>,
    outcome: Option<Outcome>,
}

impl Failover {
    /// Returns the node's first client, and its failover. Call [`Failover::watch`] before the first check.
    pub(super) async fn connect(
        source: &Source,
        signals: &Arc<Signals>,
    ) -> Result<(Client, Self), TransportError> {
        let (client, owned) = match source {
            Source::Client(client) => (client.clone(), None),
            Source::Connect(servers, options) => {
                let connector = Arc::new(Connector {
                    servers: servers.clone(),
                    options: ConnectOptions::clone(options),
                    signals: signals.clone(),
                });
                let (client, owned) = connector.connect(None, true).await?;
                (client, Some(owned))
            }
        };
        let failover = Self {
            owned,
            timeout: Duration::MAX,
            silence: TickTimeout::new(Time::ZERO, Duration::MAX),
            received: 0,
            step: 0,
            step_at: Time::ZERO,
            attempts: Vec::new(),
            outcome: None,
        };
        Ok((client, failover))
    }

    /// Starts watching. A race begins after two fifths of `ping_timeout`. An idle link may have been silent for a
    /// third of `ping_timeout` already, and the rest is the time in which its session must resume.
    pub(super) fn watch(&mut self, ping_timeout: Duration, now: Time) {
        self.timeout = ping_timeout / 5 * 2;
        self.reset(now);
    }

    /// Polls the attempts, and returns whether one has succeeded.
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> bool {
        let mut succeeded = false;
        self.attempts.retain_mut(|attempt| {
            let Poll::Ready(outcome) = attempt.as_mut().poll(context) else { return true };
            succeeded |= outcome.is_some();
            if self.outcome.is_none() {
                self.outcome = outcome;
            }
            false
        });
        succeeded
    }

    /// Advances the state machine, and returns the client that replaces `client`, if any.
    pub(super) fn check(&mut self, client: &Client, now: Time) -> Option<Client> {
        let received = client.statistics().in_bytes.load(Ordering::Relaxed);
        if received != self.received {
            self.received = received;
            self.reset(now);
        } else if let Some(outcome) = self.outcome.take() {
            tracing::warn!(silent_for = ?self.timeout, "the NATS server is silent; using a new connection");
            self.reset(now);
            return self.finish(client, outcome);
        } else if self.silence.poll(now) && now >= self.step_at {
            let attempts = self.attempts_of_step(client);
            self.step += 1;
            self.step_at = now + STEP;
            self.attempts.extend(attempts);
            if self.attempts.is_empty() {
                self.reset(now);
            }
        }
        None
    }

    /// Abandons any race, and restarts the wait for silence.
    fn reset(&mut self, now: Time) {
        self.silence = TickTimeout::new(now, self.timeout);
        self.step = 0;
        self.step_at = now;
        self.outcome = None;
        self.attempts.clear();
    }

    /// Creates the attempts of the race's current step. A supplied client gets only one, which checks whether a
    /// reconnect would help.
    fn attempts_of_step(&self, client: &Client) -> Vec<Attempt> {
        let Some(owned) = &self.owned else {
            return if self.step == 0 { vec![Box::pin(find_server(client.clone()))] } else { Vec::new() };
        };
        let attempt = |first| -> Attempt {
            Box::pin(replace(owned.connector.clone(), first, client.server_info().server_id))
        };
        owned.targets(self.step).into_iter().map(attempt).collect()
    }

    /// Acts on a won race: returns the new client that replaces `old`, or tells a supplied client to reconnect and
    /// returns `None`.
    fn finish(&mut self, old: &Client, outcome: Outcome) -> Option<Client> {
        let Outcome::Connected(connected) = outcome else {
            let client = old.clone();
            self.attempts.push(Box::pin(async move {
                client.force_reconnect().await.ok();
                None
            }));
            return None;
        };
        let (client, owned) = *connected;
        let signals = owned.connector.signals.clone();
        let was_connected = old.connection_state() == State::Connected;
        owned.is_current.store(true, Ordering::Release);
        if let Some(old) = self.owned.replace(owned) {
            old.is_current.store(false, Ordering::Release);
        }
        // The application sees an ordinary reconnect. Its callback must not run on the driver's task.
        tokio::spawn(async move {
            if was_connected {
                signals.handle_event(&Event::Disconnected);
            }
            signals.handle_event(&Event::Connected);
        });
        Some(client)
    }
}

/// Connects a client to replace one whose server has the id `silent`.
async fn replace(connector: Arc<Connector>, first: Option<ServerAddr>, silent: String) -> Option<Outcome> {
    let connected = connector.connect(first, false).await;
    let (client, owned) =
        connected.inspect_err(|error| tracing::debug!(%error, "a NATS failover attempt failed")).ok()?;
    // The silent server answers again. The old connection gets a head start, because it may recover too.
    if client.server_info().server_id == silent {
        tokio::time::sleep(STEP).await;
    }
    Some(Outcome::Connected(Box::new((client, owned))))
}

/// Looks for a better server for a supplied client. A needless reconnect would drop the application's own messages.
async fn find_server(client: Client) -> Option<Outcome> {
    let pool = client.server_pool().await.ok()?;
    let helps = reconnect_helps(&pool, &client.server_info().server_id).await;
    if helps { Some(Outcome::Reconnect) } else { None }
}
