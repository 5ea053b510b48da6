//! The application's step in each start of the transport, before the first dial.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::sync::Arc;

use crate::transport::TransportError;

type Step = Pin<Box<dyn Future<Output = io::Result<Vec<String>>> + Send>>;

/// The function given to [`TcpBuilder::on_start`](super::TcpBuilder::on_start).
#[derive(Clone)]
pub(super) struct StartHook(Arc<dyn Fn() -> Step + Send + Sync>);

impl StartHook {
    pub(super) fn new<F, A>(step: F) -> Self
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<String>>> + Send + 'static,
    {
        Self(Arc::new(move || Box::pin(step())))
    }

    /// Runs the step, and returns the seeds that it has found.
    pub(super) async fn run(&self) -> Result<Vec<String>, TransportError> {
        (self.0)().await.map_err(|error| TransportError::Failed { reason: format!("on_start: {error}") })
    }
}

impl fmt::Debug for StartHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StartHook")
    }
}
