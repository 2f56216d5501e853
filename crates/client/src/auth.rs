//! Authentication and RBAC: users, roles and permissions.
//!
//! The model and the requests are etcd's: a user has roles, a role has permissions on keys, and the `root`
//! role allows everything. While authentication is disabled, every client has full access.

use crate::PermissionCheck;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::credentials::AuthScope;
use crate::error::protocol_error;
use crate::item::Base64;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Error, ErrorCode, Logout, Range};

/// The smallest possible key. As a range end, it means no upper bound.
const MIN_KEY: &[u8] = &[0];

const ROTATION_PATH: &str = "/v1/auth/rotation";

/// The type of access that a permission allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
#[non_exhaustive]
pub enum PermissionType {
    /// Read access.
    Read,
    /// Write access.
    Write,
    /// Read and write access.
    ReadWrite,
}

impl PermissionType {
    /// Returns `read`, `write` or `readwrite`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "readwrite",
        }
    }
}

/// A permission granted to a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permission {
    /// The type of access.
    pub permission_type: PermissionType,
    /// The keys that it covers.
    pub keys: Range,
}

/// The cluster's authentication status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuthStatus {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// Increases with every change to users, roles or permissions.
    pub revision: u64,
}

/// etcd's responses omit zero and empty fields.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct AuthStatusBody {
    enabled: bool,
    #[serde(rename = "authRevision")]
    revision: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NamesBody {
    users: Vec<String>,
    roles: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PermissionsBody {
    perm: Vec<PermissionBody>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct PermissionBody {
    #[serde(rename = "permType")]
    perm_type: Option<PermissionType>,
    key: Base64,
    range_end: Base64,
}

impl From<PermissionBody> for Permission {
    fn from(body: PermissionBody) -> Self {
        Self {
            permission_type: body.perm_type.unwrap_or(PermissionType::Read),
            keys: from_etcd_range(body.key.0, body.range_end.0),
        }
    }
}

/// Returns the first key after all keys with `prefix`, or [`MIN_KEY`] if there is none.
fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return MIN_KEY.to_vec() };
    let mut end: Vec<u8> = prefix.iter().take(last + 1).copied().collect();
    if let Some(byte) = end.last_mut() {
        *byte += 1;
    }
    end
}

/// Converts a range to etcd's `key` and `range_end`. The end is empty for a single key, and [`MIN_KEY`] for
/// an unbounded range.
///
/// # Errors
/// `InvalidInput` if the range is empty.
fn to_etcd_range(keys: &Range) -> Result<(Bytes, Vec<u8>), Error> {
    let min_key = || Bytes::from_static(MIN_KEY);
    let start_or_min = |start: &Bytes| if start.is_empty() { min_key() } else { start.clone() };
    let (start, end) = match keys {
        Range::All => (min_key(), MIN_KEY.to_vec()),
        Range::Key(key) => (key.clone(), Vec::new()),
        Range::Prefix(prefix) => (start_or_min(prefix), prefix_end(prefix)),
        Range::Between { start, end } => {
            let start = start.as_ref().map_or_else(min_key, start_or_min);
            if end.as_ref().is_some_and(|end| *end <= start) {
                return Err(Error::InvalidInput(
                    "the range is empty: its end is not after its start".to_owned(),
                ));
            }
            (start, end.as_ref().map_or_else(|| MIN_KEY.to_vec(), |end| end.to_vec()))
        }
    };
    if start.is_empty() {
        return Err(Error::InvalidInput("the key is empty; a permission needs a key or a range".to_owned()));
    }
    Ok((start, end))
}

/// Converts etcd's `key` and `range_end` to a range. A range that covers exactly a prefix becomes that
/// prefix.
fn from_etcd_range(start: Bytes, end: Bytes) -> Range {
    if end.is_empty() {
        Range::Key(start)
    } else if end == MIN_KEY {
        let everything = start.is_empty() || start == MIN_KEY;
        if everything { Range::All } else { Range::Between { start: Some(start), end: None } }
    } else if end == prefix_end(&start) {
        Range::Prefix(start)
    } else {
        Range::Between { start: Some(start), end: Some(end) }
    }
}

fn check_name(kind: &str, name: &str) -> Result<(), Error> {
    if name.is_empty() { Err(Error::InvalidInput(format!("the {kind} name is empty"))) } else { Ok(()) }
}

/// Builds a request to etcd's auth API.
fn auth_request(path: &str, effect: Effect, body: &Value) -> ApiRequest {
    ApiRequest::new(Method::POST, format!("/v3/auth/{path}"), effect).json(body).with_scope(AuthScope::Admin)
}

/// Once authentication is enabled, changes require the `root` role. Users may read their own account and
/// roles.
impl Client {
    /// Returns whether authentication is enabled. Needs no credentials.
    pub async fn auth_status(&self) -> Result<AuthStatus, Error> {
        let response = self.execute(&auth_request("status", Effect::Read, &json!({}))).await?;
        let AuthStatusBody { enabled, revision } = response.json()?;
        let revision = revision.map_or(Ok(0), |revision| revision.parse());
        let revision =
            revision.map_err(|_| protocol_error(&response.endpoint, "the auth revision is not a number"))?;
        Ok(AuthStatus { enabled, revision })
    }

