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

use super::words::*;
use super::worker::Worker;

const CHUNK: usize = 64 << 10;
/// A writer that was idle for less than this yields to the ready tasks before it writes, which batches their
/// frames. The library's links do the same.
const BUSY: Duration = Duration::from_micros(100);

// ---- child side

/// The party to notify when a `d` frame is acknowledged.
enum Errand {
    Caller(oneshot::Sender<()>),
    /// The process with this index, whose broadcast was forwarded.
    Passed(usize),
    /// A replicated write, which no caller waits for.
    Nobody,
}

#[derive(Default)]
struct Queue {
    output: Vec<u8>,
    /// One entry per unacknowledged `d` frame, in send order.
    errands: VecDeque<Errand>,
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
struct Passer {
    me: OnceLock<usize>,
    peers: [OnceLock<Arc<Peer>>; 3],
    counted: AtomicU64,
}

pub(crate) fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let passer = Arc::new(Passer::default());
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let answer = runtime.block_on(passer.act(serde_json::from_str(&line).expect("malformed request")));
        let mut out = std::io::stdout();
        writeln!(out, "{}", serde_json::to_string(&answer).unwrap()).and_then(|()| out.flush()).unwrap();
    }
    std::process::exit(0);
}

impl Passer {
    async fn act(self: &Arc<Self>, act: Act) -> Answer {
        match act {
            Act::Start { name, seeds } => {
                self.start(name.parse().expect("the name is not an index"), seeds).await
            }
            Act::Pass { shape, callers, frame, millis } => {
                let began = now();
                let count = self.pass(shape, callers, frame, Duration::from_millis(millis)).await;
                Answer::Took { count, nanos: now() - began }
            }
            Act::Stats => Answer::Stats { bytes_in: 0, bytes_out: 0, busy: busy() },
            other => Answer::Failed(format!("{other:?}")),
        }
    }

