//! The manual: its links, the servers of the rooms and inbox guides, the defaults in the table of timeouts, and the
//! metrics and log lines that it quotes.

#[cfg(feature = "cache")]
mod alerts;
mod inbox;
mod links;
mod rooms;
mod timeouts;
mod troubleshooting;
