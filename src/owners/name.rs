//! The name of a service, and the names that it has on the wire.

use smol_str::SmolStr;

/// The kind of code that a service runs in its partitions: a [`Service`](super::Service), or actors.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Flavor {
    Partitions,
    Actors,
}

/// Identifies a service. Each flavor has names of its own, so that neither is handed the other's states.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ServiceName {
    pub(crate) flavor: Flavor,
    /// The name that the application has chosen.
    pub(crate) text: SmolStr,
}

impl ServiceName {
    pub(crate) fn new(flavor: Flavor, text: &str) -> Self {
        Self { flavor, text: text.into() }
    }

    /// Returns the name of the empty cache that tracks the serving nodes, which is also that of the handler of the
    /// service's control messages.
    pub(super) fn control(&self) -> String {
        format!("{}/{}", self.prefix(), self.text)
    }

    /// Returns the name of the handler of the service's calls. That handler has its own budget, so calls never delay a
    /// hand-over.
    pub(super) fn calls(&self) -> String {
        format!("{}.calls/{}", self.prefix(), self.text)
    }

    /// Returns the payload with which a node says that it runs no more calls.
    pub(super) fn farewell(&self) -> String {
        match self.flavor {
            Flavor::Partitions => self.text.to_string(),
            Flavor::Actors => self.control(),
        }
    }

    fn prefix(&self) -> &'static str {
        match self.flavor {
            Flavor::Partitions => "muster.owners",
            Flavor::Actors => "muster.actors",
        }
    }
}
