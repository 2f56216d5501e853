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
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::error::{ErrorAnswer, Failure};
use super::http::query::CONSISTENCY;
use super::http::request::{Call, RequestPermit};
use super::http::streaming_body;
use super::v1::stamps::RetryHeaders;
use crate::command::Command;
use crate::error::Error;
use crate::mvcc::{Page, RangeQuery};
use crate::service::{Caller, Consistency};

/// How much of the store `/read-all` reads at a time.
const PAGE_BYTES: usize = 256 << 10;
/// Bytes that such a call counts for a page and its text. Longer text counts besides.
const COUNTED_BYTES: usize = 2 * PAGE_BYTES;

/// A change of one key.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) enum SimpleWrite {
    /// Sets the key's value.
    Put {
        /// The key.
        key: String,
        /// The value, possibly empty.
        value: String,
    },
    /// Removes the key, if it is there.
    Del {
        /// The key.
        key: String,
    },
}

impl From<SimpleWrite> for Command {
    fn from(write: SimpleWrite) -> Self {
        match write {
            SimpleWrite::Put { key, value } => Self::put(key, value),
            SimpleWrite::Del { key } => Self::delete(key),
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
/// Answers once the write is committed and applied.
#[utoipa::path(
    post,
    path = "/write",
    tag = "simple",
    request_body(content = SimpleWrite, example = json!({"Put": {"key": "k", "value": "v"}})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "committed and applied", body = String, example = json!("Ok")),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(super) async fn write(mut call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let mut permit = call.admit().await?;
    let write: SimpleWrite =
        call.json(&mut permit, r#"{"Put":{"key":"k","value":"v"}} or {"Del":{"key":"k"}}"#).await?;
    let mut command = Command::from(write);
    command.idempotency = call.idempotency()?;
    call.caller().write(command).await?;
    Ok(done())
}

/// The seed's answer of all calls that change something.
pub(super) fn done() -> HttpResponse {
    HttpResponse::Ok().content_type(ContentType::json()).body(Bytes::from_static(b"\"Ok\""))
}

/// Read a key.
///
/// Returns `{"Ok":"v"}`, or `{"Ok":""}` if the key does not exist.
#[utoipa::path(
    post,
    path = "/read",
    tag = "simple",
    request_body(content = String, content_type = "application/json", example = json!("k")),
    params(("consistency" = Option<String>, Query, description = "linearizable, lease or local (the default here)")),
    responses(
        (status = 200, description = "the value; empty when the key does not exist", body = ReadResponse, example = json!({"Ok": "v"})),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(super) async fn read(mut call: Call) -> Result<HttpResponse, Failure> {
    let consistency = call.query(&[CONSISTENCY])?.consistency(Consistency::Local)?;
    let mut permit = call.admit().await?;
    let key: String = call.json(&mut permit, "\"k\"").await?;
    call.check_key("key", key.as_bytes())?;
    let lookup = call.caller().get(key.as_bytes(), None, consistency).await?;
    let value = lookup.record.map(|record| record.value).unwrap_or_default();
    let Ok(value) = std::str::from_utf8(&value) else {
        return Err(Failure::invalid("the value is not UTF-8; GET /v1/kv/{key} returns it byte for byte"));
    };
    let mut json = Vec::with_capacity(value.len() + r#"{"Ok":""}"#.len());
    serde_json::to_writer(&mut json, &ReadResponse { value }).expect("a string serialises into memory");
    streaming_body::answer(&call, permit, HttpResponse::Ok().content_type(ContentType::json()), json.into())
}

/// Read everything.
///
/// Returns `{"Ok":{"k":"v",…}}` with all keys and values at one revision. If the read fails midway, the node
/// aborts the connection and the JSON is incomplete.
#[utoipa::path(
    method(get, post),
    path = "/read-all",
    tag = "simple",
    params(("consistency" = Option<String>, Query, description = "linearizable, lease or local (the default here)")),
    responses(
        (status = 200, description = "all keys and values", body = ReadAllResponse, example = json!({"Ok": {"k": "v"}})),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(super) async fn read_all(call: Call) -> Result<HttpResponse, Failure> {
    let consistency = call.query(&[CONSISTENCY])?.consistency(Consistency::Local)?;
    let mut permit = call.admit().await?;
    let mut response = HttpResponse::Ok();
    response.content_type(ContentType::json());
    // Its length is not known without reading everything.
    if call.request.method() == Method::HEAD {
        return Ok(response.finish());
    }
    // A page and its text are in memory at a time.
    call.hold(&mut permit, COUNTED_BYTES)?;
    // The first page is read before the answer begins, so that what goes wrong
    // at once (no leader, a binary value near the front) has its own status.
    let page = call.caller().range(page_from(Bytes::new(), None), consistency).await?;
    let at = page.at;
    let (first, next) = render(call.caller(), &page, true)?;
    drop(page);
    match next {
        None => streaming_body::answer(&call, permit, &mut response, first),
        Some(next) => {
            let mut rest = Rest { caller: call.caller().lasting(), at, next: Some(next), permit, excess: 0 };
            rest.count(&first)?;
            Ok(streaming_body::stream(&call, &mut response, first, stream::try_unfold(rest, Rest::page)))
        }
    }
}

/// The rest of a dump.
struct Rest {
    /// Each page is asked for by its right.
    caller: Caller,
    at: i64,
    next: Option<Bytes>,
    permit: RequestPermit,
    /// Bytes that the text under way has beyond [`COUNTED_BYTES`].
    excess: usize,
}

impl Rest {
    /// Counts `text` instead of the one before it, which the client has taken. Text may take six times
    /// the bytes that it was.
    fn count(&mut self, text: &Bytes) -> Result<(), Failure> {
        self.permit.held.shrink(std::mem::take(&mut self.excess));
        let excess = text.len().saturating_sub(COUNTED_BYTES);
        if excess > 0 && !self.permit.held.grow(excess) {
            return Err(self.caller.no_memory().into());
        }
        self.excess = excess;
        Ok(())
    }

    async fn page(mut self) -> Result<Option<(Bytes, Self)>, Failure> {
        let Some(start) = self.next.take() else { return Ok(None) };
        // This node has served revision `at`, so it need not ask anyone again.
        let page = self.caller.range(page_from(start, Some(self.at)), Consistency::Local).await?;
        let (json, next) = render(&self.caller, &page, false)?;
        self.count(&json)?;
        self.next = next;
        Ok(Some((json, self)))
    }
}

fn page_from(start: Bytes, at: Option<i64>) -> RangeQuery {
    RangeQuery { start, at, max_bytes: PAGE_BYTES, ..RangeQuery::ALL }
}

/// Renders a page as a piece of a [`ReadAllResponse`], and returns it with the first key of the next page.
fn render(caller: &Caller, page: &Page, first: bool) -> Result<(Bytes, Option<Bytes>), Failure> {
    let next = next_key(caller, page)?;
    let mut json = Vec::with_capacity(PAGE_BYTES / 4);
    if first {
        json.extend_from_slice(br#"{"Ok":{"#);
    }
    for (n, item) in page.items.iter().enumerate() {
        if !first || n > 0 {
            json.push(b',');
        }
        let text = put_json_string(&mut json, &item.key) && {
            json.push(b':');
            put_json_string(&mut json, &item.record.value)
        };
        if !text {
            return Err(Failure::invalid(format!(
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

/// The key after a page's last one, if there is more.
pub(super) fn next_key(caller: &Caller, page: &Page) -> Result<Option<Bytes>, Error> {
    if !page.more {
        return Ok(None);
    }
    let Some(last) = page.items.last() else {
        let reason = "a page is empty although there is more".to_owned();
        return Err(Error::Internal { node: caller.node_id(), reason });
    };
    let mut next = Vec::with_capacity(last.key.len() + 1);
    next.extend_from_slice(&last.key);
    next.push(0);
    Ok(Some(next.into()))
}

/// Appends `text` as a JSON string; false if it is not UTF-8.
fn put_json_string(out: &mut Vec<u8>, text: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(text) else { return false };
    serde_json::to_writer(out, text).expect("a string has a JSON form and memory takes it");
    true
}
