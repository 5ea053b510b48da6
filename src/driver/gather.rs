//! Scatter-gather: asks several nodes in parallel, and collects their answers.

use tokio::runtime::Handle;
use tokio::task::JoinSet;

/// Spawns the future of `ask` for each of `nodes` at once, before the result is polled. Returns each node with its
/// answer, in the order in which the answers arrive.
///
/// There is no timeout, so the futures need their own. A node is omitted if its task panics, or if `runtime` shuts
/// down first. Dropping the returned future aborts the tasks.
pub(crate) fn gather<N, F>(
    runtime: &Handle,
    nodes: impl IntoIterator<Item = N>,
    mut ask: impl FnMut(&N) -> F,
) -> impl Future<Output = Vec<(N, F::Output)>>
where
    N: Send + 'static,
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let mut tasks = JoinSet::new();
    for node in nodes {
        let answer = ask(&node);
        tasks.spawn_on(async move { (node, answer.await) }, runtime);
    }
    collect(tasks)
}

async fn collect<T: 'static>(mut tasks: JoinSet<T>) -> Vec<T> {
    let mut answers = Vec::with_capacity(tasks.len());
    while let Some(ended) = tasks.join_next().await {
        if let Ok(answer) = ended {
            answers.push(answer);
        }
    }
    answers
}
