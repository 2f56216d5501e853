//! `/v1/load`: reads and writes per key prefix and minute. `/v1/metrics/history`: the cluster's rates and
//! latencies. Both cover the last hour. `/v1/slow-requests`: the latest slow requests. `/v1/top`: the last
//! minute's load by user, address or prefix.

use actix_web::HttpResponse;
use kvorum_api::{LoadCounts, TopBy, TopMember};
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use crate::admission::slow_log::SlowRequest;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::HttpRequestContext;
use crate::service::{HistoryStep, LoadName, PrefixLoad, STEP_MS};

/// Reads and writes of the keys with one prefix.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LoadItem<'a> {
    /// The prefix, if it is valid UTF-8; empty for keys without a slash.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// Reads per minute; the last element is the current minute.
    #[schema(value_type = Vec<u64>)]
    reads: &'a [u64],
    /// Writes per minute.
    #[schema(value_type = Vec<u64>)]
    writes: &'a [u64],
}

impl<'a> LoadItem<'a> {
    fn new(load: &'a PrefixLoad) -> Self {
        let (prefix, prefix_base64) = text_or_base64(&load.prefix);
        Self { prefix, prefix_base64, reads: &load.reads, writes: &load.writes }
    }
}

/// Client load on one node.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LoadResponse<'a> {
    /// Node ID.
    node_id: u64,
    /// Seconds elapsed in the current minute.
    seconds: u64,
    /// Load per prefix, in prefix order.
    prefixes: Vec<LoadItem<'a>>,
}

/// Get the load per key prefix.
///
/// Reports the reads and writes that this node's clients made in the last hour, for the prefixes that the
/// caller has permission to read.
///
/// Unstable: this endpoint exists for the web console, and any release may change or remove it.
#[utoipa::path(
    get,
    path = "/v1/load",
    tag = "status",
    responses(
        (status = 200, description = "the load per prefix", body = LoadResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn load(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let load = ctx.caller().load_by_prefix().await?;
    let prefixes = load.prefixes.iter().map(LoadItem::new).collect();
    let node_id = ctx.caller().node_id();
    Ok(HttpResponse::Ok().json(LoadResponse { node_id, seconds: load.seconds, prefixes }))
}

/// Cluster metrics for the last hour.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct MetricsHistoryResponse {
    /// Current time on the node's clock, in Unix milliseconds.
    now_ms: u64,
    /// Length of a step, in milliseconds.
    step_ms: u64,
    /// The steps for which any node has metrics, in chronological order.
    steps: Vec<HistoryStep>,
}

/// Get the metrics history.
///
/// Returns cluster-wide rates, latencies and node readiness for the last hour. Every node stores the metrics
/// of all members, and responds even without a quorum.
///
/// Unstable: this endpoint exists for the web console, and any release may change or remove it.
#[utoipa::path(
    get,
    path = "/v1/metrics/history",
    tag = "status",
    responses(
        (status = 200, description = "the metrics, per time step", body = MetricsHistoryResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn metrics_history(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let (steps, now_ms) = ctx.caller().metrics_history().await?;
    Ok(HttpResponse::Ok().json(MetricsHistoryResponse { now_ms, step_ms: STEP_MS, steps }))
}

/// The latest slow requests of one node.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct SlowRequestsResponse {
    /// Node ID.
    node_id: u64,
    /// The duration above which a request is slow, in milliseconds.
    threshold_ms: u64,
    /// Up to 100 requests, newest first.
    requests: Vec<SlowRequest>,
}

/// List slow requests.
///
/// Returns this node's latest slow reads and writes, with the time that each spent in each stage. Needs no quorum.
#[utoipa::path(
    get,
    path = "/v1/slow-requests",
    tag = "status",
    responses(
        (status = 200, description = "the slow requests", body = SlowRequestsResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn slow_requests(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let (requests, threshold) = ctx.caller().slow_requests().await?;
    let node_id = ctx.caller().node_id();
    let threshold_ms = threshold.as_millis() as u64;
    Ok(HttpResponse::Ok().json(SlowRequestsResponse { node_id, threshold_ms, requests }))
}

/// The load of one user, address or prefix. It has no name for clients without a user or an IP address.
#[derive(Default, Serialize, ToSchema)]
pub(in crate::network) struct TopItem<'a> {
    /// The user.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<&'a str>,
    /// True, instead of a user, for holders of the cluster secret.
    #[serde(skip_serializing_if = "Option::is_none")]
    operator: Option<bool>,
    /// The client's IP address.
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    /// The prefix, if it is valid UTF-8; empty for keys without a slash.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// Keys and ranges that were read.
    reads: u64,
    /// Puts, deletes and other writes.
    writes: u64,
    /// Bytes of the keys and values that were put, returned or sent to watches.
    bytes: u64,
    /// Watches that are open now.
    watches: u64,
}

impl<'a> TopItem<'a> {
    fn new(name: &'a LoadName, LoadCounts { reads, writes, bytes, watches }: LoadCounts) -> Self {
        let mut item = Self { reads, writes, bytes, watches, ..Self::default() };
        match name {
            LoadName::Unknown => {}
            LoadName::Operator => item.operator = Some(true),
            LoadName::User(user) => item.user = Some(user.as_str()),
            LoadName::Address(address) => item.address = Some(address.to_string()),
            LoadName::Prefix(prefix) => (item.prefix, item.prefix_base64) = text_or_base64(prefix),
        }
        item
    }
}

/// The load of one node's clients in the last minute.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct TopResponse<'a> {
    /// Node ID.
    node_id: u64,
    /// Up to 1,024 rows, heaviest first. Their counts are exact if `other` is zero, and otherwise lower bounds.
    rows: Vec<TopItem<'a>>,
    /// The load that is in no row, because there were too many names.
    other: LoadCounts,
    /// All members. Each counts only the requests that it has received from clients.
    members: Vec<TopMember>,
}

/// List the heaviest users, addresses or prefixes.
///
/// Returns the reads, writes and bytes of this node's clients in the last minute, and their open watches. Needs no
/// quorum.
#[utoipa::path(
    get,
    path = "/v1/top",
    tag = "status",
    params(
        ("by" = Option<String>, Query, description = "user (the default), address or prefix"),
    ),
    responses(
        (status = 200, description = "the load", body = TopResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn top(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let by = match ctx.query(&["by"])?.bytes("by").map(|by| &**by) {
        None | Some(b"user") => TopBy::User,
        Some(b"address") => TopBy::Address,
        Some(b"prefix") => TopBy::Prefix,
        Some(_) => return Err(HttpError::invalid("by must be user, address or prefix")),
    };
    let _permit = ctx.admit().await?;

    let (load, members) = ctx.caller().top(by).await?;
    let rows = load.rows.iter().map(|(name, counts)| TopItem::new(name, *counts)).collect();
    let node_id = ctx.caller().node_id();
    Ok(HttpResponse::Ok().json(TopResponse { node_id, rows, other: load.other, members }))
}
