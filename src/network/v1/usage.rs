//! `/v1/usage`: the space that keys and their history take, by prefix.

use actix_web::HttpResponse;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use kvorum_core::auth::Request;
use kvorum_core::codec::{DecodeError, Writer as _, read_versioned};
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{LargeValueBytes, Usage, UsageCursor, UsageGroup, UsagePosition, UsageQuery};
use serde::Serialize;
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, DiskUsage};

const CURSOR_VERSION: u8 = 1;

/// What one page has counted of a prefix or of a single key. Sizes are uncompressed bytes of keys and values.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct UsageEntry<'a> {
    /// The common prefix, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The common prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// A key with fewer levels than `depth`, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// That key in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<InBase64<'a>>,
    /// Number of existing keys.
    keys: u64,
    /// Their size.
    bytes: u64,
    /// Number of overwritten or deleted versions that have not been compacted.
    history_versions: u64,
    /// Their size.
    history_bytes: u64,
}

impl<'a> UsageEntry<'a> {
    fn new((group, usage): (&'a UsageGroup, &Usage)) -> Self {
        let name = text_or_base64(&group.name);
        let ((prefix, prefix_base64), (key, key_base64)) =
            if group.is_prefix { (name, (None, None)) } else { ((None, None), name) };
        let Usage { keys, bytes, history_versions, history_bytes } = *usage;
        Self { prefix, prefix_base64, key, key_base64, keys, bytes, history_versions, history_bytes }
    }
}

/// One page of a measurement.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct UsageResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// What this page has counted. Add up the entries with the same name over all pages.
    entries: Vec<UsageEntry<'a>>,
    /// The fraction of the history that has been scanned, from 0 to 1. Live keys are scanned first.
    history_scanned: f64,
    /// Pass this as `cursor` for the next page; null on the last.
    cursor: Option<String>,
    /// The responding node's disk usage. Only on the last page, and only without a prefix.
    #[serde(skip_serializing_if = "Option::is_none")]
    disk: Option<DiskUsage>,
}

/// Measure the space that keys and their history take.
///
/// Groups the keys by prefix. Each page scans a bounded number of keys and changes, and may be empty.
#[utoipa::path(
    get,
    path = "/v1/usage",
    tag = "kv",
    params(
        ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
        ("separator" = Option<String>, Query, description = "the text that ends a level (default /)"),
        ("depth" = Option<u64>, Query, description = "levels below the prefix to group by (default 1)"),
        ("cursor" = Option<String>, Query, description = "continue from the previous page, with the same other parameters"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "a page", body = UsageResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn usage(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(&["prefix", "separator", "depth", "cursor", CONSISTENCY])?;
    ctx.check_query_keys(&query, &["prefix", "separator"])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let separator = query.bytes("separator").cloned().unwrap_or(Bytes::from_static(b"/"));
    if separator.is_empty() {
        return Err(HttpError::invalid("separator must not be empty"));
    }

    let limits = ctx.caller().limits();
    let request = UsageQuery {
        prefix: query.bytes("prefix").cloned().unwrap_or_default(),
        separator,
        depth: query.number("depth", 1)?.map_or(1, |depth| usize::try_from(depth).unwrap_or(usize::MAX)),
        cursor: query.bytes("cursor").map(|text| decode_cursor(text)).transpose()?,
        max_groups: limits.max_page_keys,
        max_bytes: ctx.caller().max_page_bytes(),
    };

    let permit =
        ctx.reserve_page(Request::Read(&KeyRange::prefix(request.prefix.clone())), request.max_bytes).await?;
    let (page, disk) = ctx.caller().usage(request, consistency).await?;

    let bytes = page.groups.keys().map(|group| group.name.len() + size_of::<Usage>()).sum();
    let source = streaming_body::SourceSize::of_page(bytes, &permit);
    let write = move |json: &mut MeteredJson| {
        json.serialize(&UsageResponse {
            revision: page.revision,
            entries: page.groups.iter().map(UsageEntry::new).collect(),
            history_scanned: page.history_scanned,
            cursor: page.next.as_ref().map(|position| encode_cursor(position, page.large_values)),
            disk,
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

fn encode_cursor(position: &UsagePosition, LargeValueBytes { live, history }: LargeValueBytes) -> String {
    let mut out = vec![CURSOR_VERSION];
    out.field(&live).field(&history);
    match position {
        UsagePosition::Key(key) => out.tag(1).field(key),
        UsagePosition::Change { main, sub, last } => {
            out.tag(2).field(main).field(&u64::from(*sub)).field(last)
        }
    };
    URL_SAFE_NO_PAD.encode(out)
}

/// Decodes a cursor. A forged one can only change the numbers that its own client gets.
fn decode_cursor(text: &[u8]) -> Result<UsageCursor, HttpError> {
    let invalid =
        |reason: String| HttpError::invalid(format!("invalid cursor: not issued by this API ({reason})"));
    let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|error| invalid(error.to_string()))?;
    let cursor = read_versioned(bytes.into(), "cursor", CURSOR_VERSION, |r| {
        let large_values = LargeValueBytes { live: r.u64("live bytes")?, history: r.u64("history bytes")? };
        let position = match r.u8("position")? {
            1 => UsagePosition::Key(r.bytes("key")?),
            2 => UsagePosition::Change {
                main: r.i64("revision")?,
                sub: u32::try_from(r.u64("sub revision")?).unwrap_or(u32::MAX),
                last: r.i64("last revision")?,
            },
            tag => return Err(DecodeError::UnknownTag { field: "position", tag }),
        };
        Ok(UsageCursor { position, large_values })
    });
    cursor.map_err(|error| invalid(error.to_string()))
}
