//! `/v1/changes`: lists the keys that recent revisions modified or deleted.

use actix_web::HttpResponse;
use kvorum_core::auth::Request;
use kvorum_mvcc::{ChangedKeys, ChangesQuery};
use serde::Serialize;
use utoipa::ToSchema;

use super::history::AuthorItem;
use super::kv::{InBase64, text_or_base64};
use super::leases::KeyItem;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::{CONSISTENCY, Query};
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::Consistency;

/// Upper limit on both the revisions per page and the keys listed per revision.
const MAX_LIMIT: usize = 1_000;

/// The keys changed by one revision.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct RevisionChanges<'a> {
    /// The revision.
    revision: i64,
    /// When the revision was written, in Unix milliseconds, if this node recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
    /// Who wrote it; absent if authentication was disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    author: Option<AuthorItem<'a>>,
    /// Number of keys changed.
    count: u64,
    /// Longest common prefix of the changed keys, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The common prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// Up to `names` of the changed keys, in key order.
    keys: Vec<KeyItem<'a>>,
}

impl<'a> RevisionChanges<'a> {
    fn new(changed: &'a ChangedKeys, time_ms: Option<u64>) -> Self {
        let (prefix, prefix_base64) = text_or_base64(&changed.prefix);
        let keys = changed.keys.iter().map(|key| KeyItem::new(key)).collect();
        let author = changed.author.as_ref().map(AuthorItem::from);
        Self {
            revision: changed.revision,
            time_ms,
            author,
            count: changed.count,
            prefix,
            prefix_base64,
            keys,
        }
    }
}

/// A page of changes.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ChangesResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// Oldest readable revision. Only later revisions are listed.
    oldest_revision: i64,
    /// The revisions, newest first.
    changes: Vec<RevisionChanges<'a>>,
    /// Pass this as `before` for the next page; null if there are no earlier changes.
    next: Option<i64>,
}

/// List recent changes.
///
/// Lists the keys changed by each revision, newest revision first. Keys that the caller lacks permission to
/// read are omitted.
#[utoipa::path(
    get,
    path = "/v1/changes",
    tag = "history",
    params(
        ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
        ("only" = Option<String>, Query, description = "delete: list deletions only"),
        ("after" = Option<i64>, Query, description = "only revisions after this one"),
        ("before" = Option<i64>, Query, description = "only revisions before this one"),
        ("limit" = Option<u64>, Query, description = "maximum revisions per page (default 100)"),
        ("names" = Option<u64>, Query, description = "maximum keys listed per revision (default 10)"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "a page; it may be empty even if more pages follow", body = ChangesResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn changes(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(&["prefix", "only", "after", "before", "limit", "names", CONSISTENCY])?;
    ctx.check_query_keys(&query, &["prefix"])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    if query.bytes("only").is_some_and(|only| only != "delete") {
        return Err(HttpError::invalid("only must be delete"));
    }

    let max_bytes = ctx.caller().max_page_bytes();
    let request = ChangesQuery {
        prefix: query.bytes("prefix").cloned().unwrap_or_default(),
        after: query.number("after", 0)?.unwrap_or(0),
        before: query.number("before", 1)?,
        deletions: query.has("only"),
        limit: parse_limit(&query, "limit", 100)?,
        max_keys: parse_limit(&query, "names", 10)?,
        max_bytes,
    };

    let permit = ctx.reserve_page(Request::ClusterInfo, max_bytes).await?;
    let (page, times_ms) = ctx.caller().recent_changes(request, consistency).await?;

    let keys = page.items.iter().flat_map(|item| item.keys.iter().chain([&item.prefix]));
    let source = streaming_body::SourceSize::of_page(keys.map(bytes::Bytes::len).sum(), &permit);
    let write = move |json: &mut MeteredJson| {
        let items = page.items.iter().zip(&times_ms);
        json.serialize(&ChangesResponse {
            revision: page.revision,
            oldest_revision: page.oldest,
            changes: items.map(|(item, time)| RevisionChanges::new(item, *time)).collect(),
            next: page.next,
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Parses the parameter `name` as a number from 1 to [`MAX_LIMIT`].
pub(super) fn parse_limit(query: &Query, name: &str, default: usize) -> Result<usize, HttpError> {
    let Some(value) = query.number(name, 1)? else { return Ok(default) };
    let value = usize::try_from(value).ok().filter(|value| *value <= MAX_LIMIT);
    value.ok_or_else(|| HttpError::invalid(format!("{name} must be at most {MAX_LIMIT}")))
}
