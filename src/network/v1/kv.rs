//! `/v1/kv`: keys and values as raw bytes, conditional requests with `ETags`, and paginated listings.

use actix_web::http::header::{self, ContentType, HeaderName, HeaderValue};
use actix_web::{HttpResponse, HttpResponseBuilder};
use base64::display::Base64Display;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kvorum_api::{CountResponse, DeleteResponse, PutResponse};
use kvorum_core::auth::Request;
use kvorum_core::command::{Command, Condition, Outcome, OutcomeResult, Write};
use kvorum_core::error::Error;
use kvorum_core::keyspace::{KeyRange, Separator};
use kvorum_mvcc::{KeyValue, Page, RangeQuery, Record, SalvagedRange};
use serde::{Serialize, Serializer};
use utoipa::ToSchema;

use super::cursor::Cursor;
use super::stamps::RetryHeaders;
use crate::network::api::next_key;
use crate::network::error::{ErrorResponse, HttpError, REVISION};
use crate::network::http::etag::{self, Precondition, ReadConditions};
use crate::network::http::query::{CONSISTENCY, Query};
use crate::network::http::request::{BodyLimit, HttpRequestContext, RequestPermit};
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, TtlPut};

const CREATE_REVISION: HeaderName = HeaderName::from_static("x-kvorum-create-revision");
const VERSION: HeaderName = HeaderName::from_static("x-kvorum-version");
const LEASE: HeaderName = HeaderName::from_static("x-kvorum-lease");

/// The URL path prefix that precedes the key.
const KEY_PREFIX: &str = "/v1/kv/";

/// Default number of keys per page.
const DEFAULT_PAGE_KEYS: usize = 1000;

const LIST_PARAMETERS: &[&str] = &[
    "prefix",
    "start",
    "end",
    "separator",
    "limit",
    "cursor",
    "keys_only",
    "count_only",
    "revision",
    CONSISTENCY,
];

