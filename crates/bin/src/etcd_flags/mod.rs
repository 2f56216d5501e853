//! etcd's command line, its environment variables and its configuration file, read as etcd reads them and
//! made a [`Config`](kvorum::config::Config) of this node.
//!
//! A flag wins over the default, and so does a variable; both at once are refused. A configuration file takes
//! the place of all of them. Options that etcd lacks can be set by Kvorum's own variables, whose names begin
//! with `KVORUM_`, and by the file that `KVORUM_CONFIG` names.
//!
//! `flags.rs` has the table of all flags and how a value is written, `file.rs` the configuration file over
//! `yaml.rs`, and `settings.rs` says what the values mean together. `restored.rs` looks at files of etcd in
//! the data folder, which count before the options. Nothing here opens a socket.

mod config_file;
mod error;
mod flags;
mod gateway;
mod help;
mod restored_dir;
mod settings;
#[cfg(test)]
mod tests;
mod urls;
mod yaml;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

pub(crate) use self::error::Refusal;
use self::flags::{FLAGS, Fate, Flag, Kind};
pub(crate) use self::gateway::GatewayOptions;
pub(crate) use self::settings::Launch;
use kvorum::config::{LEVEL, ServeArgs};

/// A variable that many images set for themselves, and that would be one for the flag `--version`.
const VERSION_VARIABLE: &str = "ETCD_VERSION";

/// The values that were given, by the names of their flags.
type Given = BTreeMap<&'static str, String>;

/// Something to do, as the options say it.
#[derive(Debug)]
pub(crate) enum Told {
    /// A node is to run.
    Run(Box<Launch>),
    /// A gateway is to run, and no node.
    Gateway(GatewayOptions),
    /// This is to be printed, and nothing else happens.
    Print(String),
}

/// Reads the options in `arguments`, without the name of the program, and in the variables of `environment`;
/// `own` are Kvorum's, for what etcd lacks.
///
/// # Errors
/// The first fault.
pub(crate) fn read(
    arguments: impl IntoIterator<Item = OsString>,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    own: &ServeArgs,
) -> Result<Told, Refusal> {
    let mut arguments = arguments.into_iter().peekable();
    if arguments.next_if(|first| first == "gateway").is_some() {
        return match gateway::read(arguments) {
            Err(Refusal { code: 0, message }) => Ok(Told::Print(message)),
            read => read.map(Told::Gateway),
        };
    }
    let Some(mut given) = parse(arguments)? else { return Ok(Told::Print(help::text())) };
    if given.get("version").is_some_and(|version| version == "true") {
        let version = env!("CARGO_PKG_VERSION");
        return Ok(Told::Print(format!("etcd Version: {LEVEL}\nKvorum Version: {version}\n")));
    }
    let environment: Vec<_> = environment
        .into_iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()))
        .filter(|(name, _)| name.starts_with("ETCD_") && name != VERSION_VARIABLE)
        .collect();
    let mut notes = Vec::new();
    let file = given.remove("config-file").filter(|path| !path.is_empty());
    let named = environment.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE");
    if let Some(path) = file.or_else(|| named.map(|(_, path)| path.clone())).filter(|path| !path.is_empty()) {
        notes.push(format!(
            "loaded server configuration from {path}, other configuration command line flags and environment variables will be ignored if provided"
        ));
        given = config_file::read(Path::new(&path), &mut notes)?;
    } else {
        add_variables(&mut given, &environment, &mut notes)?;
    }
    let given = settle(&given, &mut notes)?;
    settings::launch(&given, own, notes).map(|launch| Told::Run(Box::new(launch)))
}

