//! Rejects misspelled `KVORUM_…` variables, which would silently leave an option unset.
//!
//! Other unknown names are ignored: Kubernetes, the CLI and operators' scripts use the same prefix.
//!
//! A near miss differs in case or in up to two characters, extends the last word, as `KVORUM_HTTP_ADDRESS` does, or
//! lacks `_FILE`.

use std::ffi::OsString;

use clap::Args as _;
use kvorum_config::ServeArgs;

const PREFIX: &str = "KVORUM_";
/// A near miss has at most one edit for this many characters of the option's name, so `ID` has none.
const CHARACTERS_PER_EDIT: usize = 4;
/// With more edits, `CLUSTER_SIZE` would be a near miss of `CLUSTER_NAME`.
const MAX_EDITS: usize = 2;

/// A variable that nearly names an option. Both names are without the prefix.
#[derive(Debug, thiserror::Error)]
#[error(
    "KVORUM_{} is not an option; rename it to KVORUM_{option}, or unset it",
    name.escape_debug()
)]
pub(crate) struct Misspelled {
    name: String,
    option: String,
}

/// Checks the names in `environment`.
///
/// # Errors
/// [`Misspelled`] for the first that is a near miss of a server option.
pub(crate) fn check(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Result<(), Misspelled> {
    let serve = ServeArgs::augment_args(clap::Command::new("serve"));
    let options: Vec<_> =
        serve.get_arguments().filter_map(|option| option.get_env()?.to_str()?.strip_prefix(PREFIX)).collect();

    for (variable, _) in environment {
        let variable = variable.to_string_lossy();
        let Some(name) = variable.strip_prefix(PREFIX) else { continue };
        if options.contains(&name) || is_service_variable(name) {
            continue;
        }
        if let Some(option) = intended_option(&name.to_ascii_uppercase(), &options) {
            return Err(Misspelled { name: name.to_owned(), option: option.to_owned() });
        }
    }
    Ok(())
}

/// Returns whether Kubernetes may have set `name` for a Service, such as `PEER_SERVICE_HOST` or `PORT_2379_TCP`.
fn is_service_variable(name: &str) -> bool {
    name.split('_').any(|word| matches!(word, "SERVICE" | "PORT"))
}

/// Returns the closest of the `options` of which `name` is a near miss.
fn intended_option<'a>(name: &str, options: &[&'a str]) -> Option<&'a str> {
    let near = options.iter().copied().filter(|option| is_near_miss(name, option));
    near.min_by_key(|option| strsim::osa_distance(name, option))
}

fn is_near_miss(name: &str, option: &str) -> bool {
    // `HTTP_ADDRESS` means `HTTP_ADDR`, but `NAMESPACE` does not mean `NAME`.
    let extends_last_word =
        option.contains('_') && name.strip_prefix(option).is_some_and(|rest| !rest.contains('_'));
    // `ARCHIVE_KEY` means `ARCHIVE_KEY_FILE`, but `KEY` is the CLI's.
    let lacks_file = name.contains('_') && option.strip_suffix("_FILE") == Some(name);
    extends_last_word
        || lacks_file
        || strsim::osa_distance(name, option) <= MAX_EDITS.min(option.len() / CHARACTERS_PER_EDIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the option for which the variable `name`, without its prefix, is taken.
    fn taken_for(name: &str) -> Option<String> {
        check([(format!("{PREFIX}{name}").into(), OsString::new())]).err().map(|error| error.option)
    }

    #[test]
    fn near_miss_names_the_closest_option() {
        for (name, option) in [
            ("ARCHIVE_URI", "ARCHIVE_URL"),
            ("ARCHVIE_URI", "ARCHIVE_URL"),
            ("archive-url", "ARCHIVE_URL"),
            ("DATADIR", "DATA_DIR"),
            ("ARCHIVE_KEY", "ARCHIVE_KEY_FILE"),
            ("JION", "JOIN"),
            ("CONFG", "CONFIG"),
            ("ADVERTISE_ADDRESS", "ADVERTISE_ADDR"),
            ("ELECTION_TIMEOUT_MX", "ELECTION_TIMEOUT_MAX"),
            ("ELECTION_TIMEOUT_MN", "ELECTION_TIMEOUT_MIN"),
        ] {
            assert_eq!(taken_for(name).as_deref(), Some(option), "{name}");
        }
    }

    #[test]
    fn service_variables_are_accepted() {
        for service in ["", "PEER_", "HEADLESS_", "0_", "HTTP_", "JOIN_", "LOG_", "ARCHIVE_URL_"] {
            for suffix in ["PORT", "SERVICE_HOST", "SERVICE_PORT_GRPC", "PORT_2379_TCP", "PORT_2379_TCP_ADDR"]
            {
                assert_eq!(taken_for(&format!("{service}{suffix}")), None, "{service}{suffix}");
            }
        }
    }

    #[test]
    fn variables_of_the_cli_and_of_scripts_are_accepted() {
        let reference = include_str!("../../../docs/reference/cli.md");
        let words = reference.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let documented = words.filter_map(|word| word.strip_prefix(PREFIX));
        let others =
            ["BIN", "MUTANT", "LOCK_KEY", "UID", "IP", "HOME", "NAMESPACE", "VERSION", "CLUSTER_SIZE"];
        for name in documented.chain(others) {
            assert_eq!(taken_for(name), None, "{name}");
        }
    }
}
