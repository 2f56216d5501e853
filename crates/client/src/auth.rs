//! Users, roles and rights: who may do what.
//!
//! The model is etcd's, and so are the calls: a user has roles, a role has rights to keys, and the
//! role `root` allows everything. As long as authentication is not enabled, everybody may do that.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::credentials::Field;
use crate::error::strange;
use crate::item::Base64;
use crate::request::{Call, Effect};
use crate::{Client, Error, Range};

/// The least key there can be, and as the end of a range: no end.
const LEAST: &[u8] = &[0];

/// A kind of access to keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Right {
    /// To read them.
    Read,
    /// To write them.
    Write,
    /// Both.
    ReadWrite,
}

impl Right {
    /// Its name: `read`, `write` or `readwrite`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "readwrite",
        }
    }
}

/// A right of a role.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The right.
    pub right: Right,
    /// The keys that it is to.
    pub keys: Range,
}

/// Whether authentication is enabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthStatus {
    /// True if they are.
    pub enabled: bool,
    /// A number that grows with each change of users, roles and rights.
    pub revision: u64,
}

/// The answer to whether a user may do something.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct Permission {
    /// True if the user may.
    pub allowed: bool,
    /// The roles by which it is so, all of them together; none if the user may not.
    #[serde(default)]
    pub roles: Vec<String>,
    /// Whether the user can log in by a password; others do by their certificate.
    #[serde(default = "yes")]
    pub has_password: bool,
}

fn yes() -> bool {
    true
}

/// The answers of etcd's calls leave out what is zero or empty.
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
struct RightsBody {
    perm: Vec<GrantBody>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct GrantBody {
    #[serde(rename = "permType")]
    perm_type: Option<Right>,
    key: Base64,
    range_end: Base64,
}

impl From<GrantBody> for Grant {
    fn from(body: GrantBody) -> Self {
        Self {
            right: body.perm_type.unwrap_or(Right::Read),
            keys: keys_between(body.key.0, body.range_end.0),
        }
    }
}

/// The key after all that begin with `prefix`; [`LEAST`] if there is none.
fn end_of_prefix(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else { return LEAST.to_vec() };
    let mut end: Vec<u8> = prefix.iter().take(last + 1).copied().collect();
    if let Some(byte) = end.last_mut() {
        *byte += 1;
    }
    end
}

/// A range as etcd's calls name it: the first key, and the first one behind it, which is empty for a
/// single key and [`LEAST`] for an open end.
///
/// # Errors
/// `InvalidInput` if there can be no key in it.
fn bounds(keys: &Range) -> Result<(Bytes, Vec<u8>), Error> {
    let least = || Bytes::from_static(LEAST);
    let start_or_least = |start: &Bytes| if start.is_empty() { least() } else { start.clone() };
    let (start, end) = match keys {
        Range::All => (least(), LEAST.to_vec()),
        Range::Key(key) => (key.clone(), Vec::new()),
        Range::Prefix(prefix) => (start_or_least(prefix), end_of_prefix(prefix)),
        Range::Between { start, end } => {
            let start = start.as_ref().map_or_else(least, start_or_least);
            if end.as_ref().is_some_and(|end| *end <= start) {
                return Err(Error::InvalidInput(
                    "the range has no keys: it ends before it begins".to_owned(),
                ));
            }
            (start, end.as_ref().map_or_else(|| LEAST.to_vec(), |end| end.to_vec()))
        }
    };
    if start.is_empty() {
        return Err(Error::InvalidInput("no key is empty; give a right to a key or a range".to_owned()));
    }
    Ok((start, end))
}

/// The other way round. A range that is all of a prefix is told as one.
fn keys_between(start: Bytes, end: Bytes) -> Range {
    if end.is_empty() {
        Range::Key(start)
    } else if end == LEAST {
        let everything = start.is_empty() || start == LEAST;
        if everything { Range::All } else { Range::Between { start: Some(start), end: None } }
    } else if end == end_of_prefix(&start) {
        Range::Prefix(start)
    } else {
        Range::Between { start: Some(start), end: Some(end) }
    }
}

fn named(what: &str, name: &str) -> Result<(), Error> {
    if name.is_empty() {
        Err(Error::InvalidInput(format!("the name of the {what} is empty")))
    } else {
        Ok(())
    }
}

/// A call of etcd's.
fn call(path: &str, effect: Effect, body: &Value) -> Call {
    Call::new(Method::POST, format!("/v3/auth/{path}"), effect).json(body).of_field(Field::Oversight)
}

/// Calls that change something need `root` once authentication is enabled; users may look at
/// themselves and at their roles.
impl Client {
    /// Whether authentication is enabled. Anybody may ask.
    pub async fn auth_status(&self) -> Result<AuthStatus, Error> {
        let answer = self.execute(&call("status", Effect::Read, &json!({}))).await?;
        let AuthStatusBody { enabled, revision } = answer.json()?;
        let revision = revision.map_or(Ok(0), |revision| revision.parse());
        let revision =
            revision.map_err(|_| strange(&answer.endpoint, "the revision of users is no number"))?;
        Ok(AuthStatus { enabled, revision })
    }

