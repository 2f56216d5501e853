//! `/v1/auth/can`: whether a user may read or write keys, and why. `/v1/auth/policy`: the users and roles
//! that the caller may see.
//!
//! Users and roles themselves are managed by etcd's calls, over gRPC or in JSON under `/v3/auth`.

use std::collections::BTreeMap;

use actix_web::HttpResponse;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use utoipa::ToSchema;

use crate::auth::{Grant, Right};
use crate::keyspace::KeyRange;
use crate::network::error::{ErrorAnswer, Failure};
use crate::network::http::query::{CONSISTENCY, Query};
use crate::network::http::request::Call;
use crate::network::http::streaming_body::{self, CountedJson};
use crate::service::{Consistency, SeenRules};

/// Whether a user may do something.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct CanAnswer {
    /// True if it is allowed.
    allowed: bool,
    /// The roles by which it is; one alone, or several that each have a part in it.
    roles: Vec<String>,
    /// Whether the user can log in by a password; others do by their certificate.
    has_password: bool,
}

/// May a user read or write keys?
///
/// Everybody may ask for themselves, and who has the role `root` for all.
#[utoipa::path(
    get,
    path = "/v1/auth/can",
    tag = "management",
    params(
        ("user" = String, Query, description = "the user's name"),
        ("permission" = String, Query, description = "read or write"),
        ("key" = Option<String>, Query, description = "this key"),
        ("prefix" = Option<String>, Query, description = "all keys that begin with these bytes; empty for all"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local"),
    ),
    responses(
        (status = 200, description = "yes or no, and by which roles", body = CanAnswer),
        (status = 404, description = "there is no such user", body = ErrorAnswer),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn can(call: Call) -> Result<HttpResponse, Failure> {
    let query = call.query(&["user", "permission", "key", "prefix", CONSISTENCY])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    call.check_query_keys(&query, &["key", "prefix"])?;
    let name = query.bytes("user").and_then(|name| std::str::from_utf8(name).ok());
    let name = name.ok_or_else(|| Failure::invalid("user must be the name of one"))?;
    let right = match query.bytes("permission").map(AsRef::as_ref) {
        Some(b"read") => Right::Read,
        Some(b"write") => Right::Write,
        Some(_) | None => return Err(Failure::invalid("permission must be read or write")),
    };
    let keys = keys(&query)?;
    let _permit = call.admit().await?;
    let (roles, has_password) = call.caller().roles_behind(name, right, &keys, consistency).await?;
    Ok(HttpResponse::Ok().json(CanAnswer { allowed: !roles.is_empty(), roles, has_password }))
}

fn keys(query: &Query) -> Result<KeyRange, Failure> {
    match (query.bytes("key"), query.bytes("prefix")) {
        (Some(key), None) if !key.is_empty() => Ok(KeyRange::One(key.clone())),
        (None, Some(prefix)) => Ok(KeyRange::prefix(prefix.clone())),
        _ => Err(Failure::invalid("name either a key, which is not empty, or a prefix")),
    }
}

/// A right to keys, which are named as in a transaction.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct RightAnswer {
    /// `read`, `write` or `read_write`.
    #[schema(value_type = String)]
    permission: Right,
    /// The one key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// Or the first key of a range, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    start_base64: Option<String>,
    /// The key before which the range ends, in base64; absent if it has no end.
    #[serde(skip_serializing_if = "Option::is_none")]
    end_base64: Option<String>,
}

impl RightAnswer {
    fn of(Grant { keys, permission }: &Grant) -> Self {
        let first = Some(STANDARD.encode(keys.start()));
        let (key_base64, start_base64, end_base64) = match keys {
            KeyRange::One(_) => (first, None, None),
            KeyRange::From(_) => (None, first, None),
            KeyRange::Between { end, .. } => (None, first, Some(STANDARD.encode(end))),
        };
        Self { permission: *permission, key_base64, start_base64, end_base64 }
    }
}

/// Users and roles.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct RulesAnswer<'a> {
    /// True if callers have to log in.
    enabled: bool,
    /// True if these are all; otherwise they are the caller and its roles.
    all: bool,
    /// The roles of each user.
    users: BTreeMap<&'a str, Vec<&'a str>>,
    /// The rights of each role. The role `root` may do everything, whatever is listed.
    roles: BTreeMap<&'a str, Vec<RightAnswer>>,
}

/// List users and roles.
///
/// Users see themselves and their own roles, and those with the role `root` see all.
#[utoipa::path(
    get,
    path = "/v1/auth/policy",
    tag = "management",
    params(("consistency" = Option<String>, Query, description = "linearizable (the default), lease or local")),
    responses(
        (status = 200, description = "the users and roles", body = RulesAnswer, content_type = "application/json"),
        (status = "default", description = "refused or failed", body = ErrorAnswer),
    )
)]
pub(in crate::network) async fn rules(call: Call) -> Result<HttpResponse, Failure> {
    let consistency = call.query(&[CONSISTENCY])?.consistency(Consistency::Linearizable)?;
    let permit = call.admit().await?;
    let SeenRules { rules, only } = call.caller().seen_rules(consistency).await?;
    // An estimate, by which a large answer is written on a thread of its own.
    let grants = rules.roles().map(|(_, role)| 1 + role.grants.len()).sum::<usize>();
    let source = streaming_body::Source { bytes: 64 * (rules.users().count() + grants), counted: 0 };
    let write = move |json: &mut CountedJson| {
        let users = rules.users().filter(|(name, _)| only.as_ref().is_none_or(|only| only == *name));
        let users: BTreeMap<_, Vec<_>> = users
            .map(|(name, user)| (name.as_str(), user.roles.iter().map(String::as_str).collect()))
            .collect();
        let is_seen = |role: &str| only.is_none() || users.values().any(|roles| roles.contains(&role));
        let roles = rules.roles().filter(|(name, _)| is_seen(name));
        let roles =
            roles.map(|(name, role)| (name.as_str(), role.grants.iter().map(RightAnswer::of).collect()));
        let roles = roles.collect();
        json.write_all_of(&RulesAnswer { enabled: rules.is_enabled(), all: only.is_none(), users, roles })
    };
    streaming_body::json_answer(&call, permit, &mut HttpResponse::Ok(), source, write).await
}
