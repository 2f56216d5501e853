//! Help layout and command aliases: grouped commands, a short `-h`, and command names from other tools.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::{Arg, Args as _, Command, Parser};

use crate::args::ClientArgs;

/// Commands grouped by task, from daily work to rare work. Any command missing here is listed under [`UNGROUPED`].
const GROUPS: [(&str, &[&str]); 9] = [
    ("Keys", &["put", "get", "del", "ls", "scan", "txn", "watch", "apply", "export", "import"]),
    ("History and undo", &["undo", "history", "diff"]),
    ("Leases and locks", &["lease", "lock", "elect"]),
    ("Inspect a cluster", &["status", "top", "slow", "du"]),
    ("Start and connect", &["local", "setup", "serve", "login", "logout"]),
    ("Manage a cluster", &["backup", "member", "leader", "quota", "upgrade"]),
    ("Users and certificates", &["auth", "user", "role", "cert"]),
    ("etcd migration and tools", &["migrate", "etcd", "bench", "completions"]),
    (
        "Recovery and maintenance",
        &["restore", "recover", "unfence", "bump-revision", "alarm", "compact", "raft-snapshot", "init"],
    ),
];
/// Heading for commands without a group. Tests check that it does not appear.
pub const UNGROUPED: &str = "Other commands";

/// Overrides of the help text of `--timeout`, which normally limits the whole command to 10 s. Each entry has
/// the commands, the words that follow "How long" in their help, and their default.
const TIMEOUTS: [(&[&str], &str, &str); 7] = [
    (&["ls", "du", "scan", "history", "diff", "export", "restore", "undo"], "each request may take", "10s"),
    (&["watch", "lock", "elect", "import"], "each request may take", "1m"),
    (&["member add", "member replace"], "the command may take", "5m"),
    (&["member switchover"], "the command may take", "30s"),
    (&["raft-snapshot"], "each node may take", "5m"),
    (&["lease keep-alive"], "the first renewal may take", "10s"),
    (&["backup create"], "a node may take to start sending", "1m"),
];

/// Long names of the common options that `-h` omits.
const LONG_HELP_ONLY: [&str; 11] = [
    "timeout",
    "cacert",
    "cert",
    "key",
    "insecure-skip-tls-verify",
    "user",
    "password",
    "password-file",
    "token-file",
    "cluster-secret",
    "cluster-secret-file",
];
/// The options of `serve` that `-h` shows.
const SERVE_SHORT_HELP: [&str; 8] =
    ["config", "id", "data-dir", "http-addr", "grpc-addr", "peer-addr", "join", "cluster-secret-file"];

/// Commands of etcdctl that cannot be translated, mostly because its IDs are hexadecimal, and what to use instead.
const ETCDCTL_HINTS: [(&[&str], &str); 4] = [
    (
        &["snapshot"],
        "use `kvorum backup create FILE` or `kvorum restore`; `kvorum raft-snapshot` makes no backup",
    ),
    (&["defrag"], "nodes defragment themselves after `kvorum compact`; `etcdctl defrag` forces it"),
    (&["move-leader"], "use `kvorum leader transfer ID`, with the decimal ID from `kvorum status`"),
    (&["lease", "timetolive"], "use `kvorum lease show ID`; `kvorum lease list` shows the IDs"),
];

/// Parses a process's arguments, starting with the program name.
///
/// # Errors
/// A [`clap::Error`] with the requested help or a usage error.
pub fn parse<P: Parser>(words: impl IntoIterator<Item = OsString>) -> Result<P, clap::Error> {
    let mut words: Vec<_> = words.into_iter().collect();
    let options = take_leading_options(&mut words);
    let mut words = translate_aliases(words);
    if let Some((command, hint)) = ETCDCTL_HINTS
        .iter()
        .find(|(command, _)| words.get(1..=command.len()).is_some_and(|given| given == *command))
    {
        let message = format!("`{}` is a command of etcdctl\nhint: {hint}\n", command.join(" "));
        return Err(clap::Error::raw(clap::error::ErrorKind::InvalidSubcommand, message));
    }
    // Without a complete command, they would hide the help or the real error.
    if !options.is_empty()
        && let Some(end) = subcommand_end(&P::command(), &words)
    {
        words.splice(end..end, options);
    }
    // Lay out the help only if help or an error will be printed.
    P::try_parse_from(&words)
        .or_else(|_| P::from_arg_matches(&with_help_layout(P::command()).try_get_matches_from(&words)?))
}

