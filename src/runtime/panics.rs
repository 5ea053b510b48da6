//! Panic isolation for user callbacks: a panic fails that call, and the calling task continues.
//!
//! Unwind safety is asserted, not checked. Callers must not leave library state half-updated across a guarded
//! call.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

/// A caught panic, with its message.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Panicked(pub(crate) String);

/// Calls `act` and catches a panic. The caller must not hold a lock that `act` might take.
#[inline]
pub(crate) fn catch<R>(act: impl FnOnce() -> R) -> Result<R, Panicked> {
    catch_unwind(AssertUnwindSafe(act)).map_err(describe)
}

#[cold]
fn describe(panic: Box<dyn Any + Send>) -> Panicked {
    let text = panic.downcast_ref::<&'static str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let panicked = Panicked(text.unwrap_or("non-string panic payload").to_owned());
    // Dropping the payload can panic again. Leak the second payload, whose drop could do the same.
    if let Err(second) = catch_unwind(AssertUnwindSafe(move || drop(panic))) {
        std::mem::forget(second);
    }
    panicked
}

/// Creates a future with `make` and awaits it, catching panics in creation, in polling and in the drop after
/// completion.
///
/// # Cancel safety
/// Cancel-safe if the inner future is. On cancellation, the inner future is dropped without a guard.
pub(crate) async fn catch_future<F>(make: impl FnOnce() -> F) -> Result<F::Output, Panicked>
where
    F: Future + Unpin,
{
    let mut future = catch(make)?;
    let ended = poll_fn(|context| match catch(|| Pin::new(&mut future).poll(context)) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Err(panicked) => Poll::Ready(Err(panicked)),
    })
    .await;
    // The result stands even if the drop panics.
    let _ = catch(move || drop(future));
    ended
}

/// Tests of panics in closures, futures and destructors.
#[cfg(test)]
mod tests {
    use super::*;

    /// Panics when dropped.
    struct PanicOnDrop;

    impl Drop for PanicOnDrop {
        fn drop(&mut self) {
            panic!("in drop");
        }
    }

    #[test]
    fn a_panic_is_reported_with_its_message() {
        let message_of = |act: fn() -> u8| catch(act).map_err(|Panicked(text)| text);
        assert_eq!(message_of(|| 7), Ok(7));
        assert_eq!(message_of(|| panic!("static")), Err("static".into()));
        assert_eq!(message_of(|| panic!("{}", "made")), Err("made".into()));
        assert_eq!(message_of(|| std::panic::panic_any(PanicOnDrop)), Err("non-string panic payload".into()));
    }

    /// A future that is ready at once and panics when dropped.
    struct ReadyFuture(PanicOnDrop);

    impl Future for ReadyFuture {
        type Output = u8;
        fn poll(self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<u8> {
            Poll::Ready(7)
        }
    }

    // Guards against leaving the creation or the drop of the future unprotected.
    #[tokio::test]
    async fn a_panic_anywhere_in_a_future_is_caught() {
        type Boxed = Pin<Box<dyn Future<Output = u8>>>;
        assert_eq!(catch_future(|| -> Boxed { panic!("made") }).await, Err(Panicked("made".into())));
        let late = async {
            tokio::task::yield_now().await;
            panic!("polled")
        };
        assert_eq!(catch_future(|| -> Boxed { Box::pin(late) }).await, Err(Panicked("polled".into())));
        assert_eq!(
            catch_future(|| ReadyFuture(PanicOnDrop)).await,
            Ok(7),
            "a panic in drop must not discard the result"
        );
    }
}
