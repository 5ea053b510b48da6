//! An application process, which runs the same loops for every system. It reads one command per line and
//! replies with a line of numbers.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::try_join_all;

use crate::plan::{Call, Case, KEYS, Row, SPARSE_NODES, System, Workload};
use crate::readers::CAPACITY;
use crate::rooms::{LAYOUT, fill_room};
use crate::systems::{Client, connect};
use crate::timer::Timer;
use crate::{Res, now};

static ROW: OnceLock<Row> = OnceLock::new();
static GREETED_BY: AtomicU64 = AtomicU64::new(0);
static RECEIVED: AtomicU64 = AtomicU64::new(0);
/// The gaps that healthy inboxes have reported.
pub static GAPS: AtomicU64 = AtomicU64::new(0);
/// The sum of the received ids, so that a duplicate cannot hide a loss.
static SUM: AtomicU64 = AtomicU64::new(0);
/// In the sparse and chat rows, the deliveries that this node's messages must cause on each node.
static SENT_TO: [AtomicU64; SPARSE_NODES] = [const { AtomicU64::new(0) }; SPARSE_NODES];
/// The send time and the receive time of each message, alternating.
static TIMES: Mutex<Vec<u64>> = Mutex::new(Vec::new());
/// The number of puts per key. Each value stores its key's count, so the values add up to the total.
static PUTS: [AtomicU64; KEYS] = [const { AtomicU64::new(0) }; KEYS];

fn payload(id: u64, size: usize) -> Vec<u8> {
    let mut payload = vec![0x5a; size];
    payload[..8].copy_from_slice(&id.to_le_bytes());
    payload
}

fn id_of(payload: &[u8]) -> u64 {
    payload.first_chunk().map_or(0, |id| u64::from_le_bytes(*id))
}

/// In the sparse row, waits for the command to join, so that the joins can be measured.
pub fn wait_for_join_command(row: Row) -> Res<()> {
    if row.workload == Workload::Sparse {
        println!("connected");
        std::io::stdin().read_line(&mut String::new())?;
    }
    Ok(())
}

/// The handler of every subscriber.
pub fn on_message(payload: &[u8]) {
    let row = ROW.get().unwrap();
    if let [node] = payload {
        GREETED_BY.fetch_or(1 << node, Relaxed);
    } else if payload.len() == row.size {
        if matches!(row.workload, Workload::Latency | Workload::Chat) {
            let times = [id_of(payload), now()];
            TIMES.lock().unwrap().extend(times);
        }
        SUM.fetch_add(id_of(payload), Relaxed);
        RECEIVED.fetch_add(1, std::sync::atomic::Ordering::Release);
    }
}

/// Runs one caller until `stop` is set or it has made `max_calls` calls. Returns the number of calls and the
/// sum of their ids, or for gets the number of hits.
async fn run_caller(
    case: Case,
    mut client: Client,
    index: usize,
    max_calls: u64,
    stop: &AtomicBool,
) -> Res<(u64, u64)> {
    let Row { workload, callers, groups, size, .. } = case.row;
    if workload == Workload::Latency {
        return run_paced(case, client, stop).await;
    }
    let yields = std::env::var_os("PEERS_NO_YIELD").is_none();
    let servers = if case.system == System::RedisSharded { SPARSE_NODES } else { 1 };
    let depth = ((512 << 10) / size).min(1024 / callers).max(16) * servers;
    let (mut count, mut sum, mut batch) = (0u64, 0u64, Vec::new());
    let mut id = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    while count < max_calls && !stop.load(Relaxed) {
        id = id.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        let random = (id >> 33) as usize;
        // No two callers share a key.
        let key = || random % (KEYS / callers) * callers + index;
        match workload {
            Workload::Put => {
                client.put(case.call, key(), payload(PUTS[key()].fetch_add(1, Relaxed) + 1, size)).await?
            }
            Workload::Get => {
                sum += u64::from(client.get(key()).await?.is_some_and(|value| value.len() == size))
            }
            _ => {
                sum = sum.wrapping_add(id);
                if workload == Workload::Sparse {
                    let holders = (0..SPARSE_NODES).filter(|node| case.row.holds(*node, random % groups));
                    holders.for_each(|node| _ = SENT_TO[node].fetch_add(1, Relaxed));
                }
                if case.call != Call::Pipeline {
                    client.publish(case.call, random % groups, payload(id, size)).await?;
                } else {
                    batch.push((random % groups, payload(id, size)));
                    if batch.len() == depth {
                        client.pipeline(std::mem::take(&mut batch)).await?;
                    }
                }
            }
        }
        count += 1;
        if yields {
            // Yields once in 128 calls, so that a call that never waits does not starve other tasks.
            tokio::task::coop::consume_budget().await;
        }
    }
    if !batch.is_empty() {
        client.pipeline(batch).await?;
    }
    client.flush().await?;
    Ok((count, sum))
}

/// Publishes at a fixed rate. It uses a task per message, so that a slow response does not delay later messages.
async fn run_paced(case: Case, client: Client, stop: &AtomicBool) -> Res<(u64, u64)> {
    let timer = Timer::new()?;
    timer.set(now() + 1_000_000, 1_000_000);
    let (mut calls, mut sum, mut id) = (Vec::new(), 0u64, 0);
    while !stop.load(Relaxed) {
        for _ in 0..timer.ticks().await? {
            let mut client = client.clone();
            id = now().max(id + 1);
            sum = sum.wrapping_add(id);
            calls.push(tokio::spawn(async move {
                client.publish(case.call, 0, payload(id, case.row.size)).await
            }));
        }
    }
    let count = calls.len() as u64;
    for call in calls {
        call.await??;
    }
    Ok((count, sum))
}

