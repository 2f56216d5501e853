//! The base key-value API: `/write`, `/read` and `/read-all`.
//!
//! Its format is a contract. Requests are JSON, a write returns `"Ok"`, and a read returns a serialised
//! `Result`, `{"Ok":…}`. Failures use the error response of the whole HTTP API, never `{"Err":…}`. Reads are
//! local unless the query asks otherwise. A key or value that is not UTF-8 is an error that names the route
//! that can read it.

use std::collections::BTreeMap;

use actix_web::HttpResponse;
use actix_web::http::Method;
use actix_web::http::header::ContentType;
use bytes::Bytes;
use futures_util::stream;
use kvorum_core::auth::Request;
use kvorum_core::command::Command;
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{Page, RangeQuery};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{ErrorResponse, HttpError};
use super::http::query::CONSISTENCY;
use super::http::request::{HttpRequestContext, MAX_NAME_BODY_BYTES, RequestPermit};
use super::http::streaming_body;
use super::v1::stamps::RetryHeaders;
use crate::service::{Caller, Consistency};

/// Page size in which `/read-all` reads the store.
const PAGE_BYTES: usize = 256 << 10;
/// Memory that `/read-all` reserves for one page and its JSON. Longer JSON reserves the excess separately.
const RESERVED_BYTES: usize = 2 * PAGE_BYTES;

/// A change to one key.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) enum BaseWrite {
    /// Sets the key's value. `Set` is accepted too, as in Openraft's examples.
    #[serde(alias = "Set")]
    Put(BasePut),
    /// Deletes the key if it exists.
    Del(BaseDel),
}

/// A key and its new value.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BasePut {
    /// The key.
    key: String,
    /// The value, possibly empty.
    value: String,
}

/// A key to delete.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BaseDel {
    /// The key.
    key: String,
}

impl From<BaseWrite> for Command {
    fn from(write: BaseWrite) -> Self {
        match write {
            BaseWrite::Put(BasePut { key, value }) => Self::put(key, value),
            BaseWrite::Del(BaseDel { key }) => Self::delete(key),
        }
    }
}

/// The response of `/read`.
#[derive(Serialize, ToSchema)]
pub(super) struct ReadResponse<'a> {
    /// The value; empty if the key does not exist.
    #[serde(rename = "Ok")]
    value: &'a str,
}

/// The response of `/read-all`.
#[derive(Serialize, ToSchema)]
pub(super) struct ReadAllResponse {
    /// All keys with their values, at one revision.
    #[serde(rename = "Ok")]
    items: BTreeMap<String, String>,
}

/// Set or remove a key.
///
/// Responds once the write is committed and applied.
#[utoipa::path(
    post,
    path = "/write",
    tag = "base",
    request_body(content = BaseWrite, example = json!({"Put": {"key": "k", "value": "v"}})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "committed and applied", body = String, content_type = "application/json", example = json!("Ok")),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(super) async fn write(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;

    let mut permit = ctx.admit().await?;
    let expected = r#"{"Put":{"key":"k","value":"v"}} or {"Del":{"key":"k"}}"#;
    let write: BaseWrite = ctx.json_within(&mut permit, expected, usize::MAX).await?;

    let mut command = Command::from(write);
    command.idempotency = ctx.idempotency()?;
    ctx.caller().write(command).await?;
    Ok(done())
}

/// Returns the base API's response to every successful mutation.
pub(super) fn done() -> HttpResponse {
    HttpResponse::Ok().content_type(ContentType::json()).body(Bytes::from_static(b"\"Ok\""))
}

