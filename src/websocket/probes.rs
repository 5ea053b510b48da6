//! The routes for an orchestrator, a load balancer and Prometheus.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use super::admission::{Refusal, Stage};
use super::layer::Layer;
use crate::telemetry::Check;

type Shared = State<Arc<Layer>>;

pub(super) fn router<S: Clone + Send + Sync + 'static>(layer: Arc<Layer>) -> Router<S> {
    Router::new()
        .route("/live", get(async |layer: Shared| respond(&layer.muster.health().live)))
        .route("/serving", get(serving))
        .route("/started", get(async |layer: Shared| respond(&layer.muster.health().started)))
        .route("/safe-to-restart", get(async |layer: Shared| respond(&layer.muster.health().safe_to_restart)))
        .route("/metrics", get(async |layer: Shared| layer.muster.prometheus_text()))
        .with_state(layer)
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
    (status, format!("{check}\n")).into_response()
}