/// Sends node `me`'s part of the chat row's schedule, with a task per message. A message's id is its scheduled
/// time. Returns the number of deliveries to healthy readers that must follow, and the sum of their ids.
async fn run_chat(case: Case, client: Client, me: usize, from: u64, until: u64) -> Res<(u64, u64)> {
    /// The time for the command to reach every node, in ns.
    const LEAD: u64 = 10_000_000;
    let (timer, interval) = (Timer::new()?, LAYOUT.fan_out() * 1e9 / crate::chat_rate());
    let times = (0u64..).map(|n| from + LEAD + (n as f64 * interval) as u64);
    let schedule = times.take_while(|&due| due < until + LEAD).zip(LAYOUT.messages());
    let (mut calls, mut count, mut sum) = (Vec::new(), 0, 0u64);
    for (due, (room, _)) in schedule.filter(|(_, (_, sender))| *sender == me) {
        for (node, &members) in LAYOUT.healthy[room].iter().enumerate() {
            SENT_TO[node].fetch_add(members, Relaxed);
            (count, sum) = (count + members, sum.wrapping_add(due.wrapping_mul(members)));
        }
        if now() < due {
            timer.set(due, 0);
            timer.ticks().await?;
        }
        let mut client = client.clone();
        calls.push(tokio::spawn(async move {
            client.publish(case.call, room, payload(due, case.row.size)).await
        }));
    }
    for call in calls {
        call.await??;
    }
    Ok((count, sum))
}

/// With `fill`, writes a put count of zero to every key. Otherwise reads all keys and returns the sum of their
/// counts.
async fn fill_or_sum_keys(client: &Client, fill: Option<usize>) -> Res<u64> {
    let workers = (0..128).map(|worker| async move {
        let (mut client, mut sum) = (client.clone(), 0);
        for key in (worker..KEYS).step_by(128) {
            match fill {
                Some(size) => client.put(Call::Standard, key, payload(0, size)).await?,
                None => sum += client.get(key).await?.map_or(0, |value| id_of(&value)),
            }
        }
        Res::Ok(sum)
    });
    Ok(try_join_all(workers).await?.iter().sum())
}

pub fn main(case: Case, me: usize, ports: &[u16]) -> Res<()> {
    ROW.get_or_init(|| case.row);
    let runtime = Box::leak(Box::new(tokio::runtime::Runtime::new()?));
    let mut clients = runtime.block_on(connect(case, me, ports))?;
    println!("ready");
    for line in std::io::stdin().lines() {
        let line = line?;
        let reply = match (line.split(' ').next().unwrap_or(""), &crate::parse_numbers(&line)[..]) {
            ("greet", []) => {
                runtime.block_on(clients[0].publish(
                    Call::Standard,
                    case.row.greeting_group(),
                    vec![me as u8],
                ))?;
                vec![GREETED_BY.load(Relaxed).count_ones().into()]
            }
            ("fill", []) => vec![runtime.block_on(fill_or_sum_keys(&clients[0], Some(case.row.size)))?],
            ("audit", []) => vec![runtime.block_on(fill_or_sum_keys(&clients[0], None))?],
            ("stall", []) => {
                let calls = vec![clients[0].clone(); CAPACITY].into_iter().map(|mut client| async move {
                    client.publish(case.call, fill_room(), payload(0, case.row.size)).await
                });
                runtime.block_on(try_join_all(calls))?;
                vec![]
            }
            ("run", &[from, until, max_calls]) => {
                let stop: &AtomicBool = Box::leak(Box::default());
                std::thread::spawn(move || {
                    std::thread::sleep(Duration::from_nanos(until.saturating_sub(now())));
                    stop.store(true, Relaxed);
                });
                let local_callers = (0..case.row.callers)
                    .filter(|index| me == if case.is_cache() { 0 } else { index % case.row.nodes() });
                let tasks: Vec<_> = local_callers
                    .map(|i| match case.row.workload {
                        Workload::Chat => runtime.spawn(run_chat(case, clients[i].clone(), me, from, until)),
                        _ => runtime.spawn(run_caller(case, clients[i].clone(), i, max_calls, stop)),
                    })
                    .collect();
                let (mut count, mut sum) = (0, 0u64);
                for task in tasks {
                    let done = runtime.block_on(task)??;
                    (count, sum) = (count + done.0, sum.wrapping_add(done.1));
                }
                [count, sum, now()]
                    .into_iter()
                    .chain(SENT_TO.iter().map(|count| count.swap(0, Relaxed)))
                    .collect()
            }
            ("collect", &[expected, timeout]) => {
                let count = || RECEIVED.load(std::sync::atomic::Ordering::Acquire);
                let (mut seen, mut last) = (count(), now());
                while seen < expected && now() - last < timeout {
                    std::thread::sleep(Duration::from_millis(2));
                    if count() != seen {
                        (seen, last) = (count(), now());
                    }
                }
                vec![RECEIVED.swap(0, Relaxed), SUM.swap(0, Relaxed), last, GAPS.swap(0, Relaxed)]
            }
            ("times", []) => std::mem::take(&mut *TIMES.lock().unwrap()),
            ("account", []) => {
                clients[0].counters().inspect(|counters| eprintln!("    n{me}: {counters}"));
                vec![]
            }
            _ => return Err(format!("unknown command {line}").into()),
        };
        println!("{}", reply.iter().map(u64::to_string).collect::<Vec<_>>().join(" "));
    }
    Ok(())
}
