//! The public API of history.
