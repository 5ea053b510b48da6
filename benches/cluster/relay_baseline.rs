//! The relay baseline for broadcasts and puts: processes that send the same bytes over the same hops, with
//! many frames per write. They have no group names, routing table, deduplication or retention for failover.
//!
//! ```text
//! | length: u32, little-endian | kind: u8 | bytes |      the length includes the kind
//!
//! r  a broadcast for the router, which forwards it to the third process as d
//! d  a delivery, which the receiver counts
//! p  a put; the primary sends a replicated write back as d
//! h  acknowledges a number of d frames
//! a  acknowledges a number of r or p frames
//! ```
//!
//! A broadcast is one `r` and one `d`, or two `d` if the origin is the router. A put is one `p` and one `d`.
//! One acknowledgement covers all frames of a read. Frames are acknowledged in order, so they need no ids.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;

use super::protocol::*;
use super::worker::Worker;

const CHUNK: usize = 64 << 10;
/// A writer that was idle for less than this yields to the ready tasks before it writes, which batches their
/// frames. The library's links do the same.
const BUSY_THRESHOLD: Duration = Duration::from_micros(100);

// ---- child side

/// The party to notify when a `d` frame is acknowledged.
enum AckTarget {
    Caller(oneshot::Sender<()>),
    /// The process with this index, whose broadcast was forwarded.
    Origin(usize),
    /// A replicated write, which no caller waits for.
    Unawaited,
}

#[derive(Default)]
struct Queue {
    output: Vec<u8>,
    /// One entry per unacknowledged `d` frame, in send order.
    ack_targets: VecDeque<AckTarget>,
    /// One entry per unacknowledged `r` or `p` frame, in send order.
    callers: VecDeque<oneshot::Sender<()>>,
}

#[derive(Default)]
struct Peer {
    queue: Mutex<Queue>,
    wake: Notify,
}

impl Peer {
    fn add(&self, add: impl FnOnce(&mut Queue)) {
        add(&mut self.queue.lock());
        self.wake.notify_one();
    }
}

fn frame(kind: u8, bytes: &[u8], into: &mut Vec<u8>) {
    into.extend_from_slice(&(bytes.len() as u32 + 1).to_le_bytes());
    into.push(kind);
    into.extend_from_slice(bytes);
}

fn number(kind: u8, number: u32, into: &mut Vec<u8>) {
    frame(kind, &number.to_le_bytes(), into);
}

#[derive(Default)]
struct Relay {
    me: OnceLock<usize>,
    peers: [OnceLock<Arc<Peer>>; 3],
    counted: AtomicU64,
}

pub(crate) fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let relay = Arc::new(Relay::default());
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let response =
            runtime.block_on(relay.handle(serde_json::from_str(&line).expect("malformed request")));
        let mut out = std::io::stdout();
        writeln!(out, "{}", serde_json::to_string(&response).unwrap()).and_then(|()| out.flush()).unwrap();
    }
    std::process::exit(0);
}

impl Relay {
    async fn handle(self: &Arc<Self>, request: Request) -> Response {
        match request {
            Request::Start { name, seeds } => {
                self.start(name.parse().expect("the name is not an index"), seeds).await
            }
            Request::Pass { shape, callers, frame, millis } => {
                let began = now();
                let count = self.pass(shape, callers, frame, Duration::from_millis(millis)).await;
                Response::Took { count, nanos: now() - began }
            }
            Request::Stats => Response::Stats { bytes_in: 0, bytes_out: 0, busy: cpu_time() },
            other => Response::Failed(format!("{other:?}")),
        }
    }

