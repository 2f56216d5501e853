//! Issues stamps, both on request and with every response to a request that carried one.
//!
//! A stamp is a token that a client sends with an idempotency key, so that the cluster can reject a retry
//! that arrives after the key was evicted (`service/stamps.rs`).

use std::rc::Rc;

use actix_web::http::header::{self, HeaderName, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};
use kvorum_api::StampResponse;
use utoipa::IntoParams;

use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::{PublicRequest, Shared};
use crate::service::stamps::STAMP_HEADER;

const STAMP: HeaderName = HeaderName::from_static(STAMP_HEADER);

/// The headers that make a write safe to retry, for the `OpenAPI` document.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only describes the headers, which `idempotency()` reads")]
pub(in crate::network) struct RetryHeaders {
    /// 1 to 256 bytes; makes retries apply at most once while the key is remembered
    #[param(rename = "Idempotency-Key")]
    key: Option<String>,
    /// from GET /v1/stamp, the same on every retry; once the key may have been forgotten, the write is
    /// rejected with 409 `stale_stamp`. The response has a newer stamp in the same header
    #[param(rename = "X-Kvorum-Stamp")]
    stamp: Option<String>,
}

/// Get a stamp.
///
/// A write that carries it with its `Idempotency-Key` executes at most once, however late an attempt arrives.
#[utoipa::path(get, path = "/v1/stamp", operation_id = "issue_stamp", tag = "kv",
    responses(
        (status = 200, description = "a stamp", body = StampResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ))]
pub(in crate::network) async fn issue(ctx: PublicRequest) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let stamp = ctx.stamp().await?;
    Ok(HttpResponse::Ok().insert_header((header::CACHE_CONTROL, "no-store")).json(StampResponse { stamp }))
}

/// Adds a fresh stamp to a response, so that a client that keeps writing need not request one.
pub(in crate::network) struct Renewal(Rc<Shared>);

impl Renewal {
    /// Returns a renewal if `request` carries a stamp.
    pub(in crate::network) fn for_request(request: &HttpRequest) -> Option<Self> {
        request.headers().get(STAMP)?;
        request.app_data().cloned().map(Self)
    }

    pub(in crate::network) fn add_to(self, response: &mut HttpResponse) {
        if let Some(Ok(stamp)) = self.0.service.stamp().map(HeaderValue::try_from) {
            response.headers_mut().insert(STAMP, stamp);
        }
    }
}
