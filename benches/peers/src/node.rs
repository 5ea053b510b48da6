//! An application process: the same loops for every system. It takes a command a line and answers with numbers.

use std::fs::File;
use std::io::Read;
use std::os::fd::FromRawFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::try_join_all;

use crate::plan::{Call, Cell, KEYS, Row, SPARSE_NODES, Work};
use crate::systems::{Client, connect};
use crate::{Res, now};

static ROW: OnceLock<Row> = OnceLock::new();
static GREETED_BY: AtomicU64 = AtomicU64::new(0);
static RECEIVED: AtomicU64 = AtomicU64::new(0);
/// The sum of the received ids, so that a duplicate cannot hide a loss.
static SUM: AtomicU64 = AtomicU64::new(0);
/// In the sparse row, the messages that this node has sent to each holder.
static ADDRESSED: [AtomicU64; SPARSE_NODES] = [const { AtomicU64::new(0) }; SPARSE_NODES];
/// The send time and the receive time of each message, alternating.
static TIMES: Mutex<Vec<u64>> = Mutex::new(Vec::new());
/// A value says how often its key was put, so all values add up to the number of puts.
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
pub fn before_joins(row: Row) -> Res<()> {
    if row.work == Work::Sparse {
        println!("connected");
        std::io::stdin().read_line(&mut String::new())?;
    }
    Ok(())
}

/// The handler of every subscriber.
pub fn received(payload: &[u8]) {
    let row = ROW.get().unwrap();
    if let [node] = payload {
        GREETED_BY.fetch_or(1 << node, Relaxed);
    } else if payload.len() == row.size {
        if row.work == Work::Paced {
            TIMES.lock().unwrap().extend([id_of(payload), now()]);
        }
        SUM.fetch_add(id_of(payload), Relaxed);
        RECEIVED.fetch_add(1, std::sync::atomic::Ordering::Release);
    }
}

