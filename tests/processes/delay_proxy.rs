//! A TCP proxy that adds a fixed delay and seeded jitter in both directions, and preserves byte order.
#![allow(unreachable_pub, clippy::unwrap_used, reason = "test support code")]

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};

const DELAY: Duration = Duration::from_millis(50);
/// The upper bound of the additional random delay, in microseconds.
const JITTER_MICROS: u64 = 30_000;

pub struct DelayProxy {
    address: String,
    stopped: Arc<AtomicBool>,
    carried: Arc<AtomicU64>,
}

impl DelayProxy {
    /// Listens at `from` and forwards each connection to `to`.
    pub fn start(from: &str, to: &str, seed: u64) -> Self {
        let listener = TcpListener::bind(from).unwrap();
        let (stopped, carried) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let proxy = Self { address: from.into(), stopped: stopped.clone(), carried: carried.clone() };
        let to = to.to_owned();
        std::thread::spawn(move || {
            let mut seed = seed;
            for stream in listener.incoming().map_while(Result::ok) {
                if stopped.load(Ordering::SeqCst) {
                    return;
                }
                // If the target is down, close the client's connection, so that the dial still fails.
                let Ok(onward) = TcpStream::connect(&to) else { continue };
                for (from, to) in [(&stream, &onward), (&onward, &stream)] {
                    seed += 1;
                    forward(from.try_clone().unwrap(), to.try_clone().unwrap(), seed, carried.clone());
                }
            }
        });
        proxy
    }

    /// Returns the bytes forwarded so far, in both directions.
    pub fn carried(&self) -> u64 {
        self.carried.load(Ordering::SeqCst)
    }
}

impl Drop for DelayProxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Unblock the accepting thread, so that it sees the flag.
        let _woken = TcpStream::connect(&self.address);
    }
}

/// Forwards one direction of a connection. Each chunk is written when its delay has passed, in order.
fn forward(mut from: TcpStream, mut to: TcpStream, seed: u64, carried: Arc<AtomicU64>) {
    // The bound applies backpressure, as a network's buffers would.
    let (sender, chunks) = mpsc::sync_channel::<(Instant, Vec<u8>)>(256);
    std::thread::spawn(move || {
        let mut random = SplitMix64::seed_from_u64(seed);
        let mut buffer = vec![0; 16 * 1024];
        while let Ok(length) = from.read(&mut buffer) {
            if length == 0 {
                break;
            }
            let due = Instant::now() + DELAY + Duration::from_micros(random.next_u64() % JITTER_MICROS);
            if sender.send((due, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
        let _closed = from.shutdown(Shutdown::Read);
    });
    std::thread::spawn(move || {
        for (due, chunk) in chunks {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            carried.fetch_add(chunk.len() as u64, Ordering::SeqCst);
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        let _closed = to.shutdown(Shutdown::Both);
    });
}
