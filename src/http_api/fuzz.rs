//! The fuzz targets of the HTTP API.

use std::collections::BTreeMap;

use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde_json::{Value, json};

use super::batch::Batch;
use super::data::Data;
use super::groups::name_before;
use super::messages::Limits;
use super::query::Query;

const LIMITS: Limits = Limits { max_group_len: 64, max_payload_len: 128 };

/// Fuzzes the decoders of all kinds of batch. Each must survive a round trip.
pub fn http_batch(input: &[u8]) -> bool {
    #[cfg(feature = "history")]
    let is_history_batch = history_batch(input) | drafts(input);
    #[cfg(not(feature = "history"))]
    let is_history_batch = false;
    broadcast_batch(input) || is_history_batch
}

fn data(bytes: &[u8]) -> Value {
    json!(Data(bytes.into()))
}

fn broadcast_batch(input: &[u8]) -> bool {
    let Ok(batch) = Batch::parse(input, LIMITS) else { return false };
    let mut messages = Vec::new();
    for message in batch.messages() {
        let groups: Value = message.groups.into_iter().map(data).collect();
        let headers: BTreeMap<_, _> =
            message.headers.into_iter().map(|(name, value)| (name, data(value))).collect();
        messages.push(json!({ "groups": groups, "payload": data(message.payload), "headers": headers }));
    }
    assert_eq!(Batch::parse(json!(messages).to_string().as_bytes(), LIMITS).ok(), Some(batch));
    true
}

#[cfg(feature = "history")]
fn history_batch(input: &[u8]) -> bool {
    use super::history_batch::parse;

    let Ok(batch) = parse(input, LIMITS) else { return false };
    let mut messages = Vec::new();
    for message in &batch {
        let group = data(message.group.as_bytes());
        let key = message.key.as_deref().map(data);
        let payload = data(&message.payload);
        let headers: BTreeMap<_, _> =
            message.headers.unpack().into_iter().map(|(name, value)| (name, data(&value))).collect();
        messages.push(json!({ "group": group, "key": key, "payload": payload, "headers": headers }));
    }
    assert_eq!(parse(json!(messages).to_string().as_bytes(), LIMITS).ok(), Some(batch));
    true
}

#[cfg(feature = "history")]
fn drafts(input: &[u8]) -> bool {
    use super::history_batch::parse_drafts;

    let config = crate::history::HistoryConfig::default();
    let Ok(drafts) = parse_drafts(input, &config) else { return false };
    let mut messages = Vec::new();
    for draft in drafts.iter() {
        let headers: BTreeMap<_, _> =
            draft.headers.as_slice().iter().map(|(name, value)| (name, data(value))).collect();
        messages.push(json!({ "payload": data(&draft.payload), "headers": headers }));
    }
    assert_eq!(parse_drafts(json!(messages).to_string().as_bytes(), &config).ok().as_deref(), Some(&*drafts));
    true
}

/// Fuzzes the decoder of a query. The input must also survive as the value of a parameter, and work as a prefix.
pub fn http_query(input: &[u8]) -> bool {
    let known = ["group", "header", "members", "limit"];
    let encoded = format!("group={}", percent_encode(input, NON_ALPHANUMERIC));
    assert!(Query::parse(&encoded, &known).is_ok_and(|query| query.all("group") == [input]));
    assert!(name_before(input, input.len() + 1).is_none_or(|name| name.as_bytes() < input));
    let Ok(query) = Query::parse(&String::from_utf8_lossy(input), &known) else { return false };
    query.headers().is_ok() && query.flag("members").is_ok() && query.limit().is_ok()
}
