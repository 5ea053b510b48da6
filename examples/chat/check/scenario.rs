//! `--check`: websocket clients on every node send messages while one node stops, crashes and restarts.
//!
//! Messages flow throughout six phases of equal size:
//!
//! 1. The cluster is stable.
//! 2. The last node stops gracefully.
//! 3. It restarts.
//! 4. It crashes.
//! 5. It restarts.
//! 6. The NATS server is killed and restarted, if the chat started one.
//!
//! The clients behave like the page. When their node announces a stop, they join their rooms on another node
//! before they leave (make before break). After a crash, they reconnect elsewhere and resend the
//! unacknowledged messages. They return to their home node once it has restarted.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot};
use tokio_tungstenite::tungstenite::Message as Frame;

use super::client::{self, Sink, Stream};
use super::deployment::Deployment;
use super::seeded;
use crate::cli::Placement;
use crate::server::cluster::Stop;
use crate::server::wire::Command;
use crate::server::{Failure, spawn};
use crate::support::ledger::{Audit, Ledger, Tally, tick};

/// Timeout for any single step.
const TIMEOUT: Duration = Duration::from_secs(30);
/// How long the clients must be idle before the ledger is evaluated.
const IDLE_TIME: Duration = Duration::from_millis(300);
/// Maximum number of unacknowledged messages per client.
const WINDOW: usize = 4;

/// The parameters of the check.
#[derive(Debug, Clone)]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) messages: usize,
    pub(crate) rooms: usize,
    pub(crate) clients_per_node: usize,
    pub(crate) rooms_per_client: usize,
    pub(crate) seed: u64,
    pub(crate) placement: Placement,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            nodes: 3,
            messages: 3000,
            rooms: 50,
            clients_per_node: 8,
            rooms_per_client: 16,
            seed: 1,
            placement: Placement::Memory,
        }
    }
}

/// The result of a check. The last line that it displays is the verdict.
pub(crate) struct Report {
    pub(crate) lines: Vec<String>,
    pub(crate) sent: usize,
    pub(crate) total: Tally,
    pub(crate) violations: Vec<String>,
}

impl Report {
    pub(crate) fn passed(&self) -> bool {
        self.violations.is_empty()
            && self.total.missed == 0
            && self.total.duplicated == 0
            && self.total.expected > 0
            && self.total.delivered == self.total.expected
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        for violation in self.violations.iter().take(20) {
            writeln!(f, "  {violation}")?;
        }
        if self.violations.len() > 20 {
            writeln!(f, "  and {} more", self.violations.len() - 20)?;
        }
        let Tally { expected, delivered, missed, duplicated, .. } = self.total;
        let verdict = if self.passed() { "passed" } else { "failed" };
        write!(
            f,
            "check {verdict}: {} sent, {delivered} of {expected} deliveries, \
             {missed} missed, {duplicated} duplicated",
            self.sent
        )
    }
}

/// State shared by the coordinator and all clients.
struct Shared {
    addresses: Vec<SocketAddr>,
    rooms: usize,
    ledger: Mutex<Ledger<usize>>,
    /// Notified whenever a client has handled an event.
    progress: Notify,
    /// One permit per message that the clients may send now.
    send_permits: Semaphore,
    /// The number of the next message.
    next: Mutex<usize>,
    /// Permits reserved for a burst.
    reserved: Mutex<usize>,
}

impl Shared {
    /// Releases the reserved permits and waits for the next receipt.
    async fn burst(&self) -> Result<(), Failure> {
        let confirmed = self.ledger.lock().confirmed_count() + 1;
        self.send_permits.add_permits(std::mem::take(&mut *self.reserved.lock()));
        until(self, || self.ledger.lock().confirmed_count() >= confirmed, "the first receipt of a burst")
            .await
    }
}

