//! Client credentials, and which of them each request sends.
//!
//! A client may have user credentials (a name and password, or a token) and the cluster secret. The secret is
//! sent with management requests, and never with key requests. For status, user and role requests it replaces
//! a missing user, but only if the cluster requires authentication: it is the operator's way back in. It
//! replaces any user if the node requires the secret before authentication is enabled: for a user or role change,
//! and for any of those requests from another host.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvorum_api::ErrorCode;
use reqwest::header::HeaderValue;

use crate::Error;

/// The scope of a request, which selects its credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AuthScope {
    /// Keys and leases: only the user's credentials.
    Data,
    /// Cluster status, users and roles: the user's credentials, or the secret if the client has none.
    Admin,
    /// Membership, leadership and alarm changes, and backups: the secret, falling back to the user's
    /// credentials.
    Management,
}

/// `Authorization` header values, marked as sensitive.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    user: Option<HeaderValue>,
    secret: Option<HeaderValue>,
}

impl Credentials {
    /// # Errors
    /// `InvalidInput` if both a user and a token are given, or a credential is not a valid header value.
    pub(crate) fn new(
        user: Option<(String, String)>,
        token: Option<&str>,
        secret: Option<&str>,
    ) -> Result<Self, Error> {
        let user = match (user, token) {
            (Some(_), Some(_)) => {
                let message = "both a user and a token were given, but a request can send only one";
                return Err(Error::InvalidInput(message.to_owned()));
            }
            (Some((name, password)), None) => Some(basic(&name, &password)?),
            (None, token) => token.map(|token| bearer("token", token)).transpose()?,
        };
        // During a rotation, the secret file holds two secrets.
        let secret = secret.map(|text| text.split_ascii_whitespace().next().unwrap_or(text));
        Ok(Self { user, secret: secret.map(|secret| bearer("cluster secret", secret)).transpose()? })
    }

    /// Returns a copy with a different user and password.
    ///
    /// # Errors
    /// `InvalidInput` if the name is invalid.
    pub(crate) fn with_user(&self, name: &str, password: &str) -> Result<Self, Error> {
        Ok(Self { user: Some(basic(name, password)?), secret: self.secret.clone() })
    }

    /// Returns the credentials to retry with after a node rejected the first ones with `error`.
    pub(crate) fn fallback_after(
        &self,
        scope: AuthScope,
        is_write: bool,
        error: &Error,
    ) -> Option<&HeaderValue> {
        let needs_secret = error.code() == ErrorCode::RemoteAccessDenied
            || (is_write && error.code() == ErrorCode::InvalidClusterSecret);
        if scope == AuthScope::Admin && needs_secret {
            return self.secret.as_ref();
        }
        let (_, fallback) = self.for_scope(scope);
        if error.is_auth_failure() { fallback } else { None }
    }

    /// Returns the credentials to send first, and those to fall back to if they are rejected.
    pub(crate) fn for_scope(&self, scope: AuthScope) -> (Option<&HeaderValue>, Option<&HeaderValue>) {
        let user = self.user.as_ref();
        let secret = self.secret.as_ref();
        match (scope, user, secret) {
            (AuthScope::Management, _, Some(_)) => (secret, user),
            (AuthScope::Admin, None, Some(_)) => (None, secret),
            _ => (user, None),
        }
    }
}

fn basic(name: &str, password: &str) -> Result<HeaderValue, Error> {
    if name.is_empty() || name.contains(':') {
        let message = format!("invalid user name {name:?}: it must be non-empty and contain no colon");
        return Err(Error::InvalidInput(message));
    }
    sensitive_header("user", &format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))))
}

fn bearer(kind: &str, token: &str) -> Result<HeaderValue, Error> {
    sensitive_header(kind, &format!("Bearer {token}"))
}

fn sensitive_header(kind: &str, value: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::try_from(value).map_err(|_| {
        Error::InvalidInput(format!("the {kind} contains characters that are not allowed in a header"))
    })?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(user: bool, secret: bool) -> Credentials {
        let user = user.then(|| ("bob".to_owned(), "pass:word".to_owned()));
        Credentials::new(user, None, secret.then_some("hush\nnext")).unwrap()
    }

    #[test]
    fn scope_selects_credentials() {
        let (bob, hush) = (Some("Basic Ym9iOnBhc3M6d29yZA=="), Some("Bearer hush"));
        let cases = [
            (true, false, [(bob, None), (bob, None), (bob, None)]),
            (false, true, [(None, None), (None, hush), (hush, None)]),
            (true, true, [(bob, None), (bob, None), (hush, bob)]),
            (false, false, [(None, None); 3]),
        ];
        for (user, secret, expected) in cases {
            let credentials = credentials(user, secret);
            let text = |value: Option<&HeaderValue>| value.map(|value| value.to_str().unwrap().to_owned());
            for (scope, (first, second)) in
                [AuthScope::Data, AuthScope::Admin, AuthScope::Management].into_iter().zip(expected)
            {
                let selected = credentials.for_scope(scope);
                let expected = (first.map(str::to_owned), second.map(str::to_owned));
                assert_eq!((text(selected.0), text(selected.1)), expected, "{user} {secret} {scope:?}");
            }
        }
    }

    #[test]
    fn read_by_user_never_falls_back_to_secret() {
        let body = br#"{"code":7,"message":"this request needs the cluster secret"}"#;
        let (status, parts) = crate::etcd_error::parse(body, Some("invalid_cluster_secret"), true).unwrap();
        let rejection = parts.into_error(status);
        let selected = |is_write| {
            credentials(true, true).fallback_after(AuthScope::Admin, is_write, &rejection).is_some()
        };
        assert_eq!([selected(true), selected(false)], [true, false]);
    }

    #[test]
    fn invalid_credentials_are_rejected() {
        let user = |name: &str| Some((name.to_owned(), "p".to_owned()));
        let rejected = [
            Credentials::new(user(""), None, None),
            Credentials::new(user("a:b"), None, None),
            Credentials::new(user("bob"), Some("t"), None),
            Credentials::new(None, Some("a\nb"), None),
            Credentials::new(None, None, Some("a\0b")),
        ];
        for rejected in rejected {
            assert!(matches!(rejected, Err(Error::InvalidInput(_))));
        }
        assert!(Credentials::new(Some(("böb".to_owned(), "a\nb".to_owned())), None, None).is_ok());
    }
}
