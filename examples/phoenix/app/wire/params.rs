//! The payloads of the pushes that are requests to the server.
//!
//! Supabase's clients differ in how they write the same request. Any option may be absent or `null`, a boolean may be a
//! string, and a presence key may be a number.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::{Failure, Payload};

/// The maximum length of an `access_token`, in bytes. A channel keeps its token.
const MAX_TOKEN_LEN: usize = 32 << 10;

/// The fields that a client tracks in presence.
pub(crate) type Fields = Map<String, Value>;

/// Supabase's request to store a broadcast for replay.
#[derive(Clone, Copy, Deserialize)]
#[serde(untagged, expecting = "persist must be a boolean or { ttl: seconds }")]
pub(crate) enum Persist {
    Flag(bool),
    For { ttl: Option<u64> },
}

impl Persist {
    pub(crate) fn is_requested(self) -> bool {
        !matches!(self, Self::Flag(false))
    }
}

/// The `replay` option of a join.
#[derive(Clone, Copy, Deserialize)]
pub(crate) struct Replay {
    /// Milliseconds since the Unix epoch.
    pub(crate) since: f64,
    pub(crate) limit: Option<usize>,
}

/// The payload of `phx_join`.
pub(crate) struct JoinParams {
    pub(crate) access_token: Option<String>,
    pub(crate) private: bool,
    pub(crate) echo: Option<bool>,
    pub(crate) ack: Option<bool>,
    pub(crate) replay: Option<Replay>,
    /// The client's presence key. An empty key counts as absent.
    pub(crate) presence_key: Option<String>,
    pub(crate) watches_presence: bool,
}

impl JoinParams {
    pub(crate) fn parse(payload: &Payload) -> Result<Self, Failure> {
        let Join { config } = payload.parse::<Option<_>>()?.unwrap_or_default();
        let config = config.unwrap_or_default();
        let broadcast = config.broadcast.unwrap_or_default();
        let presence = config.presence.unwrap_or_default();
        let private = config.private.is_some_and(bool::from);
        if config.postgres_changes.unwrap_or_default().iter().any(Option::is_some) {
            return Err("this server has no postgres_changes".into());
        }
        if broadcast.replay.is_some() && !private {
            return Err("only a private channel has a replay".into());
        }
        Ok(Self {
            access_token: parse_access_token(payload)?,
            private,
            echo: broadcast.echo.map(bool::from),
            ack: broadcast.ack.map(bool::from),
            replay: broadcast.replay,
            presence_key: presence_key(presence.key)?,
            watches_presence: presence.enabled.is_none_or(bool::from),
        })
    }
}

/// Returns the token in the payload of `phx_join` or `access_token`.
pub(crate) fn parse_access_token(payload: &Payload) -> Result<Option<String>, Failure> {
    #[derive(Default, Deserialize)]
    struct Token {
        access_token: Option<String>,
    }
    let Token { access_token } = payload.parse::<Option<_>>()?.unwrap_or_default();
    let len = access_token.as_ref().map_or(0, String::len);
    if len > MAX_TOKEN_LEN {
        return Err(format!("the access_token has {len} bytes; at most {MAX_TOKEN_LEN} are allowed").into());
    }
    Ok(access_token)
}

/// The payload of `presence`.
pub(crate) enum PresencePush {
    Track(Fields),
    Untrack,
}

impl PresencePush {
    pub(crate) fn parse(payload: &Payload) -> Result<Self, Failure> {
        #[derive(Deserialize)]
        struct Request {
            event: String,
            payload: Option<Fields>,
        }
        let Request { event, payload } = payload.parse()?;
        match event.to_ascii_lowercase().as_str() {
            "track" => Ok(Self::Track(payload.unwrap_or_default())),
            "untrack" => Ok(Self::Untrack),
            _ => Err(format!("the presence event is {event:?}; expected track or untrack").into()),
        }
    }
}

#[derive(Default, Deserialize)]
struct Join {
    config: Option<Config>,
}

#[derive(Default, Deserialize)]
struct Config {
    broadcast: Option<BroadcastConfig>,
    presence: Option<PresenceConfig>,
    private: Option<Flag>,
    postgres_changes: Option<Vec<Option<IgnoredAny>>>,
}

#[derive(Default, Deserialize)]
struct BroadcastConfig {
    #[serde(rename = "self")]
    echo: Option<Flag>,
    ack: Option<Flag>,
    replay: Option<Replay>,
}

#[derive(Default, Deserialize)]
struct PresenceConfig {
    #[serde(default)]
    key: Value,
    enabled: Option<Flag>,
}

/// A boolean, or its name as a string.
#[derive(Deserialize)]
#[serde(try_from = "Value")]
struct Flag(bool);

impl TryFrom<Value> for Flag {
    type Error = &'static str;

    fn try_from(value: Value) -> Result<Self, Self::Error> {
        match value {
            Value::Bool(flag) => Ok(Self(flag)),
            Value::String(text) if text.eq_ignore_ascii_case("true") => Ok(Self(true)),
            Value::String(text) if text.eq_ignore_ascii_case("false") => Ok(Self(false)),
            _ => Err("expected true or false"),
        }
    }
}

impl From<Flag> for bool {
    fn from(flag: Flag) -> Self {
        flag.0
    }
}

fn presence_key(key: Value) -> Result<Option<String>, Failure> {
    match key {
        Value::Null => Ok(None),
        Value::String(text) if text.is_empty() => Ok(None),
        Value::String(text) => Ok(Some(text)),
        Value::Number(number) => Ok(Some(number.to_string())),
        _ => Err("a presence key must be a string or a number".into()),
    }
}
