//! The table of routes, and the steps that every request takes.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use serde_json::{Value, json};

use super::bodies::{Upload, refuse_compression};
use super::broadcasts::Broadcasts;
use super::failure::{Failure, Kind, json_line};
#[cfg(feature = "history")]
use super::histories::Histories;
use super::intake::{Intake, max_batch_len};
use super::query::Query;
use super::{Access, groups};
use crate::Muster;
#[cfg(feature = "history")]
use crate::history::History;

const USELESS_KEY: &str = "this route cannot honour the header Idempotency-Key, so nothing was done; use it on /history, \
                           give each message of /history/batch a `key`, or leave it out";

#[derive(Clone, Copy)]
enum Call {
    Broadcast,
    Batch,
    #[cfg(feature = "history")]
    Publish,
    #[cfg(feature = "history")]
    PublishBatch,
    #[cfg(feature = "history")]
    PublishAt,
    #[cfg(feature = "history")]
    Clear,
    #[cfg(feature = "history")]
    ReadHistory,
    Count,
    Groups,
    #[cfg(feature = "presence")]
    Presence,
    #[cfg(feature = "presence")]
    CountPresence,
    Remove,
    Close,
}

/// The meaning of a request's body.
#[derive(Clone, Copy, PartialEq)]
enum Content {
    Ignored,
    Payload,
    Batch,
}

