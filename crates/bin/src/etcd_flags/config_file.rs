//! Maps etcd's configuration file to flags. Keys have the names of their flags, except for the TLS options,
//! which are nested in one mapping for clients and one for peers.

use std::path::Path;

use serde_json::{Number, Value};

use super::flags::{self, Flag, Kind};
use super::yaml::{self, Node};
use super::{FlagError, FlagValues};

/// The keys of both TLS mappings. Each has the name of its flag, which has a `peer-` prefix for the peer
/// mapping.
const CERTIFICATE_KEYS: [&str; 7] = [
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "client-cert-auth",
    "trusted-ca-file",
    "auto-tls",
];
const CLIENT_TABLE: &str = "client-transport-security";
const PEER_TABLE: &str = "peer-transport-security";

/// Reads the file at `path`. Anything that etcd ignores is ignored here too, with a message added to
/// `warnings`.
///
/// Keys match regardless of case. Of several spellings, the last in byte order has precedence, as in etcd.
///
/// # Errors
/// Exit code 1 if the file is unreadable or not valid YAML, or if a value has the wrong type.
pub(super) fn read(path: &Path, warnings: &mut Vec<String>) -> Result<FlagValues, FlagError> {
    let failed = |reason: String| FlagError::failure(format!("{}: {reason}", path.display()));
    let text = kvorum_text_file::read(path).map_err(|error| failed(error.to_string()))?;
    let (document, has_more) = yaml::first_document(text.as_bytes()).map_err(failed)?;
    if has_more {
        warnings.push(format!("ignored all YAML documents after the first in {}", path.display()));
    }

    let mut values = FlagValues::new();
    let mut set = |key: &str, name: Option<&str>, node: &Node| {
        // A file cannot include another file, or ask for the version.
        match name
            .and_then(flags::find)
            .filter(|flag| !matches!(flag.name, "config-file" | "version") && flag.kind != Kind::Obsolete)
        {
            Some(flag) => add(&mut values, flag, node).map_err(failed)?,
            None => warnings.push(format!("unrecognized key in the configuration file: {key}")),
        }
        Ok(())
    };

    // Each key names a flag, except for the two mappings that group the TLS flags.
    for (key, node) in &document.0 {
        let name = key.to_lowercase();
        match (name.as_str(), node) {
            (CLIENT_TABLE | PEER_TABLE, Node::Mapping(options)) => {
                for (inner, node) in &options.0 {
                    let flag = certificate_flag(&name, &inner.to_lowercase());
                    set(&format!("{key}.{inner}"), flag.as_deref(), node)?;
                }
            }
            // All of its lines are commented out.
            (CLIENT_TABLE | PEER_TABLE, Node::Scalar(Value::Null)) => {}
            (CLIENT_TABLE | PEER_TABLE, _) => return Err(failed(format!("{key} must be a mapping"))),
            _ => set(key, Some(&name), node)?,
        }
    }

    // A file may omit the advertised URLs, whatever the listen addresses are.
    values.entry("advertise-client-urls").or_insert_with(|| "http://localhost:2379".to_owned());
    Ok(values)
}

/// Returns the flag for `key` in a TLS mapping.
fn certificate_flag(table: &str, key: &str) -> Option<String> {
    match (table, key) {
        (CLIENT_TABLE, "allowed-hostname") => Some(format!("client-cert-{key}")),
        (PEER_TABLE, "allowed-hostname" | "allowed-cn") => Some(format!("peer-cert-{key}")),
        (PEER_TABLE, "skip-client-san-verification") => Some(format!("peer-{key}")),
        (PEER_TABLE, _) => CERTIFICATE_KEYS.contains(&key).then(|| format!("peer-{key}")),
        _ => CERTIFICATE_KEYS.contains(&key).then(|| key.to_owned()),
    }
}

/// Sets `flag` to the value of `node`. A null changes nothing, and an empty value restores the default.
fn add(values: &mut FlagValues, flag: &'static Flag, node: &Node) -> Result<(), String> {
    let text = match (node, flag.kind) {
        (Node::Scalar(Value::Null), _) => return Ok(()),
        (Node::Scalar(Value::String(text)), _) => Some(text.clone()),
        (Node::Scalar(Value::Bool(on)), Kind::Bool) => Some(on.to_string()),
        (Node::Scalar(Value::Number(number)), Kind::Number | Kind::Signed) => Some(decimal(number)),
        (Node::Scalar(Value::Number(number)), Kind::Duration) => Some(format!("{}ns", decimal(number))),
        (Node::Sequence(items), Kind::Text) => {
            items.iter().map(string).collect::<Option<Vec<_>>>().map(|items| items.join(","))
        }
        // Do not accept a number as a string: its spelling is lost, so `data-dir: 1.10` would name another
        // directory.
        _ => None,
    };

    let name = flag.name;
    let text = text.ok_or_else(|| format!("{name} must be {}", expected(flag.kind)))?;
    if text.is_empty() {
        values.remove(name);
    } else {
        let value =
            flag.read(&text).map_err(|error| format!("invalid value {text:?} for {name}: {error}"))?;
        values.insert(name, value);
    }
    Ok(())
}

fn string(node: &Node) -> Option<&str> {
    if let Node::Scalar(value) = node { value.as_str() } else { None }
}

/// Formats `number` without an exponent. Helm renders large integers in the form `4.294967296e+09`.
fn decimal(number: &Number) -> String {
    match number.as_f64() {
        Some(float) if number.is_f64() => float.to_string(),
        _ => number.to_string(),
    }
}

fn expected(kind: Kind) -> &'static str {
    match kind {
        Kind::Bool => "true or false",
        Kind::Number | Kind::Signed => "an integer",
        Kind::Duration => "a number of nanoseconds, or a duration such as 10s",
        Kind::Text | Kind::Obsolete | Kind::Urls | Kind::Choice(_) | Kind::FeatureGates => {
            "a string; put the value in quotes"
        }
    }
}

#[cfg(test)]
mod tests;
