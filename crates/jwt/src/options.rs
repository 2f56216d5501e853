//! Parser for etcd's `--auth-token`: a token type followed by its options.

use std::collections::BTreeMap;
use std::fs::File;
use std::time::Duration;

use jsonwebtoken::{Algorithm, AlgorithmFamily};

use crate::{Jwt, keys};

/// Default token lifetime.
const DEFAULT_TTL: Duration = Duration::from_secs(300);
/// Maximum token lifetime.
const MAX_TTL: Duration = Duration::from_secs(365 * 24 * 3_600);

/// Invalid `--auth-token` options. The messages start with etcd's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    /// The options are malformed, or a key is unusable.
    #[error("auth: invalid auth options: {0}")]
    Invalid(String),
    /// A key is missing.
    #[error("auth: missing key data: {0}")]
    MissingKey(&'static str),
    /// The public and private keys do not match.
    #[error("auth: public and private keys don't match")]
    Mismatch,
}

fn invalid(reason: impl Into<String>) -> OptionsError {
    OptionsError::Invalid(reason.into())
}

/// Parses `simple` or `jwt,NAME=VALUE,…`.
pub(crate) fn read(text: &str) -> Result<Option<Jwt>, OptionsError> {
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let pair = part.split_once('=').filter(|(_, value)| !value.contains('='));
        let (name, value) = pair.ok_or_else(|| invalid(format!("{part:?} is not NAME=VALUE")))?;
        if options.insert(name, value).is_some() {
            return Err(invalid(format!("duplicate option {name}")));
        }
    }
    match kind {
        // etcd ignores unknown options for simple tokens.
        "simple" => Ok(None),
        "jwt" => parse_jwt_options(&options).map(Some),
        other => Err(invalid(format!("unknown token type {other:?}; expected simple or jwt"))),
    }
}

fn parse_jwt_options(options: &BTreeMap<&str, &str>) -> Result<Jwt, OptionsError> {
    const KNOWN: [&str; 4] = ["pub-key", "priv-key", "sign-method", "ttl"];
    if let Some(unknown) = options.keys().find(|name| !KNOWN.contains(name)) {
        return Err(invalid(format!("unknown option {unknown}; expected one of {}", KNOWN.join(", "))));
    }

    let method = options.get("sign-method").copied().unwrap_or_default();
    if method == "ES512" {
        return Err(invalid(
            "sign-method ES512 needs the curve P-521, which is not supported; use ES256 or ES384",
        ));
    }
    let algorithm = algorithm(method).ok_or_else(|| {
        let known = "RS256, RS384, RS512, PS256, PS384, PS512, ES256, ES384, HS256, HS384, HS512 or EdDSA";
        invalid(format!("invalid sign-method {method:?}; expected {known}"))
    })?;

    let ttl = match options.get("ttl") {
        None | Some(&"") => DEFAULT_TTL,
        Some(text) => kvorum_units::duration_with_unit(text)
            .filter(|ttl| (Duration::from_secs(1)..=MAX_TTL).contains(ttl))
            .ok_or_else(|| {
                invalid(match kvorum_units::reject_ambiguous_unit(text) {
                    Ok(()) => format!(
                        "invalid ttl {text:?}; expected a duration from 1s to 8760h, such as 5m or 1h30m"
                    ),
                    Err(error) => format!("invalid ttl: {error}"),
                })
            })?,
    };

    let private = read_key_file(options, "priv-key", algorithm)?;
    let public = read_key_file(options, "pub-key", algorithm)?;
    let keys = keys::Keys::parse(algorithm, private, public)?;
    Ok(Jwt::new(algorithm, keys, ttl))
}

/// Reads the file that the option `name` refers to. Returns `None` if the option is absent or empty.
fn read_key_file(
    options: &BTreeMap<&str, &str>,
    name: &str,
    algorithm: Algorithm,
) -> Result<Option<Vec<u8>>, OptionsError> {
    let Some(path) = options.get(name).filter(|path| !path.is_empty()) else { return Ok(None) };
    let content = if algorithm.family() == AlgorithmFamily::Hmac {
        // As in etcd, every byte is part of the secret, which need not be text.
        File::open(path).and_then(|file| kvorum_text_file::read_bytes(file, kvorum_text_file::MAX_BYTES))
    } else {
        kvorum_text_file::read(path).map(String::into_bytes)
    };
    content.map(Some).map_err(|error| invalid(format!("cannot read {name} file {path}: {error}")))
}

fn algorithm(name: &str) -> Option<Algorithm> {
    name.parse().ok()
}
