//! The sans-IO cores in virtual time: simulations, model checks, mutations and fuzz corpora.
//!
//! Without environment variables, every test uses fixed seeds and a fixed amount of work. A debug build runs
//! the short form of each test and a release build the long form.

#[cfg(feature = "cache")]
mod cache;
mod corpora;
#[cfg(feature = "cache")]
mod expiry;
mod growth;
mod hazards;
#[cfg(feature = "history")]
mod history;
#[cfg(feature = "consensus")]
mod linearizable;
#[cfg(feature = "cache")]
mod majorities;
mod model;
mod mutations;
#[cfg(feature = "cache")]
mod owners;
#[cfg(feature = "cache")]
mod platform;
#[cfg(feature = "presence")]
mod presence;
mod routing;
mod runner;
#[cfg(feature = "cache")]
mod splits;
#[cfg(feature = "cache")]
mod upkeep;
