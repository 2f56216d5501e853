//! What the cutover tells the renewal process.
//!
//! It has the credentials, so it goes through a pipe: every user of the machine can read a command line. A password
//! may also have come from a prompt or another pipe, which cannot be read again.

use serde::{Deserialize, Serialize};

use crate::credential_args::{Credentials, Password};
use crate::migrate::endpoint::{Login, Side};

/// The first line that the process prints, once it has reached both clusters. Any other is an error message.
pub(super) const READY: &str = "ready";

/// One line of JSON on the process's standard input, which ends when all leases are granted.
#[derive(Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) old: JobLogin,
    pub(super) new: JobLogin,
    /// The login to the new cluster once the cutover has set its last password, if that differs.
    pub(super) later_new: Option<JobLogin>,
    /// The ID and the TTL in seconds of each lease.
    pub(super) ttls: Vec<(i64, i64)>,
    /// The file to which reports are appended.
    pub(super) log: Option<String>,
}

/// A [`Login`] that can be serialized.
#[derive(Serialize, Deserialize)]
pub(super) struct JobLogin {
    secret: Secret,
    is_for_kvorum: bool,
}

#[derive(Serialize, Deserialize)]
enum Secret {
    Anonymous,
    Token(String),
    User { name: String, password: String },
}

impl JobLogin {
    /// Returns the login to `side` with these credentials.
    pub(super) fn new(side: &Side, credentials: &Credentials) -> Self {
        let secret = match credentials {
            Credentials::Anonymous => Secret::Anonymous,
            Credentials::Token(token) => Secret::Token(token.clone()),
            Credentials::User { name, password } => {
                Secret::User { name: name.clone(), password: password.text() }
            }
        };
        Self { secret, is_for_kvorum: side.has_login_for_kvorum() }
    }

    pub(super) fn into_login(self) -> Login {
        let credentials = match self.secret {
            Secret::Anonymous => Credentials::Anonymous,
            Secret::Token(token) => Credentials::Token(token),
            Secret::User { name, password } => {
                Credentials::User { name, password: Password::Fixed(password) }
            }
        };
        Login { credentials, is_for_kvorum: self.is_for_kvorum, hint: "" }
    }
}
