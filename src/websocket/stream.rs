//! A client's stream, which its task reads and its writer writes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::state::Written;
use crate::runtime::panics::catch;
use crate::runtime::sync::Mutex;

pub(super) trait Duplex: AsyncRead + AsyncWrite + Send {}

impl<S: AsyncRead + AsyncWrite + Send> Duplex for S {}

pub(super) enum Stream {
    /// It is a box already, and another would cost each write a cache miss.
    Upgraded(TokioIo<Upgraded>),
    Other(Pin<Box<dyn Duplex>>),
}

/// The lock is held for one poll, and protects nothing but the stream, as in `tokio::io::split`.
pub(super) struct SharedStream(Mutex<Option<Stream>>);

impl SharedStream {
    pub(super) fn new(stream: Stream) -> Self {
        Self(Mutex::new(Some(stream)))
    }

    pub(super) fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|stream| Ok(stream.poll_read(context, buffer)))
            .unwrap_or_else(|error| Poll::Ready(Err(error)))
    }

    /// Offers `bytes` to the stream once, and flushes it if it has taken them all. If `is_last`, shuts it down instead.
    pub(super) fn write(
        &self,
        context: &mut Context<'_>,
        bytes: &[u8],
        is_last: bool,
    ) -> io::Result<Written> {
        self.with(|mut stream| {
            if !bytes.is_empty() {
                match stream.as_mut().poll_write(context, bytes)? {
                    Poll::Ready(0) => return Err(io::ErrorKind::WriteZero.into()),
                    Poll::Ready(count) if count < bytes.len() => {
                        return Ok(Written { bytes: count, is_blocked: false });
                    }
                    Poll::Ready(_) => {}
                    Poll::Pending => return Ok(Written { bytes: 0, is_blocked: true }),
                }
            }
            let flushed =
                if is_last { stream.poll_shutdown(context)? } else { stream.poll_flush(context)? };
            Ok(Written { bytes: bytes.len(), is_blocked: flushed.is_pending() })
        })
    }

    /// Drops the stream. Later calls fail.
    pub(super) fn close(&self) {
        let stream = self.0.lock().take();
        let _ = catch(|| drop(stream));
    }

    /// The stream may be the application's code. Its panic must not end a writer, which has other clients.
    fn with<R>(&self, act: impl FnOnce(Pin<&mut dyn Duplex>) -> io::Result<R>) -> io::Result<R> {
        let mut stream = self.0.lock();
        let stream: Pin<&mut dyn Duplex> = match stream.as_mut().ok_or(io::ErrorKind::NotConnected)? {
            Stream::Upgraded(upgraded) => Pin::<&mut TokioIo<Upgraded>>::new(upgraded),
            Stream::Other(other) => other.as_mut(),
        };
        catch(|| act(stream)).unwrap_or_else(|panicked| Err(io::Error::other(panicked.0)))
    }
}
