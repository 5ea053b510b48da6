//! How names become addresses.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use crate::panics::{Panicked, catch_future};

/// A look-up that is underway.
type Lookup = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Looks up `host:port`. The system's resolver, or one that the user has given.
#[derive(Clone)]
pub(super) struct Resolver(Arc<dyn Fn(String) -> Lookup + Send + Sync>);

impl Resolver {
    pub(super) fn new<F, A>(resolver: F) -> Self
    where
        F: Fn(String) -> A + Send + Sync + 'static,
        A: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        Self(Arc::new(move |name| Box::pin(resolver(name))))
    }

    /// One that panics has failed: nobody would ask for this name again if its answer never came.
    pub(super) async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let looked_up = catch_future(|| (self.0)(name.to_owned())).await;
        looked_up
            .unwrap_or_else(|Panicked(text)| Err(io::Error::other(format!("the resolver panicked: {text}"))))
    }
}

impl Default for Resolver {
    fn default() -> Self {
        Self::new(|name| async move { Ok(tokio::net::lookup_host(name).await?.collect()) })
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // caught by: a look-up whose panic ends the task that was to tell its end
    #[tokio::test]
    async fn a_resolver_that_panics_has_failed() {
        let at_once = Resolver::new(|_| -> std::future::Ready<_> { panic!("at once") });
        let later = Resolver::new(|_| async {
            tokio::task::yield_now().await;
            panic!("later")
        });
        for (resolver, text) in [(at_once, "at once"), (later, "later")] {
            assert!(resolver.resolve("a:1").await.unwrap_err().to_string().contains(text));
        }
    }
}
