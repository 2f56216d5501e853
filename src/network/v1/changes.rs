//! `/v1/changes`: the keys that recent revisions changed or deleted.

use actix_web::HttpResponse;
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use super::leases::KeyAnswer;
use crate::mvcc::{ChangedKeys, RecapQuery};
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::{CONSISTENCY, Query};
use crate::network::http::request::Call;
use crate::network::http::streaming_body::{self, CountedJson};
use crate::service::Consistency;

/// The most revisions of a page, and the most keys that are named of each.
const MOST: usize = 1_000;

/// The keys that one revision changed.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ChangedAnswer<'a> {
    /// The revision.
    revision: i64,
    /// When it was made, in milliseconds of Unix time, if the node has noted that.
    #[serde(skip_serializing_if = "Option::is_none")]
    time_ms: Option<u64>,
    /// How many keys there are.
    count: u64,
    /// The longest beginning that all of them share, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The same in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// Up to `names` of the keys, in order.
    keys: Vec<KeyAnswer<'a>>,
}

impl<'a> ChangedAnswer<'a> {
    fn of(changed: &'a ChangedKeys, time_ms: Option<u64>) -> Self {
        let (prefix, prefix_base64) = text_or_base64(&changed.prefix);
        let keys = changed.keys.iter().map(|key| KeyAnswer::of(key)).collect();
        Self { revision: changed.revision, time_ms, count: changed.count, prefix, prefix_base64, keys }
    }
}

/// A page of changes.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ChangesAnswer<'a> {
    /// The store's revision.
    revision: i64,
    /// The oldest revision that can be read; only later ones are listed.
    oldest_revision: i64,
    /// The revisions, the newest first.
    changes: Vec<ChangedAnswer<'a>>,
    /// Pass this as `before` for the next page; null if there are no earlier changes.
    next: Option<i64>,
}

/// List recent changes.
///
/// Names the keys that each revision changed, the newest revision first. Keys that the caller may not read
/// are left out.
#[utoipa::path(
    get,
    path = "/v1/changes",
    tag = "kv",
    params(
        ("prefix" = Option<String>, Query, description = "only keys that begin with these bytes"),
        ("only" = Option<String>, Query, description = "delete: leave the puts out"),
        ("after" = Option<i64>, Query, description = "only later revisions than this one"),
        ("before" = Option<i64>, Query, description = "only earlier revisions than this one"),
        ("limit" = Option<u64>, Query, description = "the most revisions of a page; 100 if absent"),
        ("names" = Option<u64>, Query, description = "the most keys that are named of each; 10 if absent"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local"),
    ),
    responses(
        (status = 200, description = "a page, which may be empty although more follow", body = ChangesAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn changes(call: Call) -> Result<HttpResponse, Failure> {
    let query = call.query(&["prefix", "only", "after", "before", "limit", "names", CONSISTENCY])?;
    call.check_query_keys(&query, &["prefix"])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    if query.bytes("only").is_some_and(|only| only != "delete") {
        return Err(Failure::invalid("only must be delete"));
    }
    let max_bytes = call.caller().limits().max_page_bytes;
    let request = RecapQuery {
        prefix: query.bytes("prefix").cloned().unwrap_or_default(),
        after: query.number("after", 0)?.unwrap_or(0),
        before: query.number("before", 1)?,
        deletions: query.has("only"),
        limit: bounded(&query, "limit", 100)?,
        names: bounded(&query, "names", 10)?,
        max_bytes,
    };
    let mut permit = call.admit().await?;
    // A page is held while it is read and encoded.
    call.hold(&mut permit, max_bytes)?;
    let (page, times_ms) = call.caller().recap(request, consistency).await?;
    let keys = page.items.iter().flat_map(|item| item.keys.iter().chain([&item.prefix]));
    let source = streaming_body::Source { bytes: keys.map(bytes::Bytes::len).sum(), counted: max_bytes };
    let write = move |json: &mut CountedJson| {
        let items = page.items.iter().zip(&times_ms);
        json.write_all_of(&ChangesAnswer {
            revision: page.revision,
            oldest_revision: page.oldest,
            changes: items.map(|(item, time)| ChangedAnswer::of(item, *time)).collect(),
            next: page.next,
        })
    };
    streaming_body::json_answer(&call, permit, &mut HttpResponse::Ok(), source, write).await
}

fn bounded(query: &Query, name: &str, usual: usize) -> Result<usize, Failure> {
    let Some(given) = query.number(name, 1)? else { return Ok(usual) };
    let given = usize::try_from(given).ok().filter(|given| *given <= MOST);
    given.ok_or_else(|| Failure::invalid(format!("{name} must be at most {MOST}")))
}
