//! The routes of the histories that the server has added.

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderValue;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use serde_json::{Value, json};

use super::accepted;
use super::bodies::Share;
use super::data::{Data, Encoded};
use super::failure::{Failure, Kind};
use super::history_batch::{self, Message};
use super::messages::Limits;
use super::pages::{self, Pages};
use super::query::Query;
use crate::cache::{Applied, CacheError};
use crate::history::{
    Direction, History, HistoryError, HistoryMessage, HistoryPage, MAX_PAYLOAD_LEN, NewMessage, Position,
    Published, Start,
};
use crate::types::binary;
use crate::{Group, Muster};

const CONCURRENT_PUBLISHES: usize = 256;
/// The memory that a running publish takes, apart from its payload.
const PUBLISH_BYTES: usize = 4 << 10;
/// The memory that a batch's message and its entry in the answer take, apart from its bytes.
const MESSAGE_BYTES: usize = 1 << 10;
/// A page's reservation grows from 64 KiB to 1 MiB, to 16 MiB, and then to the whole budget.
const RESERVATION_GROWTH: usize = 16;

pub(super) struct Histories {
    muster: Muster,
    added: Vec<History>,
}

impl Histories {
    pub(super) fn new(muster: Muster) -> Self {
        Self { muster, added: Vec::new() }
    }

    pub(super) fn add(&mut self, history: History) {
        self.added.push(history);
    }

    fn find(&self, query: &Query) -> Result<&History, Failure> {
        let name = query.one("name")?;
        self.added.iter().find(|history| history.config().name.as_bytes() == name).ok_or_else(|| {
            let cause = format!("the server has added no history \"{}\" to this API", name.escape_ascii());
            Failure::new(Kind::NotFound, cause)
        })
    }

    pub(super) async fn publish(
        &self,
        query: &Query,
        key: Option<&HeaderValue>,
        payload: Bytes,
    ) -> Result<Value, Failure> {
        let group = query.one("group")?.into();
        let key = key.map(|key| key.as_bytes().to_vec());
        let message = NewMessage::new(payload).headers(query.headers()?);
        Ok(publish(self.find(query)?, group, key, message).await?)
    }

    pub(super) async fn batch(&self, query: &Query, body: Bytes, mut share: Share) -> Result<Value, Failure> {
        let history = self.find(query)?.clone();
        let max_group_len = self.muster.max_group_len();
        let max_payload_len = history.config().max_bytes.min(MAX_PAYLOAD_LEN);
        let batch = history_batch::parse(&body, Limits { max_group_len, max_payload_len })?;
        drop(body);
        let header_bytes: usize = batch.iter().map(|message| message.headers.unpacked_bytes()).sum();
        share.grow(
            batch.len() * MESSAGE_BYTES
                + batch.len().min(CONCURRENT_PUBLISHES) * PUBLISH_BYTES
                + header_bytes,
        )?;
        accepted::finish(&self.muster, share, publish_all(history, batch)).await
    }

    pub(super) async fn publish_at(
        &self,
        query: &Query,
        body: Bytes,
        mut share: Share,
    ) -> Result<Value, Failure> {
        let history = self.find(query)?;
        let group = query.one("group")?.into();
        let offset = query.offset()?;
        let drafts = history_batch::parse_drafts(&body, history.config())?;
        drop(body);
        share.grow(drafts.len() * MESSAGE_BYTES)?;
        let position = history.store_at(group, offset, drafts).await?;
        Ok(json!({ "position": position, "offset": position.offset() }))
    }

    pub(super) async fn clear(&self, query: &Query) -> Result<Value, Failure> {
        self.find(query)?.clear(query.one("group")?).await?;
        Ok(json!({}))
    }

    /// Reads a page within the budget. Its size is not known beforehand, so the read starts again with a larger
    /// reservation whenever it exceeds one.
    pub(super) async fn read(&self, query: &Query, pages: &Pages) -> Result<Bytes, Failure> {
        let group = Group::from(query.one("group")?);
        let limit = query.limit()?;
        let history = self.find(query)?;
        let direction =
            match (query.optional("start")?, position(query, "after")?, position(query, "before")?) {
                (None, None, None) => Direction::From(Start::Last(limit)),
                (Some(b"beginning"), None, None) => Direction::From(Start::Beginning),
                (None, Some(after), None) => Direction::From(Start::After(after)),
                (None, None, Some(before)) => Direction::Before(before),
                _ => {
                    return Err(Failure::new(
                        Kind::Malformed,
                        "pass either after or before, or start=beginning",
                    ));
                }
            };
        let mut bytes = pages::FREE_BYTES;
        loop {
            let reservation = pages.reserve(bytes).await?;
            // The messages get half of a counted reservation, and their encoding the other.
            let half = pages::FREE_BYTES.max(bytes / 2);
            let max_bytes = if bytes < pages::BUDGET_BYTES { half } else { usize::MAX };
            match history.read_within(&group, direction, limit, max_bytes).await {
                Err(HistoryError::Cache(CacheError::TooLarge { .. })) if max_bytes < usize::MAX => {
                    bytes *= RESERVATION_GROWTH;
                }
                page => return reservation.into_body(&Page::of(&page?)),
            }
        }
    }
}

