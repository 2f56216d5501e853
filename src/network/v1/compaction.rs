//! `/v1/compact` and `/v1/bump-revision`: discard MVCC history.

use actix_web::HttpResponse;
use kvorum_api::{BumpResponse, CompactResponse};
use serde::Deserialize;
use utoipa::ToSchema;

use super::stamps::RetryHeaders;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::HttpRequestContext;

/// A compaction request.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct CompactBody {
    /// Oldest revision that remains readable.
    #[schema(minimum = 1, example = 100)]
    revision: i64,
    /// Wait until this node has freed the disk space of the compacted data.
    #[serde(default)]
    physical: bool,
}

/// Compact the history.
///
/// Revisions before the given one become unreadable, and the data that only they needed is removed from disk.
#[utoipa::path(
    post,
    path = "/v1/compact",
    tag = "management",
    request_body(content = CompactBody, example = json!({"revision": 100})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "compacted", body = CompactResponse),
        (status = 410, description = "the revision is already compacted", body = ErrorResponse),
        (status = 504, description = "compacted, but the `physical` removal timed out or lacks disk space; it continues in the background", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn compact(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let CompactBody { revision: compacted_revision, physical } =
        ctx.json(&mut permit, r#"{"revision":100}"#).await?;
    if compacted_revision < 1 {
        return Err(HttpError::invalid("revision must be at least 1"));
    }
    let revision = ctx.idempotent_caller()?.compact(compacted_revision, physical).await?;
    Ok(HttpResponse::Ok().json(CompactResponse { revision, compacted_revision }))
}

/// A revision bump request.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct BumpBody {
    /// Target revision: higher than any revision that a client may have seen, and at most 2^52.
    #[schema(minimum = 1, example = 1_000_000_100)]
    revision: i64,
}

/// Bump the store revision.
///
/// Use this after restoring from a backup. Advances the store to the given revision, unless it has already
/// reached it, and compacts everything before it. A client that watches from a revision missing from the
/// backup then gets a compaction error and reloads its state.
#[utoipa::path(
    post,
    path = "/v1/bump-revision",
    tag = "management",
    request_body(content = BumpBody, example = json!({"revision": 1_000_000_100})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "the store is at or past the given revision", body = BumpResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn bump_revision(
    mut ctx: HttpRequestContext,
) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let BumpBody { revision } = ctx.json(&mut permit, r#"{"revision":1000000100}"#).await?;
    if revision < 1 {
        return Err(HttpError::invalid("revision must be at least 1"));
    }
    let revision = ctx.idempotent_caller()?.bump_revision(revision).await?;
    Ok(HttpResponse::Ok().json(BumpResponse { revision }))
}