/// Read a key.
///
/// Returns `{"Ok":"v"}`, or `{"Ok":""}` if the key does not exist.
#[utoipa::path(
    post,
    path = "/read",
    tag = "base",
    request_body(content = String, content_type = "application/json", example = json!("k")),
    params(("consistency" = Option<String>, Query, description = "linearizable or local (the default here)")),
    responses(
        (status = 200, description = "the value; empty when the key does not exist", body = ReadResponse, example = json!({"Ok": "v"})),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(super) async fn read(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Local)?;
    let mut permit = ctx.admit().await?;
    let key: String = ctx.json_within(&mut permit, "\"k\"", MAX_NAME_BODY_BYTES).await?;
    ctx.check_key("key", key.as_bytes())?;

    // The response is built first, and its memory reserved once its size is known.
    let read = async || {
        let lookup = ctx.caller().get(key.as_bytes(), None, consistency).await?;
        let value = lookup.record.map_or_default(|record| record.value);
        let Ok(value) = std::str::from_utf8(&value) else {
            return Err(HttpError::invalid(
                "the value is not UTF-8; GET /v1/kv/{key} returns it byte for byte",
            ));
        };
        let mut json = Vec::with_capacity(value.len() + r#"{"Ok":""}"#.len());
        serde_json::to_writer(&mut json, &ReadResponse { value }).expect("a string serialises into memory");
        let bytes = json.len();
        Ok((json, bytes))
    };
    let (json, reserved) = ctx.caller().build_response(Request::ReadKey(key.as_bytes()), read).await?;

    let mut response = HttpResponse::Ok();
    Ok(streaming_body::respond(
        &ctx,
        response.content_type(ContentType::json()),
        json.into(),
        (permit, reserved),
    ))
}

/// Read all keys.
///
/// Returns `{"Ok":{"k":"v",…}}` with all keys and values at one revision. If the read fails midway, the node
/// aborts the connection and the JSON is incomplete.
#[utoipa::path(
    method(get, post),
    path = "/read-all",
    tag = "base",
    params(("consistency" = Option<String>, Query, description = "linearizable or local (the default here)")),
    responses(
        (status = 200, description = "all keys and values", body = ReadAllResponse, example = json!({"Ok": {"k": "v"}})),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(super) async fn read_all(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Local)?;
    let mut permit = ctx.admit().await?;

    let mut response = HttpResponse::Ok();
    response.content_type(ContentType::json());
    // The content length is unknown without reading everything.
    if ctx.request.method() == Method::HEAD {
        return Ok(response.finish());
    }

    // Only one page and its JSON are in memory at a time.
    permit.reservation =
        ctx.caller().reserve_for_read(Request::Read(&KeyRange::all()), RESERVED_BYTES).await?;

    // Read the first page before sending headers, so that an early failure (no leader, a binary value near
    // the start) gets its own status code.
    let page = ctx.caller().range(page_from(Bytes::new(), None), consistency).await?;
    let at = page.at;
    let (first, next) = render(ctx.caller(), &page, true)?;
    drop(page);

    let mut rest = ReadAllStream { caller: ctx.caller().for_stream(), at, next, permit, excess: 0 };
    rest.reserve(&first)?;

    // A single page needs no stream.
    if rest.next.is_none() {
        rest.permit.reservation.shrink_to(first.len());
        return Ok(streaming_body::respond(&ctx, &mut response, first, rest.permit));
    }
    let rest = stream::try_unfold(rest, ReadAllStream::next_page);
    Ok(streaming_body::stream(&ctx, streaming_body::Stall::of_read(&ctx), &mut response, first, rest))
}

/// The state of a streaming `/read-all` response.
struct ReadAllStream {
    /// Each page is authorized for this caller.
    caller: Caller,
    at: i64,
    next: Option<Bytes>,
    permit: RequestPermit,
    /// Bytes reserved for the current chunk beyond [`RESERVED_BYTES`].
    excess: usize,
}

impl ReadAllStream {
    /// Reserves memory for `text` in place of the previous chunk, which the client has read. JSON escaping
    /// can expand data sixfold.
    fn reserve(&mut self, text: &Bytes) -> Result<(), HttpError> {
        self.permit.reservation.shrink(std::mem::take(&mut self.excess));
        let excess = text.len().saturating_sub(RESERVED_BYTES);
        if excess > 0 && !self.permit.reservation.grow(excess) {
            let limit = self.permit.reservation.exceeded_limit(excess);
            return Err(self.caller.response_memory_error(limit).into());
        }
        self.excess = excess;
        Ok(())
    }

    async fn next_page(mut self) -> Result<Option<(Bytes, Self)>, HttpError> {
        let Some(start) = self.next.take() else { return Ok(None) };
        // This node has already served revision `at`, so a local read is enough.
        let page = self.caller.range(page_from(start, Some(self.at)), Consistency::Local).await?;
        let (json, next) = render(&self.caller, &page, false)?;
        self.reserve(&json)?;
        self.next = next;
        Ok(Some((json, self)))
    }
}

fn page_from(start: Bytes, at: Option<i64>) -> RangeQuery {
    RangeQuery { start, at, max_bytes: PAGE_BYTES, ..RangeQuery::ALL }
}

/// Renders a page as a chunk of a [`ReadAllResponse`], and returns it with the first key of the next page.
fn render(caller: &Caller, page: &Page, first: bool) -> Result<(Bytes, Option<Bytes>), HttpError> {
    let next = next_key(caller, page)?;
    let mut json = Vec::with_capacity(PAGE_BYTES / 4);
    if first {
        json.extend_from_slice(br#"{"Ok":{"#);
    }

    for (n, item) in page.items.iter().enumerate() {
        if !first || n > 0 {
            json.push(b',');
        }
        let is_text = put_json_string(&mut json, &item.key) && {
            json.push(b':');
            put_json_string(&mut json, &item.record.value)
        };
        if !is_text {
            return Err(HttpError::invalid(format!(
                "the key or value of {:?} is not UTF-8; GET /v1/kv lists and GET /v1/kv/{{key}} reads it",
                String::from_utf8_lossy(&item.key)
            )));
        }
    }

    if next.is_none() {
        json.extend_from_slice(b"}}");
    }
    Ok((json.into(), next))
}

/// Returns the key after the page's last one, if the range has more keys.
pub(super) fn next_key(caller: &Caller, page: &Page) -> Result<Option<Bytes>, Error> {
    if !page.more {
        return Ok(None);
    }
    let Some(last) = page.items.last() else {
        let reason = "a page is empty although the range has more keys".to_owned();
        return Err(Error::Internal { node: caller.node_id(), reason });
    };
    let mut next = Vec::with_capacity(last.key.len() + 1);
    next.extend_from_slice(&last.key);
    next.push(0);
    Ok(Some(next.into()))
}

/// Appends `text` as a JSON string. Returns `false` if it is not UTF-8.
fn put_json_string(out: &mut Vec<u8>, text: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(text) else { return false };
    serde_json::to_writer(out, text).expect("a string serialises into memory");
    true
}