async fn publish(
    history: &History,
    group: Group,
    key: Option<Vec<u8>>,
    message: NewMessage,
) -> Result<Value, HistoryError> {
    let Published { position, is_repeat, .. } =
        history.store(group, key.as_deref(), message).await?.published;
    Ok(json!({ "position": position, "repeat": is_repeat }))
}

/// A history appends concurrent calls in the order of their first poll, which is that of the batch. After a failure, no
/// further call begins, and those that have begun run to their results.
async fn publish_all(history: History, batch: Vec<Message>) -> Result<Value, Failure> {
    let count = batch.len();
    let has_failed = AtomicBool::new(false);
    let begin = |Message { group, key, payload, headers }| {
        publish(&history, group, key, NewMessage::new(payload).headers(headers.unpack()))
    };
    let begun = stream::iter(batch).take_while(|_| ready(!has_failed.load(Ordering::Relaxed))).map(begin);
    let results: Vec<_> = begun
        .buffered(CONCURRENT_PUBLISHES)
        .inspect(|result| {
            has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
        })
        .collect()
        .await;
    match results.iter().enumerate().find_map(|(index, result)| Some((index, result.as_ref().err()?))) {
        Some((index, error)) => Err(partial_failure(&results, count, index, error)),
        None => Ok(Value::from_iter([("results", Value::from_iter(results.into_iter().flatten()))])),
    }
}

/// Returns the error of a batch of `count` messages. `results` are those of its first ones, and the first `error` among
/// them is at `index`.
fn partial_failure(
    results: &[Result<Value, HistoryError>],
    count: usize,
    index: usize,
    error: &HistoryError,
) -> Failure {
    let stored = results.iter().flatten().count();
    let mut unknown = 0;
    let mut entries = Vec::with_capacity(count);
    for result in results {
        entries.push(result.as_ref().cloned().unwrap_or_else(|error| {
            let may_have_applied = error.applied() != Applied::No;
            unknown += usize::from(may_have_applied);
            json!({ "may_have_applied": may_have_applied })
        }));
    }
    entries.resize(count, json!({ "may_have_applied": false }));
    let cause = format!(
        "{stored} of {count} messages are stored, and {unknown} more may be; `results` says which. \
         For the message at index {index}, {error}"
    );
    let failure = if stored + unknown > 0 {
        Failure::interrupted(cause)
    } else {
        Failure::new(Kind::Unavailable, cause)
    };
    failure.with_field("results", entries)
}

fn position(query: &Query, name: &str) -> Result<Option<Position>, Failure> {
    let Some(text) = query.optional(name)? else { return Ok(None) };
    let position = String::from_utf8_lossy(text).parse().map_err(HistoryError::MalformedPosition)?;
    Ok(Some(position))
}

/// The answer to a read. It borrows the payloads, so that they are copied only into the body.
#[derive(Serialize)]
struct Page<'a> {
    has_more: bool,
    messages: Vec<StoredMessage<'a>>,
    next: Position,
    #[serde(skip_serializing_if = "Option::is_none")]
    reset: Option<String>,
}

#[derive(Serialize)]
struct StoredMessage<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<Position>,
    /// The first value of each name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    headers: BTreeMap<&'a str, Data<'a>>,
    payload: Payload<'a>,
    position: Position,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Payload<'a> {
    Binary(Encoded),
    Unmarked(Data<'a>),
}

impl<'a> StoredMessage<'a> {
    fn of(message: &'a HistoryMessage) -> Self {
        let mut headers = BTreeMap::new();
        for (name, value) in message.headers() {
            headers.entry(name.as_str()).or_insert(Data(value[..].into()));
        }
        let payload = if binary::is_marked(message.headers()) {
            Payload::Binary(Encoded::of(message.payload()))
        } else {
            Payload::Unmarked(Data(message.payload()[..].into()))
        };
        Self { former: message.former_position(), headers, payload, position: message.position() }
    }
}

impl<'a> Page<'a> {
    fn of(page: &'a HistoryPage) -> Self {
        let messages = page.messages.iter().map(StoredMessage::of);
        let reset = page.reset.map(|reset| reset.cause().to_string());
        Self { has_more: page.has_more, messages: messages.collect(), next: page.next, reset }
    }
}
