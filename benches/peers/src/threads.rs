//! The row in which threads of one node await broadcasts to separate local groups. It runs in one
//! process, and the threads share none of the benchmark's counters.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use muster_router::transport::memory::Network;
use muster_router::{Group, Message, Muster};

use crate::{Res, clock, now};

/// A counter that shares no cache line with another.
#[derive(Default)]
#[repr(align(128))]
struct Counter(AtomicU64);

/// Broadcasts to a new group with one member until the time `until`. Returns the numbers sent and received.
async fn run_thread(muster: &Muster, index: usize, size: usize, until: u64) -> Res<(u64, u64)> {
    let (group, received) = (Group::from(format!("room{index}")), Arc::new(Counter::default()));
    let counter = received.clone();
    let _member =
        muster.join_fn(group.clone(), move |_: &Message| _ = counter.0.fetch_add(1, Relaxed)).await?;
    let mut sent = 0u64;
    while !sent.is_multiple_of(128) || now() < until {
        muster.broadcast(group.clone(), vec![0x5a; size]).await?;
        sent += 1;
    }
    while received.0.load(Relaxed) < sent && now() < until + 10_000_000_000 {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok((sent, received.0.load(Relaxed)))
}

/// Prints the numbers of messages sent and received, and then the elapsed time and the CPU time in ns.
pub fn main(threads: usize, size: usize) -> Res<()> {
    let runtime = &tokio::runtime::Runtime::new()?;
    let muster = &runtime.block_on(Muster::builder("peers").transport(Network::new().node("n0")).start())?;
    runtime.block_on(muster.until_ready(Duration::from_secs(20)))?;
    let (cpu_before, started) = (clock(libc::CLOCK_PROCESS_CPUTIME_ID), now());
    let until = started + (crate::seconds() * 1e9) as u64;
    // Threads, because Tokio may run two tasks on one worker.
    let counts = std::thread::scope(|scope| {
        let spawn = |index| scope.spawn(move || runtime.block_on(run_thread(muster, index, size, until)));
        let running: Vec<_> = (0..threads).map(spawn).collect();
        running.into_iter().map(|thread| thread.join().or(Err("a thread panicked"))?).collect::<Res<Vec<_>>>()
    })?;
    let (elapsed, cpu) = (now() - started, clock(libc::CLOCK_PROCESS_CPUTIME_ID) - cpu_before);
    runtime.block_on(muster.shutdown());
    if counts.iter().any(|(sent, received)| received > sent) {
        return Err(format!("duplicates: (sent, received) are {counts:?}").into());
    }
    let (expected, done) = counts.iter().fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1));
    println!("{expected} {done} {elapsed} {cpu}");
    Ok(())
}
