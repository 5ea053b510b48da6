//! The mesh's background task. It runs the link timers, drives discovery, and shuts the mesh down.
//!
//! Dials and name lookups run in tasks of their own, each with a timeout, and report back through a channel.
//! Due timers are handled on every iteration, so a stream of messages cannot starve them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::mpsc;

use super::auth::{Reject, Role};
use super::discovery::{Action, AddressBook, Outcome, Target};
use super::listener::{self, authenticate, refused};
use super::mesh::{Event, Mesh, Phase, TaskGuard};
use super::preamble::Preamble;
use crate::transport::link::{RawId, Time};
use crate::types::NodeId;

/// A timer that is later than this indicates that the process was paused.
const PAUSE_THRESHOLD: Duration = Duration::from_millis(100);
/// After a pause, the readers get this long to process buffered input before peers are timed out.
const PAUSE_GRACE: Duration = Duration::from_millis(20);
/// After the node takes a higher incarnation, settling is delayed by up to this long so that it can link
/// again.
const RELINK_GRACE: Duration = Duration::from_millis(500);

/// The result of a dial or lookup task.
enum TaskResult {
    Dialled(SocketAddr, Outcome),
    Resolved(String, Vec<SocketAddr>),
}

pub(super) struct Driver {
    mesh: Arc<Mesh>,
    alive: TaskGuard,
    ours: Preamble,
    book: AddressBook,
    done: (mpsc::UnboundedSender<TaskResult>, mpsc::UnboundedReceiver<TaskResult>),
    /// When to report that discovery has settled. Delayed if the incarnation has just changed.
    settle_at: Option<Time>,
    /// When the node took a higher incarnation, if it has not linked since.
    reincarnated_at: Option<Time>,
    /// The connection on which each linked node was last sent the full peer list.
    peer_list_sent: BTreeMap<NodeId, RawId>,
}

impl Driver {
    pub(super) fn new(mesh: Arc<Mesh>, alive: TaskGuard, ours: Preamble, book: AddressBook) -> Self {
        // bounded in practice by the number of concurrent dials and lookups
        let done = mpsc::unbounded_channel();
        Self {
            mesh,
            alive,
            ours,
            book,
            done,
            settle_at: None,
            reincarnated_at: None,
            peer_list_sent: BTreeMap::new(),
        }
    }

