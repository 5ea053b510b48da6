//! The sans-IO cores in virtual time: simulations, model checks, mutations and fuzz corpora.

#[cfg(feature = "cache")]
mod cache;
mod corpora;
mod growth;
mod hazards;
#[cfg(feature = "consensus")]
mod linearizable;
mod model;
mod mutations;
mod routing;
mod runner;
