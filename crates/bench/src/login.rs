//! Authentication for a run against servers that require it.
//!
//! The run logs in once, before the first operation, and sends the token with every request, as a busy client
//! would.

use std::ffi::{OsStr, OsString};
use std::fmt;

use http::HeaderValue;
use kvorum_client::PasswordFile;
use kvorum_etcd_proto::etcdserverpb as pb;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use crate::connect::Connector;
use crate::exchange::request_once;
use crate::grpc::Connection;
use crate::plan::{Api, InvalidOptions, Plan};
use crate::run::RunError;

/// Credentials for servers that require authentication. Omitted from debug output.
#[derive(Clone, Default, clap::Args)]
pub struct LoginOptions {
    /// User to authenticate as; logs in once before the run.
    #[arg(
        id = "login_user",
        long = "user",
        value_name = "NAME[:PASSWORD]",
        env = "KVORUM_USER",
        hide_env_values = true
    )]
    user: Option<String>,
    /// The user's password.
    #[arg(
        id = "login_password",
        long = "password",
        value_name = "PASSWORD",
        env = "KVORUM_PASSWORD",
        hide_env_values = true
    )]
    password: Option<String>,
    /// A file containing the user's password.
    #[arg(
        id = "login_password_file",
        long = "password-file",
        value_name = "FILE",
        env = "KVORUM_PASSWORD_FILE"
    )]
    password_file: Option<OsString>,
    /// Token from an earlier login, used if no user is given.
    #[arg(skip)]
    pub token: Option<String>,
}

impl fmt::Debug for LoginOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginOptions").finish_non_exhaustive()
    }
}

impl LoginOptions {
    /// Returns whether a user is given.
    pub fn has_user(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// Returns the credentials, or `None` for an anonymous run.
    pub(crate) fn login(&self) -> Result<Option<Login>, InvalidOptions> {
        // An empty environment variable is the way to unset it for a single command.
        let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) else { return Ok(None) };
        let (name, password) = match user.split_once(':') {
            Some((name, password)) => (name, password.to_owned()),
            None => (user, self.read_password()?),
        };
        Ok(Some(Login { name: name.to_owned(), password }))
    }

    /// Returns the password, or reads it from its file. If both are given, a flag overrides a variable.
    fn read_password(&self) -> Result<String, InvalidOptions> {
        let is_exported = |name: &str, value: &OsStr| std::env::var_os(name).is_some_and(|it| it == value);
        let password = self.password.as_deref().filter(|password| !password.is_empty());
        let file = self.password_file.as_deref().filter(|file| !file.is_empty());

        let file = match (password, file) {
            (None, None) => {
                let message =
                    "--user needs a password: write NAME:PASSWORD, or add --password or --password-file";
                return Err(InvalidOptions(message.to_owned()));
            }
            (Some(password), None) => return Ok(password.to_owned()),
            (None, Some(file)) => file,
            (Some(password), Some(file)) => {
                let is_password_exported = is_exported("KVORUM_PASSWORD", OsStr::new(password));
                let is_file_exported = is_exported("KVORUM_PASSWORD_FILE", file);
                if is_password_exported == is_file_exported {
                    return Err(InvalidOptions("both a password and a password file were given".to_owned()));
                }
                if is_file_exported {
                    return Ok(password.to_owned());
                }
                file
            }
        };
        let file = PasswordFile::open(file).map_err(|error| InvalidOptions(error.to_string()))?;
        Ok(file.password())
    }
}

/// A user name and password.
#[derive(Clone)]
pub(crate) struct Login {
    name: String,
    password: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The HTTP login response: a token, or an error message.
#[derive(Default, Deserialize)]
#[serde(default)]
struct LoginBody {
    token: String,
    message: String,
}

impl Login {
    async fn over_http(&self, connector: &Connector, endpoint: &str) -> Result<String, String> {
        let body = json!({ "name": self.name, "password": self.password }).to_string();
        let body = request_once(connector, endpoint, None, "/v3/auth/authenticate", Some(body)).await;
        let body = body.map_err(|failure| failure.to_string())?;
        let response: LoginBody = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        if response.token.is_empty() { Err(response.message) } else { Ok(response.token) }
    }

