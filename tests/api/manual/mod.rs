//! The manual: its links, the programs of the rooms, inbox and ring guides, the defaults in the table of timeouts,
//! and the metrics and log lines that it quotes.

#[cfg(feature = "cache")]
mod alerts;
mod inbox;
mod links;
mod ring;
mod rooms;
mod timeouts;
mod troubleshooting;
