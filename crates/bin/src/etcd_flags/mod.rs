//! etcd-compatible configuration: parses etcd's flags, environment variables and configuration file as etcd
//! does, and converts them to this node's [`Config`](crate::config::Config).
//!
//! A flag or an environment variable overrides the default, and setting both is an error. A configuration
//! file replaces all flags and variables. Options that etcd lacks can be set through Kvorum's own `KVORUM_*`
//! variables, and through the file named by `KVORUM_CONFIG`.
//!
//! `flags.rs` has the flag table and value syntax, `config_file.rs` reads the configuration file using `yaml.rs`,
//! and `settings.rs` interprets the values together, with `limits.rs` and `tls.rs`. `data_dir.rs` inspects etcd
//! files in the data directory, which take precedence over the options. `srv.rs` looks up the members in DNS.
//! `misplaced_data.rs` finds data outside that directory. `bitnami.rs` reads the variables of Bitnami's image.

mod bitnami;
mod config_file;
mod data_dir;
mod error;
mod flags;
mod gateway;
mod help;
mod limits;
mod misplaced_data;
mod settings;
mod srv;
#[cfg(test)]
mod tests;
mod tls;
mod urls;
mod values;
mod yaml;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use kvorum_config::{ETCD_VERSION, ServeArgs};

use self::bitnami::Bitnami;
pub(crate) use self::error::FlagError;
use self::flags::{FLAGS, Flag, FlagSupport, Kind};
pub(crate) use self::gateway::GatewayOptions;
pub(crate) use self::settings::Launch;

/// A variable that many container images set for their own use, and that would otherwise map to `--version`.
const VERSION_VARIABLE: &str = "ETCD_VERSION";

/// The configured values, by flag name.
type FlagValues = BTreeMap<&'static str, String>;

/// What the options ask the program to do.
#[derive(Debug)]
pub(crate) enum Action {
    /// Run a node.
    Run(Box<Launch>),
    /// Report whether a node could take over etcd's data, and exit.
    CheckTakeover(Box<Launch>),
    /// Run a TCP gateway instead of a node.
    Gateway(GatewayOptions),
    /// Print this text and exit.
    Print(String),
}

/// Parses `arguments` (without the program name) and `environment`. `own` holds Kvorum's options, for
/// settings that etcd lacks.
///
/// # Errors
/// [`FlagError`] for the first invalid option.
pub(crate) fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    own: &ServeArgs,
) -> Result<Action, FlagError> {
    let mut arguments = arguments.into_iter().peekable();
    if arguments.next_if(|first| first == "gateway").is_some() {
        return match gateway::read(arguments) {
            Err(FlagError { code: 0, message }) => Ok(Action::Print(message)),
            read => read.map(Action::Gateway),
        };
    }
    let only_checks = arguments.next_if(|first| first == "check-takeover").is_some();

    let Some(mut values) = parse(arguments)? else { return Ok(Action::Print(help::text())) };
    if values.get("version").is_some_and(|version| version == "true") {
        let version = env!("CARGO_PKG_VERSION");
        return Ok(Action::Print(format!("etcd Version: {ETCD_VERSION}\nKvorum Version: {version}\n")));
    }

    let mut environment: Vec<_> = environment.into_iter().collect();
    let bitnami = Bitnami::take_from(&mut environment);
    let environment: Vec<_> = environment
        .into_iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
        .filter(|(name, _)| name.starts_with("ETCD_") && name != VERSION_VARIABLE)
        .collect();

    // A configuration file replaces both the flags and the variables. Without one, the variables add to the flags.
    let mut warnings = Vec::new();
    let file = values.remove("config-file").filter(|path| !path.is_empty());
    let named = environment.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
    if let Some(path) = file.or_else(|| named.map(|(_, path)| path.clone())).filter(|path| !path.is_empty()) {
        warnings.push(format!(
            "loaded server configuration from {path}, other configuration command line flags and environment variables will be ignored if provided"
        ));
        values = config_file::read(Path::new(&path), &mut warnings)?;
    } else {
        add_variables(&mut values, &environment, &mut warnings)?;
    }

    let values = resolve(&values, &mut warnings)?;
    let launch = Box::new(settings::launch(&values, own, &bitnami, warnings)?);
    Ok(if only_checks { Action::CheckTakeover(launch) } else { Action::Run(launch) })
}