/// Set a key.
///
/// The request body is the raw value. Responds once the write is committed and applied.
#[utoipa::path(
    put,
    path = "/v1/kv/{key}",
    operation_id = "put_key",
    tag = "kv",
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "the value"),
    params(
        ("key" = String, Path, description = "percent-encoded key; slashes need no escaping"),
        ("lease" = Option<i64>, Query, description = "ID of the lease to attach the key to"),
        ("ttl" = Option<i64>, Query, minimum = 1, description = "delete the key after this many seconds, by attaching it to a new lease; cannot be combined with lease"),
        ("If-Match" = Option<String>, Header, description = "\"REV\": only if this is the modification revision; *: only if the key exists"),
        ("If-None-Match" = Option<String>, Header, description = "*: only if the key does not exist"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "replaced", body = PutResponse, headers(("ETag" = String, description = "the modification revision in quotes"))),
        (status = 201, description = "created", body = PutResponse, headers(("ETag" = String, description = "the modification revision in quotes"))),
        (status = 412, description = "the precondition failed", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn put(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let key = ctx.path_key(KEY_PREFIX)?;
    let query = ctx.query(&["lease", "ttl"])?;
    let lease = query.number("lease", 0)?.unwrap_or(0);
    let ttl = query.number("ttl", 1)?;
    if ttl.is_some() && query.has("lease") {
        return Err(HttpError::invalid("ttl gives the key a new lease; it cannot be combined with lease"));
    }
    let condition = etag::write_condition(ctx.request.headers())?;

    // RFC 9110 §14.5: partial content must not be stored as the whole value.
    if ctx.request.headers().contains_key(header::CONTENT_RANGE) {
        return Err(HttpError::invalid(
            "partial writes are not supported; send the whole value without Content-Range",
        ));
    }

    let mut permit = ctx.admit().await?;
    let max = ctx.caller().limits().max_value_bytes;
    let limit = BodyLimit { what: "value", bytes: max, option: "max_value_bytes" };
    let value = ctx.body(&mut permit, limit).await?;

    let (outcome, new_lease) = if let Some(ttl) = ttl {
        let request = TtlPut { key, value, ttl, condition, idempotency: ctx.idempotency()? };
        let (outcome, granted) = Box::pin(ctx.caller().put_with_ttl(request)).await?;
        (outcome, Some(granted))
    } else {
        (submit(&ctx, Write::Put { key, value, lease }, condition).await?, None)
    };
    let OutcomeResult::Put { created, version } = outcome.result else {
        return Err(unexpected_outcome(&ctx, &outcome));
    };

    let revision = outcome.revision;
    let mut response = if created { HttpResponse::Created() } else { HttpResponse::Ok() };
    response.insert_header((header::ETAG, etag::format(revision)));
    Ok(response.json(PutResponse { revision, created, version, lease: new_lease }))
}

/// Delete a key.
///
/// Deleting a key that does not exist succeeds, with `deleted` set to 0.
#[utoipa::path(
    delete,
    path = "/v1/kv/{key}",
    operation_id = "delete_key",
    tag = "kv",
    params(
        ("key" = String, Path, description = "percent-encoded key; slashes need no escaping"),
        ("If-Match" = Option<String>, Header, description = "\"REV\": only if this is the modification revision; *: only if the key exists"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "the key was deleted or did not exist", body = DeleteResponse),
        (status = 412, description = "the precondition failed", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn delete(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let key = ctx.unchecked_path_key(KEY_PREFIX)?;
    ctx.query(&[])?;
    let condition = etag::write_condition(ctx.request.headers())?;
    if condition == Some(Condition::Absent) {
        return Err(HttpError::invalid("If-None-Match is not supported on a delete; use If-Match"));
    }

    let _permit = ctx.admit().await?;
    let outcome = submit(&ctx, Write::Delete { key }, condition).await?;
    let OutcomeResult::Deleted { count } = outcome.result else {
        return Err(unexpected_outcome(&ctx, &outcome));
    };
    Ok(HttpResponse::Ok().json(DeleteResponse { revision: outcome.revision, deleted: count }))
}

async fn submit(
    ctx: &HttpRequestContext,
    write: Write,
    condition: Option<Condition>,
) -> Result<Outcome, HttpError> {
    let idempotency = ctx.idempotency()?;
    Ok(ctx.caller().write(Command { condition, idempotency, ..Command::new(write) }).await?)
}

fn unexpected_outcome(ctx: &HttpRequestContext, outcome: &Outcome) -> HttpError {
    let reason = format!("the write returned an outcome of the wrong kind: {outcome}");
    Error::Internal { node: ctx.caller().node_id(), reason }.into()
}

/// Read a key.
///
/// The response body is the raw value; its metadata is in the headers.
#[utoipa::path(
    method(get, head),
    path = "/v1/kv/{key}",
    operation_id = "get_key",
    tag = "kv",
    params(
        ("key" = String, Path, description = "percent-encoded key; slashes need no escaping"),
        ("revision" = Option<i64>, Query, description = "read at this historical revision"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
        ("If-None-Match" = Option<String>, Header, description = "\"REV\", …: 304 if the modification revision is one of these"),
        ("If-Match" = Option<String>, Header, description = "\"REV\", …: 412 unless the modification revision is one of these"),
    ),
    responses(
        (status = 200, description = "the value", body = Vec<u8>, content_type = "application/octet-stream", headers(
            ("ETag" = String, description = "the modification revision in quotes"),
            ("X-Kvorum-Revision" = i64, description = "current store revision"),
            ("X-Kvorum-Create-Revision" = i64, description = "the revision that created the key"),
            ("X-Kvorum-Version" = i64, description = "number of writes to the key since its creation"),
            ("X-Kvorum-Lease" = i64, description = "the lease that the key is attached to, if any"),
        )),
        (status = 304, description = "the client's cached value is current"),
        (status = 404, description = "the key does not exist", body = ErrorResponse),
        (status = 412, description = "the precondition failed", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn get(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let key = ctx.path_key(KEY_PREFIX)?;
    let query = ctx.query(&["revision", CONSISTENCY])?;
    let at = query.number("revision", 1)?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let conditions = ReadConditions::from_headers(ctx.request.headers())?;
    let permit = ctx.admit().await?;

    // The value is read first, and its memory reserved once its size is known.
    let read = async || {
        let lookup = ctx.caller().get(&key, at, consistency).await?;
        let bytes = lookup.record.as_ref().map_or(0, |record| record.value.len());
        Ok::<_, Error>((lookup, bytes))
    };
    let (lookup, reserved) = ctx.caller().build_response(Request::ReadKey(&key), read).await?;

    let revision = lookup.revision;
    let mod_revision = lookup.record.as_ref().map(|record| record.mod_revision);
    match (conditions.evaluate(mod_revision), lookup.record) {
        (Precondition::Failed, _) => {
            Err(Error::ConditionFailed { mod_revision: mod_revision.unwrap_or(0), revision }.into())
        }
        (Precondition::NotModified | Precondition::Proceed, None) => Err(HttpError::KeyNotFound { revision }),
        (Precondition::NotModified, Some(record)) => {
            Err(HttpError::NotModified { mod_revision: record.mod_revision, revision })
        }
        (Precondition::Proceed, Some(record)) => {
            let mut response = value_response(&record, revision);
            Ok(streaming_body::respond(&ctx, &mut response, record.value, (permit, reserved)))
        }
    }
}

/// Starts the response for the value of `record`, read at `revision`, with its metadata in the headers.
fn value_response(record: &Record, revision: i64) -> HttpResponseBuilder {
    let mut response = HttpResponse::Ok();
    response
        .content_type(ContentType::octet_stream())
        .insert_header((header::ETAG, etag::format(record.mod_revision)))
        .insert_header(etag::NO_CACHE)
        // The console may run scripts from this origin, so a stored value must never be sniffed as one.
        .insert_header((header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")))
        .insert_header((REVISION, HeaderValue::from(revision)))
        .insert_header((CREATE_REVISION, HeaderValue::from(record.create_revision)))
        .insert_header((VERSION, HeaderValue::from(record.version)));
    if record.lease != 0 {
        response.insert_header((LEASE, HeaderValue::from(record.lease)));
    }
    response
}

/// A key-value pair in a response.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::network) struct Item<'a> {
    /// The key, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<InBase64<'a>>,
    /// The value, if it was requested and is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    /// The value in base64, if it was requested and is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    value_base64: Option<InBase64<'a>>,
    /// The revision that created the key.
    create_revision: i64,
    /// The revision that last modified the key.
    mod_revision: i64,
    /// Number of writes to the key since its creation.
    version: i64,
    /// The lease that the key is attached to, if any.
    #[serde(skip_serializing_if = "is_zero")]
    lease: i64,
}

/// Serializes bytes as base64 without allocating an encoded copy.
#[derive(Debug)]
pub(in crate::network) struct InBase64<'a>(&'a [u8]);

impl Serialize for InBase64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&Base64Display::new(self.0, &STANDARD))
    }
}

/// Returns the JSON representation of `bytes`: text if they are valid UTF-8, otherwise base64.
pub(in crate::network) fn text_or_base64(bytes: &[u8]) -> (Option<&str>, Option<InBase64<'_>>) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Some(text), None),
        Err(_) => (None, Some(InBase64(bytes))),
    }
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes fields by reference")]
fn is_zero(lease: &i64) -> bool {
    *lease == 0
}

impl<'a> Item<'a> {
    pub(in crate::network) fn new(item: &'a KeyValue, keys_only: bool) -> Self {
        Self::from_parts(&item.key, &item.record, keys_only)
    }

    pub(in crate::network) fn from_parts(key: &'a [u8], record: &'a Record, keys_only: bool) -> Self {
        let (key, key_base64) = text_or_base64(key);
        let (value, value_base64) = if keys_only { (None, None) } else { text_or_base64(&record.value) };
        Self {
            key,
            key_base64,
            value,
            value_base64,
            create_revision: record.create_revision,
            mod_revision: record.mod_revision,
            version: record.version,
            lease: record.lease,
        }
    }
}

/// The common prefix of one or more keys, up to and including the separator.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct CommonPrefix<'a> {
    /// The prefix, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
}

/// A page of a listing. With `count_only`, it has only `revision` and `count`.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct ListResponse<'a> {
    /// The revision at which this and all further pages are read.
    revision: i64,
    /// The keys, in bytewise order.
    items: Vec<Item<'a>>,
    /// With `separator`, the common prefixes of the other keys, in bytewise order.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<CommonPrefix<'a>>>,
    /// Whether more pages follow.
    more: bool,
    /// Cursor for the next page; null on the last page.
    cursor: Option<String>,
}

/// List keys.
///
/// Lists all keys, the keys with a prefix, or the keys from `start` up to but excluding `end`. All pages are
/// read at the same revision. With `separator`, only one level of a hierarchy is listed, as with S3's delimiter.
/// `count_only` returns only the number of keys. A page stops before corrupt data;
/// the next request then fails with `storage_corrupt`, and the `cursor` in the error details skips the
/// corrupt range.
#[utoipa::path(
    get,
    path = "/v1/kv",
    operation_id = "list_keys",
    tag = "kv",
    params(
        ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
        ("start" = Option<String>, Query, description = "start of the range, inclusive"),
        ("end" = Option<String>, Query, description = "end of the range, exclusive; empty means unbounded"),
        ("separator" = Option<String>, Query, description = "replace the keys that contain this after the prefix by their common prefixes; start and end may then narrow the prefix"),
        ("limit" = Option<u64>, Query, description = "maximum keys and common prefixes per page (default 1000)"),
        ("cursor" = Option<String>, Query, description = "the cursor returned with the previous page"),
        ("keys_only" = Option<bool>, Query, description = "omit the values"),
        ("count_only" = Option<bool>, Query, description = "return only the number of keys"),
        ("revision" = Option<i64>, Query, description = "read at this historical revision"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "a page, or the count if count_only is set", body = ListResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn list(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(LIST_PARAMETERS)?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let mut params = ListParams::from_query(&ctx, &query)?;

    let max_bytes = ctx.caller().max_page_bytes();
    let request = RangeQuery {
        start: std::mem::take(&mut params.next),
        end: params.end.clone(),
        at: params.revision,
        limit: params.limit,
        max_bytes,
        keys_only: params.keys_only,
        count_only: params.count_only,
        separator: params.separator.clone(),
    };
    let page_bytes = if params.count_only { 0 } else { max_bytes };
    let permit = ctx.reserve_page(Request::Read(&request.keys()), page_bytes).await?;

    if params.count_only {
        let page = ctx.caller().range(request, consistency).await?;
        return respond_count(&ctx, permit, page.at, page.count).await;
    }

    let page = match ctx.caller().range_skipping_corrupt(request, consistency).await? {
        SalvagedRange::Page { page, .. } => page,
        // The error carries a cursor with which the client can continue behind the corrupt keys.
        SalvagedRange::Gap { corruption, at: revision, next } => {
            let ListParams { start, end, separator, .. } = params;
            let cursor = next.map(|next| Cursor { revision, start, end, next, separator }.encode());
            let error =
                Error::StorageCorrupt { node: ctx.caller().node_id(), reason: corruption.to_string() };
            return Err(HttpError::CorruptRange { error, cursor });
        }
    };
    respond_page(&ctx, permit, page, params).await
}

/// Responds to a listing with `count_only`.
async fn respond_count(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    revision: i64,
    count: Option<u64>,
) -> Result<HttpResponse, HttpError> {
    let Some(count) = count else {
        let reason = "a count-only range read returned no count".to_owned();
        return Err(Error::Internal { node: ctx.caller().node_id(), reason }.into());
    };

    let body = CountResponse { revision, count };
    let source = streaming_body::SourceSize::default();
    streaming_body::respond_json(ctx, permit, &mut HttpResponse::Ok(), source, move |json| {
        json.serialize(&body)
    })
    .await
}

/// Responds with one page of a listing, and the cursor of the next.
async fn respond_page(
    ctx: &HttpRequestContext,
    permit: RequestPermit,
    page: Page,
    params: ListParams,
) -> Result<HttpResponse, HttpError> {
    let ListParams { start, end, separator, keys_only, .. } = params;
    let revision = page.at;

    // If this page ends with a common prefix, the next one starts behind all of its keys.
    let next = match (next_key(ctx.caller(), &page)?, page.items.last()) {
        (Some(_), Some(last)) if is_common_prefix(last, separator.as_ref()) => {
            KeyRange::prefix(last.key.clone()).end()
        }
        (next, _) => next,
    };
    let cursor =
        next.map(|next| Cursor { revision, start, end, next, separator: separator.clone() }.encode());

    // The page holds keys and common prefixes alike, and the response lists them separately.
    let bytes = page.items.iter().map(|item| item.key.len() + item.record.value.len()).sum();
    let write = move |json: &mut MeteredJson| {
        let mut items = Vec::new();
        let mut prefixes = Vec::new();
        for item in &page.items {
            if is_common_prefix(item, separator.as_ref()) {
                let (prefix, prefix_base64) = text_or_base64(&item.key);
                prefixes.push(CommonPrefix { prefix, prefix_base64 });
            } else {
                items.push(Item::new(item, keys_only));
            }
        }
        let prefixes = separator.is_some().then_some(prefixes);
        json.serialize(&ListResponse { revision, items, prefixes, more: page.more, cursor })
    };
    let source = streaming_body::SourceSize::of_page(bytes, &permit);
    streaming_body::respond_json(ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

fn is_common_prefix(item: &KeyValue, separator: Option<&Separator>) -> bool {
    separator.is_some_and(|separator| separator.common_prefix(&item.key).is_some())
}

/// The parsed parameters of a list request.
struct ListParams {
    start: Bytes,
    end: Option<Bytes>,
    next: Bytes,
    separator: Option<Separator>,
    revision: Option<i64>,
    limit: usize,
    keys_only: bool,
    count_only: bool,
}

impl ListParams {
    fn from_query(ctx: &HttpRequestContext, query: &Query) -> Result<Self, HttpError> {
        let limits = ctx.caller().limits();
        let revision = query.number("revision", 1)?;
        let max = limits.max_page_keys;
        let limit = match query.number("limit", 1)? {
            None => DEFAULT_PAGE_KEYS.min(max),
            Some(limit) => usize::try_from(limit)
                .ok()
                .filter(|limit| *limit <= max)
                .ok_or_else(|| HttpError::invalid(format!("limit must be at most {max}")))?,
        };

        let keys_only = query.flag("keys_only")?;
        let count_only = query.flag("count_only")?;
        if count_only && (keys_only || query.has("limit") || query.has("cursor") || query.has("separator")) {
            return Err(HttpError::invalid(
                "count_only counts the whole range; it cannot be combined with keys_only, limit, cursor or separator",
            ));
        }

        let requested = Self::range(ctx, query)?;
        let offset = query.bytes("prefix").map_or(0, Bytes::len);
        let separator = query.bytes("separator").map(|bytes| Separator { bytes: bytes.clone(), offset });
        if separator.as_ref().is_some_and(|separator| separator.bytes.is_empty()) {
            return Err(HttpError::invalid("separator is empty; omit it to list all levels"));
        }

        // Without a cursor, this is the first page.
        let Some(text) = query.bytes("cursor") else {
            let (start, end) = requested.unwrap_or_default();
            let next = start.clone();
            return Ok(Self { start, end, next, separator, revision, limit, keys_only, count_only });
        };

        // The cursor determines the listing. Parameters that the client repeats must agree with it.
        let cursor = Cursor::decode(text, limits.max_key_bytes)?;
        if requested.is_some_and(|(start, end)| start != cursor.start || end != cursor.end) {
            return Err(HttpError::invalid(
                "the cursor belongs to another range; omit prefix, start and end, or keep them unchanged",
            ));
        }
        if revision.is_some_and(|revision| revision != cursor.revision) {
            return Err(HttpError::invalid("the cursor belongs to another revision; omit revision"));
        }
        if separator.is_some_and(|given| cursor.separator.as_ref().is_none_or(|own| own.bytes != given.bytes))
        {
            return Err(HttpError::invalid(
                "the cursor belongs to a listing with another separator; omit separator",
            ));
        }

        let Cursor { revision, start, end, next, separator } = cursor;
        Ok(Self { start, end, next, separator, revision: Some(revision), limit, keys_only, count_only })
    }

    /// Returns the start and exclusive end of the requested range, if the query specifies one.
    fn range(ctx: &HttpRequestContext, query: &Query) -> Result<Option<(Bytes, Option<Bytes>)>, HttpError> {
        ctx.check_query_keys(query, &["prefix", "start", "end", "separator"])?;
        let prefix = query.bytes("prefix");
        let has_bounds = query.has("start") || query.has("end");
        if prefix.is_none() && !has_bounds {
            return Ok(None);
        }
        if prefix.is_some() && has_bounds && !query.has("separator") {
            return Err(HttpError::invalid(
                "prefix cannot be combined with start or end, except with separator",
            ));
        }

        bounds_within_prefix(query).map(Some)
    }
}

/// Returns the start and exclusive end of the keys that satisfy all of `prefix`, `start` and `end`. An empty end is
/// unbounded.
pub(super) fn bounds_within_prefix(query: &Query) -> Result<(Bytes, Option<Bytes>), HttpError> {
    let within = KeyRange::prefix(query.bytes("prefix").cloned().unwrap_or_default());
    let start = query.bytes("start").cloned().unwrap_or_default().max(within.start().clone());
    let end = query.bytes("end").filter(|end| !end.is_empty()).cloned().into_iter().chain(within.end()).min();
    if end.as_ref().is_some_and(|end| *end <= start) {
        return Err(HttpError::invalid("end must come after start in bytewise order, and within any prefix"));
    }
    Ok((start, end))
}
