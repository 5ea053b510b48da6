//! This crate's part in Tokio's cooperative budget, so that a loop of calls that never wait lets the node's tasks run.
//!
//! A call that changes state spends its unit *after* the change. Tokio wakes the futures that it has postponed in
//! another order than they were polled, so spending first would reorder the concurrent calls of one task.
//!
//! A poll with a no-op waker, as by `now_or_never`, is exempt. Its caller would drop the call instead of yielding.

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};

use tokio::task::coop::{consume_budget, has_budget_remaining};

/// Spends one unit of the task's budget, and yields once if none is left.
///
/// The future wakes its caller itself, and completes on the next poll even without budget. Tokio's `consume_budget`
/// would wait for the task to yield, which never happens if the task blocks on the call with another executor.
pub(crate) fn spend() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |context| {
        if poll_spend(context).is_ready() || has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Passes on the result of a check, and spends a unit if it is an error. A loop that retries a refused call must let
/// the tasks run that could end the refusal.
#[inline]
pub(crate) async fn spend_on_error<T, E>(result: Result<T, E>) -> Result<T, E> {
    if result.is_err() {
        spend().await;
    }
    result
}

/// Polls a stream for its next item if the task has budget left. Only a result spends a unit.
#[inline]
pub(crate) fn poll_next<T>(
    context: &mut Context<'_>,
    poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
) -> Poll<T> {
    if !has_budget_remaining() {
        ready!(poll_spend(context));
    }
    let item = ready!(poll(context));
    // The item is taken, so it is returned even if `poll` has used up the budget.
    let _ = poll_spend(context);
    Poll::Ready(item)
}

/// Spends one unit of the task's budget, or returns `Pending` if none is left. A poll with a no-op waker is free.
#[inline]
fn poll_spend(context: &mut Context<'_>) -> Poll<()> {
    // The no-op wakers of the standard library and of `futures` point to no task.
    if context.waker().data().is_null() {
        return Poll::Ready(());
    }
    pin!(consume_budget()).poll(context)
}
