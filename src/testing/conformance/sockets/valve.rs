//! A switch that stalls or breaks one end of a connection.
//!
//! An open valve passes each call straight to the application's socket, without a buffer or a task in between that
//! could hide the socket's mistakes.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::runtime::sync::Mutex;
use crate::transport::tcp::Socket;

#[derive(Clone, Copy, Default)]
pub(super) enum Flow {
    #[default]
    Open,
    /// Reads and writes wait.
    Stalled,
    /// Reads and writes fail.
    Broken,
}

#[derive(Default)]
pub(super) struct Valve(Mutex<State>);

#[derive(Default)]
struct State {
    flow: Flow,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Valve {
    /// Returns `socket` with both its halves behind this valve.
    pub(super) fn fit(self: Arc<Self>, mut socket: Socket) -> Socket {
        socket.reading = Box::new(Half { io: socket.reading, valve: self.clone() });
        socket.writing = Box::new(Half { io: socket.writing, valve: self });
        socket
    }

    pub(super) fn set(&self, flow: Flow) {
        let mut state = self.0.lock();
        state.flow = flow;
        let wakers = [state.reader.take(), state.writer.take()];
        drop(state);
        for waker in wakers.into_iter().flatten() {
            waker.wake();
        }
    }

    // The waker is kept even if the valve is open, because a task that waits in the socket must notice a break.
    fn poll_read_open(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.reader = Some(cx.waker().clone());
        state.flow.poll()
    }

    fn poll_write_open(&self, cx: &Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.writer = Some(cx.waker().clone());
        state.flow.poll()
    }
}

impl Flow {
    fn poll(self) -> Poll<io::Result<()>> {
        match self {
            Self::Open => Poll::Ready(Ok(())),
            Self::Stalled => Poll::Pending,
            Self::Broken => Poll::Ready(Err(io::Error::other("a fault injected by the conformance suite"))),
        }
    }
}

struct Half<T> {
    io: T,
    valve: Arc<Valve>,
}

impl<T: AsyncRead + Unpin> AsyncRead for Half<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.valve.poll_read_open(cx))?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Half<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.valve.poll_write_open(cx))?;
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.valve.poll_write_open(cx))?;
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.valve.poll_write_open(cx))?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.valve.poll_write_open(cx))?;
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
