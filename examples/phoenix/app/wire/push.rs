//! The frames that clients send.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::address::Ref;
use super::{Address, Failure, Persist, Serializer, take_field};

/// A payload. JSON is validated and then forwarded as it is, so that numbers keep their digits.
///
/// The history stores this type, so a new variant must come last.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Payload {
    Json(String),
    Binary(Bytes),
    /// The JSON object of a Supabase broadcast in a text frame. It has the user's `event`, and the user's data either in
    /// `payload` or, from Flutter, in fields of its own.
    Envelope(String),
}

impl Payload {
    pub(crate) fn new(bytes: &[u8], is_json: bool) -> Result<Self, Failure> {
        if !is_json {
            return Ok(Self::Binary(Bytes::copy_from_slice(bytes)));
        }
        let json: &RawValue =
            serde_json::from_slice(bytes).map_err(|error| format!("invalid JSON: {error}"))?;
        Ok(Self::Json(json.get().into()))
    }

    /// Returns the given JSON, or an empty object in its absence.
    pub(crate) fn or_empty(json: Option<&RawValue>) -> Self {
        Self::Json(json.map_or("{}", RawValue::get).into())
    }

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        match self {
            Self::Json(json) | Self::Envelope(json) => {
                serde_json::from_str(json).map_err(|error| format!("invalid payload: {error}").into())
            }
            Self::Binary(_) => Err("expected a JSON payload".into()),
        }
    }
}

/// The part of a kind 3 frame that other frames lack.
pub(crate) struct UserEvent {
    pub(crate) name: String,
    pub(crate) persist: Option<Persist>,
}

/// A frame from a client.
pub(crate) struct Push {
    pub(crate) address: Address,
    pub(crate) event: String,
    pub(crate) user_event: Option<UserEvent>,
    pub(crate) payload: Payload,
}

/// A text frame of serializer 1.0.0.
#[derive(Deserialize)]
#[serde(expecting = "an object with topic, event, payload and ref, as in serializer 1.0.0")]
struct Object<'a> {
    join_ref: Option<Ref>,
    #[serde(rename = "ref")]
    push_ref: Option<Ref>,
    topic: String,
    event: String,
    #[serde(borrow)]
    payload: Option<&'a RawValue>,
}

/// The metadata of a kind 3 frame.
#[derive(Default, Deserialize)]
struct Metadata {
    persist: Option<Persist>,
}

impl Push {
    pub(crate) fn from_text(text: &str, serializer: Serializer) -> Result<Self, Failure> {
        match serializer {
            Serializer::V1 => Self::from_object(text),
            Serializer::V2 => Self::from_array(text),
        }
    }

    fn from_object(text: &str) -> Result<Self, Failure> {
        // Serde would accept the array, and the client could not read the replies.
        if text.trim_start().starts_with('[') {
            return Err(
                "expected an object, as in serializer 1.0.0; for arrays, connect with vsn=2.0.0".into()
            );
        }
        let Object { join_ref, push_ref, topic, event, payload } = serde_json::from_str(text)?;
        let address = Address { serializer: Serializer::V1, join_ref, push_ref, topic };
        Ok(Self { address, event, user_event: None, payload: Payload::or_empty(payload) })
    }

    fn from_array(text: &str) -> Result<Self, Failure> {
        let (join_ref, push_ref, topic, event, payload): (_, _, _, _, &RawValue) =
            serde_json::from_str(text)?;
        let address = Address { serializer: Serializer::V2, join_ref, push_ref, topic };
        Ok(Self { address, event, user_event: None, payload: Payload::Json(payload.get().into()) })
    }

    pub(crate) fn from_binary(bytes: &[u8], serializer: Serializer) -> Result<Self, Failure> {
        if serializer == Serializer::V1 {
            return Err("serializer 1.0.0 has no binary frames; connect with vsn=2.0.0".into());
        }
        match *bytes {
            [0, join_ref_len, ref_len, topic_len, event_len, ref rest @ ..] => {
                let mut rest = rest;
                let address = take_address(&mut rest, join_ref_len, ref_len, topic_len)?;
                let event = take_field(&mut rest, event_len)?.into();
                Ok(Self { address, event, user_event: None, payload: Payload::new(rest, false)? })
            }
            [
                3,
                join_ref_len,
                ref_len,
                topic_len,
                event_len,
                metadata_len,
                encoding @ (0 | 1),
                ref rest @ ..,
            ] => {
                let mut rest = rest;
                let address = take_address(&mut rest, join_ref_len, ref_len, topic_len)?;
                let name = take_field(&mut rest, event_len)?.into();
                let Metadata { persist } = match take_field(&mut rest, metadata_len)? {
                    "" => Metadata::default(),
                    json => serde_json::from_str(json)?,
                };
                let payload = Payload::new(rest, encoding == 1)?;
                let user_event = Some(UserEvent { name, persist });
                Ok(Self { address, event: "broadcast".into(), user_event, payload })
            }
            _ => Err("expected the header of a binary frame of kind 0 or 3".into()),
        }
    }
}

fn take_address(rest: &mut &[u8], join_ref_len: u8, ref_len: u8, topic_len: u8) -> Result<Address, Failure> {
    let join_ref = take_ref(rest, join_ref_len)?;
    let push_ref = take_ref(rest, ref_len)?;
    let topic = take_field(rest, topic_len)?.into();
    Ok(Address { serializer: Serializer::V2, join_ref, push_ref, topic })
}

fn take_ref(rest: &mut &[u8], len: u8) -> Result<Option<Ref>, Failure> {
    let text = take_field(rest, len)?;
    if text.is_empty() { Ok(None) } else { Ok(Some(Ref::Text(text.into()))) }
}
