//! The presence simulator.