    pub(super) async fn run(mut self) {
        loop {
            if let Some(live) = self.mesh.expelled() {
                self.alive.send_replace(Phase::Superseded(live));
                self.mesh.stop();
            }
            if self.mesh.is_stopping() {
                self.leave();
                self.mesh.goodbye();
                return;
            }
            let due = self.poll_once();
            if let Some(due) = due.filter(|due| *due <= self.mesh.now()) {
                self.timers(due).await;
                continue;
            }
            let mesh = self.mesh.clone();
            let timer = async {
                match due {
                    Some(due) => tokio::time::sleep_until(mesh.instant(due)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                () = mesh.stopped() => {}
                // poll before `wake`, which a busy peer can signal on every iteration; results are limited to
                // the requests made, so they cannot starve `wake`
                Some(done) = self.done.1.recv() => self.done(done),
                () = mesh.wake.notified() => {}
                () = timer => {}
            }
        }
    }

    /// Fires the link timers. This runs whenever one is due, not only when the task is idle: otherwise one
    /// busy peer would delay the timeouts of all others.
    async fn timers(&self, due: Time) {
        if self.mesh.now() > due + PAUSE_THRESHOLD {
            tokio::time::sleep(PAUSE_GRACE).await;
        }
        self.mesh.input(|state, now| state.links.handle_timeout(now));
        // a timer that stays due must not monopolize the thread
        tokio::task::yield_now().await;
    }

    /// Handles pending events and discovery actions. Returns the time of the next timer.
    fn poll_once(&mut self) -> Option<Time> {
        for event in self.mesh.take_events() {
            self.event(event);
        }
        let now = self.mesh.now();
        self.book.handle_timeout(now);
        while let Some(action) = self.book.poll_action() {
            self.act(action, now);
        }
        if self.settle_at.is_some_and(|at| at <= now) {
            self.settle();
        }
        *self.mesh.counters.discovery.lock() = self.book.stats();
        if self.book.poll_members_changed() {
            *self.mesh.members.lock() = self.book.members().into();
        }
        let mut state = self.mesh.state.lock();
        let due = [state.links.poll_timeout(), self.book.poll_timeout(), self.settle_at]
            .into_iter()
            .flatten()
            .min();
        state.alarm = due;
        due
    }

    fn event(&mut self, event: Event) {
        let now = self.mesh.now();
        match event {
            Event::Check(node) => {
                let (held, live) = {
                    let state = self.mesh.state.lock();
                    let live = state.links.connection(&node).and_then(|raw| state.connections.get(&raw));
                    let held = state.connections.values().any(|connection| connection.node == node);
                    (held, live.map(|connection| (connection.raw, connection.advertise)))
                };
                match live {
                    Some((raw, advertise)) => {
                        self.settle_at = self.settle_at.map(|_| now);
                        self.reincarnated_at = None;
                        self.book.handle_linked(&node, advertise, now);
                        if self
                            .peer_list_sent
                            .insert(node.clone(), raw)
                            .is_some_and(|peer_list_sent| peer_list_sent != raw)
                        {
                            // discovery messages on the previous connection may have been lost
                            self.book.handle_reconnected(&node, now);
                        }
                    }
                    // a connection is opening or closing; another check follows when it links or closes
                    None if held => {}
                    None => {
                        self.peer_list_sent.remove(&node);
                        self.book.handle_unlinked(&node, now);
                    }
                }
            }
            Event::Message(node, message) => self.book.handle_message(&node, &message, now),
            Event::Reborn => {
                tracing::info!(
                    me = %self.mesh.settings.node,
                    "a peer knows this incarnation or a later one; continuing with a higher one"
                );
                self.reincarnated_at = Some(now);
                let me = self.mesh.state.lock().links.me().clone();
                self.book.handle_new_incarnation(me, now);
            }
        }
    }

    /// Queues discovery's leave messages, before the connections close.
    fn leave(&mut self) {
        self.book.handle_leaving(self.mesh.now());
        while let Some(action) = self.book.poll_action() {
            match action {
                Action::Send(node, message) => self.mesh.tell(&node, message),
                Action::Dial(_) | Action::Resolve(_) | Action::Settled => {}
            }
        }
    }

    fn act(&mut self, action: Action, now: Time) {
        match action {
            Action::Dial(target) => self.dial(target),
            Action::Resolve(name) => self.resolve(name),
            Action::Send(node, message) => self.mesh.tell(&node, message),
            Action::Settled => {
                self.settle_at = Some(self.reincarnated_at.map_or(now, |at| at + RELINK_GRACE))
            }
        }
    }

    fn settle(&mut self) {
        self.settle_at = None;
        self.mesh.inbound.discovery_settled();
        self.alive.send_replace(Phase::Running);
    }

    fn done(&mut self, done: TaskResult) {
        let now = self.mesh.now();
        match done {
            TaskResult::Dialled(address, outcome) => {
                let answered = match &outcome {
                    Outcome::Answered(node) => Some(node.clone()),
                    Outcome::Failed => None,
                };
                self.book.handle_dialled(address, outcome, now);
                // the link may have come up or failed before discovery learned the dial's result
                if let Some(node) = answered.filter(|node| *node != self.mesh.settings.node) {
                    self.event(Event::Check(node));
                }
            }
            TaskResult::Resolved(name, answer) => self.book.handle_resolved(&name, &answer, now),
        }
    }

    fn resolve(&self, name: String) {
        let (done, mesh, alive) = (self.done.0.clone(), self.mesh.clone(), self.alive.clone());
        tokio::spawn(async move {
            let limit = mesh.settings.limits.connect_timeout;
            let lookup = tokio::time::timeout(limit, mesh.settings.resolver.resolve(&name));
            let answer = tokio::select! {
                biased;
                () = mesh.stopped() => return,
                answer = lookup => answer,
            };
            let answer = match answer {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => {
                    if mesh.counters.should_log(&name, &error) {
                        tracing::warn!(me = %mesh.settings.node, name, %error, "name lookup failed");
                    }
                    Vec::new()
                }
                Err(_) => Vec::new(),
            };
            let _ = done.send(TaskResult::Resolved(name, answer));
            drop(alive);
        });
    }

    fn dial(&self, target: Target) {
        let done = self.done.0.clone();
        let (mesh, alive, ours) = (self.mesh.clone(), self.alive.clone(), self.ours.clone());
        tokio::spawn(async move {
            let outcome = tokio::select! {
                biased;
                () = mesh.stopped() => return,
                outcome = dial(&mesh, &alive, &ours, &target) => outcome,
            };
            let _ = done.send(TaskResult::Dialled(target.address, outcome));
        });
    }
}

async fn dial(mesh: &Arc<Mesh>, alive: &TaskGuard, ours: &Preamble, target: &Target) -> Outcome {
    mesh.counters.dialled();
    let address = target.address;
    let connect = tokio::time::timeout(mesh.settings.limits.connect_timeout, TcpStream::connect(address));
    let stream = match connect.await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(me = %mesh.settings.node, %address, %error, "connect failed");
            mesh.counters.failed_dial();
            return Outcome::Failed;
        }
        Err(_) => {
            mesh.counters.failed_dial();
            return Outcome::Failed;
        }
    };
    match authenticate(mesh, Role::Dialer, ours, stream).await {
        Ok(authenticated) => {
            let node = authenticated.peer.node.clone();
            listener::open(mesh, alive, authenticated);
            Outcome::Answered(node)
        }
        Err(Reject::Itself) => {
            refused(mesh, "itself", &Reject::Itself);
            Outcome::Answered(mesh.settings.node.clone())
        }
        Err(reject) => {
            mesh.counters.failed_dial();
            refused(mesh, &listener::name(target.node.as_ref(), address), &reject);
            Outcome::Failed
        }
    }
}

