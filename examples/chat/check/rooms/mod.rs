//! The second part of `--check`: presence and history, as users on every node see them.
//!
//! Two senders write throughout. The last node is cut off (on the memory network), returns, and crashes. Of its
//! two users, one resumes on another node and the other never comes back. During the cut, [`sides`]
//! writes to further rooms from both sides.

mod sides;

use std::collections::{BTreeSet, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use muster_router::history::Position;
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_tungstenite::tungstenite::Message as Frame;

use self::sides::Sides;
use super::client::{self, Sink, Stream};
use super::deployment::Deployment;
use crate::cli::Placement;
use crate::server::cluster::Stop;
use crate::server::wire::{Command, HistoryEntry, Person};
use crate::server::{Failure, spawn};

const ROOM: &str = "lobby";
/// Timeout for any single step.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two messages of a sender, and between two polls of the users' screens.
const INTERVAL: Duration = Duration::from_millis(20);

/// The result, as lines to print and a description of each violation.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) lines: Vec<String>,
    pub(crate) violations: Vec<String>,
}

/// The subset of `wire::Event` that these clients handle.
#[derive(Deserialize)]
#[serde(tag = "is", rename_all = "lowercase")]
enum ServerEvent {
    Sent,
    Failed {
        why: String,
    },
    Past {
        said: Vec<HistoryEntry>,
        position: Position,
    },
    Reset {
        cause: String,
    },
    Who {
        people: Vec<Person>,
    },
    #[serde(other)]
    Other,
}

/// The room as one user sees it.
#[derive(Default)]
struct Screen {
    online: BTreeSet<Arc<str>>,
    messages: Vec<Arc<str>>,
    position: Option<Position>,
    errors: Vec<String>,
}

struct User {
    name: Arc<str>,
    screen: Arc<Mutex<Screen>>,
    task: JoinHandle<()>,
}

impl Drop for User {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl User {
    /// Follows `room` on each of `nodes` in turn, until that connection ends.
    fn start(name: String, room: &str, nodes: Vec<SocketAddr>) -> Self {
        let name = Arc::<str>::from(name);
        let screen = Arc::<Mutex<Screen>>::default();
        let user = name.clone();
        let room = room.to_owned();
        let shared = screen.clone();
        let task = spawn(async move {
            for node in nodes {
                if let Err(error) = follow(node, &user, &room, &shared).await {
                    shared.lock().errors.push(error.to_string());
                }
            }
        });
        Self { name, screen, task }
    }
}

/// Returns the events of the next frame, or `None` once the connection has ended.
async fn next_events(stream: &mut Stream) -> Result<Option<Vec<ServerEvent>>, Failure> {
    while let Some(Ok(frame)) = stream.next().await {
        if let Frame::Text(text) = frame {
            return Ok(Some(serde_json::from_slice(text.as_bytes())?));
        }
    }
    Ok(None)
}

/// Joins `room` on one node, resuming from the screen's position, and updates the screen until the connection ends.
async fn follow(
    node: SocketAddr,
    user: &Arc<str>,
    room: &str,
    screen: &Mutex<Screen>,
) -> Result<(), Failure> {
    let (mut sink, mut stream) = client::connect(node).await?;
    let name = user.clone();
    let after = screen.lock().position;
    let join = Command::Join { re: 1, user: user.clone(), name, room: room.into(), quiet: false, after };
    client::send(&mut sink, serde_json::to_string(&join)?).await?;
    while let Some(events) = next_events(&mut stream).await? {
        let mut screen = screen.lock();
        for event in events {
            match event {
                ServerEvent::Past { said, position } => {
                    screen.messages.extend(said.into_iter().map(|entry| entry.said.id));
                    screen.position = Some(position);
                }
                ServerEvent::Who { people } => {
                    screen.online = people.into_iter().map(|person| person.user).collect()
                }
                ServerEvent::Reset { cause } => screen.errors.push(format!("the history was reset: {cause}")),
                ServerEvent::Failed { why } => screen.errors.push(why),
                ServerEvent::Sent | ServerEvent::Other => {}
            }
        }
    }
    Ok(())
}

/// Sends the message `id`. The inner result is the server's answer.
async fn say(
    (sink, stream): &mut (Sink, Stream),
    user: &str,
    room: &str,
    id: &Arc<str>,
) -> Result<Result<(), String>, Failure> {
    let say = Command::Say {
        re: 1,
        user: user.into(),
        name: user.into(),
        room: room.into(),
        id: id.clone(),
        text: id.to_string(),
    };
    client::send(sink, serde_json::to_string(&say)?).await?;
    loop {
        for event in timeout(TIMEOUT, next_events(stream)).await??.ok_or("a sender was disconnected")? {
            match event {
                ServerEvent::Sent => return Ok(Ok(())),
                ServerEvent::Failed { why } => return Ok(Err(why)),
                _ => {}
            }
        }
    }
}

/// Sends one message after another until `stop` is set. Returns their ids, all acknowledged.
async fn send(node: SocketAddr, user: &str, stop: &AtomicBool) -> Result<Vec<Arc<str>>, Failure> {
    let mut connection = client::connect(node).await?;
    let mut ids = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let id: Arc<str> = format!("{user}-{}", ids.len()).into();
        say(&mut connection, user, ROOM, &id).await?.map_err(|why| format!("{id} was rejected: {why}"))?;
        ids.push(id);
        sleep(INTERVAL).await;
    }
    Ok(ids)
}