    /// Authenticates `user` and returns a token for [`crate::Builder::token`]. Requires a quorum. The
    /// token expires once it has been unused for `auth_token_ttl`.
    ///
    /// # Errors
    /// `Unauthenticated` if the password is wrong; `Api` with code `auth_disabled` if authentication is
    /// disabled.
    pub async fn log_in(&self, user: &str, password: &str) -> Result<String, Error> {
        #[derive(Deserialize)]
        struct LoginBody {
            token: String,
        }
        let body = json!({ "name": user, "password": password });
        let response = self.execute(&auth_request("authenticate", Effect::Read, &body)).await?;
        Ok(response.json::<LoginBody>()?.token)
    }

    /// Ends the login of this client's token on all nodes, including its watches. Requires a quorum. A token
    /// that is already invalid counts as ended. A JWT cannot be ended, so the result says when it expires.
    ///
    /// # Errors
    /// After any error, the token may still be valid. `Api` with code `upgrade_incomplete` or `unknown_route`
    /// if the cluster has not been upgraded from 0.1.0.
    pub async fn log_out(&self) -> Result<Logout, Error> {
        // As with a read, any attempt can be repeated: after one that has executed, the token is rejected.
        match self.execute(&ApiRequest::new(Method::POST, "/v1/auth/logout", Effect::Read)).await {
            Ok(response) => response.json(),
            Err(error) if matches!(error.code(), ErrorCode::InvalidToken | ErrorCode::OldAuthRevision) => {
                Ok(Logout { is_ended: true, expires_at: None })
            }
            Err(error) => Err(error),
        }
    }

    /// Enables authentication. Requires a user `root` with the role `root`.
    ///
    /// # Errors
    /// `Api` with code `no_root_user` or `no_root_role` if either is missing. `OutcomeUnknown` if a response
    /// was lost and the retry was rejected, which happens once authentication is enabled: check
    /// [`Self::auth_status`].
    pub async fn auth_enable(&self) -> Result<(), Error> {
        self.change("enable", &json!({})).await
    }

    /// Disables authentication, giving every client full access. Users, roles and permissions are kept.
    pub async fn auth_disable(&self) -> Result<(), Error> {
        self.change("disable", &json!({})).await
    }

    /// Checks whether `user` may read, or write, all of `keys`, which must be a single key, a prefix or all
    /// keys.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`; `InvalidInput` for [`PermissionType::ReadWrite`] or any other kind
    /// of range.
    pub async fn auth_can(
        &self,
        user: &str,
        permission_type: PermissionType,
        keys: &Range,
    ) -> Result<PermissionCheck, Error> {
        let request = ApiRequest::read("/v1/auth/can").parameter("user", Some(user));
        let request = request.parameter("permission", Some(permission_type.name()));
        let request = match keys {
            Range::All => request.parameter("prefix", Some("")),
            Range::Key(_) | Range::Prefix(_) => keys.add_to_query(request),
            Range::Between { .. } => {
                return Err(Error::InvalidInput("a permission check takes a key or a prefix".to_owned()));
            }
        };
        if permission_type == PermissionType::ReadWrite {
            return Err(Error::InvalidInput("check read and write permission separately".to_owned()));
        }
        self.execute(&request.with_scope(AuthScope::Admin)).await?.json()
    }

    /// Returns the names of all users.
    pub async fn users(&self) -> Result<Vec<String>, Error> {
        Ok(self.names("user/list", &json!({})).await?.users)
    }

    /// Returns the names of the roles granted to `user`.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`.
    pub async fn user_roles(&self, user: &str) -> Result<Vec<String>, Error> {
        check_name("user", user)?;
        Ok(self.names("user/get", &json!({ "name": user })).await?.roles)
    }

    /// Adds a user with no roles. Without a password, the user cannot use password authentication.
    ///
    /// # Errors
    /// `Api` with code `user_exists`. `OutcomeUnknown` if the response is lost. The request is not retried,
    /// because each attempt hashes the password again and would not be recognised as a duplicate.
    pub async fn user_add(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        check_name("user", user)?;
        let body = match password {
            Some(password) => json!({ "name": user, "password": password }),
            None => json!({ "name": user, "options": { "no_password": true } }),
        };
        self.execute(&auth_request("user/add", Effect::Write, &body)).await.map(drop)
    }

