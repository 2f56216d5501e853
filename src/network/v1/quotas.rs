//! `/v1/quotas`: storage quotas per key prefix, and `/v1/lease-limit`.

use actix_web::HttpResponse;
use bytes::Bytes;
use kvorum_api::RemoveQuotaResponse;
use kvorum_mvcc::Quota;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use super::stamps::RetryHeaders;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body;

/// The URL path that precedes the key prefix.
const PATH: &str = "/v1/quotas/";

/// A request to set a quota.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct QuotaBody {
    /// Maximum total size of the keys and their latest values, in bytes.
    #[schema(example = 1_073_741_824)]
    limit_bytes: u64,
}

/// A quota.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotaItem<'a> {
    /// The prefix, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// Maximum total size of the keys and their latest values, in bytes.
    limit_bytes: u64,
    /// Bytes used by the keys counted so far.
    used_bytes: u64,
    /// Whether all existing keys have been counted. The quota is not enforced until then.
    counted: bool,
    /// The next key to be counted, if it is valid UTF-8; absent once counting is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_key: Option<&'a str>,
    /// The next key in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    next_key_base64: Option<InBase64<'a>>,
}

impl<'a> QuotaItem<'a> {
    fn new(prefix: &'a Bytes, quota: &'a Quota) -> Self {
        let (prefix, prefix_base64) = text_or_base64(prefix);
        let next = quota.next.as_ref().map(|key| text_or_base64(key));
        let (next_key, next_key_base64) = next.unwrap_or_default();
        Self {
            prefix,
            prefix_base64,
            limit_bytes: quota.limit,
            used_bytes: quota.used,
            counted: quota.next.is_none(),
            next_key,
            next_key_base64,
        }
    }
}

/// The current state of a quota.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotaResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// The quota.
    quota: QuotaItem<'a>,
}

/// The current state of all quotas.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotasResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// The quotas, in prefix order.
    quotas: Vec<QuotaItem<'a>>,
}

fn quota_response((revision, quota): (i64, Quota), prefix: &Bytes) -> HttpResponse {
    HttpResponse::Ok().json(QuotaResponse { revision, quota: QuotaItem::new(prefix, &quota) })
}

/// List quotas.
///
/// Returns only the quotas whose keys the caller has permission to read.
#[utoipa::path(
    get,
    path = "/v1/quotas",
    operation_id = "list_quotas",
    tag = "management",
    responses(
        (status = 200, description = "the quotas", body = QuotasResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn list(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let read = async || {
        let (revision, quotas) = ctx.caller().quotas().await?;
        let quotas = quotas.iter().map(|(prefix, quota)| QuotaItem::new(prefix, quota)).collect();
        Ok(streaming_body::to_json(&QuotasResponse { revision, quotas }))
    };
    streaming_body::respond_listing(&ctx, read).await
}

/// Get a quota.
#[utoipa::path(
    get,
    path = "/v1/quotas/{prefix}",
    operation_id = "get_quota",
    tag = "management",
    params(("prefix" = String, Path, description = "percent-encoded prefix; slashes need no escaping")),
    responses(
        (status = 200, description = "the quota", body = QuotaResponse, content_type = "application/json"),
        (status = 404, description = "this exact prefix has no quota", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn get(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let prefix = ctx.path_key(PATH)?;
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    Ok(quota_response(ctx.caller().quota(&prefix).await?, &prefix))
}

/// Set a quota.
///
/// Limits the total size of the keys with this prefix and their latest values. Existing keys are counted
/// first, which can take a while; the response reports the progress. After that, writes that would exceed the
/// quota are rejected with 507. Other requests are unaffected.
#[utoipa::path(
    put,
    path = "/v1/quotas/{prefix}",
    operation_id = "set_quota",
    tag = "management",
    request_body(content = QuotaBody, example = json!({"limit_bytes": 1_073_741_824})),
    params(
        ("prefix" = String, Path, description = "percent-encoded prefix; slashes need no escaping"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "the quota", body = QuotaResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(in crate::network) async fn set(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    let prefix = ctx.path_key(PATH)?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let QuotaBody { limit_bytes } = ctx.json(&mut permit, r#"{"limit_bytes":1073741824}"#).await?;
    Ok(quota_response(ctx.idempotent_caller()?.set_quota(prefix.clone(), limit_bytes).await?, &prefix))
}

/// Remove a quota.
///
/// Removing a quota that does not exist succeeds, with `deleted` set to 0.
#[utoipa::path(
    delete,
    path = "/v1/quotas/{prefix}",
    operation_id = "remove_quota",
    tag = "management",
    params(
        ("prefix" = String, Path, description = "percent-encoded prefix; slashes need no escaping"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "the quota was removed or did not exist", body = RemoveQuotaResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(in crate::network) async fn remove(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    let prefix = ctx.path_key(PATH)?;
    ctx.query(&[])?;
    let _permit = ctx.admit().await?;
    let (revision, existed) = ctx.idempotent_caller()?.remove_quota(prefix).await?;
    Ok(HttpResponse::Ok().json(RemoveQuotaResponse { revision, deleted: u64::from(existed) }))
}

/// The lease limit.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct LeaseLimit {
    /// Maximum number of leases.
    #[schema(value_type = u64, minimum = 1, example = 2_000_000)]
    limit: std::num::NonZeroU64,
}

/// Set the lease limit.
///
/// A grant is rejected with 409 once the cluster has this many leases, or its user half as many without having the
/// `root` role. Existing leases are kept. The default is one million.
#[utoipa::path(
    put,
    path = "/v1/lease-limit",
    operation_id = "set_lease_limit",
    tag = "management",
    request_body(content = LeaseLimit, example = json!({"limit": 2_000_000})),
    params(RetryHeaders),
    responses(
        (status = 200, description = "the new limit", body = LeaseLimit, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    ),
)]
pub(in crate::network) async fn set_lease_limit(
    mut ctx: HttpRequestContext,
) -> Result<HttpResponse, HttpError> {
    ctx.caller().may_manage().await?;
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let body: LeaseLimit = ctx.json(&mut permit, r#"{"limit":2000000}"#).await?;
    ctx.idempotent_caller()?.set_lease_limit(body.limit.get()).await?;
    Ok(HttpResponse::Ok().json(body))
}
