//! The manual: its links, the servers of the rooms and inbox guides, and the defaults in the table of timeouts.

mod inbox;
mod links;
mod rooms;
mod timeouts;
