//! `/v1/leases`: keys that expire unless they are kept alive.
//!
//! Times to live are whole seconds. The meaning of a lease and its end are the
//! business of the layers below.

use actix_web::HttpResponse;
use actix_web::http::header;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::kv::{InBase64, text_or_base64};
use super::stamps::RetryHeaders;
use crate::error::Error;
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::Call;
use crate::network::http::streaming_body::{self, CountedJson};
use crate::service::Consistency;

/// A lease to grant.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::network) struct GrantBody {
    /// How many seconds it lives unless it is kept alive.
    #[schema(minimum = 1, example = 30)]
    ttl: i64,
    /// Its id; one is chosen if it is absent or zero.
    id: Option<i64>,
}

/// A lease that begins to live, for the first time or anew.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LivingAnswer {
    /// The store's revision.
    revision: i64,
    /// The lease.
    id: i64,
    /// How many seconds it lives; a little more than was asked for, if that was too short.
    ttl: i64,
}

/// All leases.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LeasesAnswer {
    /// The store's revision.
    revision: i64,
    /// Their ids, the next to expire first.
    leases: Vec<i64>,
}

/// A lease as it is now.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct LeaseAnswer<'a> {
    /// The store's revision.
    revision: i64,
    /// The lease.
    id: i64,
    /// How many seconds it lives on unless it is kept alive.
    ttl: i64,
    /// Its whole time to live in seconds.
    granted_ttl: i64,
    /// The keys that are attached to it, in order, if they were asked for.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Vec<KeyAnswer<'a>>>,
}

/// A key alone.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct KeyAnswer<'a> {
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<InBase64<'a>>,
}

impl<'a> KeyAnswer<'a> {
    pub(in crate::network) fn of(key: &'a [u8]) -> Self {
        let (key, key_base64) = text_or_base64(key);
        Self { key, key_base64 }
    }
}

/// A lease that has ended.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct RevokedAnswer {
    /// The store's revision after its keys were removed.
    revision: i64,
    /// The lease.
    revoked: i64,
}

/// Grant a lease.
#[utoipa::path(
    post,
    path = "/v1/leases",
    tag = "leases",
    request_body(content = GrantBody, example = json!({"ttl": 30})),
    responses(
        (status = 201, description = "granted", body = LivingAnswer, headers(("Location" = String, description = "the lease's path"))),
        (status = 409, description = "there is a lease of that id", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn grant(mut call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let mut permit = call.admit().await?;
    let GrantBody { ttl, id } = call.json(&mut permit, r#"{"ttl":30} or {"ttl":30,"id":7}"#).await?;
    if ttl < 1 {
        return Err(Failure::invalid("ttl must be at least 1, in seconds"));
    }
    let granted = call.caller().lease_grant(id.unwrap_or(0), ttl).await?;
    let mut response = HttpResponse::Created();
    response.insert_header((header::LOCATION, format!("/v1/leases/{}", granted.id)));
    Ok(response.json(LivingAnswer { revision: granted.revision, id: granted.id, ttl: granted.ttl }))
}

/// List the leases.
#[utoipa::path(
    get,
    path = "/v1/leases",
    tag = "leases",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local")),
    responses(
        (status = 200, description = "the leases", body = LeasesAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn list(call: Call) -> Result<HttpResponse, Failure> {
    let consistency = call.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let permit = call.admit().await?;
    let (revision, leases) = call.caller().leases(consistency).await?;
    let source = streaming_body::Source { bytes: size_of_val(leases.as_slice()), counted: 0 };
    let answer = LeasesAnswer { revision, leases };
    let write = move |json: &mut CountedJson| json.write_all_of(&answer);
    streaming_body::json_answer(&call, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Look at a lease.
#[utoipa::path(
    get,
    path = "/v1/leases/{id}",
    tag = "leases",
    params(
        ("id" = i64, Path, description = "the lease"),
        ("keys" = Option<bool>, Query, description = "answer the keys that are attached to it"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local"),
    ),
    responses(
        (status = 200, description = "what is known of it", body = LeaseAnswer, content_type = "application/json"),
        (status = 404, description = "there is no such lease, or it has ended", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn get(call: Call) -> Result<HttpResponse, Failure> {
    let query = call.query(&["keys", CONSISTENCY])?;
    let (with_keys, consistency) = (query.flag("keys")?, query.consistency(Consistency::Linearizable)?);
    let id = call.path_number("id")?;
    let permit = call.admit().await?;
    let known = call.caller().lease_time_to_live(id, with_keys, consistency).await?;
    if known.granted_ttl == 0 {
        return Err(Error::LeaseNotFound { id }.into());
    }
    let source = streaming_body::Source { bytes: known.keys.iter().map(Bytes::len).sum(), counted: 0 };
    let write = move |json: &mut CountedJson| {
        let keys = known.keys.iter().map(|key| KeyAnswer::of(key));
        json.write_all_of(&LeaseAnswer {
            revision: known.revision,
            id: known.id,
            ttl: known.ttl,
            granted_ttl: known.granted_ttl,
            keys: with_keys.then(|| keys.collect()),
        })
    };
    streaming_body::json_answer(&call, permit, &mut HttpResponse::Ok(), source, write).await
}

/// Keep a lease alive.
///
/// Its time to live begins anew.
#[utoipa::path(
    post,
    path = "/v1/leases/{id}/keep-alive",
    tag = "leases",
    params(("id" = i64, Path, description = "the lease")),
    responses(
        (status = 200, description = "it lives on", body = LivingAnswer),
        (status = 404, description = "there is no such lease, or it has ended", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn keep_alive(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let id = call.path_number("id")?;
    let _permit = call.admit().await?;
    let renewed = call.caller().lease_keep_alive(id).await?;
    if renewed.ttl == 0 {
        return Err(Error::LeaseNotFound { id }.into());
    }
    Ok(HttpResponse::Ok().json(LivingAnswer { revision: renewed.revision, id, ttl: renewed.ttl }))
}

/// Revoke a lease.
///
/// It ends, and the keys that are attached to it are removed.
#[utoipa::path(
    delete,
    path = "/v1/leases/{id}",
    tag = "leases",
    params(("id" = i64, Path, description = "the lease"), RetryHeaders),
    responses(
        (status = 200, description = "it has ended and its keys are gone", body = RevokedAnswer),
        (status = 404, description = "there is no such lease, or it has ended", body = ErrorAnswer),
        (status = 504, description = "it has ended, but its many keys are still being removed; that goes on", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn revoke(call: Call) -> Result<HttpResponse, Failure> {
    call.query(&[])?;
    let id = call.path_number("id")?;
    let _permit = call.admit().await?;
    let revision = call.caller_once()?.lease_revoke(id).await?;
    Ok(HttpResponse::Ok().json(RevokedAnswer { revision, revoked: id }))
}
