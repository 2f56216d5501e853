//! `/v1/leases`: leases, whose keys expire unless the lease is kept alive.
//!
//! TTLs are in whole seconds. Lease semantics and expiry are implemented in the layers below.

use actix_web::HttpResponse;
use actix_web::http::header;
use bytes::Bytes;
use kvorum_api::{LeaseTtlResponse, LeasesResponse, RevokeResponse};
use kvorum_core::error::Error;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use super::stamps::RetryHeaders;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::Consistency;

/// A lease grant request.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct GrantBody {
    /// Time to live (TTL), in seconds.
    #[schema(minimum = 1, example = 30)]
    ttl: i64,
    /// Lease ID; assigned by the server if absent or zero.
    id: Option<i64>,
}

/// The current state of a lease.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LeaseResponse<'a> {
    /// Current store revision.
    revision: i64,
    /// Lease ID.
    id: i64,
    /// Remaining TTL, in seconds.
    ttl: i64,
    /// The TTL that the lease was granted with, in seconds.
    granted_ttl: i64,
    /// The attached keys in key order, if requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<KeyItem<'a>>>,
}

/// A key without its value.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct KeyItem<'a> {
    /// The key, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<InBase64<'a>>,
}

impl<'a> KeyItem<'a> {
    pub(in crate::network) fn new(key: &'a [u8]) -> Self {
        let (key, key_base64) = text_or_base64(key);
        Self { key, key_base64 }
    }
}

/// Grant a lease.
#[utoipa::path(
    post,
    path = "/v1/leases",
    operation_id = "grant_lease",
    tag = "leases",
    request_body(content = GrantBody, example = json!({"ttl": 30})),
    responses(
        (status = 201, description = "granted", body = LeaseTtlResponse, headers(("Location" = String, description = "URL path of the lease"))),
        (status = 409, description = "the ID is in use, or the lease limit is reached", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn grant(mut ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let mut permit = ctx.admit().await?;
    let GrantBody { ttl, id } = ctx.json(&mut permit, r#"{"ttl":30} or {"ttl":30,"id":7}"#).await?;
    if ttl < 1 {
        return Err(HttpError::invalid("ttl must be at least 1, in seconds"));
    }
    let granted = ctx.caller().lease_grant(id.unwrap_or(0), ttl).await?;
    let mut response = HttpResponse::Created();
    response.insert_header((header::LOCATION, format!("/v1/leases/{}", granted.id)));
    Ok(response.json(LeaseTtlResponse { revision: granted.revision, id: granted.id, ttl: granted.ttl }))
}

/// List leases.
#[utoipa::path(
    get,
    path = "/v1/leases",
    operation_id = "list_leases",
    tag = "leases",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default) or local")),
    responses(
        (status = 200, description = "the leases", body = LeasesResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn list(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let permit = ctx.admit().await?;
    let list = ctx.caller().leases(consistency).await?;
    let source = streaming_body::SourceSize::of_read(size_of_val(list.ids.as_slice()), list.reservation);
    let body = LeasesResponse { revision: list.revision, leases: list.ids };
    let write = move |json: &mut MeteredJson| json.serialize(&body);
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Get a lease.
#[utoipa::path(
    get,
    path = "/v1/leases/{id}",
    operation_id = "get_lease",
    tag = "leases",
    params(
        ("id" = i64, Path, description = "lease ID"),
        ("keys" = Option<bool>, Query, description = "include the attached keys"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "the state of the lease", body = LeaseResponse, content_type = "application/json"),
        (status = 404, description = "the lease does not exist or has expired", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn get(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(&["keys", CONSISTENCY])?;
    let with_keys = query.flag("keys")?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let id = ctx.path_number("id")?;

    let permit = ctx.admit().await?;
    let lease = ctx.caller().lease_time_to_live(id, with_keys, consistency).await?;
    if lease.granted_ttl == 0 {
        return Err(Error::LeaseNotFound { id }.into());
    }

    let source = streaming_body::SourceSize::new(lease.keys.iter().map(Bytes::len).sum());
    let write = move |json: &mut MeteredJson| {
        let keys = lease.keys.iter().map(|key| KeyItem::new(key));
        json.serialize(&LeaseResponse {
            revision: lease.revision,
            id: lease.id,
            ttl: lease.ttl,
            granted_ttl: lease.granted_ttl,
            keys: with_keys.then(|| keys.collect()),
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Keep a lease alive.
///
/// Resets the lease's TTL.
#[utoipa::path(
    post,
    path = "/v1/leases/{id}/keep-alive",
    operation_id = "keep_lease_alive",
    tag = "leases",
    params(("id" = i64, Path, description = "lease ID")),
    responses(
        (status = 200, description = "the lease was renewed", body = LeaseTtlResponse),
        (status = 404, description = "the lease does not exist or has expired", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn keep_alive(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let id = ctx.path_number("id")?;
    let _permit = ctx.admit().await?;
    let renewed = ctx.caller().lease_keep_alive(id).await?;
    if renewed.ttl == 0 {
        return Err(Error::LeaseNotFound { id }.into());
    }
    Ok(HttpResponse::Ok().json(LeaseTtlResponse { revision: renewed.revision, id, ttl: renewed.ttl }))
}

/// Revoke a lease.
///
/// Removes the lease and deletes all keys attached to it.
#[utoipa::path(
    delete,
    path = "/v1/leases/{id}",
    operation_id = "revoke_lease",
    tag = "leases",
    params(("id" = i64, Path, description = "lease ID"), RetryHeaders),
    responses(
        (status = 200, description = "the lease was revoked and its keys were deleted", body = RevokeResponse),
        (status = 404, description = "the lease does not exist or has expired", body = ErrorResponse),
        (status = 504, description = "the lease was revoked, but deleting its keys outlasted the request timeout; it continues in the background", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn revoke(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    ctx.query(&[])?;
    let id = ctx.path_number("id")?;
    let _permit = ctx.admit().await?;
    let revision = ctx.idempotent_caller()?.lease_revoke(id).await?;
    Ok(HttpResponse::Ok().json(RevokeResponse { revision, revoked: id }))
}