    async fn start(self: &Arc<Self>, me: usize, seeds: Vec<String>) -> Answer {
        let began = now();
        self.me.set(me).expect("started twice");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for (index, seed) in seeds.iter().enumerate() {
            let mut socket = TcpStream::connect(seed).await.unwrap();
            socket.write_u8(me as u8).await.unwrap();
            self.open(index, socket);
        }
        let passer = self.clone();
        tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let index = socket.read_u8().await.unwrap().into();
                passer.open(index, socket);
            }
        });
        Answer::Started { address, began }
    }

    fn open(self: &Arc<Self>, index: usize, socket: TcpStream) {
        socket.set_nodelay(true).unwrap();
        let (reading, writing) = socket.into_split();
        let peer = Arc::new(Peer::default());
        tokio::spawn(write(peer.clone(), writing));
        assert!(self.peers[index].set(peer).is_ok(), "second connection from the same peer");
        let passer = self.clone();
        tokio::spawn(async move { passer.read(index, reading).await });
    }

    fn peer(&self, index: usize) -> &Peer {
        self.peers[index].get().expect("the peer is not connected")
    }

    async fn read(&self, from: usize, mut socket: OwnedReadHalf) -> std::io::Result<()> {
        // The indices 0, 1 and 2 sum to 3.
        let third = 3 - from - self.me.get().expect("not started");
        let mut input = BytesMut::with_capacity(CHUNK);
        loop {
            let mut burst = Burst::default();
            while let Some(head) = input.first_chunk::<4>() {
                let length = u32::from_le_bytes(*head) as usize;
                if input.len() < 4 + length {
                    break;
                }
                burst.take(input[4], &input[5..4 + length]);
                input.advance(4 + length);
            }
            self.follow(from, third, burst);
            input.reserve(CHUNK);
            if socket.read_buf(&mut input).await? == 0 {
                return Ok(());
            }
        }
    }

    /// Forwards, acknowledges and completes the frames of one read from process `from`.
    fn follow(&self, from: usize, third: usize, burst: Burst) {
        self.counted.fetch_add(u64::from(burst.delivered + burst.passed + burst.puts), Ordering::Relaxed);
        if burst.passed > 0 {
            self.peer(third).add(|queue| {
                queue.output.extend_from_slice(&burst.to_third);
                queue.errands.extend((0..burst.passed).map(|_| Errand::Passed(from)));
            });
        }
        let (mut done, mut answers) = (Vec::new(), [0; 3]);
        if burst.handled + burst.answered > 0 {
            let mut queue = self.peer(from).queue.lock();
            for errand in queue.errands.drain(..burst.handled as usize) {
                match errand {
                    Errand::Caller(caller) => done.push(caller),
                    Errand::Passed(origin) => answers[origin] += 1,
                    Errand::Nobody => {}
                }
            }
            done.extend(queue.callers.drain(..burst.answered as usize));
        }
        done.into_iter().for_each(|caller| caller.send(()).expect("the caller stopped waiting"));
        answers[from] += burst.puts;
        for (index, count) in answers.into_iter().enumerate().filter(|(_, count)| *count > 0) {
            self.peer(index).add(|queue| number(b'a', count, &mut queue.output));
        }
        if burst.delivered + burst.puts > 0 {
            self.peer(from).add(|queue| {
                if burst.delivered > 0 {
                    number(b'h', burst.delivered, &mut queue.output);
                }
                queue.output.extend_from_slice(&burst.back);
                queue.errands.extend((0..burst.puts).map(|_| Errand::Nobody));
            });
        }
    }

    /// Runs `callers` closed-loop callers for `time`. Returns the number of completed operations.
    async fn pass(self: &Arc<Self>, shape: Shape, callers: usize, size: usize, time: Duration) -> u64 {
        let others = match shape {
            Shape::Broadcasts { .. } => 2,
            Shape::Puts { .. } => 1,
        };
        while self.peers.iter().filter(|peer| peer.get().is_some()).count() < others {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let bytes: Arc<[u8]> = vec![b'.'; size.saturating_sub(5)].into();
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for caller in 0..callers {
            let (passer, bytes) = (self.clone(), bytes.clone());
            tasks.spawn(async move {
                let mut count = 0;
                while began.elapsed() < time {
                    match shape {
                        Shape::Broadcasts { routers: 1 } => passer.broadcast(1, &bytes).await,
                        Shape::Broadcasts { .. } => {
                            passer.broadcast((caller + count as usize) % 3, &bytes).await
                        }
                        Shape::Puts { copy } => passer.put(copy, &bytes).await,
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
                    queue.errands.push_back(Errand::Caller(sender));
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
struct Burst {
    /// The number of `r` frames, which `to_third` forwards.
    passed: u32,
    to_third: Vec<u8>,
    delivered: u32,
    /// The number of `p` frames, whose replicated writes are in `back`.
    puts: u32,
    back: Vec<u8>,
    /// The sum of the `h` acknowledgements.
    handled: u32,
    /// The sum of the `a` acknowledgements.
    answered: u32,
}

impl Burst {
    fn take(&mut self, kind: u8, bytes: &[u8]) {
        let count = || u32::from_le_bytes(*bytes.first_chunk().expect("the frame has no count"));
        match kind {
            b'r' => {
                self.passed += 1;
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
            b'h' => self.handled += count(),
            _ => self.answered += count(),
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
        let rest = Instant::now();
        peer.wake.notified().await;
        if rest.elapsed() < BUSY {
            tokio::task::yield_now().await;
        }
    }
}

// ---- controller side

/// A full mesh of relay processes.
pub(crate) struct Passers(Vec<Worker>);

impl Passers {
    pub(crate) fn of(count: usize) -> Self {
        let (mut processes, mut seeds) = (Vec::new(), Vec::new());
        for index in 0..count {
            let mut worker = Worker::spawn("pass", "pass");
            let act = Act::Start { name: index.to_string(), seeds: seeds.clone() };
            let Answer::Started { address, .. } = worker.ask(&act) else {
                panic!("expected the listening address")
            };
            processes.push(worker);
            seeds.push(address);
        }
        Self(processes)
    }

    /// Runs the load on the first `callers` processes. Returns the operations per second, and the CPU seconds
    /// per operation over all processes.
    pub(crate) fn run(&mut self, act: &Act, callers: usize) -> (f64, f64) {
        let before = self.busy();
        let calling = &mut self.0[..callers];
        calling.iter_mut().for_each(|worker| worker.send(act));
        let (mut count, mut longest) = (0, 0);
        for worker in calling {
            let Answer::Took { count: done, nanos } = worker.recv() else {
                panic!("expected an operation count")
            };
            count += done;
            longest = longest.max(nanos);
        }
        (count as f64 / seconds(longest), seconds(self.busy() - before) / count as f64)
    }

    fn busy(&mut self) -> Nanos {
        let each = self.0.iter_mut().map(|worker| match worker.ask(&Act::Stats) {
            Answer::Stats { busy, .. } => busy,
            other => panic!("{other:?}"),
        });
        each.sum()
    }
}
