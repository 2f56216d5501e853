//! `/v1/history`: the versions of a key. `/v1/revision`: maps between revisions and wall-clock time.

use actix_web::HttpResponse;
use kvorum_api::{OldestRevision, RevisionTimeResponse};
use kvorum_core::auth::Request;
use kvorum_mvcc::{Author, KeyVersion, VersionsQuery};
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, KeyHistory};

/// The URL path prefix that precedes the key.
const KEY_PREFIX: &str = "/v1/history/";

/// Default number of versions per page.
const DEFAULT_PAGE_VERSIONS: usize = 100;

/// Who made a revision.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct AuthorItem<'a> {
    /// `user`; `operator` for a holder of the cluster secret or an operator token; or `lease_expiry`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The user's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
}

impl<'a> From<&'a Author> for AuthorItem<'a> {
    fn from(author: &'a Author) -> Self {
        match author {
            Author::User(name) => Self { kind: "user", name: Some(name) },
            Author::Operator => Self { kind: "operator", name: None },
            Author::LeaseExpiry => Self { kind: "lease_expiry", name: None },
        }
    }
}

/// One version of a key.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct KeyVersionItem<'a> {
    /// The revision that wrote this version.
    revision: i64,
    /// The kind of change: `put` or `delete`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The value, if it was requested and is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// The value in base64, if it was requested and is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value_base64: Option<InBase64<'a>>,
    /// The revision that created the key; absent after a deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    create_revision: Option<i64>,
    /// Number of writes to the key since its creation; absent after a deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    /// The lease that the key was attached to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<i64>,
    /// When the version was written, in Unix milliseconds, if this node recorded it.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
    /// Who wrote it; absent if authentication was disabled.
    #[serde(skip_serializing_if = "Option::is_none")]
    author: Option<AuthorItem<'a>>,
}

impl<'a> KeyVersionItem<'a> {
    fn new(version: &'a KeyVersion, time_ms: Option<u64>, without_values: bool) -> Self {
        let record = version.record.as_ref();
        let (value, value_base64) = match record {
            Some(record) if !without_values => text_or_base64(&record.value),
            Some(_) | None => (None, None),
        };
        Self {
            revision: version.revision,
            kind: if record.is_some() { "put" } else { "delete" },
            value,
            value_base64,
            create_revision: record.map(|record| record.create_revision),
            version: record.map(|record| record.version),
            lease: record.map(|record| record.lease).filter(|lease| *lease != 0),
            time_ms,
            author: version.author.as_ref().map(AuthorItem::from),
        }
    }
}

/// A page of a key's history.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct HistoryResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// Revisions below this one are compacted; zero if there has been no compaction.
    compacted_revision: i64,
    /// The versions, newest first.
    versions: Vec<KeyVersionItem<'a>>,
    /// Whether earlier versions exist. To get them, pass the last revision of this page as `before`.
    more: bool,
}

/// Get the history of a key.
///
/// Lists versions, including deletions, from the newest back to the one that was current at the oldest
/// readable revision.
#[utoipa::path(
    get,
    path = "/v1/history/{key}",
    tag = "history",
    params(
        ("key" = String, Path, description = "percent-encoded key; slashes need no escaping"),
        ("limit" = Option<u64>, Query, description = "maximum versions per page (default 100)"),
        ("before" = Option<i64>, Query, description = "only versions written before this revision"),
        ("keys_only" = Option<bool>, Query, description = "omit the values"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "a page; empty if the key has no retained history", body = HistoryResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn history(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let key = ctx.path_key(KEY_PREFIX)?;
    let query = ctx.query(&["limit", "before", "keys_only", CONSISTENCY])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let without_values = query.flag("keys_only")?;

    let limits = ctx.caller().limits();
    let max = limits.max_page_keys;
    let max_bytes = ctx.caller().max_page_bytes();
    let limit = match query.number("limit", 1)? {
        None => DEFAULT_PAGE_VERSIONS.min(max),
        Some(limit) => usize::try_from(limit)
            .ok()
            .filter(|limit| *limit <= max)
            .ok_or_else(|| HttpError::invalid(format!("limit must be at most {max}")))?,
    };
    let request = VersionsQuery { key, before: query.number("before", 1)?, limit, max_bytes, without_values };

    let permit = ctx.reserve_page(Request::ReadKey(&request.key), max_bytes).await?;
    let KeyHistory { versions, times_ms } = ctx.caller().history(request, consistency).await?;

    let values = versions.items.iter().filter_map(|version| version.record.as_ref());
    let source = streaming_body::SourceSize::of_page(values.map(|record| record.value.len()).sum(), &permit);
    let write = move |json: &mut MeteredJson| {
        let items = versions.items.iter().zip(&times_ms);
        json.serialize(&HistoryResponse {
            revision: versions.revision,
            compacted_revision: versions.compacted,
            versions: items.map(|(item, time)| KeyVersionItem::new(item, *time, without_values)).collect(),
            more: versions.more,
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Look up the revision at a given time, or the time of a revision.
///
/// Uses the records of the responding node. A node that was down at that time may report an earlier revision
/// than the others.
#[utoipa::path(
    get,
    path = "/v1/revision",
    tag = "history",
    params(
        ("at" = Option<i64>, Query, description = "find the last revision at or before this time, in Unix milliseconds"),
        ("revision" = Option<i64>, Query, description = "find the time of this revision; specify exactly one of `at` and `revision`"),
    ),
    responses(
        (status = 200, description = "the revision and its time; null where the node has no record", body = RevisionTimeResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn revision_time(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    // Authenticate first, so that unauthenticated clients do not even see validation errors.
    ctx.caller().may_view_status().await?;
    let query = ctx.query(&["at", "revision"])?;
    let recorded = match (query.number("at", 0)?, query.number("revision", 1)?) {
        (Some(at), None) => ctx.caller().revision_at(at.unsigned_abs()).await?,
        (None, Some(revision)) => ctx.caller().time_of(revision).await?,
        (None, None) | (Some(_), Some(_)) => {
            return Err(HttpError::invalid("specify exactly one of at (in Unix milliseconds) and revision"));
        }
    };
    let mut response =
        RevisionTimeResponse { revision: recorded.revision, time_ms: recorded.time_ms, oldest: None };
    if recorded.revision.is_none() {
        let (first, began_empty) = ctx.caller().oldest_revision_time().await?;
        response.oldest =
            Some(OldestRevision { revision: first.revision, time_ms: first.time_ms, began_empty });
    }
    Ok(HttpResponse::Ok().json(response))
}