#[cfg(test)]
mod tests {
    //! Timer fairness, and the bound on queued discovery messages.

    use std::sync::Weak;

    use super::super::TcpTransport;
    use super::super::discovery;
    use super::*;
    use crate::transport::{Frame, Inbound, Receiver, Terms};
    use crate::types::Peer;

    /// A receiver that ignores everything.
    struct NullReceiver;

    impl Receiver for NullReceiver {
        fn peer_up(&self, _: Peer) {}
        fn peer_suspect(&self, _: &Peer) {}
        fn peer_resumed(&self, _: &Peer) {}
        fn peer_down(&self, _: &Peer) {}
        fn discovery_settled(&self) {}
        fn frame(&self, _: &Peer, _: Frame) {}
    }

    fn driver() -> (TcpTransport, Arc<Mesh>, Driver) {
        let transport = TcpTransport::builder("a").listen("127.0.0.1:0").build().unwrap();
        let terms = Terms { scope: "s".into(), vnodes: 8, protocol: 1 };
        let (mesh, alive) = transport.begin(Inbound::new(Weak::<NullReceiver>::new(), terms)).unwrap();
        let me = mesh.state.lock().links.me().clone();
        let advertise: SocketAddr = "127.0.0.1:1".parse().unwrap();
        let ours = Preamble {
            node: me.node.clone(),
            scope: "s".into(),
            advertise: advertise.to_string(),
            instance: 1,
        };
        let config = discovery::Config {
            me,
            advertise,
            seeds: Vec::new(),
            dns: Vec::new(),
            options: Default::default(),
            gossip: None,
        };
        let driver = Driver::new(mesh.clone(), alive, ours, AddressBook::new(config, 1));
        (transport, mesh, driver)
    }

    /// A continuous stream of input must not delay the link timers.
    #[tokio::test(start_paused = true)]
    async fn continuous_input_does_not_delay_timers() {
        let (_transport, mesh, driver) = driver();
        let quiet = mesh.open(NodeId::new("quiet").unwrap(), "127.0.0.1:2".parse().unwrap()).unwrap();
        let flood = driver.done.0.clone();
        let task = tokio::spawn(driver.run());
        tokio::task::yield_now().await;
        // far more than the driver can handle during the yields below
        for _ in 0..200_000 {
            assert!(flood.send(TaskResult::Resolved(String::new(), Vec::new())).is_ok());
        }
        assert!(!mesh.state.lock().links.is_closing(quiet.raw));
        tokio::time::advance(mesh.settings.link.handshake_timeout).await;
        tokio::task::yield_now().await;
        assert!(mesh.state.lock().links.is_closing(quiet.raw), "the link handshake should have timed out");
        mesh.stop();
        task.await.unwrap();
    }

    #[test]
    fn unwritten_messages_are_bounded() {
        let (_transport, mesh, _driver) = driver();
        let connection = mesh.open(NodeId::new("b").unwrap(), "127.0.0.1:2".parse().unwrap()).unwrap();
        let taken = (0..1000).filter(|_| connection.queue_message("m".into())).count();
        assert_eq!(taken, 256);
    }
}