    async fn over_grpc(&self, connector: &Connector, endpoint: &str) -> Result<String, String> {
        let login = pb::AuthenticateRequest { name: self.name.clone(), password: self.password.clone() };
        let mut connection =
            Connection::open(connector, endpoint, None).await.map_err(|failure| failure.to_string())?;
        let response = connection.call(&login).await.map_err(|error| error.to_string())?;
        Ok(response.token)
    }
}

/// Logs in at the first endpoint that accepts the credentials, and returns the token.
pub(crate) async fn log_in(plan: &Plan) -> Result<Option<HeaderValue>, RunError> {
    let Some(login) = &plan.login else {
        let token = plan.args.login.token.as_deref().map(HeaderValue::try_from).transpose();
        return token.map_err(|error| RunError::NoLogin(error.to_string()));
    };
    let mut reasons = Vec::new();
    for endpoint in &plan.args.endpoints {
        let attempt = async {
            match plan.args.api {
                Api::Http => login.over_http(&plan.connector, endpoint).await,
                Api::Grpc => login.over_grpc(&plan.connector, endpoint).await,
            }
        };
        let response =
            timeout(plan.args.timeout, attempt).await.unwrap_or_else(|_| Err("request timed out".to_owned()));
        match response.and_then(|token| HeaderValue::try_from(token).map_err(|error| error.to_string())) {
            Ok(token) => return Ok(Some(token)),
            // As in other commands, credentials are ignored if authentication is disabled. The message is
            // etcd's.
            Err(reason) if reason.contains("authentication is not enabled") => return Ok(None),
            Err(reason) => reasons.push(format!("{endpoint}: {reason}")),
        }
    }
    Err(RunError::NoLogin(reasons.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::args;

    #[tokio::test]
    async fn login_skips_disabled_auth_and_uses_saved_token() {
        let auth_disabled = r#"{"code":9,"message":"etcdserver: authentication is not enabled"}"#;
        let node =
            kvorum_mock_server::MockServer::steps([kvorum_mock_server::Step::reply(400, auth_disabled)])
                .await;
        let plan = Plan::new(args(&["--endpoints", node.addr(), "--user", "bob:p"])).unwrap();
        assert_eq!(log_in(&plan).await.unwrap(), None);
        let mut plan = Plan::new(args(&[])).unwrap();
        plan.args.login.token = Some("t.1".to_owned());
        assert_eq!(log_in(&plan).await.unwrap().unwrap(), "t.1");
    }

    #[test]
    fn password_is_read_from_file() {
        let path = std::env::temp_dir().join(format!("kvorum-bench-password-{}", std::process::id()));
        std::fs::write(&path, "a:b\n").unwrap();
        let words = ["--user", "bob", "--password-file", path.to_str().unwrap(), "--password", "p"];
        let (from_file, both) = (args(&words[..4]).login.login(), args(&words).login.login());
        std::fs::remove_file(&path).unwrap();
        assert_eq!(from_file.unwrap().unwrap().password, "a:b");
        assert!(both.is_err());
    }

    #[test]
    fn user_requires_password_and_debug_hides_it() {
        let login = |words: &[&str]| args(words).login.login();
        assert!(login(&[]).unwrap().is_none() && login(&["--user", ""]).unwrap().is_none());
        assert!(login(&["--user", "bob"]).unwrap_err().to_string().contains("--password"));
        for words in [&["--user", "bob:a:b"][..], &["--user", "bob", "--password", "a:b"]] {
            let Login { name, password } = login(words).unwrap().unwrap();
            assert_eq!((name.as_str(), password.as_str()), ("bob", "a:b"));
            let debug_output = format!("{:?} {:?}", args(words), login(words));
            assert!(!debug_output.contains("a:b"), "{debug_output}");
        }
    }
}