/// An instruction from the coordinator to a client, with a channel that signals completion.
enum Instruction {
    /// Connect to this node, then leave the current one.
    Move(usize, oneshot::Sender<()>),
    /// Complete after reading everything that the node has already queued for this client.
    Flush(oneshot::Sender<()>),
    /// This node is about to crash: end the client's memberships on it in the ledger.
    ExpectCrash(usize, oneshot::Sender<()>),
}

/// Runs the check.
pub(crate) async fn run(plan: &Plan) -> Result<Report, Failure> {
    let deployment = Deployment::start(plan.placement.clone(), plan.nodes).await?;
    let shared = Arc::new(Shared {
        addresses: deployment.addresses(),
        rooms: plan.rooms,
        ledger: Mutex::default(),
        progress: Notify::new(),
        send_permits: Semaphore::new(0),
        next: Mutex::new(0),
        reserved: Mutex::new(0),
    });
    let mut random_below = seeded(plan.seed);
    let mut clients = Vec::new();
    for number in 0..plan.nodes * plan.clients_per_node {
        let mut rooms = HashSet::new();
        while rooms.len() < plan.rooms_per_client.min(plan.rooms) {
            rooms.insert(random_below(plan.rooms));
        }
        clients.push(Client::start(shared.clone(), number, number % plan.nodes, rooms).await?);
    }
    let outcome = tokio::time::timeout(TIMEOUT * 6, coordinate(plan, &deployment, &shared, &clients)).await;
    let violations = match outcome {
        Ok(Ok(())) => Vec::new(),
        Ok(Err(error)) => vec![error.to_string()],
        Err(_) => vec![format!(
            "the check timed out with {} messages acknowledged",
            shared.ledger.lock().confirmed_count()
        )],
    };
    for client in &clients {
        client.task.abort();
    }
    deployment.shutdown().await;
    let audit = shared.ledger.lock().audit();
    Ok(report(audit, plan.nodes, violations))
}

/// The coordinator: runs the six phases.
async fn coordinate(
    plan: &Plan,
    deployment: &Deployment,
    shared: &Arc<Shared>,
    clients: &[ClientHandle],
) -> Result<(), Failure> {
    let victim = plan.nodes - 1;
    let name = node_name(victim);
    let home: Vec<_> = clients.iter().filter(|client| client.home == victim).collect();
    let part = plan.messages / 6;
    let go_home = async || {
        deployment.start_node(&name).await?;
        deployment.until_all_ready().await?;
        for client in &home {
            client.instruct(|done| Instruction::Move(victim, done)).await?;
        }
        Ok(())
    };
    during(shared, part, async { Ok(()) }).await?;
    during(shared, part, deployment.stop_node(&name, Stop::Graceful)).await?;
    during(shared, part, go_home()).await?;
    during(shared, part, async {
        // End the memberships first, then flush. Every delivery that the ledger requires from this node is
        // then read before the crash.
        for client in &home {
            client.instruct(|done| Instruction::ExpectCrash(victim, done)).await?;
        }
        for client in &home {
            client.instruct(Instruction::Flush).await?;
        }
        // Crash during a burst, so that some messages have no receipt.
        shared.burst().await?;
        deployment.stop_node(&name, Stop::Crash).await?;
        deployment.until_all_ready().await
    })
    .await?;
    during(shared, part, go_home()).await?;
    during(shared, plan.messages - 5 * part, deployment.restart_network()).await?;
    await_deliveries(shared, clients).await
}

/// Sends `messages` messages before, during and after `change`, and waits for the change and all receipts.
async fn during(
    shared: &Shared,
    messages: usize,
    change: impl Future<Output = Result<(), Failure>>,
) -> Result<(), Failure> {
    let confirmed = shared.ledger.lock().confirmed_count() + messages;
    // A third is released before the change, and a third at one per millisecond during it. The rest is
    // reserved for a burst, or released after the change.
    let part = messages / 3;
    shared.send_permits.add_permits(part);
    *shared.reserved.lock() = part;
    let mut dripping = messages - 2 * part;
    let mut drip = tokio::time::interval(Duration::from_millis(1));
    tokio::pin!(change);
    loop {
        tokio::select! {
            result = &mut change => break result?,
            _ = drip.tick(), if dripping > 0 => {
                dripping -= 1;
                shared.send_permits.add_permits(1);
            }
        }
    }
    shared.send_permits.add_permits(dripping + std::mem::take(&mut *shared.reserved.lock()));
    until(shared, || shared.ledger.lock().confirmed_count() >= confirmed, "receipts").await
}

