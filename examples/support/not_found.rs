//! The answer to a request for an unknown path.

use std::future::poll_fn;
use std::pin::Pin;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::StatusCode;

const MAX_DISCARDED_BYTES: usize = 64 << 20;
const DISCARD_TIMEOUT: Duration = Duration::from_secs(10);

/// Reads the request's body first. Closing a connection with unread data resets it, and a proxy would then take this
/// server for broken.
pub(crate) async fn respond(body: Body) -> StatusCode {
    let _too_slow = tokio::time::timeout(DISCARD_TIMEOUT, discard(body)).await;
    StatusCode::NOT_FOUND
}

async fn discard(mut body: Body) {
    let mut discarded = 0;
    while discarded <= MAX_DISCARDED_BYTES {
        let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await else {
            return;
        };
        discarded += frame.data_ref().map_or(0, |data| data.len());
    }
}
