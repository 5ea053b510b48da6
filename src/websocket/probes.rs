//! The routes for an orchestrator, a load balancer and Prometheus.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use super::admission::{Refusal, Stage};
use super::layer::Layer;
use crate::access::Access;
use crate::telemetry::{Check, redaction};

type Shared = State<Arc<Layer>>;

pub(super) fn router<S: Clone + Send + Sync + 'static>(layer: Arc<Layer>) -> Router<S> {
    Router::new()
        .route("/live", get(async |layer: Shared| respond(&layer.muster.health().live)))
        .route("/serving", get(serving))
        .route("/started", get(async |layer: Shared| respond(&layer.muster.health().started)))
        .route("/safe-to-restart", get(async |layer: Shared| respond(&layer.muster.health().safe_to_restart)))
        .with_state(layer)
}

pub(super) fn metrics_router<S: Clone + Send + Sync + 'static>(
    layer: Arc<Layer>,
    access: Access,
) -> Router<S> {
    let scrape = move |layer: Shared, headers: HeaderMap| async move {
        if !access.admits(&headers) {
            let text = "the header `Authorization: Bearer TOKEN` is missing, or its token is wrong\n";
            return (StatusCode::UNAUTHORIZED, [(header::WWW_AUTHENTICATE, "Bearer")], text).into_response();
        }
        layer.muster.prometheus_text().into_response()
    };
    Router::new().route("/metrics", get(scrape)).with_state(layer)
}

async fn serving(layer: Shared) -> Response {
    match layer.admission.stage() {
        Stage::Running => respond(&layer.muster.health().serving),
        Stage::Announced | Stage::Stopping => {
            (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", Refusal::Stopping)).into_response()
        }
    }
}

fn respond(check: &Check) -> Response {
    let status = if check.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("{}\n", redaction::public_text(check))).into_response()
}
