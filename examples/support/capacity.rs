//! Shares out the process's file descriptors. If clients took them all, no other node could link to this one.

use super::environment::setting;

/// Stands for a limit that is unknown or infinite.
const UNLIMITED: usize = 1 << 24;

pub(crate) struct Capacity {
    /// The most connections to the HTTP port. The remaining descriptors are for the mesh and for files.
    pub(crate) connections: usize,
    /// The most websockets and running API requests together. The remaining connections are for probes.
    pub(crate) protected: usize,
    /// The most websockets.
    pub(crate) clients: usize,
}

impl Capacity {
    /// Reads `MAX_OPEN_FILES`, which on Linux defaults to the process's limit.
    pub(crate) fn read() -> Result<Self, String> {
        let limit = process_limit().unwrap_or(UNLIMITED).min(UNLIMITED);
        let files = limit.min(setting("MAX_OPEN_FILES", &limit.to_string())?);
        let reserve = (files / 16).clamp(32, 1024);
        if files <= 2 * reserve {
            return Err(format!(
                "MAX_OPEN_FILES or `ulimit -n` is {files}: expected more than {}",
                2 * reserve
            ));
        }
        let connections = files - reserve;
        Ok(Self { connections, protected: connections - reserve / 2, clients: connections - reserve })
    }
}

fn process_limit() -> Option<usize> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"))?;
    values.split_whitespace().next()?.parse().ok()
}
