//! etcd's configuration file: the same options under the same names, but for those of certificates, which
//! stand in a table for each side.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::flags::{self, Flag, Kind};
use super::{Given, Refusal, yaml};

/// The keys of both tables of certificates. Each is its flag, with `peer-` in front for the peers' table.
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

/// Reads the file at `path`. Keys that etcd does not know are left out, as it leaves them out.
///
/// # Errors
/// When it can't be read, or a value is of another type than its option; 1 is the exit code.
pub(super) fn read(path: &Path) -> Result<Given, Refusal> {
    let failed = |reason: String| Refusal::failure(format!("{}: {reason}", path.display()));
    let text = fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    let table = yaml::read(&text).map_err(failed)?;
    let mut given = Given::new();
    for (key, value) in &table {
        if key != CLIENT_TABLE && key != PEER_TABLE {
            add(&mut given, key, value).map_err(failed)?;
            continue;
        }
        let options = value.as_object().ok_or_else(|| failed(format!("invalid {key}")))?;
        for (inner, value) in options {
            if let Some(flag) = certificate_flag(key, inner) {
                add(&mut given, &flag, value).map_err(failed)?;
            }
        }
    }
    // A file need not name them, whatever the node listens at.
    given.entry("advertise-client-urls").or_insert_with(|| "http://localhost:2379".to_owned());
    Ok(given)
}

/// The flag that `key` of a table of certificates stands for.
fn certificate_flag(table: &str, key: &str) -> Option<String> {
    match (table, key) {
        (CLIENT_TABLE, "allowed-hostname") => Some(format!("client-cert-{key}")),
        (PEER_TABLE, "allowed-hostname" | "allowed-cn") => Some(format!("peer-cert-{key}")),
        (PEER_TABLE, "skip-client-san-verification") => Some(format!("peer-{key}")),
        (PEER_TABLE, _) => CERTIFICATE_KEYS.contains(&key).then(|| format!("peer-{key}")),
        _ => CERTIFICATE_KEYS.contains(&key).then(|| key.to_owned()),
    }
}

fn add(given: &mut Given, name: &str, value: &Value) -> Result<(), String> {
    // A file can't name another one, and asks for no version.
    let is_option = |flag: &&Flag| !matches!(flag.name, "config-file" | "version");
    let Some(flag) = flags::find(name).filter(is_option) else { return Ok(()) };
    let mismatch = || format!("{name} can't be {value}");
    let text = match value {
        Value::Null => return Ok(()),
        Value::String(text) => text.clone(),
        Value::Bool(on) if flag.kind == Kind::Switch => on.to_string(),
        // Times are numbers of nanoseconds there.
        Value::Number(number) if flag.kind == Kind::Time => format!("{number}ns"),
        Value::Number(number) if flag.kind != Kind::Switch => number.to_string(),
        Value::Array(items) if flag.kind == Kind::Text => {
            let items = items.iter().map(|item| item.as_str().map(str::to_owned).ok_or_else(mismatch));
            items.collect::<Result<Vec<_>, _>>()?.join(",")
        }
        Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => return Err(mismatch()),
    };
    // As if it had been left out.
    if !text.is_empty() {
        given.insert(flag.name, flag.read(&text).map_err(|fault| format!("{}: {fault}", mismatch()))?);
    }
    Ok(())
}
