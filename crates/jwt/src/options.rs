//! The options that etcd's `--auth-token` takes: a kind of tokens, and what that kind needs.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use jsonwebtoken::Algorithm;

use crate::{Jwt, keys};

/// How long a token lives unless that is said.
const TTL: Duration = Duration::from_secs(300);
/// The longest life that can be asked for.
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3_600);

/// A mistake in the options, in etcd's words.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// They can't be read.
    #[error("auth: invalid auth options: {0}")]
    Invalid(String),
    /// A key is missing.
    #[error("auth: missing key data: {0}")]
    MissingKey(&'static str),
    /// The two keys do not belong together.
    #[error("auth: public and private keys don't match")]
    Mismatch,
}

fn invalid(reason: impl Into<String>) -> OptionsError {
    OptionsError::Invalid(reason.into())
}

/// Reads `simple`, or `jwt,NAME=VALUE,…`.
pub(crate) fn read(text: &str) -> Result<Option<Jwt>, OptionsError> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let pair = part.split_once('=').filter(|(_, value)| !value.contains('='));
        let (name, value) = pair.ok_or_else(|| invalid(format!("{part:?} is not NAME=VALUE")))?;
        if options.insert(name, value).is_some() {
            return Err(invalid(format!("{name} is there twice")));
        }
    }
    match kind {
        // etcd passes over what it does not know of there.
        "simple" => Ok(None),
        "jwt" => signed(&options).map(Some),
        other => Err(invalid(format!("{other:?} is no kind of tokens; there are simple and jwt"))),
    }
}

fn signed(options: &BTreeMap<&str, &str>) -> Result<Jwt, OptionsError> {
    const KNOWN: [&str; 4] = ["pub-key", "priv-key", "sign-method", "ttl"];
    if let Some(unknown) = options.keys().find(|name| !KNOWN.contains(name)) {
        return Err(invalid(format!("{unknown} is none of {}", KNOWN.join(", "))));
    }
    let method = options.get("sign-method").copied().unwrap_or_default();
    let algorithm = algorithm(method).ok_or_else(|| {
        let known = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, HS256, HS384, HS512 or EdDSA";
        invalid(format!("sign-method is {method:?}, and must be {known}"))
    })?;
    let ttl = match options.get("ttl") {
        None | Some(&"") => TTL,
        Some(text) => kvorum_units::duration_with_unit(text)
            .filter(|ttl| (Duration::from_secs(1)..=MAX_TTL).contains(ttl))
            .ok_or_else(|| {
                invalid(format!("ttl is {text:?}, and must be a time from 1s to 8760h, such as 5m or 1h30m"))
            })?,
    };
    let file = |name| {
        let path = options.get(name).filter(|path| !path.is_empty());
        let read =
            |path: &&str| fs::read(path).map_err(|error| invalid(format!("{name} names {path}: {error}")));
        path.map(read).transpose()
    };
    let keys = keys::Keys::of(algorithm, file("priv-key")?, file("pub-key")?)?;
    Ok(Jwt::new(algorithm, keys, ttl))
}

fn algorithm(name: &str) -> Option<Algorithm> {
    name.parse().ok()
}