/// One caller, until `stop` or `most` calls: how many, and the sum of their ids (gets: how many were found).
async fn caller(
    cell: Cell,
    mut client: Client,
    index: usize,
    most: u64,
    stop: &AtomicBool,
) -> Res<(u64, u64)> {
    let Row { work, callers, groups, size, .. } = cell.row;
    if work == Work::Paced {
        return paced(cell, client, stop).await;
    }
    let yields = std::env::var_os("PEERS_NO_YIELD").is_none();
    let depth = ((512 << 10) / size).min(1024 / callers).max(16);
    let (mut count, mut sum, mut batch) = (0u64, 0u64, Vec::new());
    let mut id = (index as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    while count < most && !stop.load(Relaxed) {
        id = id.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        let random = (id >> 33) as usize;
        // no two callers share a key
        let key = || random % (KEYS / callers) * callers + index;
        match work {
            Work::Put => {
                client.put(cell.call, key(), payload(PUTS[key()].fetch_add(1, Relaxed) + 1, size)).await?
            }
            Work::Get => sum += u64::from(client.get(key()).await?.is_some_and(|value| value.len() == size)),
            _ => {
                sum = sum.wrapping_add(id);
                if work == Work::Sparse {
                    let holders = (0..SPARSE_NODES).filter(|node| cell.row.holds(*node, random % groups));
                    holders.for_each(|node| _ = ADDRESSED[node].fetch_add(1, Relaxed));
                }
                if cell.call != Call::Pipeline {
                    client.publish(cell.call, random % groups, payload(id, size)).await?;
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
            // a call that never waits still lets other tasks run, once in 128 times
            tokio::task::coop::consume_budget().await;
        }
    }
    if !batch.is_empty() {
        client.pipeline(batch).await?;
    }
    client.flush().await?;
    Ok((count, sum))
}

/// A kernel timer sets the pace (tokio's is too coarse), and each message has a task: a slow answer delays no later one.
async fn paced(cell: Cell, client: Client, stop: &AtomicBool) -> Res<(u64, u64)> {
    let tick = libc::timespec { tv_sec: 0, tv_nsec: 1_000_000 };
    // SAFETY: the descriptor is new, checked, and owned by the file alone
    #[allow(deprecated)]
    let timer = tokio::io::unix::AsyncFd::new(unsafe {
        let fd = libc::timerfd_create(libc::CLOCK_MONOTONIC, libc::TFD_NONBLOCK);
        assert!(fd >= 0);
        libc::timerfd_settime(
            fd,
            0,
            &libc::itimerspec { it_interval: tick, it_value: tick },
            std::ptr::null_mut(),
        );
        File::from_raw_fd(fd)
    })?;
    let (mut calls, mut sum, mut id) = (Vec::new(), 0u64, 0);
    while !stop.load(Relaxed) {
        let mut ticks = [0; 8];
        timer.async_io(tokio::io::Interest::READABLE, |mut file| file.read(&mut ticks)).await?;
        for _ in 0..u64::from_ne_bytes(ticks) {
            let mut client = client.clone();
            id = now().max(id + 1);
            sum = sum.wrapping_add(id);
            calls.push(tokio::spawn(async move {
                client.publish(cell.call, 0, payload(id, cell.row.size)).await
            }));
        }
    }
    let count = calls.len() as u64;
    for call in calls {
        call.await??;
    }
    Ok((count, sum))
}

/// Fills all keys with "never put", or reads all and adds them up.
async fn sweep(client: &Client, fill: Option<usize>) -> Res<u64> {
    let lanes = (0..128).map(|lane| async move {
        let (mut client, mut sum) = (client.clone(), 0);
        for key in (lane..KEYS).step_by(128) {
            match fill {
                Some(size) => client.put(Call::Usual, key, payload(0, size)).await?,
                None => sum += client.get(key).await?.map_or(0, |value| id_of(&value)),
            }
        }
        Res::Ok(sum)
    });
    Ok(try_join_all(lanes).await?.iter().sum())
}

pub fn main(cell: Cell, me: usize, ports: &[u16]) -> Res<()> {
    ROW.get_or_init(|| cell.row);
    let runtime = Box::leak(Box::new(tokio::runtime::Runtime::new()?));
    let mut clients = runtime.block_on(connect(cell, me, ports))?;
    println!("ready");
    for line in std::io::stdin().lines() {
        let line = line?;
        let answer = match (line.split(' ').next().unwrap_or(""), &crate::numbers(&line)[..]) {
            ("greet", []) => {
                runtime.block_on(clients[0].publish(Call::Usual, cell.row.lobby(), vec![me as u8]))?;
                vec![GREETED_BY.load(Relaxed).count_ones().into()]
            }
            ("fill", []) => vec![runtime.block_on(sweep(&clients[0], Some(cell.row.size)))?],
            ("audit", []) => vec![runtime.block_on(sweep(&clients[0], None))?],
            ("run", &[until, most]) => {
                let stop: &AtomicBool = Box::leak(Box::default());
                std::thread::spawn(move || {
                    std::thread::sleep(Duration::from_nanos(until.saturating_sub(now())));
                    stop.store(true, Relaxed);
                });
                let mine = (0..cell.row.callers)
                    .filter(|index| me == if cell.is_cache() { 0 } else { index % cell.row.nodes() });
                let tasks: Vec<_> =
                    mine.map(|i| runtime.spawn(caller(cell, clients[i].clone(), i, most, stop))).collect();
                let (mut count, mut sum) = (0, 0u64);
                for task in tasks {
                    let done = runtime.block_on(task)??;
                    (count, sum) = (count + done.0, sum.wrapping_add(done.1));
                }
                [count, sum, now()]
                    .into_iter()
                    .chain(ADDRESSED.iter().map(|count| count.swap(0, Relaxed)))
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
                let mut answer = vec![RECEIVED.swap(0, Relaxed), SUM.swap(0, Relaxed), last];
                answer.append(&mut TIMES.lock().unwrap());
                answer
            }
            ("account", []) => {
                clients[0].account().inspect(|account| eprintln!("    n{me}: {account}"));
                vec![]
            }
            _ => return Err(format!("unknown command {line}").into()),
        };
        println!("{}", answer.iter().map(u64::to_string).collect::<Vec<_>>().join(" "));
    }
    Ok(())
}
