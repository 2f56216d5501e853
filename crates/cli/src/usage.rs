//! The command line as people meet it: help in groups, a short help for `-h`, and words from other tools.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::{Arg, Command, Parser};

/// The commands by what people want to do. One that is missing here is listed under [`UNGROUPED`].
const GROUPS: [(&str, &[&str]); 8] = [
    ("Get started", &["local", "setup", "serve", "login", "logout"]),
    ("Keys", &["put", "get", "del", "scan", "txn", "watch"]),
    ("Look back and undo", &["undo", "history", "diff"]),
    ("Leases and locks", &["lease", "lock", "elect"]),
    ("Run a cluster", &["status", "member", "leader", "alarm", "quota", "compact", "snapshot", "init"]),
    ("Users and certificates", &["auth", "user", "role", "cert"]),
    ("Back up and recover", &["backup", "restore", "recover", "bump-revision", "export", "import"]),
    ("Coming from etcd, and tools", &["migrate", "etcd", "bench", "completions"]),
];
/// The heading of commands that are in no group; tests look for it.
pub const UNGROUPED: &str = "Other commands";

/// The commands for which `--timeout` is not ten seconds for the whole command: its meaning, and its default.
const TIMEOUTS: [(&[&str], &str, &str); 6] = [
    (&["scan", "history", "diff", "export", "restore", "undo"], "each call may take", "10s"),
    (&["watch", "lock", "elect", "import"], "each call may take", "1m"),
    (&["member add", "member replace"], "the command may take", "5m"),
    (&["snapshot"], "each node may take", "5m"),
    (&["lease keep-alive"], "the first renewal may take", "10s"),
    (&["backup create"], "a node may take to start sending", "1m"),
];

/// The shared options that `-h` leaves out, by their long names.
const RARE: [&str; 10] = [
    "timeout",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
    "user",
    "password",
    "token-file",
    "cluster-secret",
    "cluster-secret-file",
];
/// The options that `-h` shows of `serve`.
const FIRST_OF_SERVE: [&str; 8] =
    ["config", "id", "data-dir", "http-addr", "grpc-addr", "peer-addr", "join", "cluster-secret-file"];

/// Parses the arguments of a process, its own name first.
///
/// # Errors
/// Help that was asked for, or what is wrong with them.
pub fn parse<P: Parser>(words: impl IntoIterator<Item = OsString>) -> Result<P, clap::Error> {
    let words = in_own_words(words.into_iter().collect());
    // Only those who read something pay for its layout.
    P::try_parse_from(&words)
        .or_else(|_| P::from_arg_matches(&presented(P::command()).try_get_matches_from(&words)?))
}

/// Translates commands that people know from etcdctl and Consul.
fn in_own_words(mut words: Vec<OsString>) -> Vec<OsString> {
    let word = |place: usize| words.get(place).and_then(|word| word.to_str());
    let (count, own): (usize, &[&str]) = match (word(1), word(2)) {
        (Some("endpoint"), Some("health" | "status" | "hashkv")) => (2, &["status"]),
        (Some("endpoint"), _) => (1, &["status"]),
        (Some("members"), _) => (1, &["member", "list"]),
        _ => return words,
    };
    words.splice(1..=count, own.iter().map(OsString::from));
    words
}

/// The whole command line, with its help laid out.
pub fn presented(root: Command) -> Command {
    let root = root.mut_subcommands(|command| shortened(command, ""));
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let shown = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let is_grouped = |name: &&str| GROUPS.iter().any(|(_, names)| names.contains(name));
    let others: Vec<_> = shown().map(Command::get_name).filter(|name| !is_grouped(name)).collect();
    let mut list = String::new();
    for (title, names) in GROUPS.into_iter().chain([(UNGROUPED, &others[..])]) {
        let commands = names.iter().filter_map(|name| shown().find(|command| command.get_name() == *name));
        for (place, command) in commands.enumerate() {
            if place == 0 {
                let _ = writeln!(list, "\n{header}{title}:{header:#}");
            }
            let (name, about) = (command.get_name(), command.get_about().map(ToString::to_string));
            let aliases: Vec<_> = command.get_visible_aliases().collect();
            let also =
                if aliases.is_empty() { String::new() } else { format!(" (also: {})", aliases.join(", ")) };
            let _ = writeln!(list, "  {literal}{name:13}{literal:#}  {}{also}", about.unwrap_or_default());
        }
    }
    let _ = write!(list, "\n{header}Options:{header:#}");
    root.help_template(format!("{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{{options}}{{after-help}}"))
}

