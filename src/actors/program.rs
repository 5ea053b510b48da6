//! The application's actor function, with its types replaced by bytes.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::mailbox::Run;
use super::{Actor, Context, Start};
use crate::cache::TermError;
use crate::cache::api::keyvalue::encoding::{from_msgpack, to_msgpack};
use crate::owners::Inherited;
use crate::panics::{Panicked, catch};

pub(super) fn encode(value: &impl Serialize) -> Result<Bytes, String> {
    contained(|| to_msgpack(value)).map(Bytes::from)
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    contained(|| from_msgpack(bytes))
}

/// Runs the application's serde code. A panic there concerns one value, and must not end the actor.
fn contained<T>(convert: impl FnOnce() -> Result<T, TermError>) -> Result<T, String> {
    let result = catch(convert).map_err(|Panicked(text)| format!("serde panicked: {text}"))?;
    result.map_err(|error| error.to_string())
}

/// Why an actor has returned no state.
pub(super) struct Failure {
    /// For the log.
    pub(super) cause: String,
    /// The actor's error for its callers, or nothing.
    pub(super) encoded: Bytes,
    pub(super) has_timed_out: bool,
}

impl Failure {
    pub(super) fn new(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), encoded: Bytes::new(), has_timed_out: false }
    }

    pub(super) fn timed_out(cause: &str) -> Self {
        Self { has_timed_out: true, ..Self::new(cause) }
    }
}

type Running = Pin<Box<dyn Future<Output = Result<Bytes, Failure>> + Send>>;
type Function = dyn Fn(Arc<Run>, Inherited) -> Result<Running, String> + Send + Sync;

pub(super) struct Program {
    function: Box<Function>,
    decode_state: fn(&[u8]) -> Result<(), String>,
}

impl Program {
    pub(super) fn new<A, F>(actor: impl Fn(Context<A>, Start<A::State>) -> F + Send + Sync + 'static) -> Self
    where
        A: Actor,
        F: Future<Output = Result<A::State, A::Error>> + Send + 'static,
    {
        let function: Box<Function> = Box::new(move |run, inherited| {
            let start = match inherited {
                Inherited::First => Start::Fresh,
                Inherited::HandedOver(bytes) => Start::Moved(decode(&bytes)?),
                Inherited::Lost => Start::Lost,
                Inherited::Partial(bytes) => Start::Partial(decode(&bytes)?),
            };
            // Boxed, because the future below would otherwise have room for two copies.
            let running = Box::pin(actor(Context::new(run), start));
            Ok(Box::pin(async move { encode_result::<A>(running.await) }))
        });
        Self { function, decode_state: |bytes| decode::<A::State>(bytes).map(drop) }
    }

    /// Checks that this release of the application can decode a state, and returns the reason if it cannot.
    pub(super) fn check_state(&self, state: &Inherited) -> Result<(), String> {
        state.bytes().map_or(Ok(()), |bytes| (self.decode_state)(bytes))
    }

    /// Calls the application's function, which may panic.
    pub(super) fn start(&self, run: Arc<Run>, inherited: Inherited) -> Running {
        (self.function)(run, inherited).unwrap_or_else(|error| {
            let failure = Failure::new(format!("its state cannot be decoded: {error}"));
            Box::pin(std::future::ready(Err(failure)))
        })
    }
}

/// Encodes the state that an actor has returned, or turns its error into a `Failure`.
fn encode_result<A: Actor>(result: Result<A::State, A::Error>) -> Result<Bytes, Failure> {
    match result {
        Ok(state) => {
            encode(&state).map_err(|error| Failure::new(format!("its state cannot be encoded: {error}")))
        }
        Err(error) => {
            let encoded = encode(&error).unwrap_or_default();
            Err(Failure { encoded, ..Failure::new(format!("{error:?}")) })
        }
    }
}
