//! `/v1/compact` and `/v1/bump-revision`: the past is given up.

use actix_web::HttpResponse;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::stamps::RetryHeaders;
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::request::Call;

/// What to give up.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct CompactBody {
    /// The oldest revision that stays readable.
    #[schema(minimum = 1, example = 100)]
    revision: i64,
    /// Answer only when this node holds nothing any more that only older ones needed.
    #[serde(default)]
    physical: bool,
}

/// What was given up.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct CompactAnswer {
    /// The store's revision.
    revision: i64,
    /// The oldest revision that can be read.
    compacted_revision: i64,
}

/// Compact the history.
///
/// Revisions before the given one can't be read any more, and what only they
/// needed is removed from the disk.
#[utoipa::path(
    post,
    path = "/v1/compact",
    tag = "kv",
    request_body(content = CompactBody, example = json!({"revision": 100})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "compacted", body = CompactAnswer),
        (status = 410, description = "that was done before", body = ErrorAnswer),
        (status = 504, description = "compacted, but with `physical` the removal takes longer than the time limit; it goes on", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn compact(mut call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let mut permit = call.admit().await?;
    let CompactBody { revision: compacted_revision, physical } =
        call.json(&mut permit, r#"{"revision":100}"#).await?;
    if compacted_revision < 1 {
        return Err(Failure::invalid("revision must be at least 1"));
    }
    let revision = call.caller_once()?.compact(compacted_revision, physical).await?;
    Ok(HttpResponse::Ok().json(CompactAnswer { revision, compacted_revision }))
}

/// The revision at which they go on.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct BumpBody {
    /// The store's revision afterwards: above any that a program may remember, and at most 2^52.
    #[schema(minimum = 1, example = 1_000_000_100)]
    revision: i64,
}

/// The revision that was reached.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct BumpAnswer {
    /// The store's revision.
    revision: i64,
}

/// Let revisions go on beyond all that programs remember.
///
/// For a store that was restored from a copy. Revisions go on at the given one, unless they are
/// there already, and all before it can't be read any more. A program that watches from a revision
/// that the copy does not have is then told that it is compacted, and reads everything anew.
#[utoipa::path(
    post,
    path = "/v1/bump-revision",
    tag = "kv",
    request_body(content = BumpBody, example = json!({"revision": 1_000_000_100})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "revisions are there or beyond", body = BumpAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn bump_revision(mut call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let mut permit = call.admit().await?;
    let BumpBody { revision } = call.json(&mut permit, r#"{"revision":1000000100}"#).await?;
    if revision < 1 {
        return Err(Failure::invalid("revision must be at least 1"));
    }
    let revision = call.caller_once()?.bump_revision(revision).await?;
    Ok(HttpResponse::Ok().json(BumpAnswer { revision }))
}