/// A method, a path, the parameters, the body and the call.
type Route = (Method, &'static str, &'static [&'static str], Content, Call);

static TABLE: &[Route] = &[
    (Method::POST, "/broadcast", &["group", "header", "members"], Content::Payload, Call::Broadcast),
    (Method::POST, "/batch", &["members"], Content::Batch, Call::Batch),
    #[cfg(feature = "history")]
    (
        Method::GET,
        "/history",
        &["name", "group", "after", "before", "limit", "start"],
        Content::Ignored,
        Call::ReadHistory,
    ),
    #[cfg(feature = "history")]
    (Method::POST, "/history", &["name", "group", "header"], Content::Payload, Call::Publish),
    #[cfg(feature = "history")]
    (Method::POST, "/history/batch", &["name"], Content::Batch, Call::PublishBatch),
    #[cfg(feature = "history")]
    (Method::POST, "/history/at", &["name", "group", "offset"], Content::Batch, Call::PublishAt),
    #[cfg(feature = "history")]
    (Method::POST, "/history/clear", &["name", "group"], Content::Ignored, Call::Clear),
    (Method::GET, "/count", &["group"], Content::Ignored, Call::Count),
    (Method::GET, "/groups", &["prefix", "after", "limit"], Content::Ignored, Call::Groups),
    #[cfg(feature = "presence")]
    (Method::GET, "/presence", &["group"], Content::Ignored, Call::Presence),
    #[cfg(feature = "presence")]
    (Method::GET, "/presence/count", &["group"], Content::Ignored, Call::CountPresence),
    (Method::POST, "/remove", &["members_of", "from"], Content::Ignored, Call::Remove),
    (Method::POST, "/close", &["members_of"], Content::Ignored, Call::Close),
];

pub(super) struct Routes {
    muster: Muster,
    access: Access,
    intake: Intake,
    broadcasts: Broadcasts,
    #[cfg(feature = "history")]
    histories: Histories,
}

impl Routes {
    pub(super) fn new(muster: Muster, access: Access) -> Self {
        Self {
            access,
            intake: Intake::new(&muster),
            broadcasts: Broadcasts::new(muster.clone()),
            #[cfg(feature = "history")]
            histories: Histories::new(muster.clone()),
            muster,
        }
    }

    #[cfg(feature = "history")]
    pub(super) fn add_history(&mut self, history: History) {
        self.histories.add(history);
    }

    pub(super) fn into_router<S: Clone + Send + Sync + 'static>(self) -> Router<S> {
        let routes = Arc::new(self);
        let handler = move |request: Request| async move { routes.respond(request).await };
        // Not a fallback, which an application's `route_layer` would leave unprotected.
        Router::new().route("/{*call}", axum::routing::any(handler))
    }

    async fn respond(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let mut upload = Upload::new(&head.headers, body);
        let answer = self.answer(&head, &mut upload).await;
        upload.respond(answer).await
    }

    async fn answer(&self, head: &Parts, upload: &mut Upload) -> Result<Bytes, Failure> {
        if !self.access.admits(&head.headers) {
            let cause = "the header `Authorization: Bearer TOKEN` is missing, or its token is wrong";
            return Err(Failure::new(Kind::Unauthorized, cause));
        }
        let &(ref method, path, parameters, content, call) = find_route(&head.method, head.uri.path())?;
        let key = head.headers.get("idempotency-key");
        if key.is_some() && method == Method::POST && path != "/history" {
            return Err(Failure::new(Kind::Malformed, USELESS_KEY));
        }
        let query = Query::parse(head.uri.query().unwrap_or_default(), parameters)?;
        if content != Content::Ignored {
            refuse_compression(&head.headers)?;
        }
        let max_len = if content == Content::Batch {
            max_batch_len(&self.muster)
        } else {
            self.muster.max_payload_len()
        };
        let (body, share) = self.intake.read(upload, max_len).await?;
        let answer = match call {
            Call::Broadcast => self.broadcasts.broadcast(&query, body, share).await,
            Call::Batch => self.broadcasts.batch(&query, body, share).await,
            #[cfg(feature = "history")]
            Call::Publish => self.histories.publish(&query, key, body).await,
            #[cfg(feature = "history")]
            Call::PublishBatch => self.histories.batch(&query, body, share).await,
            #[cfg(feature = "history")]
            Call::PublishAt => self.histories.publish_at(&query, body, share).await,
            #[cfg(feature = "history")]
            Call::Clear => self.histories.clear(&query).await,
            #[cfg(feature = "history")]
            Call::ReadHistory => return self.histories.read(&query, self.intake.pages()).await,
            Call::Count => {
                let members = self.muster.member_count(query.one("group")?).await?;
                Ok(json!({ "count": members.count, "missing": members.missing }))
            }
            Call::Groups => return self.intake.pages().list(groups::list(&self.muster, &query)).await,
            #[cfg(feature = "presence")]
            Call::Presence => return self.intake.pages().list(self.list_presence(&query)).await,
            #[cfg(feature = "presence")]
            Call::CountPresence => {
                // A count fetches the entries too.
                let count = async { Ok(json!(self.muster.presence(query.one("group")?).count().await?)) };
                return self.intake.pages().list(count).await;
            }
            Call::Remove => {
                let removal =
                    self.muster.remove_members(query.one("members_of")?, query.one("from")?).await?;
                Ok(json!(removal))
            }
            Call::Close => {
                let removal = self.muster.close_members(query.one("members_of")?).await?;
                Ok(json!(removal))
            }
        };
        Ok(json_line(&answer?).into())
    }

    #[cfg(feature = "presence")]
    async fn list_presence(&self, query: &Query) -> Result<Value, Failure> {
        let snapshot = self.muster.presence(query.one("group")?).list().await?;
        let mut entries = Vec::new();
        for entry in &snapshot.entries {
            let meta = super::data::Data(entry.meta().into());
            entries.push(json!({ "key": entry.key(), "meta": meta, "node": entry.node() }));
        }
        Ok(json!({ "entries": entries, "missing": snapshot.missing }))
    }
}

fn find_route(method: &Method, path: &str) -> Result<&'static Route, Failure> {
    // axum removes the body from the answer to `HEAD`.
    let method = if method == Method::HEAD { &Method::GET } else { method };
    let mut allowed = Vec::new();
    for route in TABLE.iter().filter(|(_, known, ..)| *known == path) {
        let (known, ..) = route;
        if known == method {
            return Ok(route);
        }
        allowed.push(if known == Method::GET { "GET, HEAD" } else { known.as_str() });
    }
    if allowed.is_empty() {
        let mut paths: Vec<&str> = TABLE.iter().map(|(_, path, ..)| *path).collect();
        paths.dedup();
        return Err(Failure::new(Kind::NotFound, format!("no such route; there are {}", paths.join(", "))));
    }
    let allowed = allowed.join(", ");
    let cause = format!("{path} takes {allowed}");
    Err(Failure::new(Kind::WrongMethod { allowed }, cause))
}
