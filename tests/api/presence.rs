//! The public API of presence.
