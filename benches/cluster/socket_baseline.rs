//! Socket baselines: plain Tokio TCP connections between the controller and one child process.
//!
//! The first byte of a connection selects its service. All integers are little-endian.
//!
//! ```text
//! e  echo     | length: u32 | response length: u32 | bytes |   each gets a response of that length, in order
//! s  sink     | length: u32 | bytes |                          counts the frames
//! f  fan-out  | length: u32 | bytes |                          sends each to 100 channels; counts the reads
//! ```
//!
//! At the end of the stream, `s` and `f` respond with two `u64`s: the count, and the CPU time in nanoseconds
//! (always 0 for `f`).

use std::collections::VecDeque;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Notify, mpsc, oneshot};

use super::protocol::*;
use super::worker::Worker;

/// The size of a read or write buffer, in bytes.
const CHUNK: usize = 64 << 10;
const CHANNELS: usize = 100;

/// Runs the child: a single-threaded listener for echo and sink, and a multi-threaded one for fan-out.
pub(crate) fn main() {
    let (sender, fan) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let runtime = Builder::new_multi_thread().enable_all().build().unwrap();
        runtime.block_on(listen(move |address| sender.send(address).unwrap()));
    });
    let runtime = Builder::new_current_thread().enable_all().build().unwrap();
    std::thread::spawn(|| {
        for _ in std::io::stdin().lines().map_while(Result::ok) {}
        std::process::exit(0);
    });
    runtime.block_on(listen(move |echo| {
        let listening = Response::Listening { echo, fan: fan.recv().unwrap() };
        let mut out = std::io::stdout();
        writeln!(out, "{}", serde_json::to_string(&listening).unwrap()).and_then(|()| out.flush()).unwrap();
    }));
}

async fn listen(ready: impl FnOnce(String)) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    ready(listener.local_addr().unwrap().to_string());
    loop {
        let (mut socket, _) = listener.accept().await.unwrap();
        tokio::spawn(async move {
            socket.set_nodelay(true)?;
            match socket.read_u8().await? {
                b'e' => echo(socket).await,
                b's' => sink(socket).await,
                _ => fan(socket).await,
            }
        });
    }
}

async fn echo(mut socket: TcpStream) -> std::io::Result<()> {
    let (mut input, mut output) = (BytesMut::with_capacity(CHUNK), Vec::with_capacity(CHUNK));
    loop {
        while let Some((&length, &response)) = header(&input).as_ref().map(|(a, b)| (a, b)) {
            if input.len() < 8 + length {
                break;
            }
            input.advance(8 + length);
            output.resize(output.len() + response, b'.');
        }
        if !output.is_empty() {
            socket.write_all(&output).await?;
            output.clear();
        }
        input.reserve(CHUNK);
        if socket.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
    }
}

fn header(input: &[u8]) -> Option<(usize, usize)> {
    let field = |from: usize| Some(u32::from_le_bytes(input.get(from..from + 4)?.try_into().ok()?) as usize);
    Some((field(0)?, field(4)?))
}

/// Calls `each` with every frame, without copying it, until the end of the stream.
async fn frames(socket: &mut TcpStream, mut each: impl FnMut(Bytes)) -> std::io::Result<()> {
    let mut input = BytesMut::with_capacity(CHUNK);
    loop {
        while let Some(head) = input.first_chunk::<4>() {
            let length = u32::from_le_bytes(*head) as usize;
            if input.len() < 4 + length {
                break;
            }
            input.advance(4);
            each(input.split_to(length).freeze());
        }
        input.reserve(CHUNK);
        if socket.read_buf(&mut input).await? == 0 {
            return Ok(());
        }
    }
}

async fn sink(mut socket: TcpStream) -> std::io::Result<()> {
    let (mut count, before) = (0, cpu_time());
    frames(&mut socket, |_| count += 1).await?;
    socket.write_u64_le(count).await?;
    socket.write_u64_le(cpu_time() - before).await
}

