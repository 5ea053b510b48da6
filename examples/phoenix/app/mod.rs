//! The server, apart from its start-up.
//!
//! | module | job |
//! |---|---|
//! | [`authorization`] | decides what a client may do |
//! | [`http`], `post` | the routes, and the broadcasts that arrive over HTTP |
//! | `socket`, `topic` | one websocket, and the queue and delivery state of each of its topics |
//! | `membership`, `channel` | the meaning of a client's pushes |
//! | [`node`] | the state that all connections share, and broadcasts |
//! | `presence` | presence entries, and the frames that report them |
//! | `wire` | the formats |

pub(crate) mod authorization;
mod channel;
pub(crate) mod http;
mod membership;
pub(crate) mod node;
mod post;
mod presence;
mod socket;
mod topic;
mod wire;

use futures_util::stream::BoxStream;
use wire::{Failure, Outgoing};

/// Frames for one channel. After an error, the client must rejoin.
type Feed = BoxStream<'static, Result<Outgoing, Failure>>;
