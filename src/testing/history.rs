//! The history simulator.
