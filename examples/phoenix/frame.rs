//! The frames of Phoenix's serializer 2.0.0, and the binary frames that Supabase adds to it.
//!
//! A text frame is `[join_ref, ref, topic, event, payload]`. A binary frame is its kind, one length byte for each field,
//! the fields and the payload. Kinds 3 and 4 have a byte after the lengths that is 1 if the payload is JSON.
//!
//! | kind | sender | fields |
//! |---|---|---|
//! | 0 | Phoenix client | join_ref, ref, topic, event |
//! | 2 | server, to Phoenix clients | topic, event |
//! | 3 | Supabase client | join_ref, ref, topic, user event, metadata |
//! | 4 | server, to Supabase clients | topic, user event, metadata |

use axum::extract::ws::Message;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Failure;

/// The maximum size of a client's frame or HTTP body, in bytes.
pub(crate) const MAX_FRAME_LEN: usize = 256 << 10;
/// The prefix of the topics that follow Supabase's protocol.
pub(crate) const REALTIME: &str = "realtime:";

/// A payload. JSON is validated and then forwarded as it is, so that numbers keep their digits.
#[derive(Serialize, Deserialize)]
pub(crate) enum Payload {
    Json(String),
    Binary(Bytes),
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

    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        let Self::Json(json) = self else { return Err("expected a JSON payload".into()) };
        Ok(serde_json::from_str(json).map_err(|error| format!("invalid payload: {error}"))?)
    }
}

/// Supabase's request to store a broadcast for replay.
#[derive(Clone, Copy, Deserialize)]
#[serde(untagged, expecting = "persist must be a boolean or { ttl: seconds }")]
pub(crate) enum Persist {
    Flag(bool),
    For { ttl: Option<u64> },
}

/// The part of a kind 3 frame that other frames lack.
pub(crate) struct UserEvent {
    pub(crate) name: String,
    pub(crate) persist: Option<Persist>,
}

/// The fields by which a client matches a reply to its push.
#[derive(Clone)]
pub(crate) struct Address {
    pub(crate) join_ref: Option<String>,
    pub(crate) push_ref: Option<String>,
    pub(crate) topic: String,
}

impl Address {
    pub(crate) fn frame(&self, event: &str, payload: Value) -> Message {
        Message::text(json!([self.join_ref, self.push_ref, self.topic, event, payload]).to_string())
    }

    pub(crate) fn reply(&self, result: Result<(), Failure>) -> Message {
        let payload = match result {
            Ok(()) => json!({ "status": "ok", "response": {} }),
            Err(error) => json!({ "status": "error", "response": { "reason": error.to_string() } }),
        };
        self.frame("phx_reply", payload)
    }
}

/// A frame from a client.
pub(crate) struct Push {
    pub(crate) address: Address,
    pub(crate) event: String,
    pub(crate) user_event: Option<UserEvent>,
    pub(crate) payload: Payload,
}

impl Push {
    pub(crate) fn from_text(text: &str) -> Result<Self, Failure> {
        let (join_ref, push_ref, topic, event, payload): (_, _, _, _, &RawValue) =
            serde_json::from_str(text)?;
        let (address, payload) = (Address { join_ref, push_ref, topic }, Payload::Json(payload.get().into()));
        Ok(Self { address, event, user_event: None, payload })
    }

    pub(crate) fn from_binary(bytes: &[u8]) -> Result<Self, Failure> {
        let (lengths, is_json, mut rest) = match *bytes {
            [0, a, b, c, d, ref rest @ ..] => ([a, b, c, d, 0], false, rest),
            [3, a, b, c, d, e, encoding @ (0 | 1), ref rest @ ..] => ([a, b, c, d, e], encoding == 1, rest),
            _ => return Err("expected the header of a binary frame of kind 0 or 3".into()),
        };
        let [join_ref, push_ref, topic, event, metadata] = lengths.map(|len| -> Result<String, Failure> {
            let field = rest.split_off(..usize::from(len)).ok_or("a field is longer than the frame")?;
            Ok(std::str::from_utf8(field)?.into())
        });
        let optional = |text: String| Some(text).filter(|text| !text.is_empty());
        let address = Address { join_ref: optional(join_ref?), push_ref: optional(push_ref?), topic: topic? };
        let (event, metadata) = (event?, optional(metadata?));
        let payload = Payload::new(rest, is_json)?;
        if bytes.starts_with(&[0]) {
            return Ok(Self { address, event, user_event: None, payload });
        }
        #[derive(Deserialize)]
        struct Metadata {
            persist: Option<Persist>,
        }
        let Metadata { persist } = serde_json::from_str(metadata.as_deref().unwrap_or("{}"))?;
        Ok(Self {
            address,
            event: "broadcast".into(),
            user_event: Some(UserEvent { name: event, persist }),
            payload,
        })
    }
}

/// A message for the members of a topic.
#[derive(Serialize, Deserialize)]
pub(crate) struct Broadcast {
    pub(crate) topic: String,
    pub(crate) event: String,
    pub(crate) payload: Payload,
}

impl Broadcast {
    /// Returns the frame for the members. Only Supabase's frames carry `meta`.
    pub(crate) fn encode(&self, meta: Option<Value>) -> Result<Bytes, Failure> {
        let (topic, event, meta) = (&self.topic, &self.event, meta.map(|meta| meta.to_string()));
        let lengths = [name_len("topic", topic)?, name_len("event", event)?];
        let (quoted_topic, quoted_event) = (json!(topic), json!(event));
        Ok(match (&self.payload, topic.starts_with(REALTIME)) {
            (Payload::Json(json), false) => {
                format!("[null,null,{quoted_topic},{quoted_event},{json}]").into()
            }
            (Payload::Json(json), true) => {
                let meta = meta.map(|meta| format!(r#","meta":{meta}"#)).unwrap_or_default();
                let fields = format!(r#""type":"broadcast","event":{quoted_event},"payload":{json}{meta}"#);
                format!(r#"[null,null,{quoted_topic},"broadcast",{{{fields}}}]"#).into()
            }
            (Payload::Binary(bytes), false) => {
                [&[2], &lengths[..], topic.as_bytes(), event.as_bytes(), bytes].concat().into()
            }
            (Payload::Binary(bytes), true) => {
                let meta = meta.unwrap_or_default();
                let header = [&[4], &lengths[..], &[name_len("metadata", &meta)?, 0]].concat();
                [&header[..], topic.as_bytes(), event.as_bytes(), meta.as_bytes(), bytes].concat().into()
            }
        })
    }
}

/// Returns the length of a field, which must fit a binary frame.
pub(crate) fn name_len(field: &str, text: &str) -> Result<u8, Failure> {
    Ok(text
        .len()
        .try_into()
        .map_err(|_| format!("the {field} has {} bytes; at most 255 are allowed", text.len()))?)
}

/// Wraps the result of [`Broadcast::encode`], without copying it.
pub(crate) fn message(frame: Bytes) -> Result<Message, Failure> {
    Ok(if frame.starts_with(b"[") { Message::Text(frame.try_into()?) } else { Message::Binary(frame) })
}