/// Waits until `holds`, or for [`TIMEOUT`].
async fn wait_for(holds: impl Fn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() && Instant::now() < deadline {
        sleep(INTERVAL).await;
    }
}

/// Waits until each of `users` sees exactly `users` online. Returns the number of *ghosts*: the other users that they
/// still see after the timeout.
async fn count_ghosts(users: &[User], when: &str, violations: &mut Vec<String>) -> usize {
    let truth: BTreeSet<Arc<str>> = users.iter().map(|user| user.name.clone()).collect();
    wait_for(|| users.iter().all(|user| user.screen.lock().online == truth)).await;
    let mut ghosts = 0;
    for user in users {
        let online = &user.screen.lock().online;
        ghosts += online.difference(&truth).count();
        if *online != truth {
            violations.push(format!("{when}, {} sees {online:?} instead of {truth:?}", user.name));
        }
    }
    ghosts
}

/// Cuts the last node off for `cut`, heals the network and crashes that node. Removes the last of `users`, who does not
/// reconnect. Returns the sum of [`count_ghosts`] over these steps.
async fn apply_faults(
    deployment: &Deployment,
    users: &mut Vec<User>,
    cut: Duration,
    sides: &Sides,
    violations: &mut Vec<String>,
) -> Result<usize, Failure> {
    let nodes = deployment.addresses().len();
    let victim = format!("n{nodes}");
    let mut ghosts = 0;
    if let Some(network) = deployment.memory_network() {
        for other in 1..nodes {
            network.cut(&victim, &format!("n{other}"));
        }
        let end = Instant::now() + cut;
        let (majority, minority) = users.split_at(nodes - 1);
        let wait_and_heal = async {
            ghosts += count_ghosts(majority, "during the cut", violations).await;
            ghosts += count_ghosts(minority, "during the cut", violations).await;
            sleep_until(end).await;
            wait_for(|| sides.has_majority_written()).await;
            if !sides.has_majority_written() {
                violations.push("the majority has acknowledged no message during the cut".into());
            }
            network.heal_all();
        };
        let addresses = deployment.addresses();
        tokio::join!(sides.write([addresses[0], addresses[nodes - 1]], cut), wait_and_heal).0?;
        ghosts += count_ghosts(users, "after the cut", violations).await;
        deployment.until_all_ready().await?;
    }
    // The history survives one fault at a time, so the crash waits until the node has caught up.
    let sent = users[0].screen.lock().messages.len() + 50;
    wait_for(|| users.iter().all(|user| user.screen.lock().messages.len() >= sent)).await;
    deployment.stop_node(&victim, Stop::Crash).await?;
    let _gone = users.pop();
    Ok(ghosts + count_ghosts(users, "after the crash", violations).await)
}

