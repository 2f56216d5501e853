//! `/v1/quotas`: how many bytes the keys with a prefix may take together.

use actix_web::HttpResponse;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use super::stamps::RetryHeaders;
use crate::mvcc::Quota;
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::request::Call;

/// The part of a path before the prefix.
const PATH: &str = "/v1/quotas/";

/// A quota to set.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct QuotaBody {
    /// The most bytes of all keys and their newest values together.
    #[schema(example = 1_073_741_824)]
    limit_bytes: u64,
}

/// A quota.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotaItem<'a> {
    /// The prefix, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefix: Option<&'a str>,
    /// The prefix in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    prefix_base64: Option<InBase64<'a>>,
    /// The most bytes of all keys and their newest values together.
    limit_bytes: u64,
    /// The bytes that they take, as far as they are counted.
    used_bytes: u64,
    /// Whether all keys are counted. The quota refuses nothing before.
    counted: bool,
    /// The key that is counted next, if it is UTF-8; absent once all are.
    #[serde(skip_serializing_if = "Option::is_none")]
    next_key: Option<&'a str>,
    /// The same in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    next_key_base64: Option<InBase64<'a>>,
}

impl<'a> QuotaItem<'a> {
    fn of(prefix: &'a Bytes, quota: &'a Quota) -> Self {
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

/// A quota as it is now.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotaAnswer<'a> {
    /// The store's revision.
    revision: i64,
    /// The quota.
    quota: QuotaItem<'a>,
}

/// Quotas as they are now.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotasAnswer<'a> {
    /// The store's revision.
    revision: i64,
    /// The quotas, in the order of their prefixes.
    quotas: Vec<QuotaItem<'a>>,
}

/// The answer to the end of a quota.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct QuotaRemovedAnswer {
    /// The store's revision.
    revision: i64,
    /// How many quotas were removed: 1, or 0 if exactly this prefix had none.
    deleted: u64,
}

fn answer((revision, quota): (i64, Quota), prefix: &Bytes) -> HttpResponse {
    HttpResponse::Ok().json(QuotaAnswer { revision, quota: QuotaItem::of(prefix, &quota) })
}

/// List the quotas.
///
/// Only quotas whose keys the caller may read are told.
#[utoipa::path(
    get,
    path = "/v1/quotas",
    tag = "management",
    responses(
        (status = 200, description = "the quotas", body = QuotasAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn list(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let _permit = call.admit().await?;
    let (revision, quotas) = call.caller().quotas().await?;
    let quotas = quotas.iter().map(|(prefix, quota)| QuotaItem::of(prefix, quota)).collect();
    Ok(HttpResponse::Ok().json(QuotasAnswer { revision, quotas }))
}

/// Look at a quota.
#[utoipa::path(
    get,
    path = "/v1/quotas/{prefix}",
    tag = "management",
    params(("prefix" = String, Path, description = "percent-encoded bytes; slashes may stand as they are")),
    responses(
        (status = 200, description = "the quota", body = QuotaAnswer, content_type = "application/json"),
        (status = 404, description = "exactly this prefix has none", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn get(call: Call) -> Result<HttpResponse, Failure> {
    let prefix = call.path_key(PATH)?;
    call.query(&[])?;
    let _permit = call.admit().await?;
    Ok(answer(call.caller().quota(&prefix).await?, &prefix))
}

/// Set a quota.
///
/// The keys with this prefix may take so many bytes together, each with its newest value. Keys that are
/// there already are counted first, which takes a while if they are many; the answer tells how far that
/// is. Writes beyond the quota are refused then (507), and nothing else.
#[utoipa::path(
    put,
    path = "/v1/quotas/{prefix}",
    tag = "management",
    request_body(content = QuotaBody, example = json!({"limit_bytes": 1_073_741_824})),
    params(
        ("prefix" = String, Path, description = "percent-encoded bytes; slashes may stand as they are"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "the quota", body = QuotaAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    ),
    security(("cluster_secret" = []))
)]
pub(in crate::network) async fn set(mut call: Call) -> Result<HttpResponse, Failure> {
    call.caller().may_manage().await?;
    let prefix = call.path_key(PATH)?;
    call.query(&[])?;
    let mut permit = call.admit().await?;
    let QuotaBody { limit_bytes } = call.json(&mut permit, r#"{"limit_bytes":1073741824}"#).await?;
    Ok(answer(call.caller_once()?.set_quota(prefix.clone(), limit_bytes).await?, &prefix))
}

/// Remove a quota.
///
/// Removing one that is not there succeeds and says so.
#[utoipa::path(
    delete,
    path = "/v1/quotas/{prefix}",
    tag = "management",
    params(
        ("prefix" = String, Path, description = "percent-encoded bytes; slashes may stand as they are"),
        RetryHeaders,
    ),
    responses(
        (status = 200, description = "exactly this prefix has none any more", body = QuotaRemovedAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    ),
    security(("cluster_secret" = []))
)]
pub(in crate::network) async fn remove(call: Call) -> Result<HttpResponse, Failure> {
    call.caller().may_manage().await?;
    let prefix = call.path_key(PATH)?;
    call.query(&[])?;
    let _permit = call.admit().await?;
    let (revision, was_there) = call.caller_once()?.remove_quota(prefix).await?;
    Ok(HttpResponse::Ok().json(QuotaRemovedAnswer { revision, deleted: u64::from(was_there) }))
}
