//! One type for the futures of background tasks, because Tokio compiles its task code again for each type.

use std::pin::Pin;

pub(crate) type BoxedTask = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Erases the type of `task`, at the cost of one allocation.
pub(crate) fn boxed(task: impl Future<Output = ()> + Send + 'static) -> BoxedTask {
    Box::pin(task)
}