    async fn start(self: &Arc<Self>, me: usize, seeds: Vec<String>) -> Response {
        let began = now();
        self.me.set(me).expect("started twice");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for (index, seed) in seeds.iter().enumerate() {
            let mut socket = TcpStream::connect(seed).await.unwrap();
            socket.write_u8(me as u8).await.unwrap();
            self.open(index, socket);
        }
        let relay = self.clone();
        tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let index = socket.read_u8().await.unwrap().into();
                relay.open(index, socket);
            }
        });
        Response::Started { address, began }
    }

    fn open(self: &Arc<Self>, index: usize, socket: TcpStream) {
        socket.set_nodelay(true).unwrap();
        let (reading, writing) = socket.into_split();
        let peer = Arc::new(Peer::default());
        tokio::spawn(write(peer.clone(), writing));
        assert!(self.peers[index].set(peer).is_ok(), "second connection from the same peer");
        let relay = self.clone();
        tokio::spawn(async move { relay.read(index, reading).await });
    }

    fn peer(&self, index: usize) -> &Peer {
        self.peers[index].get().expect("the peer is not connected")
    }

    async fn read(&self, from: usize, mut socket: OwnedReadHalf) -> std::io::Result<()> {
        // The indices 0, 1 and 2 sum to 3.
        let third = 3 - from - self.me.get().expect("not started");
        let mut input = BytesMut::with_capacity(CHUNK);
        loop {
            let mut batch = ReadBatch::default();
            while let Some(head) = input.first_chunk::<4>() {
                let length = u32::from_le_bytes(*head) as usize;
                if input.len() < 4 + length {
                    break;
                }
                batch.take(input[4], &input[5..4 + length]);
                input.advance(4 + length);
            }
            self.handle_batch(from, third, batch);
            input.reserve(CHUNK);
            if socket.read_buf(&mut input).await? == 0 {
                return Ok(());
            }
        }
    }

    /// Forwards, acknowledges and completes the frames of one read from process `from`.
    fn handle_batch(&self, from: usize, third: usize, batch: ReadBatch) {
        self.counted.fetch_add(u64::from(batch.delivered + batch.forwarded + batch.puts), Ordering::Relaxed);
        if batch.forwarded > 0 {
            self.peer(third).add(|queue| {
                queue.output.extend_from_slice(&batch.to_third);
                queue.ack_targets.extend((0..batch.forwarded).map(|_| AckTarget::Origin(from)));
            });
        }
        let (mut done, mut acks) = (Vec::new(), [0; 3]);
        if batch.deliveries_acked + batch.requests_acked > 0 {
            let mut queue = self.peer(from).queue.lock();
            for target in queue.ack_targets.drain(..batch.deliveries_acked as usize) {
                match target {
                    AckTarget::Caller(caller) => done.push(caller),
                    AckTarget::Origin(origin) => acks[origin] += 1,
                    AckTarget::Unawaited => {}
                }
            }
            done.extend(queue.callers.drain(..batch.requests_acked as usize));
        }
        done.into_iter().for_each(|caller| caller.send(()).expect("the caller stopped waiting"));
        acks[from] += batch.puts;
        for (index, count) in acks.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            self.peer(index).add(|queue| number(b'a', count, &mut queue.output));
        }
        if batch.delivered + batch.puts > 0 {
            self.peer(from).add(|queue| {
                if batch.delivered > 0 {
                    number(b'h', batch.delivered, &mut queue.output);
                }
                queue.output.extend_from_slice(&batch.back);
                queue.ack_targets.extend((0..batch.puts).map(|_| AckTarget::Unawaited));
            });
        }
    }

    /// Runs `callers` closed-loop callers for `time`. Returns the number of completed operations.
    async fn pass(self: &Arc<Self>, shape: Topology, callers: usize, size: usize, time: Duration) -> u64 {
        let others = match shape {
            Topology::Broadcasts { .. } => 2,
            Topology::Puts { .. } => 1,
        };
        while self.peers.iter().filter(|peer| peer.get().is_some()).count() < others {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let bytes: Arc<[u8]> = vec![b'.'; size.saturating_sub(5)].into();
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for caller in 0..callers {
            let (relay, bytes) = (self.clone(), bytes.clone());
            tasks.spawn(async move {
                let mut count = 0;
                while began.elapsed() < time {
                    match shape {
                        Topology::Broadcasts { routers: 1 } => relay.broadcast(1, &bytes).await,
                        Topology::Broadcasts { .. } => {
                            relay.broadcast((caller + count as usize) % 3, &bytes).await
                        }
                        Topology::Puts { copy } => relay.put(copy, &bytes).await,
                    }
                    count += 1;
                }
                count
            });
        }
        let mut all = 0;
        while let Some(count) = tasks.join_next().await {
            all += count.unwrap();
        }
        all
    }

    async fn broadcast(&self, router: usize, bytes: &[u8]) {
        let me = *self.me.get().expect("not started");
        self.counted.fetch_add(1, Ordering::Relaxed);
        if router != me {
            return self.ask(router, b'r', bytes).await;
        }
        let others = (0..3).filter(|index| *index != me);
        let waits: Vec<_> = others
            .map(|index| {
                let (sender, receiver) = oneshot::channel();
                self.peer(index).add(|queue| {
                    frame(b'd', bytes, &mut queue.output);
                    queue.ack_targets.push_back(AckTarget::Caller(sender));
                });
                receiver
            })
            .collect();
        for wait in waits {
            wait.await.expect("the frame was never acknowledged");
        }
    }

    async fn put(&self, copy: usize, bytes: &[u8]) {
        let mut bytes = bytes.to_vec();
        bytes[..4].copy_from_slice(&(copy as u32).to_le_bytes());
        // Puts run between processes 0 and 1.
        self.ask(1 - self.me.get().expect("not started"), b'p', &bytes).await;
    }

    async fn ask(&self, to: usize, kind: u8, bytes: &[u8]) {
        let (sender, receiver) = oneshot::channel();
        self.peer(to).add(|queue| {
            frame(kind, bytes, &mut queue.output);
            queue.callers.push_back(sender);
        });
        receiver.await.expect("the frame was never acknowledged");
    }
}

