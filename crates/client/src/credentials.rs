//! The proof of who calls, and which call shows which.
//!
//! A client may have two kinds: those of a user (a name with a password, or a token) and the
//! cluster's secret. The secret goes with calls that manage the cluster, and never with those for
//! keys. Where the cluster and its users are looked after it stands in for a missing user, and is
//! sent only if the cluster requires a login: it is an operator's way back in. It stands in for any user
//! in a change there if the node asks for the secret itself, as it does before authentication is enabled.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::HeaderValue;

use crate::Error;
use crate::error::UNAUTHORIZED;

/// The field of work of a call, which decides what is shown with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Field {
    /// Keys and leases: the user alone.
    Data,
    /// Looks at the cluster, and all that is done with users and roles: the user, or the secret of a
    /// client without one.
    Oversight,
    /// Changes of members, leadership and alarms, and backups: the secret, or a user who may do it too.
    Management,
}

/// Values of the header `Authorization`, none of which is ever shown.
#[derive(Clone, Default)]
pub(crate) struct Credentials {
    user: Option<HeaderValue>,
    secret: Option<HeaderValue>,
}

impl Credentials {
    /// # Errors
    /// `InvalidInput` if both a user and a token are given, or one of them cannot stand in a header.
    pub(crate) fn new(
        user: Option<(String, String)>,
        token: Option<&str>,
        secret: Option<&str>,
    ) -> Result<Self, Error> {
        let user = match (user, token) {
            (Some(_), Some(_)) => {
                let message = "a user and a token are given, and a call can show one of them only";
                return Err(Error::InvalidInput(message.to_owned()));
            }
            (Some((name, password)), None) => Some(basic(&name, &password)?),
            (None, token) => token.map(|token| bearer("token", token)).transpose()?,
        };
        // The nodes' file has two while one replaces the other.
        let secret = secret.map(|text| text.split_ascii_whitespace().next().unwrap_or(text));
        Ok(Self { user, secret: secret.map(|secret| bearer("cluster secret", secret)).transpose()? })
    }

    /// The value to send when a node has refused the first one with `error`, for a call that `is_change`
    /// or only looks.
    pub(crate) fn after(&self, field: Field, is_change: bool, error: &Error) -> Option<&HeaderValue> {
        if field == Field::Oversight && is_change && error.code() == UNAUTHORIZED {
            return self.secret.as_ref();
        }
        self.of(field).1.filter(|_| error.is_disbelief())
    }

    /// The value to send, and the one to send when the first is not believed.
    pub(crate) fn of(&self, field: Field) -> (Option<&HeaderValue>, Option<&HeaderValue>) {
        let (user, secret) = (self.user.as_ref(), self.secret.as_ref());
        match (field, user, secret) {
            (Field::Management, _, Some(_)) => (secret, user),
            (Field::Oversight, None, Some(_)) => (None, secret),
            _ => (user, None),
        }
    }
}

fn basic(name: &str, password: &str) -> Result<HeaderValue, Error> {
    if name.is_empty() || name.contains(':') {
        let message = format!("a user's name is neither empty nor has a colon, as {name:?}");
        return Err(Error::InvalidInput(message));
    }
    hidden("user", &format!("Basic {}", STANDARD.encode(format!("{name}:{password}"))))
}

fn bearer(what: &str, token: &str) -> Result<HeaderValue, Error> {
    hidden(what, &format!("Bearer {token}"))
}

fn hidden(what: &str, value: &str) -> Result<HeaderValue, Error> {
    let mut value = HeaderValue::try_from(value)
        .map_err(|_| Error::InvalidInput(format!("the {what} holds characters that no header can")))?;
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
    fn each_call_shows_what_belongs_to_its_field() {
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
            for (field, (first, second)) in
                [Field::Data, Field::Oversight, Field::Management].into_iter().zip(expected)
            {
                let shown = credentials.of(field);
                let expected = (first.map(str::to_owned), second.map(str::to_owned));
                assert_eq!((text(shown.0), text(shown.1)), expected, "{user} {secret} {field:?}");
            }
        }
    }

    #[test]
    fn a_user_who_only_looks_never_shows_the_secret() {
        let body = br#"{"code":7,"message":"this call needs the cluster secret"}"#;
        let (status, parts) = crate::etcd_error::read(body, Some(UNAUTHORIZED), true).unwrap();
        let asked = parts.refusal(status);
        let shown = |is_change| credentials(true, true).after(Field::Oversight, is_change, &asked).is_some();
        assert_eq!([shown(true), shown(false)], [true, false]);
    }

    #[test]
    fn credentials_that_cannot_be_sent_are_refused() {
        let user = |name: &str| Some((name.to_owned(), "p".to_owned()));
        let refused = [
            Credentials::new(user(""), None, None),
            Credentials::new(user("a:b"), None, None),
            Credentials::new(user("bob"), Some("t"), None),
            Credentials::new(None, Some("a\nb"), None),
            Credentials::new(None, None, Some("a\0b")),
        ];
        for refused in refused {
            assert!(matches!(refused, Err(Error::InvalidInput(_))));
        }
        assert!(Credentials::new(Some(("böb".to_owned(), "a\nb".to_owned())), None, None).is_ok());
    }
}