    /// Logs `user` in and gives a token for [`crate::Builder::token`]. Each node forgets the token when it
    /// restarts, or when it has not seen it for `auth_token_ttl`. A login needs a majority.
    ///
    /// # Errors
    /// `Unauthenticated` if the password is wrong; `Api` with code `auth_not_enabled` if nobody has to log in.
    pub async fn log_in(&self, user: &str, password: &str) -> Result<String, Error> {
        #[derive(Deserialize)]
        struct LoginBody {
            token: String,
        }
        let body = json!({ "name": user, "password": password });
        let answer = self.execute(&call("authenticate", Effect::Read, &body)).await?;
        Ok(answer.json::<LoginBody>()?.token)
    }

    /// Asks every caller from now on who it is. There must be a user `root` with the role `root`.
    ///
    /// # Errors
    /// `Api` with code `no_root_user` or `no_root_role` if there is not. `OutcomeUnknown` if a response was
    /// lost and the retry was rejected, as it is once authentication is enabled: see [`Self::auth_status`].
    pub async fn auth_enable(&self) -> Result<(), Error> {
        self.change("enable", &json!({})).await
    }

    /// Lets everybody do everything again. Users, roles and rights stay.
    pub async fn auth_disable(&self) -> Result<(), Error> {
        self.change("disable", &json!({})).await
    }

    /// Whether `user` may read, or write, all of `keys`, which are a single key, those of a prefix
    /// or all.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`; `InvalidInput` for [`Right::ReadWrite`] and other ranges.
    pub async fn auth_can(&self, user: &str, right: Right, keys: &Range) -> Result<Permission, Error> {
        let call = Call::read("/v1/auth/can").parameter("user", Some(user));
        let call = call.parameter("permission", Some(right.name()));
        let call = match keys {
            Range::All => call.parameter("prefix", Some("")),
            Range::Key(_) | Range::Prefix(_) => keys.add_to_query(call),
            Range::Between { .. } => return Err(Error::InvalidInput("ask for a key or a prefix".to_owned())),
        };
        if right == Right::ReadWrite {
            return Err(Error::InvalidInput("ask for reading and for writing one by one".to_owned()));
        }
        self.execute(&call.of_field(Field::Oversight)).await?.json()
    }

    /// The names of all users.
    pub async fn users(&self) -> Result<Vec<String>, Error> {
        Ok(self.names("user/list", &json!({})).await?.users)
    }

    /// The names of the roles that `user` has.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`.
    pub async fn user_roles(&self, user: &str) -> Result<Vec<String>, Error> {
        named("user", user)?;
        Ok(self.names("user/get", &json!({ "name": user })).await?.roles)
    }

    /// Adds a user, who has no role yet. One without a password cannot log in by one.
    ///
    /// # Errors
    /// `Api` with code `user_exists`. `OutcomeUnknown` if no answer came: it is not repeated, for
    /// each attempt hashes the password anew and would not be recognised.
    pub async fn user_add(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        named("user", user)?;
        let body = match password {
            Some(password) => json!({ "name": user, "password": password }),
            None => json!({ "name": user, "options": { "no_password": true } }),
        };
        self.execute(&call("user/add", Effect::Write, &body)).await.map(drop)
    }

    /// Adds a user whose password is known by its hash alone, as bcrypt writes it.
    ///
    /// # Errors
    /// As [`Self::user_add`].
    pub async fn user_add_with_hash(&self, user: &str, hash: &[u8]) -> Result<(), Error> {
        named("user", user)?;
        let body = json!({ "name": user, "hashedPassword": STANDARD.encode(hash) });
        self.execute(&call("user/add", Effect::Write, &body)).await.map(drop)
    }

