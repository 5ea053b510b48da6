//! The manual: its links, the server of the rooms guide, and the defaults in the table of timeouts.

mod links;
mod rooms;
mod timeouts;
