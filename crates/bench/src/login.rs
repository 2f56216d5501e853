//! The user of a run, for servers that require a login.
//!
//! It logs in once, before the first operation, and shows the token with all of them, as programs do
//! that call often.

use std::fmt;

use http::HeaderValue;
use kvorum_etcd_proto::etcdserverpb as pb;
use serde::Deserialize;
use serde_json::json;
use tokio::time::timeout;

use crate::connect::Connector;
use crate::exchange::ask_once;
use crate::grpc::Connection;
use crate::plan::{Api, Invalid, Plan};
use crate::run::RunError;

/// Who calls, for servers that ask. Debug output leaves it out.
#[derive(Clone, Default, clap::Args)]
pub struct LoginOptions {
    /// The user to act as, who logs in once before the run.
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
    /// The token of an earlier login, for a run without a user.
    #[arg(skip)]
    pub token: Option<String>,
}

impl fmt::Debug for LoginOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginOptions").finish_non_exhaustive()
    }
}

impl LoginOptions {
    /// Whether a user is named.
    pub fn has_user(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// The user; `None` for a run of nobody in particular.
    pub(crate) fn login(&self) -> Result<Option<Login>, Invalid> {
        // An empty variable is how one unsets it for a single command.
        let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) else { return Ok(None) };
        let (name, password) = match (user.split_once(':'), self.password.as_deref()) {
            (Some((name, password)), _) => (name, password),
            (None, Some(password)) => (user, password),
            (None, None) => {
                let message = "--user needs a password: write NAME:PASSWORD, or add --password";
                return Err(Invalid(message.to_owned()));
            }
        };
        Ok(Some(Login { name: name.to_owned(), password: password.to_owned() }))
    }
}

/// A name and its password.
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

/// The answer over HTTP: a token, or why there is none.
#[derive(Default, Deserialize)]
#[serde(default)]
struct LoginBody {
    token: String,
    message: String,
}

impl Login {
    async fn over_http(&self, connector: &Connector, endpoint: &str) -> Result<String, String> {
        let body = json!({ "name": self.name, "password": self.password }).to_string();
        let body = ask_once(connector, endpoint, None, "POST /v3/auth/authenticate", Some(&body)).await;
        let body = body.map_err(|failure| failure.to_string())?;
        let answer: LoginBody = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
        if answer.token.is_empty() { Err(answer.message) } else { Ok(answer.token) }
    }

    async fn over_grpc(&self, connector: &Connector, endpoint: &str) -> Result<String, String> {
        let login = pb::AuthenticateRequest { name: self.name.clone(), password: self.password.clone() };
        let mut connection =
            Connection::open(connector, endpoint, None).await.map_err(|failure| failure.to_string())?;
        let answer = connection.call(&login).await.map_err(|error| error.to_string())?;
        Ok(answer.token)
    }
}

/// Logs the user of a run in, at the first endpoint that takes the login; answers the token.
pub(crate) async fn log_in(plan: &Plan) -> Result<Option<HeaderValue>, RunError> {
    let Some(login) = &plan.login else {
        let token = plan.args.login.token.as_deref().map(HeaderValue::try_from).transpose();
        return token.map_err(|error| RunError::NoLogin(error.to_string()));
    };
    let mut reasons = Vec::new();
    for endpoint in &plan.args.endpoints {
        let asking = async {
            match plan.args.api {
                Api::Http => login.over_http(&plan.connector, endpoint).await,
                Api::Grpc => login.over_grpc(&plan.connector, endpoint).await,
            }
        };
        let answer =
            timeout(plan.args.timeout, asking).await.unwrap_or_else(|_| Err("no answer in time".to_owned()));
        match answer.and_then(|token| HeaderValue::try_from(token).map_err(|error| error.to_string())) {
            Ok(token) => return Ok(Some(token)),
            // As with other commands, a user who is not needed does no harm. The words are etcd's.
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
    async fn a_user_is_ignored_without_authentication_and_a_saved_token_is_shown() {
        let refusal = r#"{"code":9,"message":"etcdserver: authentication is not enabled"}"#;
        let node = kvorum_mock_server::Scripted::steps([kvorum_mock_server::Step::reply(400, refusal)]).await;
        let plan = Plan::new(args(&["--endpoints", node.addr(), "--user", "bob:p"])).unwrap();
        assert_eq!(log_in(&plan).await.unwrap(), None);
        let mut plan = Plan::new(args(&[])).unwrap();
        plan.args.login.token = Some("t.1".to_owned());
        assert_eq!(log_in(&plan).await.unwrap().unwrap(), "t.1");
    }

    #[test]
    fn a_user_has_a_password_and_neither_is_shown() {
        let login = |words: &[&str]| args(words).login.login();
        assert!(login(&[]).unwrap().is_none() && login(&["--user", ""]).unwrap().is_none());
        assert!(login(&["--user", "bob"]).unwrap_err().to_string().contains("--password"));
        for words in [&["--user", "bob:a:b"][..], &["--user", "bob", "--password", "a:b"]] {
            let Login { name, password } = login(words).unwrap().unwrap();
            assert_eq!((name.as_str(), password.as_str()), ("bob", "a:b"));
            let shown = format!("{:?} {:?}", args(words), login(words));
            assert!(!shown.contains("a:b"), "{shown}");
        }
    }
}
