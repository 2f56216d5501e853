//! The TOML configuration file, with errors that name the line and key.

use std::borrow::Cow;
use std::path::Path;

use serde::Deserialize as _;
use toml::Spanned;
use toml::de::{DeTable, DeValue, Deserializer};

use super::{ConfigError, Options};

/// TOML tables that group options by name prefix: `url` in `[archive]` is `archive_url`.
const TABLES: [&str; 1] = ["archive"];

/// Byte offset and message of a parse error.
type ParseError = (usize, String);

/// Reads the options in the file `path`. Relative paths of secrets and certificates are resolved against its
/// directory, so that the directory can be copied anywhere.
pub(super) fn read_file(path: &Path) -> Result<Options, ConfigError> {
    let text = kvorum_text_file::read(path).map_err(|source| ConfigError::Unreadable {
        option: "config",
        path: path.to_owned(),
        source,
    })?;
    let mut options = parse(&text).map_err(|error| locate_error(path, &text, error))?;

    for file in [
        &mut options.cluster_secret_file,
        &mut options.cert_file,
        &mut options.key_file,
        &mut options.trusted_ca_file,
        &mut options.client_crl_file,
        &mut options.peer_cert_file,
        &mut options.peer_key_file,
        &mut options.peer_trusted_ca_file,
        &mut options.peer_client_crl_file,
        &mut options.archive_key_file,
    ] {
        *file = file.take().map(|file| path.with_file_name("").join(file));
    }
    Ok(options)
}

/// Converts an error at a byte offset of `text`, the contents of `path`, into one that names the line and key.
fn locate_error(path: &Path, text: &str, (start, message): ParseError) -> ConfigError {
    debug_assert!(text.is_char_boundary(start));
    let line = 1 + text.get(..start).unwrap_or_default().matches('\n').count();
    // The list of all options would bury the unknown key.
    let reason = match message.split_once(", expected one of") {
        Some((unknown, _)) => format!("{unknown}; --help lists the options"),
        None => match text.lines().nth(line - 1) {
            // A line may hold the secret, so only its key is shown.
            Some(at) => with_key(at.split('=').next().unwrap_or_default().trim(), &message),
            None => message.clone(),
        },
    };
    ConfigError::File { path: path.to_owned(), line, reason }
}

/// Prefixes `message` with `key`, unless it starts with that already.
fn with_key(key: &str, message: &str) -> String {
    if message.starts_with(&format!("{key} ")) { message.to_owned() } else { format!("{key}: {message}") }
}

fn parse(text: &str) -> Result<Options, ParseError> {
    let parse_error = |error: toml::de::Error| {
        let start = error.span().map_or(0, |span| span.start);
        (start, error.message().to_owned())
    };
    let mut root = DeTable::parse(text).map_err(parse_error)?;
    let options = root.get_mut();

    // Flatten each table into options that have its name as a prefix.
    for table in TABLES {
        // A non-table value of that name is rejected below, like any unknown key.
        let is_table = options.get(table).is_some_and(|value| value.get_ref().is_table());
        let found = if is_table { options.remove(table) } else { None };
        let Some(DeValue::Table(entries)) = found.map(Spanned::into_inner) else { continue };
        for (key, value) in entries {
            let name = format!("{table}_{}", key.get_ref());
            if options.contains_key(name.as_str()) {
                return Err((key.span().start, format!("{name} is set twice")));
            }
            options.insert(Spanned::new(key.span(), Cow::Owned(name)), value);
        }
    }

    Options::deserialize(Deserializer::from(root)).map_err(parse_error)
}
