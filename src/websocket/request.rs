//! A client's request in the default format.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, de};
use serde_json::value::RawValue;

use super::Refusal;
use super::binary::SentBytes;
use super::failure::INVALID;
#[cfg(feature = "history")]
use crate::history::{Position, Start};

/// A client's request in the [default format](crate::guide::format#from-the-client), for
/// [`Client::recv_json`](super::Client::recv_json). `T` is the type of the application's own messages.
///
/// It is only what the client asks for. The handler checks that the client may do it, does it, and calls
/// [`reply`](super::ClientHandle::reply).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Request<T> {
    /// The room that the client has named.
    pub room: String,
    /// The key that the reply repeats. It is empty if the client wants no confirmation.
    pub key: String,
    /// The position from which a joining client wants to resume.
    #[cfg(feature = "history")]
    pub position: Option<Position>,
    #[cfg(feature = "history")]
    first_start: Option<FirstStart>,
    /// The operation.
    pub action: Action<T>,
    /// As JSON text, because a tree of values can take many times the message's size.
    params: Option<Box<str>>,
}

/// Where a client without a position wants to start.
#[cfg(feature = "history")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum FirstStart {
    Beginning,
}

impl<T> Request<T> {
    /// Returns where a joining client wants the room's history to start: after its `position`, or else at the beginning
    /// if it has asked for that. `None` leaves the choice to the handler.
    ///
    /// Use `position` instead where a newcomer must not read all that the room retains.
    #[cfg(feature = "history")]
    pub fn start(&self) -> Option<Start> {
        self.position.map(Start::After).or(self.first_start.map(|FirstStart::Beginning| Start::Beginning))
    }

    /// Decodes the `params` of a join, which can be any JSON value. Without any, it decodes `null`, so use an `Option`
    /// if they may be missing.
    ///
    /// # Errors
    /// Returns a [`Refusal`] with the code `invalid` if they are no `P`.
    pub fn params<P: DeserializeOwned>(&self) -> Result<P, Refusal> {
        let params = self.params.as_deref().unwrap_or("null");
        serde_json::from_str(params).map_err(|_| Refusal::new("invalid parameters").with_code(INVALID))
    }

    pub(super) fn is_idempotent(&self) -> bool {
        matches!(self.action, Action::Join | Action::Leave)
    }
}

/// The operation of a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action<T> {
    /// The client wants to receive the room.
    Join,
    /// The client wants to stop receiving it.
    Leave,
    /// The application's own message: a JSON value, or [bytes](super::Binary).
    Send(T),
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Join,
    Leave,
    Send,
}

/// The fields of all requests. With a tagged enum, serde would buffer `data`, which fails for some types.
#[derive(Deserialize)]
#[serde(expecting = "an object with the fields `type` and `room`")]
struct Fields<T> {
    #[serde(rename = "type")]
    kind: Kind,
    room: String,
    key: Option<String>,
    #[cfg(feature = "history")]
    position: Option<Position>,
    #[cfg(feature = "history")]
    start: Option<FirstStart>,
    #[serde(default = "Option::default", deserialize_with = "present", bound = "T: Deserialize<'de>")]
    data: Option<T>,
    base64: Option<String>,
    params: Option<Box<RawValue>>,
}

/// Keeps a `null` for `T` to decode, which `Option` would take for a missing field.
fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

fn message<'de, T: Deserialize<'de>, E: de::Error>(data: Option<T>, base64: Option<String>) -> Result<T, E> {
    match (data, base64) {
        (Some(data), None) => Ok(data),
        (None, Some(base64)) => {
            T::deserialize(SentBytes(STANDARD.decode(base64).map_err(E::custom)?)).map_err(E::custom)
        }
        (Some(_), Some(_)) => Err(E::custom("a message has both `data` and `base64`")),
        (None, None) => Err(E::missing_field("data")),
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Request<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = Fields::<T>::deserialize(deserializer)?;
        let action = match fields.kind {
            Kind::Join => Action::Join,
            Kind::Leave => Action::Leave,
            Kind::Send => Action::Send(message(fields.data, fields.base64)?),
        };
        Ok(Self {
            room: fields.room,
            key: fields.key.unwrap_or_default(),
            #[cfg(feature = "history")]
            position: fields.position,
            #[cfg(feature = "history")]
            first_start: fields.start,
            action,
            params: fields.params.map(Into::into),
        })
    }
}

/// A client's request to extend its login; see [`set_expiry`](super::ClientHandle::set_expiry).
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Refresh {
    /// The key that the reply repeats. It is empty if the client wants no confirmation.
    pub key: String,
    /// The new token, which nothing has checked yet.
    pub token: String,
}

impl Refresh {
    pub(super) fn decode(message: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields {
            #[serde(rename = "type")]
            kind: String,
            key: Option<String>,
            token: String,
        }
        let Fields { kind, key, token } = serde_json::from_slice(message).ok()?;
        (kind == "refresh").then(|| Self { key: key.unwrap_or_default(), token })
    }
}

/// Leaves the token out.
impl fmt::Debug for Refresh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Refresh").field("key", &self.key).finish_non_exhaustive()
    }
}

/// True if the message asks only for a confirmation.
pub(super) fn is_ping(message: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Typed {
        #[serde(rename = "type")]
        kind: String,
    }
    serde_json::from_slice::<Typed>(message).is_ok_and(|typed| typed.kind == "ping")
}

/// Returns the key of a message that could not be decoded as a whole, so that the error can name it.
pub(super) fn key_of(message: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Keyed {
        key: String,
    }
    serde_json::from_slice::<Keyed>(message).ok().map(|keyed| keyed.key)
}

#[cfg(all(test, feature = "history"))]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Muster;
    use crate::transport::memory::Network;

    // Catches: a client that starts again at each reconnect, or whose unknown start is ignored.
    #[tokio::test]
    async fn a_position_overrides_the_first_start() {
        let muster = Muster::builder("s").transport(Network::new().node("a")).start().await.unwrap();
        let position = muster.history("h").await.unwrap().publish("r", "").await.unwrap();
        let start_of = |start: Option<&str>, position: Option<Position>| {
            let join = json!({ "type": "join", "room": "r", "start": start, "position": position });
            serde_json::from_str::<Request<()>>(&join.to_string()).map(|request| request.start()).ok()
        };
        assert_eq!(start_of(None, None), Some(None));
        assert_eq!(start_of(Some("beginning"), None), Some(Some(Start::Beginning)));
        assert_eq!(start_of(Some("beginning"), Some(position)), Some(Some(Start::After(position))));
        assert_eq!(start_of(Some("end"), None), None);
    }
}