/// Waits until `holds` returns true. Fails, naming `what`, after [`TIMEOUT`] without any client's progress.
async fn until(shared: &Shared, holds: impl Fn() -> bool, what: &str) -> Result<(), Failure> {
    loop {
        let progress = shared.progress.notified();
        tokio::pin!(progress);
        progress.as_mut().enable();
        if holds() {
            return Ok(());
        }
        if tokio::time::timeout(TIMEOUT, progress).await.is_err() {
            return Err(format!("no progress for {} s while waiting for {what}", TIMEOUT.as_secs()).into());
        }
    }
}

/// Waits for outstanding deliveries, and a little longer to catch duplicates and unexpected messages.
async fn await_deliveries(shared: &Arc<Shared>, clients: &[ClientHandle]) -> Result<(), Failure> {
    for client in clients {
        client.instruct(Instruction::Flush).await?;
    }
    loop {
        let progress = shared.progress.notified();
        tokio::pin!(progress);
        progress.as_mut().enable();
        let wait =
            if shared.ledger.lock().audit().total.missed == 0 { IDLE_TIME } else { Duration::from_secs(5) };
        if tokio::time::timeout(wait, progress).await.is_err() {
            return Ok(());
        }
    }
}

fn report(audit: Audit, nodes: usize, mut violations: Vec<String>) -> Report {
    let mut lines = vec!["node  memberships  expected  delivered  optional  missed  duplicated".to_owned()];
    for name in (0..nodes).map(node_name) {
        let row = audit.by_node.get(&name).copied().unwrap_or_default();
        lines.push(format!(
            "{name:<5} {:>11} {:>9} {:>10} {:>9} {:>7} {:>11}",
            row.memberships, row.expected, row.delivered, row.optional, row.missed, row.duplicated
        ));
    }
    lines.push(format!(
        "{} of {} messages were flooded during view changes and the rest targeted; {} were resent after a \
         crash ({} repeats, which clients drop by id)\n\
         optional: the member joined or left while the message was in flight",
        audit.flooded, audit.sent, audit.resent, audit.total.repeats
    ));
    violations.extend(audit.violations);
    Report { lines, sent: audit.sent, total: audit.total, violations }
}

/// The coordinator's handle to a client task.
struct ClientHandle {
    home: usize,
    instructions: mpsc::UnboundedSender<Instruction>,
    task: tokio::task::JoinHandle<()>,
}

impl ClientHandle {
    /// Sends an instruction to the client, and waits until it has been carried out.
    async fn instruct(
        &self,
        instruction: impl FnOnce(oneshot::Sender<()>) -> Instruction,
    ) -> Result<(), Failure> {
        let (done, answer) = oneshot::channel();
        self.instructions.send(instruction(done)).map_err(|_| "a client stopped unexpectedly")?;
        tokio::time::timeout(TIMEOUT, answer)
            .await
            .map_err(|_| "a client timed out on a command")?
            .map_err(|_| "a client stopped unexpectedly".into())
    }
}

/// A request that awaits its response.
enum Pending {
    Join { membership: usize, room: usize },
    Leave,
    Say { message: usize },
    Echo(oneshot::Sender<()>),
}

