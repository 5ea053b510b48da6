//! Presence: each channel's own entry, and the `presence_state` and `presence_diff` frames that report all entries.
//!
//! Every client of a topic gets every entry, so the bytes grow with the square of the clients. To keep the work down to
//! copying those bytes, a node has one *room* for each topic. It watches the group, collects the changes in batches, and
//! encodes each batch and each state once for all its clients.

mod entry;
mod queue;
mod room;
mod roster;

pub(super) use entry::Entry;
pub(super) use room::Rooms;