/// Reads the command line; `None` if it asks for help.
fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Option<Given>, Refusal> {
    let mut given = Given::new();
    let mut arguments = arguments.into_iter().map(|argument| argument.to_string_lossy().into_owned());
    while let Some(argument) = arguments.next() {
        let Some(text) = argument.strip_prefix('-').filter(|text| !text.is_empty()) else {
            return Err(stray(&argument));
        };
        let text = text.strip_prefix('-').unwrap_or(text);
        if text.is_empty() {
            // Nothing that follows is a flag.
            match arguments.next() {
                Some(argument) => return Err(stray(&argument)),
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
        let value = match value {
            Some(value) => value,
            None if flag.kind == Kind::Switch => "true".to_owned(),
            None => {
                let next = arguments.next();
                next.ok_or_else(|| with_usage(&format!("flag needs an argument: -{name}")))?
            }
        };
        let read = flag.read(&value).map_err(|fault| {
            let (kind, place) =
                if flag.kind == Kind::Switch { ("boolean value", "") } else { ("value", "flag ") };
            with_usage(&format!("invalid {kind} {value:?} for {place}-{name}: {fault}"))
        })?;
        given.insert(flag.name, read);
    }
    Ok(Some(given))
}

fn stray(argument: &str) -> Refusal {
    let advice = match argument {
        "gateway" => "; write it first, as in `etcd gateway start`",
        "grpc-proxy" => {
            "; Kvorum has no gRPC proxy. Run this same command with etcd's own program, which works in \
             front of Kvorum, or use `etcd gateway start --endpoints=…` if clients need just one address"
        }
        "restore" | "migrate" | "recover" => "; the program has this command where it is called `kvorum`",
        _ => "",
    };
    Refusal::failure(format!("{argument:?} is not a valid flag{advice}"))
}

fn with_usage(fault: &str) -> Refusal {
    Refusal::usage(format!("{fault}\n{}", help::USAGE))
}

/// Adds what the variables of the environment say.
fn add_variables(
    given: &mut Given,
    environment: &[(String, String)],
    notes: &mut Vec<String>,
) -> Result<(), Refusal> {
    let flag_of = |name: &str| FLAGS.iter().find(|flag| flag.variable() == name);
    let mut from_variables = Given::new();
    for (name, value) in environment.iter().filter(|(_, value)| !value.is_empty()) {
        if let Some(flag) = flag_of(name).filter(|flag| !given.contains_key(flag.name)) {
            let read = flag.read(value);
            let read = read
                .map_err(|fault| Refusal::failure(format!("invalid value {value:?} for {name}: {fault}")))?;
            from_variables.insert(flag.name, read);
        }
    }
    for (name, value) in environment {
        match flag_of(name) {
            // Also if both say the same, or the variable nothing.
            Some(flag) if given.contains_key(flag.name) => {
                return Err(Refusal::failure(format!(
                    "conflicting environment variable is shadowed by corresponding command-line flag (either unset environment variable or disable flag): {name}"
                )));
            }
            Some(_) if !value.is_empty() => {}
            // Not with its value, which may be a secret of somebody else's.
            Some(_) | None => notes.push(format!("unrecognized environment variable: {name}")),
        }
    }
    given.append(&mut from_variables);
    Ok(())
}

/// Leaves the values that mean something here, under the present names of their flags.
///
/// # Errors
/// When one asks for what a node can't do.
fn settle(given: &Given, notes: &mut Vec<String>) -> Result<Given, Refusal> {
    let mut settled = Given::new();
    for (&name, value) in given {
        let Some(mut flag) = flags::find(name) else { continue };
        if let Fate::Renamed(present) = flag.fate {
            // The releases of etcd that know both names refuse that too.
            if name.starts_with("experimental-") && given.contains_key(present) {
                let both = format!("both --{name} and --{present} flags are set. Use only --{present}");
                return Err(Refusal::failure(both));
            }
            notes.push(format!("--{name} is the former name of --{present}"));
            let Some(renamed) = flags::find(present) else { continue };
            flag = renamed;
        }
        let Flag { name: present, fate, .. } = flag;
        match *fate {
            Fate::Heeded => {
                // The present name wins.
                if *present == name || !settled.contains_key(present) {
                    settled.insert(*present, value.clone());
                }
            }
            Fate::ToldUnless(usual, why) if value != usual => {
                notes.push(format!("--{name}={value} has no effect: {why}"));
            }
            Fate::Needless | Fate::Renamed(_) | Fate::ToldUnless(..) => {}
            Fate::Told(_) | Fate::Refused(_) | Fate::Gone(..) if value.is_empty() => {}
            Fate::Told(why) => {
                notes.push(format!("--{name} has no effect: {why}"));
                // The log of a restored folder is still looked for at `--wal-dir`.
                settled.insert(*present, value.clone());
            }
            Fate::Refused(why) => {
                return Err(Refusal::failure(format!("--{name}={value} can't be followed: {why}")));
            }
            Fate::Gone(harmless, _) if value == harmless => {}
            Fate::Gone(_, why) => {
                return Err(with_usage(&format!("flag provided but not supported: -{name}: {why}")));
            }
        }
    }
    Ok(settled)
}
