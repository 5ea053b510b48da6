//! Code that the unit tests share, and the tests that span several layers.

pub(crate) mod golden;
#[cfg(feature = "cache")]
mod ranks;
pub(crate) mod size;
#[cfg(feature = "cache")]
mod suspensions;