/// Removes the connection and output options that precede the subcommand, where etcdctl also accepts them, and
/// returns them with their values.
fn take_leading_options(words: &mut Vec<OsString>) -> Vec<OsString> {
    let is_option = |word: &&str| word.starts_with('-');
    let mut options = Vec::new();
    while let Some(word) = words.get(1).and_then(|word| word.to_str()).filter(is_option) {
        let common = ClientArgs::augment_args(Command::new("common"));
        let (name, has_value) = match word.strip_prefix("--") {
            Some(long) => long.split_once('=').map_or((long, false), |(name, _)| (name, true)),
            None => (word.get(1..2).unwrap_or_default(), word.len() > 2),
        };

        // Stop at an option that is not a common one.
        let is_named = |option: &&Arg| {
            if word.starts_with("--") {
                option.get_long_and_visible_aliases().into_iter().flatten().any(|long| long == name)
            } else {
                option
                    .get_short_and_visible_aliases()
                    .into_iter()
                    .flatten()
                    .any(|short| name.starts_with(short))
            }
        };
        let Some(option) = common.get_arguments().find(is_named) else { break };

        // A value that is not attached to the option is the next word.
        let needs_value = !has_value && option.get_action().takes_values() && !option.is_require_equals_set();
        options.extend(words.drain(1..words.len().min(2 + usize::from(needs_value))));
    }
    options
}

/// Returns the index of the first word after the program and its subcommands, unless a subcommand is missing.
fn subcommand_end(mut command: &Command, words: &[OsString]) -> Option<usize> {
    let mut end = 1;
    while let Some(inner) = words.get(end).and_then(|word| command.find_subcommand(word)) {
        (command, end) = (inner, end + 1);
    }
    (end > 1 && !command.is_subcommand_required_set()).then_some(end)
}

/// Translates etcdctl and Consul commands into their Kvorum equivalents.
fn translate_aliases(mut words: Vec<OsString>) -> Vec<OsString> {
    let word = |index: usize| words.get(index).and_then(|word| word.to_str());
    let (count, replacement): (usize, &[&str]) = match (word(1), word(2)) {
        (Some("endpoint"), Some("health" | "status" | "hashkv")) => (2, &["status"]),
        (Some("endpoint"), _) => (1, &["status"]),
        (Some("snapshot"), Some("save")) => (2, &["backup", "create"]),
        (Some("version"), None) => (1, &["--version"]),
        (Some("members"), _) => (1, &["member", "list"]),
        _ => return words,
    };
    words.splice(1..=count, replacement.iter().map(OsString::from));
    words
}

/// Applies the help layout to the root command.
pub fn with_help_layout(root: Command) -> Command {
    let root = root.mut_subcommands(|command| shorten_help(command, ""));
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let visible = || root.get_subcommands().filter(|command| !command.is_hide_set());
    let is_grouped = |name: &&str| GROUPS.iter().any(|(_, names)| names.contains(name));
    let others: Vec<_> = visible().map(Command::get_name).filter(|name| !is_grouped(name)).collect();

    // List the commands by group. A group without visible commands gets no title.
    let mut list = String::new();
    for (title, names) in GROUPS.into_iter().chain([(UNGROUPED, &others[..])]) {
        let commands = names.iter().filter_map(|name| visible().find(|command| command.get_name() == *name));
        for (index, command) in commands.enumerate() {
            if index == 0 {
                let _ = writeln!(list, "\n{header}{title}:{header:#}");
            }
            let name = command.get_name();
            let about = command.get_about().map(ToString::to_string);
            let aliases: Vec<_> = command.get_visible_aliases().collect();
            let alias_note =
                if aliases.is_empty() { String::new() } else { format!(" (also: {})", aliases.join(", ")) };
            let _ =
                writeln!(list, "  {literal}{name:13}{literal:#}  {}{alias_note}", about.unwrap_or_default());
        }
    }

    let _ = write!(list, "\n{header}Options:{header:#}");
    root.help_template(format!("{{about}}\n\n{{usage-heading}} {{usage}}\n{list}\n{{options}}{{after-help}}"))
}

