//! The credentials of a client, as they come with its calls.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use crate::admission::client_info::Client;

/// The proofs by which a client says who it is.
#[derive(Clone, Default)]
pub struct Credentials {
    /// The token of a login, or the cluster's secret.
    pub token: Option<String>,
    /// A name and a password.
    pub login: Option<(String, String)>,
    /// The client that shows them.
    pub client: Client,
}

impl Credentials {
    /// The credentials in an `Authorization` header: `Bearer TOKEN`, `Basic` with name and password,
    /// or a bare token, as clients of etcd send it.
    pub fn of_authorization(value: &str) -> Self {
        let (scheme, given) = value.split_once(' ').unwrap_or_default();
        if scheme.eq_ignore_ascii_case("basic") {
            let login = STANDARD.decode(given.trim()).ok().and_then(|pair| String::from_utf8(pair).ok());
            let login = login.as_deref().and_then(|pair| pair.split_once(':'));
            // Credentials that can't be read belong to nobody.
            let (name, password) = login.unwrap_or_default();
            return Self { login: Some((name.to_owned(), password.to_owned())), ..Self::default() };
        }
        let token = if scheme.eq_ignore_ascii_case("bearer") { given } else { value };
        Self { token: Some(token.trim().to_owned()), ..Self::default() }
    }
}

impl fmt::Debug for Credentials {
    /// Says what there is, and nothing of it.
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

/// The secret part of a token, and the log index behind it.
pub(in crate::service) fn parted(token: &str) -> (&str, u64) {
    let parts = token.rsplit_once('.').and_then(|(letters, index)| Some((letters, index.parse().ok()?)));
    parts.unwrap_or((token, 0))
}

/// The form in which nodes know a token.
pub(in crate::service) fn fingerprint(letters: &str) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(letters.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_says_from_where_in_the_log_on_it_is_known() {
        assert_eq!(parted("abc.18"), ("abc", 18));
        for other in ["abc", "abc.", "abc.x", "", "a.b.c"] {
            assert_eq!(parted(other), (other, 0), "{other:?}");
        }
    }

    #[test]
    fn credentials_are_read_in_each_form_that_clients_send() {
        let of = |value| {
            let Credentials { token, login, .. } = Credentials::of_authorization(value);
            (token.unwrap_or_default(), login.unwrap_or_default())
        };
        let text = str::to_owned;
        assert_eq!(of("abc.18").0, "abc.18");
        assert_eq!((of("Bearer abc").0, of("bearer  abc ").0), (text("abc"), text("abc")));
        assert_eq!(of("Basic Ym9iOnBhc3M6d29yZA==").1, (text("bob"), text("pass:word")));
        for broken in ["Basic", "Basic !", "Basic Ym9i"] {
            assert_eq!(of(broken).1, (String::new(), String::new()), "{broken}");
        }
    }

    #[test]
    fn credentials_are_never_shown() {
        let login = Some(("bob".to_owned(), "password".to_owned()));
        let credentials = Credentials { token: Some("token".to_owned()), login, ..Credentials::default() };
        assert_eq!(format!("{credentials:?}"), "Credentials { token: true, login: true, names: [] }");
    }
}
