//! The application's actor function, with its types replaced by bytes.

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::run::Run;
use super::threads::Threads;
use super::{Actor, Context, Start, state};
use crate::cache::TermError;
use crate::cache::api::keyvalue::encoding::{from_msgpack, to_msgpack};
use crate::cache::api::keyvalue::read_back::ReadBack;
use crate::owners::Inherited;
use crate::owners::wire::Kind;
use crate::runtime::panics::{Panicked, catch};

/// Encodes a message, a reply or an error. Fails if it would arrive as another value.
pub(super) fn encode<T: Serialize + DeserializeOwned>(value: &T) -> Result<Bytes, String> {
    let bytes = contained(|| to_msgpack(value))?;
    ReadBack::of(value, &bytes).check()?;
    Ok(bytes.into())
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    contained(|| from_msgpack(bytes))
}

/// The payload that stands in for a reply which cannot be encoded. It is no `Result`, so a caller that does not know it
/// fails the call too.
#[derive(Serialize, Deserialize)]
pub(super) enum NoResult {
    Unencodable(String),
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

/// A value of the actor's `State` type.
pub(super) type Value = Box<dyn Any + Send>;

/// An encoded state, and the result of reading it back.
type Encoded = (Vec<u8>, ReadBack);

type Running = Pin<Box<dyn Future<Output = Result<Value, Failure>> + Send>>;
type Function = dyn Fn(Arc<Run>, Kind, Option<Value>) -> Running + Send + Sync;

pub(super) struct Program {
    function: Box<Function>,
    encode_state: fn(Value) -> Result<Encoded, String>,
    decode_state: fn(&[u8]) -> Result<Value, String>,
    threads: Threads,
}

impl Program {
    pub(super) fn new<A, F>(
        runtime: &Handle,
        actor: impl Fn(Context<A>, Start<A::State>) -> F + Send + Sync + 'static,
    ) -> Self
    where
        A: Actor,
        F: Future<Output = Result<A::State, A::Error>> + Send + 'static,
    {
        let function: Box<Function> = Box::new(move |run, kind, value| {
            let state = value.and_then(|value| value.downcast::<A::State>().ok());
            let start = match (kind, state) {
                (Kind::First, _) => Start::Fresh,
                (Kind::HandedOver, Some(state)) => Start::Moved(*state),
                (Kind::Partial, Some(state)) => Start::Partial(*state),
                (Kind::Lost, _) | (_, None) => Start::Lost,
            };
            // Boxed, because the future below would otherwise have room for two copies.
            let running = Box::pin(actor(Context::new(run), start));
            Box::pin(async move { erase_result::<A>(running.await) })
        });
        Self {
            function,
            encode_state: |value| {
                let state = value.downcast::<A::State>().map_err(|_| "it has another type")?;
                contained(move || state::encode(&*state))
            },
            decode_state: |bytes| Ok(Box::new(contained(|| state::decode::<A::State>(bytes))?)),
            threads: Threads::new(runtime),
        }
    }

    pub(super) async fn encode_state(&self, value: Value) -> Result<Encoded, String> {
        let encode = self.encode_state;
        self.threads.run(move || encode(value)).await.ok_or("serde panicked")?
    }

    /// Decodes a state, if there is one. Returns the reason if this release of the application cannot.
    pub(super) async fn decode_state(&self, state: &Inherited) -> Result<Option<Value>, String> {
        let Some(bytes) = state.bytes().cloned() else { return Ok(None) };
        let decode = self.decode_state;
        let decoded = self.threads.run(move || decode(&bytes)).await.ok_or("serde panicked")?;
        decoded.map(Some)
    }

    /// Calls the application's function, which may panic.
    pub(super) fn start(&self, run: Arc<Run>, kind: Kind, value: Option<Value>) -> Running {
        (self.function)(run, kind, value)
    }
}

/// Boxes the state that an actor has returned, or turns its error into a `Failure`.
fn erase_result<A: Actor>(result: Result<A::State, A::Error>) -> Result<Value, Failure> {
    match result {
        Ok(state) => Ok(Box::new(state)),
        Err(error) => {
            let encoded = encode(&error).unwrap_or_default();
            Err(Failure { encoded, ..Failure::new(format!("{error:?}")) })
        }
    }
}