/// Shortens `-h` for `command` and its subcommands. `parent` is the path of the enclosing commands.
fn shorten_help(command: Command, parent: &str) -> Command {
    let path = format!("{parent} {}", command.get_name());
    let path = path.trim_start();
    let mut command = command
        .mut_args(|option| adjust_option_help(option, path))
        .mut_subcommands(|it| shorten_help(it, path));
    if let Some(whole) = command.get_after_help().map(ToString::to_string) {
        let examples = whole.split("\n\n").next().unwrap_or_default().trim_end();
        command = command.after_help(examples.to_owned()).after_long_help(whole);
    }
    if command.has_subcommands() {
        return command;
    }
    // Otherwise, usage errors would show options set by environment variables as required.
    let usage = command.clone().bin_name(format!("kvorum {path}")).render_usage().to_string();
    command.override_usage(usage.trim_start_matches("Usage: ").to_owned())
}

fn adjust_option_help(option: Arg, path: &str) -> Arg {
    let long = option.get_long().unwrap_or_default();
    let is_rare = if path == "serve" {
        !SERVE_SHORT_HELP.contains(&long)
    } else {
        LONG_HELP_ONLY.contains(&long)
            && path != "login"
            && !path.starts_with("bench")
            && !option.is_required_set()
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

    fn error_text(line: &str) -> String {
        parsed(line).unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_grouped_and_lists_aliases() {
        let help = error_text("--help");
        assert!(!help.contains(UNGROUPED) && help.contains("\nKeys:\n  put "), "{help}");
        assert!(help.contains("(also: list)"), "{help}");
        let with_new =
            with_help_layout(Root::command().subcommand(Command::new("new"))).render_help().to_string();
        assert!(with_new.contains(&format!("{UNGROUPED}:\n  new")), "{with_new}");
    }

    #[test]
    fn short_help_has_examples_and_long_help_has_everything() {
        for command in ["put", "member add", "local"] {
            let (short, long) =
                (error_text(&format!("{command} -h")), error_text(&format!("{command} --help")));
            assert!(short.contains("Examples:") && long.contains("Examples:"), "{short}");
            for rare in ["Exit codes:", "--cluster-secret-file"] {
                assert!(!short.contains(rare) && long.contains(rare), "{command}: {rare}");
            }
        }
    }

    #[test]
    fn timeout_help_shows_per_command_default() {
        for (command, default) in
            [("get", "10s"), ("watch", "1m"), ("member add", "5m"), ("backup create", "1m")]
        {
            let help = error_text(&format!("{command} --help"));
            assert!(help.contains(&format!(" 2m [default: {default}]")), "{help}");
        }
    }

    #[test]
    fn usage_error_shows_no_option_as_required() {
        let error = error_text("put --endpoints a:1");
        assert!(error.contains("Usage: kvorum put [OPTIONS] <KEY> [VALUE]\n"), "{error}");
    }

    #[test]
    fn etcdctl_and_consul_commands_are_translated() {
        for line in ["health", "endpoint", "endpoint health --json", "endpoint status", "endpoint hashkv"] {
            assert!(matches!(parsed(line).unwrap().command, crate::Command::Status(_)), "{line}");
        }
        assert!(matches!(parsed("members --json").unwrap().command, crate::Command::Member(_)));
        assert!(matches!(parsed("snapshot save file").unwrap().command, crate::Command::Backup(_)));
        for (line, hint) in [
            ("defrag", "compact"),
            ("snapshot", "backup create"),
            ("snapshot restore file", "restore"),
            ("--json move-leader 2", "leader transfer"),
            ("lease timetolive 7", "lease show"),
        ] {
            assert!(error_text(line).contains(&format!("`kvorum {hint}")), "{line}");
        }
    }

    #[test]
    fn connection_and_output_options_may_precede_the_subcommand() {
        for (before, after) in [
            ("--endpoints a:1 -o json get k", "get k --endpoints a:1 -o json"),
            ("--user=get --json member list", "member list --user get --json"),
            ("-wjson --context put put -- -k -v", "put -o json --context put -- -k -v"),
            (
                "--write-out table --insecure-skip-tls-verify endpoint status",
                "status -o table --insecure-skip-tls-verify",
            ),
            ("--timeout 1s lock name -- sleep 1", "lock --timeout 1s name -- sleep 1"),
        ] {
            let [moved, plain] = [before, after].map(|line| format!("{:?}", parsed(line).unwrap().command));
            assert_eq!(moved, plain, "{before}");
        }
        for line in ["--endpoints", "--endpoints a:1", "--prefix get k", "- get k"] {
            parsed(line).unwrap_err();
        }
        for line in ["--help", "gett k", "member", "help get"] {
            assert_eq!(error_text(&format!("--context prod {line}")), error_text(line));
        }
    }
}
