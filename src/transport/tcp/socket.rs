//! The connections that an application supplies in place of TCP's, and the adapter from messages to bytes.

use std::error::Error;
use std::fmt;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures_core::Stream;
use futures_sink::Sink;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) type ReadHalf = Box<dyn AsyncRead + Send + Unpin>;
pub(super) type WriteHalf = Box<dyn AsyncWrite + Send + Unpin>;

/// A connection for [`TcpBuilder::build_with`](super::TcpBuilder::build_with). It must deliver data in order
/// and without gaps until it breaks.
pub struct Socket {
    pub(crate) reading: ReadHalf,
    pub(crate) writing: WriteHalf,
    pub(super) ip: Option<IpAddr>,
}

impl Socket {
    /// The size of the longest message that is passed to a sink, in bytes (16 KiB). Longer frames are split.
    pub const MAX_MESSAGE: usize = 16 << 10;

    /// Wraps a byte stream, such as a Unix socket.
    pub fn new(stream: impl AsyncRead + AsyncWrite + Send + 'static) -> Self {
        let (reading, writing) = tokio::io::split(stream);
        Self { reading: Box::new(reading), writing: Box::new(writing), ip: None }
    }

    /// Wraps the two halves of a connection that carries messages, such as a WebSocket.
    ///
    /// `stream` must yield only the messages that the peer's transport sent, without pings or other control
    /// messages. Their boundaries do not matter. The transport flushes `sink` after each batch.
    pub fn from_messages<R, W, E>(stream: R, sink: W) -> Self
    where
        R: Stream<Item = Result<Bytes, E>> + Send + 'static,
        W: Sink<Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Send + 'static,
        E: Into<Box<dyn Error + Send + Sync>>,
    {
        let reading = MessageReader { stream: Box::pin(stream), rest: Bytes::new() };
        Self { reading: Box::new(reading), writing: Box::new(MessageWriter(Box::pin(sink))), ip: None }
    }

    /// Sets the IP address that an incoming connection comes from, for logs and for
    /// [`TcpLimits::pending_per_ip`](super::TcpLimits::pending_per_ip). Without one, only the total limit applies.
    #[must_use]
    pub fn peer_ip(self, ip: IpAddr) -> Self {
        Self { ip: Some(ip), ..self }
    }
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Socket").field("peer_ip", &self.ip).finish_non_exhaustive()
    }
}

struct MessageReader<R> {
    stream: Pin<Box<R>>,
    /// The unread part of the last message.
    rest: Bytes,
}

impl<R: Stream<Item = Result<Bytes, E>>, E: Into<Box<dyn Error + Send + Sync>>> AsyncRead
    for MessageReader<R>
{
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // Skip empty messages: a read of zero bytes means that the connection has ended.
        while self.rest.is_empty() {
            let Some(message) = ready!(self.stream.as_mut().poll_next(cx)) else {
                return Poll::Ready(Ok(()));
            };
            self.rest = message.map_err(io::Error::other)?;
        }
        let length = self.rest.len().min(buf.remaining());
        buf.put_slice(&self.rest.split_to(length));
        Poll::Ready(Ok(()))
    }
}

/// Gathers each write into one message of bounded size. `tokio_util`'s `SinkWriter` does neither.
struct MessageWriter<W>(Pin<Box<W>>);

impl<W: Sink<Bytes, Error: Into<Box<dyn Error + Send + Sync>>>> AsyncWrite for MessageWriter<W> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.0.as_mut().poll_ready(cx)).map_err(io::Error::other)?;
        let length = slices.iter().map(|slice| slice.len()).sum::<usize>().min(Socket::MAX_MESSAGE);
        let mut message = BytesMut::with_capacity(length);
        for slice in slices {
            message.put(Buf::take(&**slice, length - message.len()));
        }
        let sent = self.0.as_mut().start_send(message.freeze());
        Poll::Ready(sent.map(|()| length).map_err(io::Error::other))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(cx).map_err(io::Error::other)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_close(cx).map_err(io::Error::other)
    }
}
