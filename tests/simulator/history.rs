//! Seeded faults against history.