/// Returns the number of acknowledged messages that `users` lack, and of those that they show out of order: not
/// in their sender's order, or not in the order that the first user sees. A repeated message counts as out of order.
fn compare(users: &[User], senders: &[Vec<Arc<str>>]) -> (usize, usize) {
    let reference = users[0].screen.lock().messages.clone();
    let differing = |shown: &[&Arc<str>], expected: &[Arc<str>]| {
        let present: HashSet<&Arc<str>> = shown.iter().copied().collect();
        let mut expected = expected.iter().filter(|id| present.contains(id));
        shown.iter().filter(|id| expected.next() != Some(id)).count()
    };
    let mut missed = 0;
    let mut out_of_order = 0;
    for user in users {
        let shown = &user.screen.lock().messages;
        out_of_order += differing(&shown.iter().collect::<Vec<_>>(), &reference);
        for sent in senders {
            let own: Vec<&Arc<str>> = shown.iter().filter(|id| sent.contains(id)).collect();
            missed += sent.iter().filter(|id| !own.contains(id)).count();
            out_of_order += differing(&own, sent);
        }
    }
    (missed, out_of_order)
}

/// Returns the number of `acknowledged` messages that `user` lacks.
fn count_lost<'a>(user: &User, acknowledged: impl Iterator<Item = &'a Arc<str>>) -> usize {
    let screen = user.screen.lock();
    let shown: HashSet<&Arc<str>> = screen.messages.iter().collect();
    acknowledged.filter(|id| !shown.contains(id)).count()
}

/// Runs the check on a new cluster of at least two nodes.
pub(crate) async fn run(placement: Placement, nodes: usize, cut: Duration) -> Result<Findings, Failure> {
    let deployment = Deployment::start(placement, nodes).await?;
    let findings = run_on(&deployment, cut).await;
    deployment.shutdown().await;
    findings
}

async fn run_on(deployment: &Deployment, cut: Duration) -> Result<Findings, Failure> {
    let addresses = deployment.addresses();
    let mut violations = Vec::new();
    let user = |(number, node): (usize, &SocketAddr)| {
        User::start(format!("user-{number}"), ROOM, vec![*node, addresses[0]])
    };
    let mut users: Vec<User> = addresses.iter().enumerate().map(user).collect();
    users.push(User::start("visitor".into(), ROOM, vec![addresses[addresses.len() - 1]]));
    let mut ghosts = count_ghosts(&users, "at the start", &mut violations).await;

    let stop = AtomicBool::new(false);
    let sides = Sides::new(addresses.len());
    let faults = async {
        let ghosts = apply_faults(deployment, &mut users, cut, &sides, &mut violations).await;
        stop.store(true, Ordering::Relaxed);
        ghosts
    };
    let (more_ghosts, ada, grace) = tokio::join!(
        faults,
        send(addresses[0], "ada", &stop),
        send(addresses[addresses.len() - 2], "grace", &stop)
    );
    ghosts += more_ghosts?;
    let senders = [ada?, grace?];
    let sent = senders.iter().map(Vec::len).sum();
    wait_for(|| users.iter().all(|user| user.screen.lock().messages.len() >= sent)).await;

    let (missed, out_of_order) = compare(&users, &senders);
    if missed + out_of_order > 0 {
        violations.push("the users do not all show the same, complete history".into());
    }
    for user in &users {
        violations.extend(user.screen.lock().errors.iter().map(|error| format!("{}: {error}", user.name)));
    }
    let lost = sides.count_lost(addresses[0], &mut violations).await;
    let cut = deployment.memory_network().map(|_| format!("a cut of {} s and ", cut.as_secs()));
    let lines = vec![
        format!("{} users followed {sent} messages through {}a crash", users.len(), cut.unwrap_or_default()),
        format!("presence: {ghosts} ghosts"),
        format!("history: {missed} missed, {out_of_order} out of order"),
        format!("history: {} acknowledged lost", lost + count_lost(&users[0], senders.iter().flatten())),
    ];
    Ok(Findings { lines, violations })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn missing_swapped_and_repeated_messages_are_counted() {
        let ids = |ids: &str| ids.split(' ').map(Arc::from).collect::<Vec<Arc<str>>>();
        let verdict = |second: &str| {
            let users = ["a0 b0 a1", second].map(|shown| {
                let user = User::start("user".into(), ROOM, Vec::new());
                user.screen.lock().messages = ids(shown);
                user
            });
            compare(&users, &[ids("a0 a1"), ids("b0")])
        };
        assert_eq!(verdict("a0 b0 a1"), (0, 0));
        assert_eq!(verdict("a0 a1"), (1, 0));
        assert_eq!(verdict("b0 a0 a1"), (0, 2));
        assert_eq!(verdict("a0 b0 a1 a1"), (0, 2));
    }
}
