//! The floor of broadcasts and of puts: processes that pass as many bytes over the same hops, many frames in one write,
//! and do nothing else. No names, no table, no second copies to drop, nothing kept for the case that a node dies.
//!
//! ```text
//! | length: u32, little-endian | kind: u8 | bytes |      the length counts from the kind on
//! r: to a router, which passes it on to the third process      d: to be counted, as a member would
//! p: a put, of which the primary sends a copy back             h: so many d have been counted     a: so many r or p are done
//! ```
//!
//! A broadcast is r and d, or two d if its caller is the router; a put is p and, on its way back, d. The acknowledgements h
//! and a are numbers, one of each for all that one read has brought. All is in order, so nobody has to be named.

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
/// As the links do: what is written next by one that has rested for less waits for the tasks that are ready.
const BUSY: Duration = Duration::from_micros(100);

// ---- the process

/// Who waits for a frame to be counted at the other end.
enum Errand {
    Caller(oneshot::Sender<()>),
    /// The broadcast of another process.
    Passed(usize),
    Nobody,
}

#[derive(Default)]
struct Queue {
    output: Vec<u8>,
    /// Of the d that were sent there.
    errands: VecDeque<Errand>,
    /// Of the r and p that were sent there.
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
        let answer = runtime.block_on(passer.act(serde_json::from_str(&line).expect("an act")));
        let mut out = std::io::stdout();
        writeln!(out, "{}", serde_json::to_string(&answer).unwrap()).and_then(|()| out.flush()).unwrap();
    }
    std::process::exit(0);
}

impl Passer {
    async fn act(self: &Arc<Self>, act: Act) -> Answer {
        match act {
            Act::Start { name, seeds } => self.start(name.parse().expect("a number"), seeds).await,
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
        self.me.set(me).expect("once");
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
        assert!(self.peers[index].set(peer).is_ok(), "one connection of each");
        let passer = self.clone();
        tokio::spawn(async move { passer.read(index, reading).await });
    }

    fn peer(&self, index: usize) -> &Peer {
        self.peers[index].get().expect("all are connected")
    }

    async fn read(&self, from: usize, mut socket: OwnedReadHalf) -> std::io::Result<()> {
        // of three, the one that is neither this nor that
        let third = 3 - from - self.me.get().expect("started");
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
        done.into_iter().for_each(|caller| caller.send(()).expect("it waits"));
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

    /// So many callers, each of which waits for the end of one before it begins the next.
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
        let me = *self.me.get().expect("started");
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
            wait.await.expect("all are answered");
        }
    }

    async fn put(&self, copy: usize, bytes: &[u8]) {
        let mut bytes = bytes.to_vec();
        bytes[..4].copy_from_slice(&(copy as u32).to_le_bytes());
        // the two processes of this shape are the first ones
        self.ask(1 - self.me.get().expect("started"), b'p', &bytes).await;
    }

    async fn ask(&self, to: usize, kind: u8, bytes: &[u8]) {
        let (sender, receiver) = oneshot::channel();
        self.peer(to).add(|queue| {
            frame(kind, bytes, &mut queue.output);
            queue.callers.push_back(sender);
        });
        receiver.await.expect("all are answered");
    }
}

/// What one read has brought.
#[derive(Default)]
struct Burst {
    passed: u32,
    to_third: Vec<u8>,
    delivered: u32,
    puts: u32,
    back: Vec<u8>,
    handled: u32,
    answered: u32,
}

impl Burst {
    fn take(&mut self, kind: u8, bytes: &[u8]) {
        let count = || u32::from_le_bytes(*bytes.first_chunk().expect("a number"));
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

// ---- the conductor

/// So many processes, each connected with all.
pub(crate) struct Passers(Vec<Worker>);

impl Passers {
    pub(crate) fn of(count: usize) -> Self {
        let (mut processes, mut seeds) = (Vec::new(), Vec::new());
        for index in 0..count {
            let mut worker = Worker::spawn("pass", "pass");
            let act = Act::Start { name: index.to_string(), seeds: seeds.clone() };
            let Answer::Started { address, .. } = worker.ask(&act) else { panic!("no address") };
            processes.push(worker);
            seeds.push(address);
        }
        Self(processes)
    }

    /// The first `callers` of the processes call; how many a second were done, and the processor time of one in all
    /// processes, in seconds.
    pub(crate) fn run(&mut self, act: &Act, callers: usize) -> (f64, f64) {
        let before = self.busy();
        let calling = &mut self.0[..callers];
        calling.iter_mut().for_each(|worker| worker.send(act));
        let (mut count, mut longest) = (0, 0);
        for worker in calling {
            let Answer::Took { count: done, nanos } = worker.recv() else { panic!("no count") };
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
