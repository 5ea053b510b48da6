//! Seeded faults against presence.