/// Shortens `-h` of `command` and of those below it. `above` are the commands before it.
fn shortened(command: Command, above: &str) -> Command {
    let path = format!("{above} {}", command.get_name());
    let path = path.trim_start();
    let mut command =
        command.mut_args(|option| fitted(option, path)).mut_subcommands(|it| shortened(it, path));
    if let Some(whole) = command.get_after_help().map(ToString::to_string) {
        let examples = whole.split("\n\n").next().unwrap_or_default().trim_end();
        command = command.after_help(examples.to_owned()).after_long_help(whole);
    }
    if command.has_subcommands() {
        return command;
    }
    // Errors would show the options that variables have set as if they were required.
    let usage = command.clone().bin_name(format!("kvorum {path}")).render_usage().to_string();
    command.override_usage(usage.trim_start_matches("Usage: ").to_owned())
}

fn fitted(option: Arg, path: &str) -> Arg {
    let long = option.get_long().unwrap_or_default();
    let is_rare = if path == "serve" {
        !FIRST_OF_SERVE.contains(&long)
    } else {
        RARE.contains(&long) && path != "login" && !path.starts_with("bench") && !option.is_required_set()
    };
    let timeout = TIMEOUTS.iter().find(|(paths, ..)| long == "timeout" && paths.contains(&path));
    let option = match timeout {
        Some((_, what, default)) => {
            option.help(format!("How long {what}: 500ms, 10s, 2m [default: {default}]"))
        }
        None => option,
    };
    option.hide_short_help(is_rare)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::testing::Root;

    fn parsed(line: &str) -> Result<Root, clap::Error> {
        parse(format!("kvorum {line}").split(' ').map(OsString::from))
    }

    fn said(line: &str) -> String {
        parsed(line).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_in_a_group_and_shows_its_other_names() {
        let help = said("--help");
        assert!(!help.contains(UNGROUPED) && help.contains("\nKeys:\n  put "), "{help}");
        assert!(help.contains("(also: list, ls)"), "{help}");
        let with_new = presented(Root::command().subcommand(Command::new("new"))).render_help().to_string();
        assert!(with_new.contains(&format!("{UNGROUPED}:\n  new")), "{with_new}");
    }

    #[test]
    fn the_short_help_has_examples_and_the_long_one_everything() {
        for command in ["put", "member add", "local"] {
            let (short, long) = (said(&format!("{command} -h")), said(&format!("{command} --help")));
            assert!(short.contains("Examples:") && long.contains("Examples:"), "{short}");
            for rare in ["Exit codes:", "--cluster-secret-file"] {
                assert!(!short.contains(rare) && long.contains(rare), "{command}: {rare}");
            }
        }
    }

    #[test]
    fn a_command_tells_its_own_time_limit_alone() {
        for (command, default) in
            [("get", "10s"), ("watch", "1m"), ("member add", "5m"), ("backup create", "1m")]
        {
            let help = said(&format!("{command} --help"));
            assert!(help.contains(&format!(" 2m [default: {default}]")), "{help}");
        }
    }

    #[test]
    fn a_usage_error_shows_no_option_as_required() {
        let error = said("put k --endpoints a:1");
        assert!(error.contains("Usage: kvorum put [OPTIONS] <KEY> [VALUE]\n"), "{error}");
    }

    #[test]
    fn commands_of_other_tools_are_understood() {
        for line in ["health", "endpoint", "endpoint health --json", "endpoint status", "endpoint hashkv"] {
            assert!(matches!(parsed(line).unwrap().command, crate::Command::Status(_)), "{line}");
        }
        assert!(matches!(parsed("members --json").unwrap().command, crate::Command::Member(_)));
    }
}
