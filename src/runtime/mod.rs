//! Helpers for locks, yields, clocks, timers and panics. They import nothing else from this crate.

pub(crate) mod bounded_yield;
pub(crate) mod boxed_task;
pub(crate) mod coop;
pub(crate) mod panics;
pub(crate) mod suspensions;
pub(crate) mod sync;
pub(crate) mod timing;
