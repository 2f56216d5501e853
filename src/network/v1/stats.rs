//! `/v1/load`: the keys that clients read and write, by prefix and minute. `/v1/metrics/history`: the
//! cluster's rates and latencies over the same hour.

use actix_web::HttpResponse;
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::request::Call;
use crate::service::{PrefixLoad, STEP_MS, TimelineStep};

/// The reads and writes of keys with a prefix, of which few of many are counted.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LoadItem<'a> {
    /// The prefix, if it is UTF-8; empty for keys without a slash.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// The reads of each minute, the one that goes on last.
    #[schema(value_type = Vec<u64>)]
    reads: &'a [u64],
    /// The writes of each minute.
    #[schema(value_type = Vec<u64>)]
    writes: &'a [u64],
}

impl<'a> LoadItem<'a> {
    fn of(load: &'a PrefixLoad) -> Self {
        let (prefix, prefix_base64) = text_or_base64(&load.prefix);
        Self { prefix, prefix_base64, reads: &load.reads, writes: &load.writes }
    }
}

/// The load that clients bring to a node.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LoadAnswer<'a> {
    /// The node.
    node_id: u64,
    /// Seconds of the last minute that are over.
    seconds: u64,
    /// The load, in the order of the prefixes.
    prefixes: Vec<LoadItem<'a>>,
}

/// The load by prefix.
///
/// Tells which keys clients of the node that is asked have read and written in the last hour, by the prefixes
/// of them that the caller may read.
#[utoipa::path(
    get,
    path = "/v1/load",
    tag = "status",
    responses(
        (status = 200, description = "the load", body = LoadAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn load(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let _permit = call.admit().await?;
    let load = call.caller().load_by_prefix().await?;
    let prefixes = load.prefixes.iter().map(LoadItem::of).collect();
    let node_id = call.caller().node_id();
    Ok(HttpResponse::Ok().json(LoadAnswer { node_id, seconds: load.seconds, prefixes }))
}

/// The cluster's last hour.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct TimelineAnswer {
    /// The time on the node's clock, in milliseconds of Unix time.
    now_ms: u64,
    /// The length of a step, in milliseconds.
    step_ms: u64,
    /// The steps of which any node has figures, in order.
    steps: Vec<TimelineStep>,
}

/// The last hour.
///
/// Rates, latencies and the nodes that were ready, for the whole cluster. Every node keeps those of all
/// members, and answers without a majority too.
#[utoipa::path(
    get,
    path = "/v1/metrics/history",
    tag = "status",
    responses(
        (status = 200, description = "the steps", body = TimelineAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn timeline(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let _permit = call.admit().await?;
    let (steps, now_ms) = call.caller().timeline().await?;
    Ok(HttpResponse::Ok().json(TimelineAnswer { now_ms, step_ms: STEP_MS, steps }))
}
