//! A node's account of itself.
//!
//! These calls stay outside the bound on what is in flight: an overloaded node
//! must still be able to say so.

use actix_web::HttpResponse;
use actix_web::http::header;
use serde::Serialize;
use utoipa::ToSchema;

use super::error::{ErrorAnswer, Failure};
use super::http::request::{Call, OpenCall};
use crate::metrics::Form;
use crate::service::probes::no_leader;
use crate::service::{Sight, Status};

/// The version of the stored format that this release writes.
const FORMAT: u32 = 1;

/// A word about the node.
#[derive(Serialize, ToSchema)]
pub(super) struct StateAnswer {
    #[schema(example = "alive")]
    status: &'static str,
}

/// The software that the node runs.
#[derive(Serialize, ToSchema)]
pub(super) struct VersionAnswer {
    #[schema(example = "kvorum")]
    name: &'static str,
    version: &'static str,
    /// The version of the stored format.
    format: u32,
}

/// The answer of a process that serves requests.
pub(super) fn alive() -> HttpResponse {
    HttpResponse::Ok().json(StateAnswer { status: "alive" })
}

/// Is the node alive?
///
/// It is if it answers; it may still lack a leader.
#[utoipa::path(get, path = "/health", tag = "status",
    responses((status = 200, description = "alive", body = StateAnswer)))]
pub(super) async fn health(call: OpenCall) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    Ok(alive())
}

/// Is the node ready to serve?
#[utoipa::path(get, path = "/ready", tag = "status",
    responses(
        (status = 200, description = "has a leader and has caught up", body = StateAnswer),
        (status = 503, description = "not ready; the message tells users why", body = ErrorAnswer),
    ))]
pub(super) async fn ready(call: OpenCall) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    if let Err(reason) = call.node().ready().await {
        return Err(if call.sight().await == Sight::Outside { no_leader() } else { reason }.into());
    }
    Ok(HttpResponse::Ok().json(StateAnswer { status: "ready" }))
}

/// The version.
#[utoipa::path(get, path = "/version", tag = "status",
    responses((status = 200, description = "name, version and stored format", body = VersionAnswer)))]
pub(super) async fn version(call: OpenCall) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let version = env!("CARGO_PKG_VERSION");
    Ok(HttpResponse::Ok().json(VersionAnswer { name: "kvorum", version, format: FORMAT }))
}

/// The state of this node.
#[utoipa::path(get, path = "/v1/status", tag = "status",
    responses((status = 200, description = "the node as it sees itself", body = Status)))]
pub(super) async fn status(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    Ok(HttpResponse::Ok().json(call.caller().status().await?))
}

/// Metrics.
///
/// The Raft metrics as JSON; all metrics as text if `Accept` names
/// `application/openmetrics-text` or `text/plain`, as Prometheus does, in the form
/// that it names. With authentication on, strangers see neither the members' addresses
/// nor how many keys, revisions and leases there are, and users see the quotas of prefixes that they may
/// read.
#[utoipa::path(get, path = "/metrics", tag = "status",
    responses((status = 200, description = "the metrics", content(
        (Object = "application/json"),
        (String = "application/openmetrics-text"),
        (String = "text/plain"),
    ))))]
pub(super) async fn metrics(call: OpenCall) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let accept = call.request().headers().get_all(header::ACCEPT).filter_map(|line| line.to_str().ok());
    let form = Form::asked(accept);
    let sight = call.sight().await;
    match form {
        Some(form) => {
            let text = call.node().figures(&sight).encode(form);
            Ok(HttpResponse::Ok().content_type(form.content_type()).body(text))
        }
        None => Ok(HttpResponse::Ok().json(call.node().raft_metrics(&sight))),
    }
}

/// Metrics as Prometheus' text.
///
/// The same figures as `/metrics` gives a scraper, whatever `Accept` says.
#[utoipa::path(get, path = "/metrics/prometheus", tag = "status",
    responses((status = 200, description = "the metrics", content_type = "text/plain", body = String)))]
pub(super) async fn metrics_text(call: OpenCall) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let sight = call.sight().await;
    let text = call.node().figures(&sight).encode(Form::Classic);
    Ok(HttpResponse::Ok().content_type(Form::Classic.content_type()).body(text))
}
