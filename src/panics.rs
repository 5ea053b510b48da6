//! Somebody else's code, called by what has to go on: a panic in it ends that call and nothing else.

use std::any::Any;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::Poll;

/// What was panicked with, as text.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Panicked(pub(crate) String);

/// Calls it, under no lock that it might want. Nothing of ours may be half changed where it panics.
#[inline]
pub(crate) fn catch<R>(act: impl FnOnce() -> R) -> Result<R, Panicked> {
    catch_unwind(AssertUnwindSafe(act)).map_err(describe)
}

#[cold]
fn describe(panic: Box<dyn Any + Send>) -> Panicked {
    let text = panic.downcast_ref::<&'static str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let panicked = Panicked(text.unwrap_or("no text").to_owned());
    // what was thrown may itself panic when it is dropped; then it is left alone
    if let Err(second) = catch_unwind(AssertUnwindSafe(move || drop(panic))) {
        std::mem::forget(second);
    }
    panicked
}

/// The same for a future, how it is made and dropped included. Cancel-safe if the future is.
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
    // what it has brought about stands, whatever its drop says
    let _ = catch(move || drop(future));
    ended
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Panics when it is dropped.
    struct Bomb;

    impl Drop for Bomb {
        fn drop(&mut self) {
            panic!("in drop");
        }
    }

    #[test]
    fn a_panic_is_told_by_its_text() {
        let told = |act: fn() -> u8| catch(act).map_err(|Panicked(text)| text);
        assert_eq!(told(|| 7), Ok(7));
        assert_eq!(told(|| panic!("static")), Err("static".into()));
        assert_eq!(told(|| panic!("{}", "made")), Err("made".into()));
        assert_eq!(told(|| std::panic::panic_any(Bomb)), Err("no text".into()));
    }

    /// Ready at once, and its drop panics.
    struct Last(Bomb);

    impl Future for Last {
        type Output = u8;
        fn poll(self: Pin<&mut Self>, _: &mut std::task::Context<'_>) -> Poll<u8> {
            Poll::Ready(7)
        }
    }

    // caught by: a future whose making or whose drop is not guarded
    #[tokio::test]
    async fn a_future_may_panic_wherever_it_likes() {
        type Boxed = Pin<Box<dyn Future<Output = u8>>>;
        assert_eq!(catch_future(|| -> Boxed { panic!("made") }).await, Err(Panicked("made".into())));
        let late = async {
            tokio::task::yield_now().await;
            panic!("polled")
        };
        assert_eq!(catch_future(|| -> Boxed { Box::pin(late) }).await, Err(Panicked("polled".into())));
        assert_eq!(catch_future(|| Last(Bomb)).await, Ok(7), "it was done");
    }
}
