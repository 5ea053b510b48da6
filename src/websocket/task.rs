//! The task of one client. It reads the stream, runs the timers and polls the handler.
//!
//! The handler is polled right after the reader, so an incoming message costs one wake-up.

use std::future::poll_fn;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};

use tokio::io::ReadBuf;
use tokio::time::{Sleep, sleep_until, timeout};

use super::admission::Permit;
use super::connection::{Connection, State};
use super::encoder::Encoder;
use super::error::INTERNAL_ERROR;
use super::parting::Parting;
use super::state::{Close, Limits};
use super::stream::Stream;
use super::{Client, HandlerError};
use crate::runtime::panics::{Panicked, catch_future};

/// The size of one read. The buffer is on the stack, so an idle client has none.
const READ_BYTES: usize = 16 << 10;
/// The reads after which the task gives its handler and the other tasks a turn.
const READS_PER_TURN: usize = 4;

pub(super) type HandlerFuture = Pin<Box<dyn Future<Output = Result<(), HandlerError>> + Send>>;
pub(super) type Handler = Box<dyn FnOnce(Client) -> HandlerFuture + Send>;

/// Serves one client until both its connection and its handler have ended.
pub(super) fn run(
    permit: Permit,
    encoder: Arc<Encoder>,
    stream: Stream,
    handler: Handler,
) -> impl Future<Output = ()> {
    // An async function would keep space for the stream in each client's task.
    let connection = Connection::new(permit.layer().clone(), encoder, stream);
    serve(permit, connection, handler)
}

async fn serve(mut permit: Permit, connection: Arc<Connection>, handler: Handler) {
    let mut reader = Some(Reader { connection: connection.clone() });
    permit.register(&connection);
    connection.send_heartbeat();
    let mut timer = pin!(sleep_until(connection.layer.muster.driver().started_at()));
    let mut handling = pin!(handle(&connection, handler));
    let mut is_handling = true;
    let mut parting = Parting::default();
    poll_fn(|context| {
        if reader.as_ref().is_some_and(|reader| reader.poll(context, timer.as_mut(), &mut parting).is_ready())
        {
            reader = None;
        }
        if is_handling && let Poll::Ready(close) = handling.as_mut().poll(context) {
            is_handling = false;
            permit.end_handler();
            connection.update(|state, _| state.handle_handler_end(close));
        }
        if is_handling {
            parting.poll(context);
        } else {
            parting = Parting::default();
        }
        if is_handling || reader.is_some() { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
}

/// Runs the handler, and returns the close frame that follows it. A client does not reconnect after a normal close, so
/// that one waits until the client has caught up with its histories.
async fn handle(connection: &Arc<Connection>, handler: Handler) -> Close {
    let result = catch_future(|| handler(Client::new(connection.clone()))).await;
    let close = close_after(connection, result);
    if close != Close::finished() {
        return close;
    }
    let has_caught_up = |state: &mut State, _: Limits<'_>| (!state.is_catching_up()).then_some(());
    // Boxed, because every connected client would pay for its size.
    let caught_up = Box::pin(timeout(connection.layer.options.send_timeout, connection.until(has_caught_up)));
    caught_up.await.map_or(Close::behind(), |()| close)
}

/// Logs the result of a handler, and returns the close frame for it.
fn close_after(connection: &Connection, result: Result<Result<(), HandlerError>, Panicked>) -> Close {
    match result {
        Ok(Ok(())) => Close::finished(),
        Ok(Err(error)) => {
            Close::error(connection.disclose("a client's handler has failed", &error).to_owned())
        }
        Err(panicked) => {
            connection.layer.muster.driver().stats.record_panic("websocket handler", panicked);
            Close::error(INTERNAL_ERROR)
        }
    }
}

/// Reads a client's stream and runs its timers. Dropping it ends the connection.
struct Reader {
    connection: Arc<Connection>,
}

impl Reader {
    /// Returns `Ready` once the connection is closed.
    fn poll(&self, context: &mut Context<'_>, mut timer: Pin<&mut Sleep>, parting: &mut Parting) -> Poll<()> {
        let connection = &self.connection;
        let started_at = connection.layer.muster.driver().started_at();
        connection.register_task(context.waker());
        // Before the timers, so that an answer that has arrived counts.
        self.read(context);
        let now = connection.layer.now();
        let (is_heartbeat_due, ended_rooms, is_closed, deadline) =
            connection.update_from_task(context.waker(), |state, limits| {
                let is_heartbeat_due = state.handle_timeout(now, limits.options);
                let deadline = state.poll_timeout(limits.options);
                (is_heartbeat_due, state.take_ended_rooms(), state.is_closed(), deadline)
            });
        parting.begin(connection, ended_rooms);
        if is_closed {
            return Poll::Ready(());
        }
        if is_heartbeat_due {
            connection.send_heartbeat();
        }
        if timer.deadline() != started_at + deadline {
            timer.as_mut().reset(started_at + deadline);
        }
        if timer.poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    /// Reads until the stream is empty or a limit is reached.
    fn read(&self, context: &mut Context<'_>) {
        let connection = &self.connection;
        let now = connection.layer.now();
        let mut limit = connection.update_from_task(context.waker(), |state, limits| {
            state.handle_turn(now, limits.options);
            state.read_limit(limits.options)
        });
        let mut memory = [MaybeUninit::uninit(); READ_BYTES];
        for _ in 0..READS_PER_TURN {
            if limit == 0 {
                return;
            }
            let mut buffer = ReadBuf::uninit(memory.split_at_mut(limit.min(READ_BYTES)).0);
            let Poll::Ready(result) = connection.stream.poll_read(context, &mut buffer) else { return };
            limit = connection.update_from_task(context.waker(), |state, limits| {
                if result.is_err() || buffer.filled().is_empty() {
                    state.handle_disconnect();
                } else {
                    state.handle_bytes(buffer.filled(), now, limits.options);
                }
                state.read_limit(limits.options)
            });
        }
        context.waker().wake_by_ref();
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        let (rooms, end) = self.connection.update(|state, _| {
            state.handle_disconnect();
            (state.take_ended_rooms(), state.end())
        });
        drop(rooms);
        self.connection.stream.close();
        if let Some((cause, _)) = end {
            self.connection.layer.metrics.count_close(cause);
        }
    }
}
