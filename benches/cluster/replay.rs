//! Replays a chat trace as fast as the cluster accepts it.
//!
//! `MUSTER_BENCH_TRACE` names a file with one header line and the tab-separated columns minute, room, event,
//! user and bytes. The events are `join`, `msg` and `leave`; the minute is ignored. Without the variable, the
//! benchmark generates a synthetic trace.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use muster_router::{Group, Membership, Message};
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use tokio::task::JoinSet;

use super::node::Instance;
use super::protocol::*;

#[derive(Clone, Copy, PartialEq, Eq)]
enum EventKind {
    Join,
    Broadcast,
    Leave,
}

struct Event {
    room: String,
    kind: EventKind,
    user: String,
    bytes: usize,
}

/// The size of the synthetic trace.
const ROOMS: usize = 187;
const EVENTS: usize = 120_000;

fn load() -> Result<Vec<Event>, String> {
    let Some(path) = std::env::var_os("MUSTER_BENCH_TRACE") else { return Ok(synthetic()) };
    let text = std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let event = |line: &str| {
        let mut fields = line.split('\t').skip(1);
        let room = fields.next()?.to_owned();
        let kind = match fields.next()? {
            "join" => EventKind::Join,
            "msg" => EventKind::Broadcast,
            "leave" => EventKind::Leave,
            _ => return None,
        };
        Some(Event { room, kind, user: fields.next()?.to_owned(), bytes: fields.next()?.parse().ok()? })
    };
    let lines = text.lines().enumerate().skip(1);
    lines.map(|(at, line)| event(line).ok_or_else(|| format!("line {}: {line:?}", at + 1))).collect()
}

/// Generates a trace shaped like recorded ones: a few rooms are busy, about one event in eight is a join,
/// leaves are rare and messages are short. The seed is fixed, so all nodes generate the same trace.
fn synthetic() -> Vec<Event> {
    let mut random = SplitMix64::seed_from_u64(1);
    let mut roll = move |below: usize| (random.next_u64() % below as u64) as usize;
    let mut present: Vec<Vec<usize>> = vec![Vec::new(); ROOMS];
    let mut users_seen = vec![0; ROOMS];
    let mut events = Vec::with_capacity(EVENTS);
    while events.len() < EVENTS {
        let widest = roll(ROOMS) + 1;
        let room = roll(widest);
        let here = &mut present[room];
        let (kind, user) = match roll(100) {
            _ if here.is_empty() => (EventKind::Join, users_seen[room]),
            0..12 => (EventKind::Join, users_seen[room]),
            12 if here.len() > 3 => (EventKind::Leave, here.swap_remove(roll(here.len()))),
            _ => (EventKind::Broadcast, here[roll(here.len())]),
        };
        if kind == EventKind::Join {
            users_seen[room] += 1;
            here.push(user);
        }
        let bytes = if kind == EventKind::Broadcast { 10 + roll(50) + roll(50) } else { 0 };
        events.push(Event { room: format!("r{room}"), kind, user: format!("r{room}u{user}"), bytes });
    }
    events
}

/// FNV-1a without its low byte. All processes must agree on this hash, which assigns users to nodes.
fn hash(name: &str) -> usize {
    name.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3)
    }) as usize
        >> 8
}

/// Replays the events of the users on node `index`. Rooms are spread over `callers` concurrent tasks, and the
/// events of one room stay in order on this node.
pub(crate) async fn run(
    instance: &Instance,
    nodes: usize,
    index: usize,
    callers: usize,
) -> Result<ReplayStats, String> {
    let mut events = load()?;
    if crate::support::smoke() {
        events.truncate(2000);
    }
    let mut lanes: Vec<Vec<Event>> = (0..callers).map(|_| Vec::new()).collect();
    for event in events.into_iter().filter(|event| hash(&event.user) % nodes == index) {
        lanes[hash(&event.room) % callers].push(event);
    }
    let began = now();
    let mut tasks = JoinSet::new();
    for lane in lanes {
        tasks.spawn(replay(instance.clone(), lane));
    }
    let mut all = ReplayStats::default();
    while let Some(one) = tasks.join_next().await {
        let one = one.map_err(|error| error.to_string())?;
        all.events += one.events;
        all.joins += one.joins;
        all.says += one.says;
        all.bytes += one.bytes;
        all.failed += one.failed;
    }
    all.nanos = now() - began;
    Ok(all)
}

async fn replay(instance: Instance, events: Vec<Event>) -> ReplayStats {
    let line = Bytes::from(vec![b'.'; 64 << 10]);
    let mut members: HashMap<String, Membership> = HashMap::new();
    let mut done = ReplayStats::default();
    for Event { room, kind, user, bytes } in events {
        done.events += 1;
        match kind {
            EventKind::Join => {
                let counted = Arc::clone(&instance.counted);
                let count = move |_: &Message| {
                    counted.fetch_add(1, Ordering::Relaxed);
                };
                done.joins += 1;
                match instance.muster.join_fn(Group::from(room), count).await {
                    Ok(member) => drop(members.insert(user, member)),
                    Err(_) => done.failed += 1,
                }
            }
            EventKind::Broadcast => {
                let text = line.slice(..bytes.min(line.len()));
                done.says += 1;
                done.bytes += text.len() as u64;
                done.failed += u64::from(instance.muster.broadcast(room, text).await.is_err());
            }
            EventKind::Leave => drop(members.remove(&user)),
        }
    }
    done
}