/// Parses the command line. Returns `None` if it asks for help.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Option<FlagValues>, FlagError> {
    let mut values = FlagValues::new();
    let mut arguments = arguments.into_iter().map(|argument| argument.to_string_lossy().into_owned());
    while let Some(argument) = arguments.next() {
        // As in Go, a flag starts with one dash or two.
        let Some(text) = argument.strip_prefix('-').filter(|text| !text.is_empty()) else {
            return Err(unexpected_argument(&argument));
        };
        let text = text.strip_prefix('-').unwrap_or(text);
        if text.is_empty() {
            // Nothing after `--` is a flag.
            match arguments.next() {
                Some(argument) => return Err(unexpected_argument(&argument)),
                None => break,
            }
        }
        if text.starts_with(['-', '=']) {
            return Err(with_usage(&format!("bad flag syntax: {argument}")));
        }

        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text, None),
        };
        let Some(flag) = flags::find(name) else {
            if matches!(name, "help" | "h") {
                return Ok(None);
            }
            return Err(with_usage(&format!("flag provided but not defined: -{name}")));
        };

        // Without `=`, a boolean or obsolete flag is true, and any other takes the next argument.
        let value = match value {
            Some(value) => value,
            None if matches!(flag.kind, Kind::Bool | Kind::Obsolete) => "true".to_owned(),
            None => {
                let next = arguments.next();
                next.ok_or_else(|| with_usage(&format!("flag needs an argument: -{name}")))?
            }
        };
        let read = flag.read(&value).map_err(|error| {
            let (kind, label) =
                if flag.kind == Kind::Bool { ("boolean value", "") } else { ("value", "flag ") };
            with_usage(&format!("invalid {kind} {value:?} for {label}-{name}: {error}"))
        })?;
        values.insert(flag.name, read);
    }
    Ok(Some(values))
}

fn unexpected_argument(argument: &str) -> FlagError {
    let advice = match argument {
        "gateway" => "; it must come first, as in `etcd gateway start`",
        "check-takeover" => "; it must come before the flags",
        "grpc-proxy" => {
            "; Kvorum has no gRPC proxy. Run the same command with etcd's own binary, which works in \
             front of Kvorum, or use `etcd gateway start --endpoints=…` if clients only need a single \
             address"
        }
        "restore" | "migrate" | "recover" => {
            "; this command is available when the binary is invoked as `kvorum`"
        }
        _ => "",
    };
    FlagError::failure(format!("{argument:?} is not a valid flag{advice}"))
}

fn with_usage(error: &str) -> FlagError {
    FlagError::usage(format!("{error}\n{}", help::USAGE))
}

/// Adds the values from environment variables.
fn add_variables(
    values: &mut FlagValues,
    environment: &[(String, String)],
    warnings: &mut Vec<String>,
) -> Result<(), FlagError> {
    let flag_for_variable = |name: &str| FLAGS.iter().find(|flag| flag.variable() == name);
    let mut from_variables = FlagValues::new();
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        if let Some(flag) = flag_for_variable(name).filter(|flag| !values.contains_key(flag.name)) {
            let read = flag.read(value);
            let read = read.map_err(|error| {
                FlagError::failure(format!("invalid value {value:?} for {name}: {error}"))
            })?;
            from_variables.insert(flag.name, read);
        }
    }

    // Reject a variable whose flag is given too, and warn about those that have no effect.
    for (name, value) in environment {
        match flag_for_variable(name) {
            // This applies even if both have the same value or the variable is empty.
            Some(flag) if values.contains_key(flag.name) => {
                return Err(FlagError::failure(format!(
                    "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag): {name}"
                )));
            }
            Some(_) if !value.is_empty() => {}
            // Omit the value, which may be another program's secret.
            Some(_) | None => warnings.push(format!("unrecognized environment variable: {name}")),
        }
    }

    values.append(&mut from_variables);
    Ok(())
}

/// Returns the values that have an effect, under the current names of their flags.
///
/// # Errors
/// [`FlagError`] if a flag requests an unsupported feature, or is set under both of its names.
fn resolve(values: &FlagValues, warnings: &mut Vec<String>) -> Result<FlagValues, FlagError> {
    let mut resolved = FlagValues::new();
    for (&name, value) in values {
        let Some(mut flag) = flags::find(name) else { continue };
        if let FlagSupport::Renamed(current) = flag.support {
            // The etcd releases that know both names reject this too.
            if name.starts_with("experimental-") && values.contains_key(current) {
                let both = format!("both --{name} and --{current} flags are set. Use only --{current}");
                return Err(FlagError::failure(both));
            }
            warnings.push(format!("--{name} is the former name of --{current}"));
            let Some(renamed) = flags::find(current) else { continue };
            flag = renamed;
        }

        let Flag { name: current, support: fate, .. } = flag;
        match *fate {
            FlagSupport::Supported(_) => {
                // The current name takes precedence.
                if *current == name || !resolved.contains_key(current) {
                    resolved.insert(*current, value.clone());
                }
            }
            FlagSupport::WarnUnless(default, why) if value != default => {
                warnings.push(format!("--{name}={value} has no effect: {why}"));
            }
            FlagSupport::Ignored(_) | FlagSupport::Renamed(_) | FlagSupport::WarnUnless(..) => {}
            FlagSupport::Warn(_) | FlagSupport::Rejected(_) | FlagSupport::Removed(..)
                if value.is_empty() => {}
            FlagSupport::Warn(why) => warnings.push(format!("--{name} has no effect: {why}")),
            // The outcome depends on the data directory.
            FlagSupport::Rejected(_) => drop(resolved.insert(*current, value.clone())),
            FlagSupport::Removed(harmless, _) if value == harmless => {}
            FlagSupport::Removed(_, why) => {
                return Err(with_usage(&format!("flag provided but not supported: -{name}: {why}")));
            }
        }
    }
    Ok(resolved)
}

/// Returns whether etcd has a flag of this name, which is given without dashes.
pub(crate) fn is_flag(name: &str) -> bool {
    flags::find(name).is_some()
}
