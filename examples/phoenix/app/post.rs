//! The broadcasts that arrive over HTTP, in the two forms of Supabase's API.
//!
//! A request names a Supabase channel without its prefix `realtime:`, so a name such as `room:1` can also be a Phoenix
//! topic. The route decides which of the two it means.

use std::sync::Arc;

use axum::extract::Path;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

use super::authorization::{Caller, Request};
use super::http::{App, Refusal, caller, query, require};
use super::node::{Node, Publication};
use super::wire::{Broadcast, Payload, Persist, REALTIME, is_supabase};

/// The topics that a name in a request stands for.
#[derive(Clone, Copy)]
pub(super) enum Audience {
    /// The name itself.
    Phoenix,
    /// The name with Supabase's prefix.
    Supabase,
    Both,
}

/// One broadcast of a request.
struct Item {
    name: String,
    event: String,
    payload: Payload,
    private: bool,
    persist: Option<Persist>,
}

impl Item {
    /// Returns the item's topics, each with its request to store the broadcast.
    fn targets(&self, audience: Audience) -> Vec<(String, Option<Persist>)> {
        let prefixed = (format!("{REALTIME}{}", self.name), self.persist);
        match audience {
            Audience::Phoenix => vec![(self.name.clone(), self.persist)],
            Audience::Supabase => vec![prefixed],
            // Phoenix's frames have no place for the id of a stored broadcast, so only the Supabase channel stores it.
            Audience::Both if !is_supabase(&self.name) => vec![prefixed, (self.name.clone(), None)],
            Audience::Both => vec![prefixed, (self.name.clone(), self.persist)],
        }
    }
}

pub(super) fn routes(audience: Audience) -> Router<Arc<Node>> {
    Router::new()
        .route("/api/broadcast", post(post_batch))
        .route("/api/broadcast/{topic}/events/{event}", post(post_one))
        .layer(Extension(audience))
}

/// Handles a batch of broadcasts, which Supabase's `channel.send` posts when it has no socket.
async fn post_batch(
    node: App,
    Extension(audience): Extension<Audience>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Refusal> {
    #[derive(Deserialize)]
    struct Batch {
        messages: Vec<Message>,
    }
    #[derive(Deserialize)]
    struct Message {
        topic: String,
        event: String,
        payload: Option<Box<RawValue>>,
        private: Option<bool>,
        persist: Option<Persist>,
    }
    let Batch { messages } = serde_json::from_slice(&body).map_err(Refusal::invalid)?;
    let mut items = Vec::new();
    for Message { topic, event, payload, private, persist } in messages {
        let payload = Payload::or_empty(payload.as_deref());
        items.push(Item { name: topic, event, payload, private: private == Some(true), persist });
    }
    publish(&node, &caller(uri, headers, None), audience, &items).await
}

/// Handles a single broadcast, which Supabase's `channel.httpSend` posts.
async fn post_one(
    node: App,
    Extension(audience): Extension<Audience>,
    Path((name, event)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Refusal> {
    let content_type = headers.get(header::CONTENT_TYPE);
    let is_binary = content_type.is_some_and(|kind| kind.as_bytes().starts_with(b"application/octet-stream"));
    let payload = Payload::new(&body, !is_binary).map_err(Refusal::invalid)?;
    let persist = match query(&uri, "persist[ttl]") {
        Some(ttl) => {
            let secs = ttl.parse().map_err(|error| Refusal::invalid(format!("ttl: {error}")))?;
            Persist::For { ttl: Some(secs) }
        }
        None => Persist::Flag(query(&uri, "persist").as_deref() == Some("true")),
    };
    let private = query(&uri, "private").as_deref() == Some("true");
    let item = Item { name, event, payload, private, persist: Some(persist) };
    publish(&node, &caller(uri, headers, None), audience, &[item]).await
}

/// Checks all broadcasts, and then sends them in order.
///
/// An item fails the request if none of its topics accepts it. If only one of two does, the response names the other.
async fn publish(
    node: &Node,
    caller: &Caller,
    audience: Audience,
    items: &[Item],
) -> Result<Response, Refusal> {
    require(node.muster.health().serving)?;
    let mut accepted = Vec::new();
    let mut skipped = Vec::new();
    for item in items {
        let mut publications = Vec::new();
        let mut first_refusal = None;
        for (topic, persist) in item.targets(audience) {
            match check(node, caller, item, &topic, persist).await {
                Ok(publication) => publications.push(publication),
                // The caller relies on the storage, so the other topic alone is no success.
                Err(refusal) if persist.is_some_and(Persist::is_requested) => return Err(refusal),
                Err(refusal) => {
                    skipped.push(json!({ "topic": topic, "error": refusal.reason }));
                    first_refusal.get_or_insert(refusal);
                }
            }
        }
        match first_refusal {
            Some(refusal) if publications.is_empty() => return Err(refusal),
            _ => accepted.push(publications),
        }
    }
    for (sent, publications) in accepted.into_iter().enumerate() {
        for publication in publications {
            node.publish(publication, None, true).await.map_err(|error| {
                Refusal::new(StatusCode::SERVICE_UNAVAILABLE, format!("after {sent} broadcasts: {error}"))
            })?;
        }
    }
    let body = if skipped.is_empty() { String::new() } else { json!({ "skipped": skipped }).to_string() };
    Ok((StatusCode::ACCEPTED, body).into_response())
}

/// Validates and authorizes an item for one topic.
async fn check(
    node: &Node,
    caller: &Caller,
    item: &Item,
    topic: &str,
    persist: Option<Persist>,
) -> Result<Publication, Refusal> {
    let broadcast =
        Broadcast { topic: topic.into(), event: item.event.clone(), payload: item.payload.clone() };
    let publication = Publication::new(broadcast, item.private, persist).map_err(Refusal::invalid)?;
    let request = Request {
        caller,
        access_token: None,
        topic,
        private: item.private,
        presence_key: None,
        action: publication.action(),
    };
    node.settings.policy.check(request).await.map_err(|error| Refusal::new(StatusCode::FORBIDDEN, error))?;
    Ok(publication)
}