/// One connection of a client.
struct Connection {
    node: usize,
    sink: Sink,
    reader: tokio::task::JoinHandle<()>,
    /// Ledger index of the membership, by room.
    memberships: HashMap<usize, usize>,
    /// Rooms whose join has not been acknowledged.
    joining: HashSet<usize>,
    /// Keyed by request id (`re`).
    pending: HashMap<u64, Pending>,
    /// True once replaced. The connection leaves its rooms after its last receipt.
    retired: bool,
}

/// A connection id with a text frame, or with `None` once the connection has closed.
type Incoming = (u64, Option<String>);

/// A simulated user. It receives in `rooms`, and sends to any room.
struct Client {
    shared: Arc<Shared>,
    number: usize,
    user: Arc<str>,
    rooms: HashSet<usize>,
    connections: HashMap<u64, Connection>,
    /// The connection used for sending.
    primary: Option<u64>,
    /// The connection that becomes primary once it has joined all rooms, and the move to complete then.
    successor: Option<(u64, Option<oneshot::Sender<()>>)>,
    incoming_tx: mpsc::UnboundedSender<Incoming>,
    /// The room of each unacknowledged message, by message number.
    unacknowledged: HashMap<usize, usize>,
    next: u64,
}

/// The subset of `wire::Event` that a client handles.
#[derive(Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
enum ServerEvent {
    Ok {
        re: u64,
    },
    Sent {
        re: u64,
        decision: String,
    },
    Failed {
        re: Option<u64>,
        why: String,
    },
    Said {
        room: String,
        to: Vec<String>,
        said: ReceivedMessage,
    },
    Going,
    #[serde(other)]
    Other,
}

#[derive(Deserialize)]
struct ReceivedMessage {
    id: String,
    text: String,
}

fn text_of(message: usize) -> String {
    format!("message {message}, {}", "as it was said. ".repeat(message % 7))
}

impl Client {
    async fn start(
        shared: Arc<Shared>,
        number: usize,
        home: usize,
        rooms: HashSet<usize>,
    ) -> Result<ClientHandle, Failure> {
        let (incoming_tx, mut incoming_rx) = mpsc::unbounded_channel();
        let (instructions, mut instruction_rx) = mpsc::unbounded_channel();
        let mut client = Self {
            shared,
            number,
            user: format!("client-{number}").into(),
            rooms,
            connections: HashMap::new(),
            primary: None,
            successor: None,
            incoming_tx,
            unacknowledged: HashMap::new(),
            next: 1,
        };
        client.connect(home, None).await?;
        while client.primary.is_none() {
            let incoming = tokio::time::timeout(TIMEOUT, incoming_rx.recv()).await?;
            client.handle_incoming(incoming.ok_or("no connection")?).await?;
        }
        let task = spawn(async move {
            if let Err(error) = client.event_loop(&mut incoming_rx, &mut instruction_rx).await {
                client.shared.ledger.lock().record_violation(format!("{}: {error}", client.user));
            }
        });
        Ok(ClientHandle { home, instructions, task })
    }

    async fn event_loop(
        &mut self,
        incoming_rx: &mut mpsc::UnboundedReceiver<Incoming>,
        instruction_rx: &mut mpsc::UnboundedReceiver<Instruction>,
    ) -> Result<(), Failure> {
        let shared = self.shared.clone();
        loop {
            let may_send = self.primary.is_some() && self.unacknowledged.len() < WINDOW;
            tokio::select! {
                Some(incoming) = incoming_rx.recv() => self.handle_incoming(incoming).await?,
                // Finish a move before accepting the next instruction.
                instruction = instruction_rx.recv(),
                    if self.primary.is_some() && self.successor.is_none() => match instruction {
                    Some(instruction) => self.execute(instruction).await?,
                    None => return Ok(()),
                },
                permit = shared.send_permits.acquire(), if may_send => {
                    permit?.forget();
                    self.say_next().await?;
                }
            }
            shared.progress.notify_waiters();
        }
    }