async fn fan(mut socket: TcpStream) -> std::io::Result<()> {
    let counted = Arc::new(AtomicU64::new(0));
    let mut readers = tokio::task::JoinSet::new();
    let mut senders = Vec::new();
    for _ in 0..CHANNELS {
        let (sender, mut receiver) = mpsc::unbounded_channel::<Bytes>();
        let counted = counted.clone();
        readers.spawn(async move {
            while receiver.recv().await.is_some() {
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        senders.push(sender);
    }
    frames(&mut socket, |frame| senders.iter().for_each(|sender| drop(sender.send(frame.clone())))).await?;
    drop(senders);
    while readers.join_next().await.is_some() {}
    socket.write_u64_le(counted.load(Ordering::SeqCst)).await?;
    socket.write_u64_le(0).await
}

/// The controller's end of the socket baselines.
pub(crate) struct SocketBaseline {
    _worker: Worker,
    echo: String,
    fan: String,
    /// Has one worker thread per core, as a node has by default.
    multi_thread: Runtime,
    single_thread: Runtime,
}

impl SocketBaseline {
    pub(crate) fn start() -> Self {
        let mut worker = Worker::spawn("bare", "bare");
        let Response::Listening { echo, fan } = worker.recv() else {
            panic!("expected the listening addresses")
        };
        let multi_thread = Builder::new_multi_thread().enable_all().build().unwrap();
        let single_thread = Builder::new_current_thread().enable_all().build().unwrap();
        Self { _worker: worker, echo, fan, multi_thread, single_thread }
    }

    /// Returns the responses per second of `callers` closed-loop callers that share one connection. `request`
    /// and `response` are sizes in bytes.
    pub(crate) fn ping_pongs(&self, callers: usize, request: usize, response: usize, time: Duration) -> f64 {
        let socket = self.multi_thread.block_on(connect(&self.echo, b'e'));
        self.multi_thread.block_on(ping_pongs(socket, callers, request.max(8), response.max(1), time))
    }

    /// Returns the frames per second of one sender that writes full buffers, and the CPU seconds per frame at
    /// both ends together.
    pub(crate) fn frames(&self, size: usize, time: Duration) -> (f64, f64) {
        self.single_thread.block_on(async { send_frames(connect(&self.echo, b's').await, size, time).await })
    }

    /// Returns the deliveries per second of one sender whose frames each go to 100 channels.
    pub(crate) fn fan_out(&self, size: usize, time: Duration) -> f64 {
        self.single_thread.block_on(async { send_frames(connect(&self.fan, b'f').await, size, time).await }).0
    }

    /// Returns the time to send `bytes` bytes and receive the other end's confirmation.
    pub(crate) fn transfer(&self, bytes: usize) -> Duration {
        self.single_thread.block_on(async {
            let mut socket = connect(&self.echo, b's').await;
            let mut chunk = BytesMut::new();
            chunk.put_u32_le(u32::try_from(CHUNK).unwrap() - 4);
            chunk.resize(CHUNK, b'.');
            let began = Instant::now();
            let mut left = bytes;
            while left > 0 {
                let part = left.min(CHUNK);
                socket.write_all(&chunk[..part]).await.unwrap();
                left -= part;
            }
            socket.shutdown().await.unwrap();
            socket.read_u64_le().await.unwrap();
            began.elapsed()
        })
    }

    /// Returns the p50 and p99 of round trips at a fixed rate, measured from their scheduled times.
    pub(crate) fn round_trips(&self, per_second: u64, size: usize, time: Duration) -> (Nanos, Nanos) {
        let mut histogram: Histogram<u64> = Histogram::new(3).unwrap();
        self.single_thread.block_on(async {
            let mut socket = connect(&self.echo, b'e').await;
            let request = request(size.max(8), size.max(8));
            let mut response = vec![0; size.max(8)];
            let (began, period) = (now(), 1_000_000_000 / per_second);
            for number in 1..=time.as_nanos() as u64 / period {
                let due = began + number * period;
                super::wait_until(due);
                socket.write_all(&request).await.unwrap();
                socket.read_exact(&mut response).await.unwrap();
                histogram.record(now().saturating_sub(due).max(1)).unwrap();
            }
        });
        (histogram.value_at_quantile(0.5), histogram.value_at_quantile(0.99))
    }

    /// Returns the time from a `kill -9` of the other end until the socket reports the close.
    pub(crate) fn close(&self) -> Duration {
        let mut worker = Worker::spawn("bare", "killed");
        let Response::Listening { echo, .. } = worker.recv() else {
            panic!("expected the listening addresses")
        };
        self.multi_thread.block_on(async {
            let mut socket = connect(&echo, b'e').await;
            let closed = tokio::spawn(async move {
                let _end = socket.read_u8().await;
                Instant::now()
            });
            let began = Instant::now();
            tokio::task::block_in_place(|| worker.process.kill().unwrap());
            closed.await.unwrap() - began
        })
    }
}

async fn connect(address: &str, purpose: u8) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    socket.write_u8(purpose).await.unwrap();
    socket
}

/// Builds an echo request of `length` bytes in total. `length` must cover the 8-byte header.
fn request(length: usize, response: usize) -> Vec<u8> {
    let mut request = Vec::with_capacity(length);
    request.put_u32_le(u32::try_from(length - 8).unwrap());
    request.put_u32_le(u32::try_from(response).unwrap());
    request.resize(length, b'.');
    request
}

async fn send_frames(mut socket: TcpStream, size: usize, time: Duration) -> (f64, f64) {
    let before = cpu_time();
    let payload = Bytes::from(vec![b'.'; size]);
    let mut buffer = BytesMut::with_capacity(CHUNK + size + 4);
    let began = Instant::now();
    while began.elapsed() < time {
        while buffer.len() < CHUNK {
            buffer.put_u32_le(u32::try_from(size).unwrap());
            buffer.extend_from_slice(&payload);
        }
        socket.write_all(&buffer).await.unwrap();
        buffer.clear();
    }
    socket.shutdown().await.unwrap();
    let count = socket.read_u64_le().await.unwrap() as f64;
    let took = began.elapsed().as_secs_f64();
    let spent = socket.read_u64_le().await.unwrap() + cpu_time() - before;
    (count / took, seconds(spent) / count)
}

/// The state that the callers, the writer and the reader of one ping-pong connection share.
#[derive(Default)]
struct PingPongState {
    output: Mutex<Vec<u8>>,
    waiting: Mutex<VecDeque<oneshot::Sender<()>>>,
    wake: Notify,
    ended: AtomicBool,
}

async fn ping_pongs(
    socket: TcpStream,
    callers: usize,
    length: usize,
    response: usize,
    time: Duration,
) -> f64 {
    let (mut reading, mut writing) = socket.into_split();
    let shared = Arc::new(PingPongState::default());
    let writer = tokio::spawn({
        let shared = shared.clone();
        async move {
            let mut buffer = Vec::new();
            while !shared.ended.load(Ordering::SeqCst) {
                std::mem::swap(&mut buffer, &mut *shared.output.lock());
                if buffer.is_empty() {
                    shared.wake.notified().await;
                } else {
                    writing.write_all(&buffer).await.unwrap();
                    buffer.clear();
                }
            }
        }
    });
    let reader = tokio::spawn({
        let shared = shared.clone();
        async move {
            let mut input = BytesMut::with_capacity(CHUNK);
            while reading.read_buf(&mut input).await.unwrap() > 0 {
                let responses = input.len() / response;
                input.advance(responses * response);
                let ready: Vec<_> = shared.waiting.lock().drain(..responses).collect();
                for waiter in ready {
                    // A caller keeps its receiver until the response arrives, so the send cannot fail.
                    waiter.send(()).unwrap();
                }
            }
        }
    });
    let request = Arc::new(request(length, response));
    let began = Instant::now();
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..callers {
        let (shared, request) = (shared.clone(), request.clone());
        tasks.spawn(async move {
            let mut count = 0u64;
            while began.elapsed() < time {
                let (sender, receiver) = oneshot::channel();
                {
                    // Queue the waiter under the output lock, so that waiters are in request order.
                    let mut output = shared.output.lock();
                    output.extend_from_slice(&request);
                    shared.waiting.lock().push_back(sender);
                }
                shared.wake.notify_one();
                receiver.await.unwrap();
                count += 1;
            }
            count
        });
    }
    let mut all = 0;
    while let Some(count) = tasks.join_next().await {
        all += count.unwrap();
    }
    let rate = all as f64 / began.elapsed().as_secs_f64();
    shared.ended.store(true, Ordering::SeqCst);
    shared.wake.notify_one();
    let _done = writer.await;
    reader.abort();
    rate
}
