//! `/v1/history`: the versions of a key. `/v1/revision`: which revision belongs to which time.

use actix_web::HttpResponse;
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use crate::mvcc::{KeyVersion, VersionsQuery};
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::Call;
use crate::network::http::streaming_body::{self, CountedJson};
use crate::service::{Consistency, KeyHistory};

/// The part of a path before the key.
const KEY_PREFIX: &str = "/v1/history/";

/// How many versions a page has unless the client says otherwise.
const DEFAULT_PAGE_VERSIONS: usize = 100;

/// One version of a key.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct KeyVersionAnswer<'a> {
    /// The revision that has made it.
    revision: i64,
    /// The change that it made to the key: `put` or `delete`.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The value since, if it is UTF-8 and wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// The value since in base64, if it is not UTF-8 and wanted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value_base64: Option<InBase64<'a>>,
    /// The revision that created the key; absent after a deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    create_revision: Option<i64>,
    /// How often the key was written since it was created; absent after a deletion.
    #[serde(skip_serializing_if = "Option::is_none")]
    version: Option<i64>,
    /// The lease that the key was attached to, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<i64>,
    /// When it was made, in milliseconds of Unix time, if the node has noted that.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
}

impl<'a> KeyVersionAnswer<'a> {
    fn of(version: &'a KeyVersion, time_ms: Option<u64>, without_values: bool) -> Self {
        let record = version.record.as_ref();
        let shown = record.filter(|_| !without_values).map(|record| text_or_base64(&record.value));
        let (value, value_base64) = shown.unwrap_or((None, None));
        Self {
            revision: version.revision,
            kind: if record.is_some() { "put" } else { "delete" },
            value,
            value_base64,
            create_revision: record.map(|record| record.create_revision),
            version: record.map(|record| record.version),
            lease: record.map(|record| record.lease).filter(|lease| *lease != 0),
            time_ms,
        }
    }
}

/// A page of the versions of a key.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct HistoryAnswer<'a> {
    /// The store's revision.
    revision: i64,
    /// The revision below which nothing can be read; zero if nothing was compacted.
    compacted_revision: i64,
    /// The versions, the newest first.
    versions: Vec<KeyVersionAnswer<'a>>,
    /// True if there are earlier ones: ask for them with `before`, the revision of the last one here.
    more: bool,
}

/// A revision and a time that belong together.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct MomentAnswer {
    /// The revision; null if the node's notes don't reach back to the time that was asked for.
    revision: Option<i64>,
    /// The first time at which the node is known to have had it, in milliseconds of Unix time.
    time_ms: Option<u64>,
    /// Where `revision` is null: how far the node's notes do reach.
    #[serde(skip_serializing_if = "Option::is_none")]
    oldest: Option<OldestAnswer>,
}

/// The oldest moment that a node has noted and can still read.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct OldestAnswer {
    /// Its revision; null if there is none yet.
    revision: Option<i64>,
    /// Its time, in milliseconds of Unix time.
    time_ms: Option<u64>,
    /// True if the cluster began empty, at revision 1, and nothing has been compacted since.
    began_empty: bool,
}

/// Read the versions of a key.
///
/// From the newest one back, deletions too, to the one that was there at the oldest revision that can
/// be read.
#[utoipa::path(
    get,
    path = "/v1/history/{key}",
    tag = "kv",
    params(
        ("key" = String, Path, description = "percent-encoded bytes; slashes may stand as they are"),
        ("limit" = Option<u64>, Query, description = "the most versions on a page; 100 if absent"),
        ("before" = Option<i64>, Query, description = "only versions of earlier revisions than this one"),
        ("keys_only" = Option<bool>, Query, description = "leave the values out"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local"),
    ),
    responses(
        (status = 200, description = "a page; it has no versions if the key never existed, as far as is known", body = HistoryAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn history(call: Call) -> Result<HttpResponse, Failure> {
    let key = call.path_key(KEY_PREFIX)?;
    let query = call.query(&["limit", "before", "keys_only", CONSISTENCY])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let without_values = query.flag("keys_only")?;
    let limits = call.caller().limits();
    let (max, max_bytes) = (limits.max_page_keys, limits.max_page_bytes);
    let limit = match query.number("limit", 1)? {
        None => DEFAULT_PAGE_VERSIONS.min(max),
        Some(limit) => usize::try_from(limit)
            .ok()
            .filter(|limit| *limit <= max)
            .ok_or_else(|| Failure::invalid(format!("limit must be at most {max} (max_page_keys)")))?,
    };
    let request = VersionsQuery { key, before: query.number("before", 1)?, limit, max_bytes, without_values };
    let mut permit = call.admit().await?;
    // A page is held while it is read and encoded.
    call.hold(&mut permit, max_bytes)?;
    let KeyHistory { versions, times_ms } = call.caller().history(request, consistency).await?;
    let values = versions.items.iter().filter_map(|version| version.record.as_ref());
    let source =
        streaming_body::Source { bytes: values.map(|record| record.value.len()).sum(), counted: max_bytes };
    let write = move |json: &mut CountedJson| {
        let items = versions.items.iter().zip(&times_ms);
        json.write_all_of(&HistoryAnswer {
            revision: versions.revision,
            compacted_revision: versions.compacted,
            versions: items.map(|(item, time)| KeyVersionAnswer::of(item, *time, without_values)).collect(),
            more: versions.more,
        })
    };
    streaming_body::json_answer(&call, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Find the revision of a time, or the time of a revision.
///
/// By the notes of the node that answers: one that was down at that time may name an earlier revision
/// than others do.
#[utoipa::path(
    get,
    path = "/v1/revision",
    tag = "status",
    params(
        ("at" = Option<i64>, Query, description = "the last revision by this time, in milliseconds of Unix time"),
        ("revision" = Option<i64>, Query, description = "the time of this revision; exactly one of the two is given"),
    ),
    responses(
        (status = 200, description = "what the node has noted; null where it has not", body = MomentAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn moment(call: Call) -> Result<HttpResponse, Failure> {
    // Strangers learn nothing, not even what is wrong with their question.
    call.caller().may_look().await?;
    let query = call.query(&["at", "revision"])?;
    let noted = match (query.number("at", 0)?, query.number("revision", 1)?) {
        (Some(at), None) => call.caller().revision_at(at.unsigned_abs()).await?,
        (None, Some(revision)) => call.caller().time_of(revision).await?,
        (None, None) | (Some(_), Some(_)) => {
            return Err(Failure::invalid("give either at, in milliseconds of Unix time, or revision"));
        }
    };
    let mut answer = MomentAnswer { revision: noted.revision, time_ms: noted.time_ms, oldest: None };
    if noted.revision.is_none() {
        let (first, began_empty) = call.caller().beginning().await?;
        answer.oldest = Some(OldestAnswer { revision: first.revision, time_ms: first.time_ms, began_empty });
    }
    Ok(HttpResponse::Ok().json(answer))
}
