//! Name resolution for discovery, through the system resolver or one supplied by the user.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use crate::runtime::panics::{Panicked, catch_future};

/// A lookup in progress.
type Lookup = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send>>;

/// Resolves `host:port` to socket addresses.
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

    /// Resolves `name`. A panic in the resolver becomes an error: discovery does not look a name up again
    /// until the previous lookup has reported a result.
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
    //! Panics in a user's resolver.

    use super::*;

    // catches: a panicking lookup ending the task that must report its result
    #[tokio::test]
    async fn a_resolver_panic_is_a_failed_lookup() {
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