    async fn execute(&mut self, instruction: Instruction) -> Result<(), Failure> {
        match instruction {
            Instruction::Move(node, done) => self.connect(node, Some(done)).await,
            Instruction::Flush(done) => {
                let Some(primary) = self.primary else {
                    return Err("not connected when asked to flush".into());
                };
                self.request(primary, Pending::Echo(done), |re| Command::Echo { re }).await
            }
            Instruction::ExpectCrash(node, done) => {
                let on_node = self.connections.values().filter(|connection| connection.node == node);
                let mut ledger = self.shared.ledger.lock();
                for membership in on_node.flat_map(|connection| connection.memberships.values()) {
                    ledger.leaves(*membership, tick());
                }
                drop(ledger);
                let _receiver_gone = done.send(());
                Ok(())
            }
        }
    }

    /// Picks a node to fail over to from `node`, spreading the clients over the other nodes.
    fn failover_node(&self, node: usize) -> usize {
        let nodes = self.shared.addresses.len();
        (node + 1 + self.number / nodes % (nodes - 1).max(1)) % nodes
    }

    /// Connects to the first reachable node, starting at `first`, and sends a join for every room. The
    /// connection becomes primary when all joins are acknowledged.
    async fn connect(&mut self, first: usize, done: Option<oneshot::Sender<()>>) -> Result<(), Failure> {
        let nodes = self.shared.addresses.len();
        for step in 0..nodes * 50 {
            let node = (first + step) % nodes;
            let Ok((sink, stream)) = client::connect(self.shared.addresses[node]).await else {
                // Every node refused the connection. Back off before the next pass.
                if step % nodes == nodes - 1 {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                continue;
            };
            let id = self.next;
            self.next += 1;
            let reader = spawn(read(id, stream, self.incoming_tx.clone()));
            let connection = Connection {
                node,
                sink,
                reader,
                memberships: HashMap::new(),
                joining: self.rooms.clone(),
                pending: HashMap::new(),
                retired: false,
            };
            self.connections.insert(id, connection);
            self.successor = Some((id, done));
            for room in self.rooms.clone() {
                self.join(id, room).await?;
            }
            return Ok(());
        }
        Err("no node accepts connections".into())
    }

    async fn join(&mut self, id: u64, room: usize) -> Result<(), Failure> {
        let Some(node) = self.connections.get(&id).map(|connection| connection.node) else { return Ok(()) };
        let membership = self.shared.ledger.lock().add_member(&node_name(node), &room.to_string());
        self.shared.ledger.lock().join_requested(membership, tick());
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.memberships.insert(room, membership);
        }
        let user = self.user.clone();
        self.request(id, Pending::Join { membership, room }, |re| Command::Join {
            re,
            user,
            name: "".into(),
            room: room_name(room),
            quiet: true,
            after: None,
        })
        .await
    }

    /// Sends a command. Write errors are ignored, because the reader task reports a closed connection.
    async fn request(
        &mut self,
        id: u64,
        pending: Pending,
        command: impl FnOnce(u64) -> Command,
    ) -> Result<(), Failure> {
        let re = self.next;
        self.next += 1;
        let text = serde_json::to_string(&command(re))?;
        if let Some(connection) = self.connections.get_mut(&id) {
            connection.pending.insert(re, pending);
            let _ended = client::send(&mut connection.sink, text).await;
        }
        Ok(())
    }

    async fn say_next(&mut self) -> Result<(), Failure> {
        let message = {
            let mut next = self.shared.next.lock();
            *next += 1;
            *next - 1
        };
        let room = seeded(message as u64)(self.shared.rooms);
        self.unacknowledged.insert(message, room);
        self.say(message, room).await
    }

    async fn say(&mut self, message: usize, room: usize) -> Result<(), Failure> {
        let Some(primary) = self.primary else { return Ok(()) };
        let node = self.connections.get(&primary).map_or(0, |connection| connection.node);
        self.shared.ledger.lock().sends(message, &node_name(node), &room.to_string(), tick());
        let user = self.user.clone();
        self.request(primary, Pending::Say { message }, |re| Command::Say {
            re,
            user,
            name: "".into(),
            room: room_name(room),
            id: message.to_string().into(),
            text: text_of(message),
        })
        .await
    }

