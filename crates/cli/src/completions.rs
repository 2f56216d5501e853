//! `completions`: prints a shell's completion script.

use clap::{Arg, Command, ValueHint};

use crate::args::help;
use crate::failure::Failure;
use crate::output::Io;

/// The names of values that may be paths.
const PATH_NAMES: [&str; 4] = ["COMMAND", "DIR", "FILE", "TARGET"];

/// Arguments of `completions`.
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell
    #[arg(value_enum)]
    shell: clap_complete::Shell,
}

pub(crate) const HELP: &str = help!(
    "  kvorum completions bash > /etc/bash_completion.d/kvorum
  kvorum completions zsh > ~/.zfunc/_kvorum
  kvorum completions fish > ~/.config/fish/completions/kvorum.fish"
);

pub(crate) fn completions(args: &CompletionsArgs, root: &Command, io: &mut Io<'_>) -> Result<(), Failure> {
    // Buffer in memory: the generator panics on write errors.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut visible_copy(root), root.get_name(), &mut script);
    Ok(io.out.write_all(&script)?)
}

/// Copies `command` without its hidden options and subcommands, which the generator would offer too.
fn visible_copy(command: &Command) -> Command {
    let arguments = command.get_arguments().filter(|argument| !argument.is_hide_set());
    let subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    let copy = Command::new(command.get_name().to_owned())
        .about(command.get_about().cloned().unwrap_or_default())
        .disable_help_flag(command.is_disable_help_flag_set())
        .visible_aliases(command.get_visible_aliases().map(str::to_owned))
        .args(arguments.map(copy_argument))
        .subcommands(subcommands.map(visible_copy));
    if let Some(version) = command.get_version() { copy.version(version.to_owned()) } else { copy }
}

/// Copies what the generator uses of `argument`. Its relations to other arguments may name hidden ones.
fn copy_argument(argument: &Arg) -> Arg {
    let mut copy = Arg::new(argument.get_id().clone())
        .short(argument.get_short())
        .visible_short_aliases(argument.get_visible_short_aliases().into_iter().flatten())
        .action(argument.get_action().clone())
        .help(argument.get_help().cloned().unwrap_or_default())
        .visible_aliases(argument.get_visible_aliases().into_iter().flatten().map(str::to_owned));
    if let Some(long) = argument.get_long() {
        copy = copy.long(long.to_owned());
    }
    if !argument.get_action().takes_values() {
        return copy;
    }

    copy.value_parser(argument.get_value_parser().clone())
        .value_names(argument.get_value_names().unwrap_or_default().iter().cloned())
        .num_args(argument.get_num_args().unwrap_or_default())
        .last(argument.is_last_set())
        .required(argument.is_positional() && argument.is_required_set())
        .value_hint(value_hint(argument))
}

/// Returns what to offer as the value of `argument`. Without a hint, shells offer file names for everything.
fn value_hint(argument: &Arg) -> ValueHint {
    if argument.get_value_hint() != ValueHint::Unknown {
        return argument.get_value_hint();
    }

    // A value such as `FILE-OR-TARGET` is parsed as text, so only its name says that it may be a path.
    let names = argument.get_value_names().unwrap_or_default();
    let may_be_path = names.iter().flat_map(|name| name.split('-')).any(|name| PATH_NAMES.contains(&name));
    if may_be_path { ValueHint::AnyPath } else { ValueHint::Other }
}
