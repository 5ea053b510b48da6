//! The manual: its links, the programs of the rooms, inbox and ring guides, and the defaults in the table of timeouts.

mod inbox;
mod links;
mod ring;
mod rooms;
mod timeouts;
