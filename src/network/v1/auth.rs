//! RBAC queries. `/v1/auth/can` reports whether a user may read or write keys, and through which roles.
//! `/v1/auth/policy` lists the users and roles that the caller may see.
//!
//! Users and roles are managed through etcd's Auth API, over gRPC or as JSON under `/v3/auth`.

use std::collections::BTreeMap;

use actix_web::HttpResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_api::CanResponse;
use kvorum_core::auth::{Permission, PermissionType};
use kvorum_core::keyspace::KeyRange;
use serde::Serialize;
use utoipa::ToSchema;

use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::{CONSISTENCY, Query};
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, VisibleAuthStore};

/// Check a user's permission.
///
/// Any user may check their own permissions. Users with the `root` role may check any user's.
#[utoipa::path(
    get,
    path = "/v1/auth/can",
    tag = "auth",
    params(
        ("user" = String, Query, description = "the user's name"),
        ("permission" = String, Query, description = "read or write"),
        ("key" = Option<String>, Query, description = "a single key"),
        ("prefix" = Option<String>, Query, description = "all keys with this prefix; empty for all keys"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "whether the access is allowed, and by which roles", body = CanResponse),
        (status = 404, description = "the user does not exist", body = ErrorResponse),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn can(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(&["user", "permission", "key", "prefix", CONSISTENCY])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    ctx.check_query_keys(&query, &["key", "prefix"])?;
    let name = user_name(&query)?;
    let right = match query.bytes("permission").map(AsRef::as_ref) {
        Some(b"read") => PermissionType::Read,
        Some(b"write") => PermissionType::Write,
        Some(_) | None => return Err(HttpError::invalid("permission must be read or write")),
    };
    let keys = keys(&query)?;
    let read = async || {
        Ok(streaming_body::to_json(&ctx.caller().roles_granting(name, right, &keys, consistency).await?))
    };
    streaming_body::respond_listing(&ctx, read).await
}

/// Returns the query's parameter `user`.
pub(super) fn user_name(query: &Query) -> Result<&str, HttpError> {
    let name = query.bytes("user").and_then(|name| std::str::from_utf8(name).ok());
    name.ok_or_else(|| HttpError::invalid("user must be a user name"))
}

fn keys(query: &Query) -> Result<KeyRange, HttpError> {
    match (query.bytes("key"), query.bytes("prefix")) {
        (Some(key), None) if !key.is_empty() => Ok(KeyRange::One(key.clone())),
        (None, Some(prefix)) => Ok(KeyRange::prefix(prefix.clone())),
        _ => Err(HttpError::invalid("give either a non-empty key or a prefix")),
    }
}

/// A permission on a key or key range, specified as in a transaction.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct PermissionResponse {
    /// `read`, `write` or `read_write`.
    #[schema(value_type = String)]
    permission: PermissionType,
    /// The key, in base64, if the permission covers a single key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// The inclusive start of the range, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    start_base64: Option<String>,
    /// The exclusive end of the range, in base64; absent if it is unbounded.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
}

impl PermissionResponse {
    fn from_permission(Permission { keys, permission }: &Permission) -> Self {
        let first = Some(STANDARD.encode(keys.start()));
        let (key_base64, start_base64, end_base64) = match keys {
            KeyRange::One(_) => (first, None, None),
            KeyRange::From(_) => (None, first, None),
            KeyRange::Between { end, .. } => (None, first, Some(STANDARD.encode(end))),
        };
        Self { permission: *permission, key_base64, start_base64, end_base64 }
    }
}

/// The RBAC policy: users and roles.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct PolicyResponse<'a> {
    /// Whether authentication is enabled.
    enabled: bool,
    /// Whether all users and roles are listed. Otherwise only the caller and its roles are.
    all: bool,
    /// The roles of each user.
    users: BTreeMap<&'a str, Vec<&'a str>>,
    /// The permissions of each role. The `root` role may do everything, whatever is listed.
    roles: BTreeMap<&'a str, Vec<PermissionResponse>>,
}

/// List users and roles.
///
/// Users see themselves and their own roles. Users with the `root` role see everything.
#[utoipa::path(
    get,
    path = "/v1/auth/policy",
    tag = "auth",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default) or local")),
    responses(
        (status = 200, description = "the users and roles", body = PolicyResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn rules(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let consistency = ctx.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let permit = ctx.admit().await?;
    let visible = ctx.caller().visible_auth_store(consistency).await?;

    let bytes = visible.listed_bytes();
    // Half of the estimate is for the copies from which the JSON is written.
    let source = streaming_body::SourceSize::of_read(bytes / 2, ctx.caller().reserve_listing(bytes).await?);

    // A caller that may see only one user also sees only the roles of that user.
    let VisibleAuthStore { auth_store, only_user: only } = visible;
    let write = move |json: &mut MeteredJson| {
        let users = auth_store.users().filter(|(name, _)| only.as_ref().is_none_or(|only| only == *name));
        let users: BTreeMap<_, Vec<_>> = users
            .map(|(name, user)| (name.as_str(), user.roles.iter().map(String::as_str).collect()))
            .collect();
        let is_visible = |role: &str| only.is_none() || users.values().any(|roles| roles.contains(&role));
        let roles = auth_store.roles().filter(|(name, _)| is_visible(name));
        let roles = roles.map(|(name, role)| {
            (name.as_str(), role.permissions.iter().map(PermissionResponse::from_permission).collect())
        });
        let roles = roles.collect();
        json.serialize(&PolicyResponse {
            enabled: auth_store.is_enabled(),
            all: only.is_none(),
            users,
            roles,
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}
