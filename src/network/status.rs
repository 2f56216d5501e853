//! Health, readiness, version, status and metrics endpoints.
//!
//! These routes are exempt from the in-flight limit, so that an overloaded node can still report its state.

use actix_web::HttpResponse;
use actix_web::http::header;
use kvorum_api::VersionResponse;
use kvorum_core::metrics::ExpositionFormat;
use serde::Serialize;
use utoipa::ToSchema;

use super::error::{ErrorResponse, HttpError};
use super::http::request::{HttpRequestContext, PublicRequest};
use crate::service::probes::no_leader;
use crate::service::{MetricsVisibility, Status};

/// The storage format version that this release writes.
const STORAGE_FORMAT: u32 = 1;

/// Result of a health or readiness check.
#[derive(Serialize, ToSchema)]
pub(super) struct HealthResponse {
    #[schema(example = "alive")]
    status: &'static str,
}

/// Returns the response to a liveness check.
pub(super) fn alive() -> HttpResponse {
    HttpResponse::Ok().json(HealthResponse { status: "alive" })
}

/// Check liveness.
///
/// Succeeds whenever the node responds, even if it has no leader.
#[utoipa::path(get, path = "/health", tag = "status",
    responses((status = 200, description = "alive", body = HealthResponse)))]
pub(super) async fn health(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    Ok(alive())
}

/// Check readiness.
#[utoipa::path(get, path = "/ready", tag = "status",
    responses(
        (status = 200, description = "the node has a leader and has caught up", body = HealthResponse),
        (status = 503, description = "not ready; the message gives the reason, except to unauthenticated clients", body = ErrorResponse),
    ))]
pub(super) async fn ready(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    if let Err(reason) = ctx.service().ready().await {
        return Err(if ctx.metrics_visibility().await == MetricsVisibility::Public {
            no_leader()
        } else {
            reason
        }
        .into());
    }
    Ok(HttpResponse::Ok().json(HealthResponse { status: "ready" }))
}

/// Get the version.
#[utoipa::path(get, path = "/version", tag = "status",
    responses((status = 200, description = "name, version and storage format", body = VersionResponse)))]
pub(super) async fn version(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let version = env!("CARGO_PKG_VERSION").to_owned();
    Ok(HttpResponse::Ok().json(VersionResponse {
        name: "kvorum".to_owned(),
        version,
        format: STORAGE_FORMAT,
    }))
}

/// Get the status of this node.
#[utoipa::path(get, path = "/v1/status", tag = "status",
    responses((status = 200, description = "the node's own view of its status", body = Status)))]
pub(super) async fn status(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    Ok(HttpResponse::Ok().json(ctx.caller().status().await?))
}

/// Get metrics.
///
/// Returns the Raft metrics as JSON. If `Accept` lists `application/openmetrics-text` or `text/plain`, as
/// Prometheus does, returns all metrics in that format. With authentication enabled, unauthenticated clients
/// see neither member addresses nor the numbers of keys, revisions and leases, and users see only the quotas
/// of prefixes that they may read.
#[utoipa::path(get, path = "/metrics", tag = "status",
    responses((status = 200, description = "the metrics", content(
        (Object = "application/json"),
        (String = "application/openmetrics-text"),
        (String = "text/plain"),
    ))))]
pub(super) async fn metrics(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let accept = ctx.request().headers().get_all(header::ACCEPT).filter_map(|line| line.to_str().ok());
    let format = ExpositionFormat::from_accept(accept);
    let visibility = ctx.metrics_visibility().await;
    match format {
        Some(format) => {
            let text = ctx.service().metrics(&visibility).encode(format);
            Ok(HttpResponse::Ok().content_type(format.content_type()).body(text))
        }
        None => Ok(HttpResponse::Ok().json(ctx.service().raft_metrics(&visibility))),
    }
}

/// Get metrics in the Prometheus text format.
///
/// Returns the same metrics that `/metrics` serves to a scraper, regardless of `Accept`.
#[utoipa::path(get, path = "/metrics/prometheus", tag = "status",
    responses((status = 200, description = "the metrics", content_type = "text/plain", body = String)))]
pub(super) async fn metrics_text(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let visibility = ctx.metrics_visibility().await;
    let text = ctx.service().metrics(&visibility).encode(ExpositionFormat::Classic);
    Ok(HttpResponse::Ok().content_type(ExpositionFormat::Classic.content_type()).body(text))
}