    /// Removes a user.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`.
    pub async fn user_delete(&self, user: &str) -> Result<(), Error> {
        named("user", user)?;
        self.change("user/delete", &json!({ "name": user })).await
    }

    /// Gives a user another password.
    ///
    /// # Errors
    /// `Api` with code `user_not_found`. `OutcomeUnknown` if no answer came: it is not repeated, for
    /// a client that changes the password it shows would not be believed again.
    pub async fn user_set_password(&self, user: &str, password: &str) -> Result<(), Error> {
        named("user", user)?;
        let body = json!({ "name": user, "password": password });
        self.execute(&call("user/changepw", Effect::Write, &body)).await.map(drop)
    }

    /// Gives a user a role, unless it has it.
    ///
    /// # Errors
    /// `Api` with code `user_not_found` or `role_not_found`.
    pub async fn user_grant(&self, user: &str, role: &str) -> Result<(), Error> {
        named("user", user)?;
        self.change("user/grant", &json!({ "user": user, "role": role })).await
    }

    /// Takes a role from a user.
    ///
    /// # Errors
    /// `Api` with code `user_not_found` or `role_not_granted`.
    pub async fn user_revoke(&self, user: &str, role: &str) -> Result<(), Error> {
        named("user", user)?;
        self.change("user/revoke", &json!({ "name": user, "role": role })).await
    }

    /// The names of all roles.
    pub async fn roles(&self) -> Result<Vec<String>, Error> {
        Ok(self.names("role/list", &json!({})).await?.roles)
    }

    /// The rights of a role, in the order of their keys.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`.
    pub async fn role_rights(&self, role: &str) -> Result<Vec<Grant>, Error> {
        named("role", role)?;
        let answer = self.execute(&call("role/get", Effect::Read, &json!({ "role": role }))).await?;
        let RightsBody { perm } = answer.json()?;
        Ok(perm.into_iter().map(Grant::from).collect())
    }

    /// Adds a role, which has no rights yet.
    ///
    /// # Errors
    /// `Api` with code `role_exists`.
    pub async fn role_add(&self, role: &str) -> Result<(), Error> {
        named("role", role)?;
        self.change("role/add", &json!({ "name": role })).await
    }

    /// Removes a role, and takes it from all who have it.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`.
    pub async fn role_delete(&self, role: &str) -> Result<(), Error> {
        named("role", role)?;
        self.change("role/delete", &json!({ "role": role })).await
    }

    /// Gives a role a right to keys, in place of the one that it has to exactly these.
    ///
    /// # Errors
    /// `Api` with code `role_not_found`; `InvalidInput` if there can be no such keys.
    pub async fn role_grant(&self, role: &str, right: Right, keys: &Range) -> Result<(), Error> {
        named("role", role)?;
        let mut perm = keys_json(keys)?;
        perm.insert("permType".to_owned(), right.name().to_uppercase().into());
        self.change("role/grant", &json!({ "name": role, "perm": perm })).await
    }

    /// Takes the right to exactly these keys from a role.
    ///
    /// # Errors
    /// `Api` with code `role_not_found` or `permission_not_granted`; `InvalidInput` if there can be no
    /// such keys.
    pub async fn role_revoke(&self, role: &str, keys: &Range) -> Result<(), Error> {
        named("role", role)?;
        let mut body = keys_json(keys)?;
        body.insert("role".to_owned(), role.into());
        self.change("role/revoke", &body.into()).await
    }

    async fn names(&self, path: &str, body: &Value) -> Result<NamesBody, Error> {
        self.execute(&call(path, Effect::Read, body)).await?.json()
    }

    /// Makes a change that is retried when its response is lost, and executes once.
    async fn change(&self, path: &str, body: &Value) -> Result<(), Error> {
        let call = Call::keyed(Method::POST, format!("/v3/auth/{path}"));
        self.execute(&call.json(body).of_field(Field::Oversight)).await.map(drop)
    }
}

fn keys_json(keys: &Range) -> Result<serde_json::Map<String, Value>, Error> {
    let (start, end) = bounds(keys)?;
    let mut object = serde_json::Map::new();
    object.insert("key".to_owned(), STANDARD.encode(start).into());
    if !end.is_empty() {
        object.insert("range_end".to_owned(), STANDARD.encode(end).into());
    }
    Ok(object)
}

#[cfg(test)]
mod tests;