    /// Adds a user with an existing bcrypt password hash.
    ///
    /// # Errors
    /// Same as [`Self::user_add`].
    pub async fn user_add_with_hash(&self, user: &str, hash: &[u8]) -> Result<(), Error> {
        check_name("user", user)?;
        let body = json!({ "name": user, "hashedPassword": STANDARD.encode(hash) });
        self.execute(&auth_request("user/add", Effect::Write, &body)).await.map(drop)
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`.
    pub async fn user_delete(&self, user: &str) -> Result<(), Error> {
        check_name("user", user)?;
        self.change("user/delete", &json!({ "name": user })).await
    }

    /// Changes a user's password. All previous passwords, and the logins made with them, stop working.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`. `OutcomeUnknown` if the response is lost. The request is not
    /// retried, because a client that changed its own password could no longer authenticate.
    pub async fn user_set_password(&self, user: &str, password: &str) -> Result<(), Error> {
        check_name("user", user)?;
        let body = json!({ "name": user, "password": password });
        self.execute(&auth_request("user/changepw", Effect::Write, &body)).await.map(drop)
    }

    /// Changes a user's password, and keeps the old one valid until [`Self::user_drop_old_password`].
    ///
    /// # Errors
    /// `Api` with code `user_not_found`, or `old_password_exists` during a rotation to another password.
    /// `OutcomeUnknown` if the response is lost; repeating the call is then safe.
    pub async fn user_rotate_password(&self, user: &str, password: &str) -> Result<(), Error> {
        check_name("user", user)?;
        let body = json!({ "user": user, "password": password });
        let request = ApiRequest::new(Method::POST, ROTATION_PATH, Effect::Write).json(&body);
        self.execute(&request.with_scope(AuthScope::Admin)).await.map(drop)
    }

    /// Drops a user's old password, and ends the logins made with it. Does nothing if there is none, which
    /// [`Self::auth_can`] reports.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`.
    pub async fn user_drop_old_password(&self, user: &str) -> Result<(), Error> {
        check_name("user", user)?;
        let request = ApiRequest::keyed(Method::DELETE, ROTATION_PATH).parameter("user", Some(user));
        self.execute(&request.with_scope(AuthScope::Admin)).await.map(drop)
    }

    /// Grants a role to a user. Does nothing if the user already has it.
    ///
    /// # Errors
    /// `Api` with code `user_not_found` or `role_not_found`.
    pub async fn user_grant(&self, user: &str, role: &str) -> Result<(), Error> {
        check_name("user", user)?;
        self.change("user/grant", &json!({ "user": user, "role": role })).await
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// `Api` with code `user_not_found` or `role_not_granted`.
    pub async fn user_revoke(&self, user: &str, role: &str) -> Result<(), Error> {
        check_name("user", user)?;
        self.change("user/revoke", &json!({ "name": user, "role": role })).await
    }

    /// Returns the names of all roles.
    pub async fn roles(&self) -> Result<Vec<String>, Error> {
        Ok(self.names("role/list", &json!({})).await?.roles)
    }

    /// Returns a role's permissions, ordered by key.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`.
    pub async fn role_permissions(&self, role: &str) -> Result<Vec<Permission>, Error> {
        check_name("role", role)?;
        let response =
            self.execute(&auth_request("role/get", Effect::Read, &json!({ "role": role }))).await?;
        let PermissionsBody { perm } = response.json()?;
        Ok(perm.into_iter().map(Permission::from).collect())
    }

    /// Adds a role with no permissions.
    ///
    /// # Errors
    /// `Api` with code `role_exists`.
    pub async fn role_add(&self, role: &str) -> Result<(), Error> {
        check_name("role", role)?;
        self.change("role/add", &json!({ "name": role })).await
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`.
    pub async fn role_delete(&self, role: &str) -> Result<(), Error> {
        check_name("role", role)?;
        self.change("role/delete", &json!({ "role": role })).await
    }

    /// Grants a role a permission on `keys`, replacing any that it has on exactly that range.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`; `InvalidInput` if the range is empty.
    pub async fn role_grant(
        &self,
        role: &str,
        permission_type: PermissionType,
        keys: &Range,
    ) -> Result<(), Error> {
        check_name("role", role)?;
        let mut perm = keys_json(keys)?;
        perm.insert("permType".to_owned(), permission_type.name().to_uppercase().into());
        self.change("role/grant", &json!({ "name": role, "perm": perm })).await
    }

    /// Revokes a role's permission on exactly this range.
    ///
    /// # Errors
    /// `Api` with code `role_not_found` or `permission_not_granted`; `InvalidInput` if the range is empty.
    pub async fn role_revoke(&self, role: &str, keys: &Range) -> Result<(), Error> {
        check_name("role", role)?;
        let mut body = keys_json(keys)?;
        body.insert("role".to_owned(), role.into());
        self.change("role/revoke", &body.into()).await
    }

    async fn names(&self, path: &str, body: &Value) -> Result<NamesBody, Error> {
        self.execute(&auth_request(path, Effect::Read, body)).await?.json()
    }

    /// Sends a change with an idempotency key, so that it can be retried and executes once.
    async fn change(&self, path: &str, body: &Value) -> Result<(), Error> {
        let request = ApiRequest::keyed(Method::POST, format!("/v3/auth/{path}"));
        self.execute(&request.json(body).with_scope(AuthScope::Admin)).await.map(drop)
    }
}

fn keys_json(keys: &Range) -> Result<serde_json::Map<String, Value>, Error> {
    let (start, end) = to_etcd_range(keys)?;
    let mut object = serde_json::Map::new();
    object.insert("key".to_owned(), STANDARD.encode(start).into());
    if !end.is_empty() {
        object.insert("range_end".to_owned(), STANDARD.encode(end).into());
    }
    Ok(object)
}

#[cfg(test)]
mod tests;