/// The frames of one read: counts by kind, and the frames to send as a result.
#[derive(Default)]
struct ReadBatch {
    /// The number of `r` frames, which `to_third` forwards.
    forwarded: u32,
    to_third: Vec<u8>,
    delivered: u32,
    /// The number of `p` frames, whose replicated writes are in `back`.
    puts: u32,
    back: Vec<u8>,
    /// The sum of the `h` acknowledgements.
    deliveries_acked: u32,
    /// The sum of the `a` acknowledgements.
    requests_acked: u32,
}

impl ReadBatch {
    fn take(&mut self, kind: u8, bytes: &[u8]) {
        let count = || u32::from_le_bytes(*bytes.first_chunk().expect("the frame has no count"));
        match kind {
            b'r' => {
                self.forwarded += 1;
                frame(b'd', bytes, &mut self.to_third);
            }
            b'd' => self.delivered += 1,
            b'p' => {
                self.puts += 1;
                let copy = (count() as usize).saturating_sub(5);
                self.back.extend_from_slice(&(copy as u32 + 1).to_le_bytes());
                self.back.push(b'd');
                self.back.resize(self.back.len() + copy, b'.');
            }
            b'h' => self.deliveries_acked += count(),
            _ => self.requests_acked += count(),
        }
    }
}

async fn write(peer: Arc<Peer>, mut socket: OwnedWriteHalf) -> std::io::Result<()> {
    let mut buffer = Vec::with_capacity(CHUNK);
    loop {
        std::mem::swap(&mut buffer, &mut peer.queue.lock().output);
        if !buffer.is_empty() {
            socket.write_all(&buffer).await?;
            buffer.clear();
            continue;
        }
        let idle_since = Instant::now();
        peer.wake.notified().await;
        if idle_since.elapsed() < BUSY_THRESHOLD {
            tokio::task::yield_now().await;
        }
    }
}

// ---- controller side

/// A full mesh of relay processes.
pub(crate) struct RelayBaseline(Vec<Worker>);

impl RelayBaseline {
    pub(crate) fn launch(count: usize) -> Self {
        let (mut processes, mut seeds) = (Vec::new(), Vec::new());
        for index in 0..count {
            let mut worker = Worker::spawn("pass", "pass");
            let request = Request::Start { name: index.to_string(), seeds: seeds.clone() };
            let Response::Started { address, .. } = worker.ask(&request) else {
                panic!("expected the listening address")
            };
            processes.push(worker);
            seeds.push(address);
        }
        Self(processes)
    }

    /// Runs the load on the first `callers` processes. Returns the operations per second, and the CPU seconds
    /// per operation over all processes.
    pub(crate) fn run(&mut self, request: &Request, callers: usize) -> (f64, f64) {
        let before = self.cpu_time();
        let calling = &mut self.0[..callers];
        calling.iter_mut().for_each(|worker| worker.send(request));
        let (mut count, mut longest) = (0, 0);
        for worker in calling {
            let Response::Took { count: done, nanos } = worker.recv() else {
                panic!("expected an operation count")
            };
            count += done;
            longest = longest.max(nanos);
        }
        (count as f64 / seconds(longest), seconds(self.cpu_time() - before) / count as f64)
    }

    fn cpu_time(&mut self) -> Nanos {
        let each = self.0.iter_mut().map(|worker| match worker.ask(&Request::Stats) {
            Response::Stats { busy, .. } => busy,
            other => panic!("{other:?}"),
        });
        each.sum()
    }
}
