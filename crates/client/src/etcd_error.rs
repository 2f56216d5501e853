//! The errors of etcd's calls, in the words of all others.
//!
//! Users and roles are managed by calls that etcd has too, and whose errors it has worded. Callers
//! here see the codes and statuses that the rest of the API would answer.

use serde::Deserialize;
use serde_json::Map;

use crate::error::{ErrorParts, UNAUTHORIZED};
use crate::stamp::STALE_STAMP;

/// The body of an error; further fields repeat these.
#[derive(Debug, Deserialize)]
struct EtcdErrorBody {
    code: i32,
    message: String,
}

/// Before nearly every message.
const PREFIX: &str = "etcdserver: ";

/// The status and code that stand for an error of etcd's, and a message if its own is not clear.
type Known = (&'static str, u16, &'static str, Option<&'static str>);

const KNOWN: [Known; 24] = [
    // The client sends no empty name, so that this is about the caller.
    ("user name is empty", 401, "unauthenticated", Some("this cluster requires a login")),
    ("invalid auth token", 401, "invalid_token", Some("the token is invalid or has expired")),
    (
        "revision of auth store is old",
        401,
        "old_auth_revision",
        Some("users or roles were changed since this login"),
    ),
    (
        "authentication failed, invalid user ID or password",
        401,
        "wrong_password",
        Some("there is no such user, or it has another password"),
    ),
    (
        "auth: authentication failed, password was given for no password user",
        401,
        "no_password",
        Some("this user has no password"),
    ),
    ("permission denied", 403, "permission_denied", Some("the user has no right to do this")),
    ("user name not found", 404, "user_not_found", Some("there is no such user")),
    ("role name not found", 404, "role_not_found", Some("there is no such role")),
    ("role is not granted to the user", 404, "role_not_granted", Some("the user does not have this role")),
    (
        "permission is not granted to the role",
        404,
        "permission_not_granted",
        Some("the role has no right to exactly these keys"),
    ),
    ("user name already exists", 409, "user_exists", Some("the user exists already")),
    ("role name already exists", 409, "role_exists", Some("the role exists already")),
    ("root user does not exist", 409, "no_root_user", Some("there is no user root")),
    (
        "root user does not have root role",
        409,
        "no_root_role",
        Some("the user root does not have the role root"),
    ),
    ("authentication is not enabled", 409, "auth_not_enabled", None),
    (
        "invalid auth management",
        400,
        "invalid_request",
        Some(
            "this is refused for root while authentication is enabled, for built-in roles, and for ranges without a key",
        ),
    ),
    ("role name is empty", 400, "invalid_request", None),
    ("mvcc: database space exceeded", 507, "no_space", None),
    ("corrupt cluster", 500, "corrupt_alarm", None),
    ("too many requests", 429, "overloaded", None),
    ("no leader", 503, "unavailable", None),
    ("server stopped", 503, "unavailable", None),
    // Of releases without users and roles, and of nodes that do not serve these calls.
    ("Not Found", 404, "not_served", Some(NOT_SERVED)),
    ("not supported", 404, "not_served", Some(NOT_SERVED)),
];

const NOT_SERVED: &str = "this node does not know users and roles";

/// gRPC's numbers.
const DEADLINE_EXCEEDED: i32 = 4;
const RESOURCE_EXHAUSTED: i32 = 8;
const ABORTED: i32 = 10;
const UNIMPLEMENTED: i32 = 12;
const UNAVAILABLE: i32 = 14;
const CALLERS_FAULT: [i32; 3] = [3, 9, 11];

/// Reads an error; `None` if the body holds none.
///
/// `changes` tells whether the call changes something: a time-out then leaves open what happened.
/// `own_code` is Kvorum's error code, which a response header carries for errors that etcd does not have.
pub(crate) fn read(body: &[u8], own_code: Option<&str>, changes: bool) -> Option<(u16, ErrorParts)> {
    let EtcdErrorBody { code, message } = serde_json::from_slice(body).ok()?;
    let said = message.strip_prefix(PREFIX).unwrap_or(&message);
    let (status, code, message) = match KNOWN.iter().find(|(known, ..)| *known == said) {
        Some((_, status, code, clearer)) => (*status, *code, clearer.unwrap_or(said)),
        None if code == UNIMPLEMENTED => (404, "not_served", NOT_SERVED),
        None if code == ABORTED => (409, STALE_STAMP, said),
        None if own_code == Some(UNAUTHORIZED) => (401, UNAUTHORIZED, said),
        None if CALLERS_FAULT.contains(&code) => (400, "invalid_request", said),
        None if matches!(own_code, Some("overloaded" | "user_overloaded")) => (429, "overloaded", said),
        None if code == RESOURCE_EXHAUSTED => (413, "too_large", said),
        None if [DEADLINE_EXCEEDED, UNAVAILABLE].contains(&code) => {
            (504, if changes { "outcome_unknown" } else { "timeout" }, said)
        }
        None => (500, "internal", said),
    };
    Some((status, ErrorParts { code: code.to_owned(), message: message.to_owned(), details: Map::new() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_have_the_codes_of_the_rest_of_the_api() {
        for (code, message, changes, expected) in [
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
            let (status, parts) = read(body.to_string().as_bytes(), None, changes).unwrap();
            assert_eq!((status, parts.code.as_str()), expected, "{message}");
        }
        assert!(read(b"<html>", None, true).is_none());
        let (status, parts) = read(br#"{"code":8,"message":"any"}"#, Some("user_overloaded"), true).unwrap();
        assert_eq!((status, parts.code.as_str()), (429, "overloaded"));
    }
}
