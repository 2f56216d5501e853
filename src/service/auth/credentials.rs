//! Client credentials, as presented with each request.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::admission::client_info::Client;

/// The credentials that a client presents.
#[derive(Clone, Default)]
pub struct Credentials {
    /// An auth token or the cluster secret.
    pub token: Option<String>,
    /// User name and password.
    pub login: Option<(String, String)>,
    /// The client that presents them.
    pub client: Client,
}

impl Credentials {
    /// Parses an `Authorization` header: `Bearer TOKEN`, `Basic` with user name and password, or a bare token
    /// as sent by etcd clients.
    pub fn from_authorization(value: &str) -> Self {
        let (scheme, param) = value.split_once(' ').unwrap_or_default();
        if scheme.eq_ignore_ascii_case("basic") {
            let login = STANDARD.decode(param.trim()).ok().and_then(|pair| String::from_utf8(pair).ok());
            let login = login.as_deref().and_then(|pair| pair.split_once(':'));
            // Malformed credentials become an empty user name, which matches no user.
            let (name, password) = login.unwrap_or_default();
            return Self { login: Some((name.to_owned(), password.to_owned())), ..Self::default() };
        }
        let token = if scheme.eq_ignore_ascii_case("bearer") { param } else { value };
        Self { token: Some(token.trim().to_owned()), ..Self::default() }
    }
}

impl fmt::Debug for Credentials {
    /// Shows which credentials are present, but not their values.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { token, login, client: Client { names, .. } } = self;
        write!(
            f,
            "Credentials {{ token: {}, login: {}, names: {names:?} }}",
            token.is_some(),
            login.is_some()
        )
    }
}

/// Splits a token into its secret and its log index suffix.
pub(in crate::service) fn split_token(token: &str) -> (&str, u64) {
    let parts = token.rsplit_once('.').and_then(|(secret, index)| Some((secret, index.parse().ok()?)));
    parts.unwrap_or((token, 0))
}

/// Returns the digest of a token's secret, which is all that nodes store.
pub(in crate::service) fn fingerprint(secret: &str) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(secret.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_carries_log_index() {
        assert_eq!(split_token("abc.18"), ("abc", 18));
        for other in ["abc", "abc.", "abc.x", "", "a.b.c"] {
            assert_eq!(split_token(other), (other, 0), "{other:?}");
        }
    }

    #[test]
    fn authorization_header_formats_are_parsed() {
        let parse = |value| {
            let Credentials { token, login, .. } = Credentials::from_authorization(value);
            (token.unwrap_or_default(), login.unwrap_or_default())
        };
        let text = str::to_owned;
        assert_eq!(parse("abc.18").0, "abc.18");
        assert_eq!((parse("Bearer abc").0, parse("bearer  abc ").0), (text("abc"), text("abc")));
        assert_eq!(parse("Basic Ym9iOnBhc3M6d29yZA==").1, (text("bob"), text("pass:word")));
        for malformed in ["Basic", "Basic !", "Basic Ym9i"] {
            assert_eq!(parse(malformed).1, (String::new(), String::new()), "{malformed}");
        }
    }

    #[test]
    fn debug_output_redacts_credentials() {
        let login = Some(("bob".to_owned(), "password".to_owned()));
        let credentials = Credentials { token: Some("token".to_owned()), login, ..Credentials::default() };
        assert_eq!(format!("{credentials:?}"), "Credentials { token: true, login: true, names: [] }");
    }
}
