//! The routes of the histories that the server has added.

use axum::http::HeaderValue;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use super::accepted;
use super::bodies::Share;
use super::data::Data;
use super::failure::{Failure, Kind};
use super::history_batch::{self, Message};
use super::messages::Limits;
use super::query::Query;
use crate::Muster;
use crate::history::{History, HistoryError, HistoryMessage, MAX_PAYLOAD_LEN, Position, Published, Start};

const CONCURRENT_PUBLISHES: usize = 256;
/// The memory that a running publish takes, apart from its payload.
const PUBLISH_BYTES: usize = 4 << 10;
/// The memory that a batch's message and its entry in the answer take, apart from its bytes.
const MESSAGE_BYTES: usize = 1 << 10;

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
        Ok(publish(self.find(query)?, Message { group, key, payload }).await?)
    }

    pub(super) async fn batch(&self, query: &Query, body: Bytes, mut share: Share) -> Result<Value, Failure> {
        let history = self.find(query)?.clone();
        let max_group_len = self.muster.max_group_len();
        let max_payload_len = history.config().max_bytes.min(MAX_PAYLOAD_LEN);
        let batch = history_batch::parse(&body, Limits { max_group_len, max_payload_len })?;
        drop(body);
        share.grow(batch.len() * MESSAGE_BYTES + batch.len().min(CONCURRENT_PUBLISHES) * PUBLISH_BYTES)?;
        accepted::finish(&self.muster, share, publish_all(history, batch)).await
    }

    pub(super) async fn read(&self, query: &Query) -> Result<Value, Failure> {
        let group = query.one("group")?;
        let limit = query.limit()?;
        let history = self.find(query)?;
        let page = match (position(query, "after")?, position(query, "before")?) {
            (None, None) => history.read(group, Start::Last(limit), limit).await?,
            (Some(after), None) => history.read(group, Start::After(after), limit).await?,
            (None, Some(before)) => history.read_before(group, before, limit).await?,
            (Some(_), Some(_)) => return Err(Failure::new(Kind::Malformed, "pass either after or before")),
        };
        let mut answer = json!({ "next": page.next, "has_more": page.has_more });
        answer["messages"] = page.messages.iter().map(stored_message).collect();
        if let Some(reset) = page.reset {
            answer["reset"] = reset.cause().to_string().into();
        }
        Ok(answer)
    }
}

async fn publish(history: &History, message: Message) -> Result<Value, HistoryError> {
    let Message { group, key, payload } = message;
    let Some(key) = key else {
        return Ok(json!({ "position": history.publish(group, payload).await?, "repeat": false }));
    };
    let Published { position, is_repeat, .. } = history.publish_if_new(group, key, payload).await?;
    Ok(json!({ "position": position, "repeat": is_repeat }))
}

/// A history appends concurrent calls in the order of their first poll, which is that of the batch.
async fn publish_all(history: History, batch: Vec<Message>) -> Result<Value, Failure> {
    let mut results = Vec::with_capacity(batch.len());
    let mut publishes =
        stream::iter(batch).map(|message| publish(&history, message)).buffered(CONCURRENT_PUBLISHES);
    while let Some(result) = publishes.next().await {
        match result {
            Ok(published) => results.push(published),
            Err(error) => {
                let cause = format!("the earlier messages are stored, and later ones may be: {error}");
                return Err(Failure::interrupted(cause).at_index(results.len()));
            }
        }
    }
    Ok(Value::from_iter([("results", results)]))
}

fn position(query: &Query, name: &str) -> Result<Option<Position>, Failure> {
    let Some(text) = query.optional(name)? else { return Ok(None) };
    let position = String::from_utf8_lossy(text).parse().map_err(HistoryError::MalformedPosition)?;
    Ok(Some(position))
}

fn stored_message(message: &HistoryMessage) -> Value {
    let mut object = json!({ "position": message.position(), "payload": Data(message.payload()[..].into()) });
    if let Some(former) = message.former_position() {
        object["former"] = json!(former);
    }
    object
}
