//! Translates errors of the etcd API into those of the HTTP API.
//!
//! Users and roles are managed through etcd's API, which returns etcd's error messages. Callers get the same
//! codes and statuses as from the rest of the API.

use kvorum_api::ErrorCode;
use serde::Deserialize;
use serde_json::Map;

use crate::error::ErrorParts;

/// An etcd error body. Its other fields duplicate these.
#[derive(Debug, Deserialize)]
struct EtcdErrorBody {
    code: i32,
    message: String,
}

/// Prefix of nearly every etcd message.
const PREFIX: &str = "etcdserver: ";

/// An etcd message with its HTTP status, its code, and a clearer message if it needs one.
type Mapping = (&'static str, u16, ErrorCode, Option<&'static str>);

static MAPPINGS: [Mapping; 24] = [
    // The client never sends an empty name, so this refers to the caller.
    ("user name is empty", 401, ErrorCode::Unauthenticated, Some("this cluster requires a login")),
    ("invalid auth token", 401, ErrorCode::InvalidToken, Some("the token is invalid or has expired")),
    (
        "revision of auth store is old",
        401,
        ErrorCode::OldAuthRevision,
        Some("users or roles have changed since this login"),
    ),
    (
        "authentication failed, invalid user ID or password",
        401,
        ErrorCode::WrongPassword,
        Some("unknown user or wrong password"),
    ),
    (
        "auth: authentication failed, password was given for no password user",
        401,
        ErrorCode::NoPassword,
        Some("this user has no password"),
    ),
    (
        "permission denied",
        403,
        ErrorCode::PermissionDenied,
        Some("the user does not have permission to do this"),
    ),
    ("user name not found", 404, ErrorCode::UserNotFound, Some("there is no such user")),
    ("role name not found", 404, ErrorCode::RoleNotFound, Some("there is no such role")),
    (
        "role is not granted to the user",
        404,
        ErrorCode::RoleNotGranted,
        Some("the user does not have this role"),
    ),
    (
        "permission is not granted to the role",
        404,
        ErrorCode::PermissionNotGranted,
        Some("the role has no permission on exactly these keys"),
    ),
    ("user name already exists", 409, ErrorCode::UserExists, Some("the user already exists")),
    ("role name already exists", 409, ErrorCode::RoleExists, Some("the role already exists")),
    ("root user does not exist", 409, ErrorCode::NoRootUser, Some("there is no user root")),
    (
        "root user does not have root role",
        409,
        ErrorCode::NoRootRole,
        Some("the user root does not have the role root"),
    ),
    ("authentication is not enabled", 409, ErrorCode::AuthDisabled, None),
    (
        "invalid auth management",
        400,
        ErrorCode::InvalidRequest,
        Some("not allowed for root while authentication is enabled, for built-in roles, or for empty ranges"),
    ),
    ("role name is empty", 400, ErrorCode::InvalidRequest, None),
    ("mvcc: database space exceeded", 507, ErrorCode::NoSpace, None),
    ("corrupt cluster", 500, ErrorCode::CorruptAlarm, None),
    ("too many requests", 429, ErrorCode::Overloaded, None),
    ("no leader", 503, ErrorCode::Unavailable, None),
    ("server stopped", 503, ErrorCode::Unavailable, None),
    // Sent by servers that do not serve these requests.
    ("Not Found", 404, ErrorCode::NotServed, Some(NOT_SERVED)),
    ("not supported", 404, ErrorCode::NotServed, Some(NOT_SERVED)),
];

const NOT_SERVED: &str = "this node does not support users and roles";

/// gRPC status codes.
const DEADLINE_EXCEEDED: i32 = 4;
const RESOURCE_EXHAUSTED: i32 = 8;
const ABORTED: i32 = 10;
const UNIMPLEMENTED: i32 = 12;
const UNAVAILABLE: i32 = 14;
const CLIENT_ERROR_CODES: [i32; 3] = [3, 9, 11];

/// Parses an etcd error, or returns `None` if the body is not one.
///
/// If `is_write` is set, a timeout becomes an unknown outcome. `own_code` is Kvorum's error code, which a
/// response header carries for errors that etcd does not have.
pub(crate) fn parse(body: &[u8], own_code: Option<&str>, is_write: bool) -> Option<(u16, ErrorParts)> {
    let EtcdErrorBody { code, message } = serde_json::from_slice(body).ok()?;
    let own_code = own_code.map(ErrorCode::from);
    let text = message.strip_prefix(PREFIX).unwrap_or(&message);
    let (status, code, message) = match MAPPINGS.iter().find(|(known, ..)| *known == text) {
        Some((_, status, code, clearer)) => (*status, code.clone(), clearer.unwrap_or(text)),
        None if code == UNIMPLEMENTED => (404, ErrorCode::NotServed, NOT_SERVED),
        None if code == ABORTED => (409, ErrorCode::StaleStamp, text),
        None if own_code == Some(ErrorCode::InvalidClusterSecret) => {
            (401, ErrorCode::InvalidClusterSecret, text)
        }
        None if own_code == Some(ErrorCode::RemoteAccessDenied) => (401, ErrorCode::RemoteAccessDenied, text),
        None if CLIENT_ERROR_CODES.contains(&code) => (400, ErrorCode::InvalidRequest, text),
        None if matches!(own_code, Some(ErrorCode::Overloaded | ErrorCode::Throttled)) => {
            (429, ErrorCode::Overloaded, text)
        }
        None if code == RESOURCE_EXHAUSTED => (413, ErrorCode::TooLarge, text),
        None if [DEADLINE_EXCEEDED, UNAVAILABLE].contains(&code) => {
            (504, if is_write { ErrorCode::OutcomeUnknown } else { ErrorCode::Timeout }, text)
        }
        None => (500, ErrorCode::Internal, text),
    };
    Some((status, ErrorParts { code, message: message.to_owned(), details: Map::new() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn etcd_errors_map_to_api_codes() {
        for (code, message, is_write, expected) in [
            (9, "etcdserver: user name not found", true, (404, "user_not_found")),
            (3, "etcdserver: user name is empty", true, (401, "unauthenticated")),
            (
                2,
                "auth: authentication failed, password was given for no password user",
                true,
                (401, "no_password"),
            ),
            (3, "etcdserver: permission not given", true, (400, "invalid_request")),
            (14, "etcdserver: no leader", true, (503, "unavailable")),
            (14, "etcdserver: request timed out", true, (504, "outcome_unknown")),
            (14, "etcdserver: request timed out", false, (504, "timeout")),
            (8, "etcdserver: there are too many users", true, (413, "too_large")),
            (10, "etcdserver: the stamp is too old", true, (409, "stale_stamp")),
            (12, "unknown method UserAdd", true, (404, "not_served")),
            (13, "etcdserver: a disk is gone", true, (500, "internal")),
        ] {
            let body = serde_json::json!({ "error": message, "code": code, "message": message });
            let (status, parts) = parse(body.to_string().as_bytes(), None, is_write).unwrap();
            assert_eq!((status, parts.code.as_str()), expected, "{message}");
        }
        assert!(parse(b"<html>", None, true).is_none());
        let (status, parts) = parse(br#"{"code":8,"message":"any"}"#, Some("throttled"), true).unwrap();
        assert_eq!((status, parts.code.as_str()), (429, "overloaded"));
    }
}