    /// Resends the unacknowledged messages that no open connection can still acknowledge.
    async fn resend(&mut self) -> Result<(), Failure> {
        let waiting: HashSet<_> = self
            .connections
            .values()
            .flat_map(|connection| connection.pending.values())
            .filter_map(|pending| match pending {
                Pending::Say { message } => Some(*message),
                _ => None,
            })
            .collect();
        for (message, room) in self.unacknowledged.clone() {
            if !waiting.contains(&message) {
                self.say(message, room).await?;
            }
        }
        Ok(())
    }

    async fn handle_incoming(&mut self, (id, text): Incoming) -> Result<(), Failure> {
        let Some(text) = text else { return self.handle_close(id).await };
        for event in serde_json::from_slice::<Vec<ServerEvent>>(text.as_bytes())? {
            match event {
                ServerEvent::Ok { re } => self.handle_ok(id, re).await?,
                ServerEvent::Sent { re, decision } => {
                    if let Some(Pending::Say { message }) = self.pending(id, re) {
                        self.shared.ledger.lock().confirmed(&message, decision == "flooded", tick());
                        self.unacknowledged.remove(&message);
                        self.leave_if_retired(id).await?;
                    }
                }
                ServerEvent::Failed { re, why } => self.handle_failure(id, re, &why).await?,
                ServerEvent::Said { room, to, said } => self.received(id, &room, &to, &said),
                ServerEvent::Going => {
                    if self.primary == Some(id) && self.successor.is_none() {
                        let node = self.connections.get(&id).map_or(0, |connection| connection.node);
                        self.connect(self.failover_node(node), None).await?;
                    }
                }
                ServerEvent::Other => {}
            }
        }
        Ok(())
    }

    fn pending(&mut self, id: u64, re: u64) -> Option<Pending> {
        self.connections.get_mut(&id)?.pending.remove(&re)
    }

    /// Completes the request `re` of connection `id`.
    async fn handle_ok(&mut self, id: u64, re: u64) -> Result<(), Failure> {
        match self.pending(id, re) {
            Some(Pending::Join { membership, room }) => {
                self.shared.ledger.lock().joined(membership, tick());
                if let Some(connection) = self.connections.get_mut(&id) {
                    connection.joining.remove(&room);
                    if connection.joining.is_empty() {
                        self.promote(id).await?;
                    }
                }
            }
            Some(Pending::Leave) => self.close_if_left(id).await?,
            Some(Pending::Echo(done)) => {
                let _receiver_gone = done.send(());
            }
            Some(Pending::Say { .. }) | None => return Err("response without a matching request".into()),
        }
        Ok(())
    }

    async fn handle_failure(&mut self, id: u64, re: Option<u64>, why: &str) -> Result<(), Failure> {
        match re.and_then(|re| self.pending(id, re)) {
            // Retry after a delay, as the page does.
            Some(Pending::Join { membership, room }) => {
                self.shared.ledger.lock().leaves(membership, tick());
                tokio::time::sleep(Duration::from_millis(100)).await;
                self.join(id, room).await
            }
            Some(Pending::Say { message }) => Err(format!("message {message} was rejected: {why}").into()),
            Some(Pending::Leave | Pending::Echo(_)) | None => Err(format!("command rejected: {why}").into()),
        }
    }

