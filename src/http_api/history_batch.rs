//! The lists of messages for a history. Each is checked as a whole before its first message is published.

use bytes::Bytes;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::data::Data;
use super::failure::{Failure, Kind};
use super::headers::Headers;
use super::messages::{self, Limits};
use crate::history::{Drafts, HistoryConfig, HistoryError, MAX_KEY_LEN, NewMessage};
use crate::{Group, MAX_HEADERS_LEN};

/// The most messages in a batch. The answer has an entry for each.
const MAX_MESSAGES: usize = 10_000;

#[derive(Debug, PartialEq)]
pub(super) struct Message {
    pub(super) group: Group,
    pub(super) key: Option<Vec<u8>>,
    pub(super) payload: Bytes,
    pub(super) headers: PackedHeaders,
}

/// Headers in postcard. They stay packed until they are published, because a short one takes many times its length
/// once it is decoded.
#[derive(Debug, PartialEq)]
pub(super) struct PackedHeaders {
    count: usize,
    packed: Vec<u8>,
}

impl PackedHeaders {
    fn new(headers: &Headers<'_>) -> Self {
        // Writing bytes to a vector cannot fail.
        let packed = if headers.0.is_empty() {
            Vec::new()
        } else {
            postcard::to_stdvec(&headers.0).unwrap_or_default()
        };
        Self { count: headers.0.len(), packed }
    }

    /// Returns the memory that the headers take while they are published.
    pub(super) fn unpacked_bytes(&self) -> usize {
        self.count * size_of::<(String, Bytes)>() + self.packed.len()
    }

    pub(super) fn unpack(&self) -> Vec<(String, Bytes)> {
        postcard::from_bytes(&self.packed).unwrap_or_default()
    }
}

/// A message in JSON. Serde also accepts the fields as an array, so new ones go last.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the fields `group` and `payload`")]
struct Item<'a> {
    #[serde(borrow)]
    group: Data<'a>,
    #[serde(borrow, default, deserialize_with = "messages::payload_field")]
    payload: Option<Data<'a>>,
    #[serde(borrow, default, deserialize_with = "messages::json_field")]
    json: Option<&'a RawValue>,
    #[serde(borrow, default)]
    key: Option<Data<'a>>,
    #[serde(borrow, default)]
    headers: Headers<'a>,
}

/// Fails if the history would refuse any of the messages.
pub(super) fn parse(body: &[u8], limits: Limits) -> Result<Vec<Message>, Failure> {
    let mut batch = Vec::new();
    messages::for_each(body, |item: Item<'_>| {
        if batch.len() == MAX_MESSAGES {
            let cause = format!("a batch for a history may have at most {MAX_MESSAGES} messages");
            return Err(Failure::new(Kind::TooLarge, cause));
        }
        let given = item.headers.size();
        if given > MAX_HEADERS_LEN {
            return Err(HistoryError::HeadersTooLarge { given, max: MAX_HEADERS_LEN }.into());
        }
        let message = Message {
            group: Group::from(&item.group.0),
            key: item.key.map(|key| key.0.into_owned()),
            payload: messages::payload_of(item.payload, item.json)?.0.into_owned().into(),
            headers: PackedHeaders::new(&item.headers),
        };
        message.check(limits)?;
        batch.push(message);
        Ok(())
    })?;
    Ok(batch)
}

/// A message of an append at an offset, in JSON.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with the field `payload`")]
struct StreamItem<'a> {
    #[serde(borrow, default, deserialize_with = "messages::payload_field")]
    payload: Option<Data<'a>>,
    #[serde(borrow, default, deserialize_with = "messages::json_field")]
    json: Option<&'a RawValue>,
    #[serde(borrow, default)]
    headers: Headers<'a>,
}

/// Returns the messages of an append at an offset. Fails at the first that does not fit in it.
pub(super) fn parse_drafts(body: &[u8], config: &HistoryConfig) -> Result<Drafts, Failure> {
    let mut drafts = Drafts::default();
    messages::for_each(body, |item: StreamItem<'_>| {
        let payload = messages::payload_of(item.payload, item.json)?.0.into_owned();
        let headers = item.headers.0.into_iter().map(|(name, value)| (name, value.0.into_owned()));
        Ok(drafts.push(None, NewMessage::new(payload).headers(headers), config)?)
    })?;
    if drafts.is_empty() {
        return Err(Failure::new(Kind::Malformed, "the body has no message"));
    }
    Ok(drafts)
}

impl Message {
    fn check(&self, limits: Limits) -> Result<(), HistoryError> {
        self.group.check(limits.max_group_len)?;
        let given = self.payload.len();
        let max = limits.max_payload_len;
        if given > max {
            return Err(HistoryError::PayloadTooLarge { given, max });
        }
        if let Some(key) = &self.key
            && !(1..=MAX_KEY_LEN).contains(&key.len())
        {
            return Err(HistoryError::KeyLength { given: key.len(), max: MAX_KEY_LEN });
        }
        Ok(())
    }
}
