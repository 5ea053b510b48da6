//! The signals that stop an example server.
#![allow(dead_code, reason = "each example uses a part")]

use std::io::Result;

/// Starts listening for SIGTERM, and returns a future that waits for it.
#[cfg(unix)]
pub(crate) fn sigterm() -> Result<impl Future<Output = ()>> {
    let mut signal = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    Ok(async move { signal.recv().await.unwrap_or_default() })
}

#[cfg(not(unix))]
pub(crate) fn sigterm() -> Result<impl Future<Output = ()>> {
    Ok(std::future::pending())
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn stop_signal() -> Result<()> {
    let sigterm = sigterm()?;
    tokio::select! {
        () = sigterm => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted,
    }
}