    /// Checks the content and the recipients of a message on connection `id`, and records it in the ledger.
    fn received(&mut self, id: u64, room: &str, to: &[String], said: &ReceivedMessage) {
        let mut ledger = self.shared.ledger.lock();
        let Some(connection) = self.connections.get(&id) else { return };
        let number = room.strip_prefix("check-").and_then(|room| room.parse::<usize>().ok());
        let message = said.id.parse::<usize>().ok();
        let membership = number.and_then(|room| connection.memberships.get(&room));
        let Some((message, membership)) = message.zip(membership) else {
            ledger.record_violation(format!(
                "{}: unexpected message in room {room:?}: {:?}",
                self.user, said.id
            ));
            return;
        };
        if said.text != text_of(message) {
            ledger.record_violation(format!("message {message} was corrupted: {:?}", said.text));
        }
        for user in to {
            if **user == *self.user {
                ledger.received(*membership, message, tick());
            } else {
                ledger
                    .record_violation(format!("message {message} for {user} was delivered to {}", self.user));
            }
        }
    }

    /// Makes a connection primary after its last join, and retires the previous one.
    async fn promote(&mut self, id: u64) -> Result<(), Failure> {
        let Some((_, done)) = self.successor.take_if(|(successor, _)| *successor == id) else {
            return Ok(());
        };
        let old = self.primary.replace(id);
        match old {
            Some(old) => {
                if let Some(connection) = self.connections.get_mut(&old) {
                    connection.retired = true;
                }
                self.leave_if_retired(old).await?;
            }
            None => {
                // The previous connection was lost, and its pending receipts with it.
                self.resend().await?;
            }
        }
        if let Some(done) = done {
            let _receiver_gone = done.send(());
        }
        Ok(())
    }

    /// Leaves the rooms of a replaced connection, once it has no outstanding receipts.
    async fn leave_if_retired(&mut self, id: u64) -> Result<(), Failure> {
        let Some(connection) = self.connections.get_mut(&id) else { return Ok(()) };
        let waits = connection.pending.values().any(|pending| matches!(pending, Pending::Say { .. }));
        if !connection.retired || waits {
            return Ok(());
        }
        let memberships = connection.memberships.clone();
        for (room, membership) in memberships {
            self.shared.ledger.lock().leaves(membership, tick());
            let user = self.user.clone();
            self.request(id, Pending::Leave, |re| Command::Leave { re, user, room: room_name(room) }).await?;
        }
        Ok(())
    }

    /// Closes a replaced connection once all of its leaves have been acknowledged.
    async fn close_if_left(&mut self, id: u64) -> Result<(), Failure> {
        if let Some(connection) = self.connections.get_mut(&id)
            && connection.pending.is_empty()
        {
            let _ended = client::send(&mut connection.sink, Frame::Close(None)).await;
        }
        Ok(())
    }

    /// Handles a closed connection. All of its frames have been processed by now.
    async fn handle_close(&mut self, id: u64) -> Result<(), Failure> {
        let Some(connection) = self.connections.remove(&id) else { return Ok(()) };
        connection.reader.abort();
        {
            let mut ledger = self.shared.ledger.lock();
            for membership in connection.memberships.values() {
                ledger.leaves(*membership, tick());
            }
        }
        let next = self.failover_node(connection.node);
        if self.successor.as_ref().is_some_and(|(successor, _)| *successor == id) {
            let done = self.successor.take().and_then(|(_, done)| done);
            return self.connect(next, done).await;
        }
        if self.primary == Some(id) {
            self.primary = None;
            if self.successor.is_none() {
                return self.connect(next, None).await;
            }
            return Ok(());
        }
        self.resend().await
    }
}

fn node_name(node: usize) -> String {
    format!("n{}", node + 1)
}

fn room_name(room: usize) -> Arc<str> {
    format!("check-{room}").into()
}

/// Forwards the text frames of connection `id` to its client, followed by `None` when it closes.
async fn read(id: u64, mut stream: Stream, incoming_tx: mpsc::UnboundedSender<Incoming>) {
    while let Some(Ok(frame)) = stream.next().await {
        if let Frame::Text(text) = frame {
            let _client_ended = incoming_tx.send((id, Some(text.as_str().to_owned())));
        }
    }
    let _client_ended = incoming_tx.send((id, None));
}
