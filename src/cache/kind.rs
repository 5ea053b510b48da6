//! What a cache stores. It follows from the cache's name, which is all that every release tells its peers.

/// The start of the name of every cache that holds logs.
const LOGS_PREFIX: &str = "muster.history/";

/// Returns `true` for the key of the head that a read writes for a log that has none. Each store counts those records.
pub(crate) fn is_empty_head(key: &[u8]) -> bool {
    /// The encoding of a head's slot without an epoch, which follows the log's name.
    const SLOT: &[u8] = &[3, 0];
    key.ends_with(SLOT) && matches!(postcard::take_from_bytes::<(bool, &[u8])>(key), Ok(((true, _), SLOT)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CacheKind {
    /// Independent records, which are evicted and merged key by key.
    Records,
    /// Append-only [logs](super::legacy_log). They are trimmed from their oldest records. The sides of a split
    /// append under different keys, so the deletes of one side never concern the other's.
    Logs,
}

impl CacheKind {
    pub(crate) fn of(cache_name: &str) -> Self {
        if cache_name.starts_with(LOGS_PREFIX) { Self::Logs } else { Self::Records }
    }

    /// Returns the name of the cache of this kind to which the application has given `name`.
    #[cfg(any(test, feature = "history"))]
    pub(crate) fn cache_name(self, name: &str) -> String {
        match self {
            Self::Records => name.to_owned(),
            Self::Logs => format!("{LOGS_PREFIX}{name}"),
        }
    }

    /// Returns what the application calls a cache of this kind, and the name that it has given this one.
    pub(crate) fn describe(self, cache_name: &str) -> (&'static str, &str) {
        match self {
            Self::Records => ("cache", cache_name),
            Self::Logs => ("history", cache_name.strip_prefix(LOGS_PREFIX).unwrap_or(cache_name)),
        }
    }
}
