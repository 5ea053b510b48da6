//! Code that the unit tests share.

pub(crate) mod golden;
pub(crate) mod size;
