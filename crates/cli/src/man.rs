//! Man page generation for all commands. The packages ship these pages.
//!
//! Each page is the `--help` text rendered as roff, so there is only one text to maintain.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;

use clap::Command;
use clap_mangen::Man;

use crate::args::help;
use crate::failure::Failure;

pub(crate) const HELP: &str = help!("  kvorum man /usr/local/share/man/man1");

/// Arguments of `man`.
#[derive(Debug, clap::Args)]
pub struct ManArgs {
    /// The output directory; created if it does not exist
    dir: PathBuf,
}

/// Writes the man pages of `root` and all of its subcommands.
pub(crate) fn man(args: &ManArgs, mut root: Command) -> Result<(), Failure> {
    // Gives each command its full name.
    root.build();
    write_pages(args, &root).map_err(|error| {
        let message = format!("cannot write manual pages to {}: {error}", args.dir.display());
        Failure::failed("output", message)
    })
}

fn write_pages(args: &ManArgs, root: &Command) -> io::Result<()> {
    fs::create_dir_all(&args.dir)?;
    let mut pending = vec![root];
    while let Some(command) = pending.pop() {
        fs::write(args.dir.join(format!("{}.1", name(command))), page(command)?)?;
        pending.extend(visible_subcommands(command));
    }
    Ok(())
}

/// Returns the direct subcommands of `command` that get a page.
fn visible_subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

/// Returns the full name of `command`, such as `kvorum-member-add`.
fn name(command: &Command) -> &str {
    command.get_display_name().unwrap_or_else(|| command.get_name())
}

fn page(command: &Command) -> io::Result<Vec<u8>> {
    let mut page = Vec::new();
    // `clap_mangen` would reflow the examples and exit codes, so `write_after_help` renders those.
    let options = command.clone().after_help(None).after_long_help(None);
    let options = options.mut_subcommands(|sub| if sub.get_name() == "help" { sub.hide(true) } else { sub });
    Man::new(options)
        .title(name(command).to_uppercase())
        // An empty date needs quotes, or the later fields of the title line shift.
        .date("\"\"")
        .source(concat!("Kvorum ", env!("CARGO_PKG_VERSION")))
        .manual("Kvorum")
        .render(&mut page)?;
    let after_help = command.get_after_long_help().or_else(|| command.get_after_help());
    write_after_help(&mut page, &after_help.map(ToString::to_string).unwrap_or_default())?;
    Ok(page)
}

/// Renders the text after the options: titles become headings, and indented lines are kept verbatim.
fn write_after_help(page: &mut Vec<u8>, text: &str) -> io::Result<()> {
    let (mut is_indented, mut follows_gap) = (false, true);
    for line in text.lines() {
        if line.is_empty() {
            follows_gap = true;
            continue;
        }
        if line.starts_with(' ') != is_indented {
            is_indented = !is_indented;
            writeln!(page, "{}", if is_indented { ".nf" } else { ".fi" })?;
        }
        let title = line.strip_suffix(':').filter(|title| ["Examples", "Exit codes"].contains(title));
        if let Some(title) = title {
            writeln!(page, ".SH {}", title.to_uppercase())?;
        } else {
            writeln!(page, "{}{}", if follows_gap { ".PP\n" } else { "" }, escape_roff(line))?;
        }
        follows_gap = false;
    }
    if is_indented { writeln!(page, ".fi") } else { Ok(()) }
}

/// Escapes `text` for roff. Quotes and dashes stay ASCII, so that examples can be pasted into a shell.
fn escape_roff(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            '\\' => escaped.push_str("\\e"),
            '-' => escaped.push_str("\\-"),
            '\'' => escaped.push_str("\\(aq"),
            '`' => escaped.push_str("\\(ga"),
            '^' => escaped.push_str("\\(ha"),
            '~' => escaped.push_str("\\(ti"),
            // A leading dot would start a roff request.
            '.' if escaped.is_empty() => escaped.push_str("\\&."),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    fn command() -> Command {
        let examples = "Examples:\n  kvorum add 'a b' ~/c\n  .hidden\n\nOne at a time,\nplease.\n";
        let add = Command::new("add").about("Add a member");
        let add = add.after_help(format!("{examples}\nExit codes:\n  0  done\n"));
        let id = Arg::new("ID").required(true).help("Its id");
        let role = Arg::new("role").short('r').long("role").value_name("ROLE").default_value("voter");
        let late = Arg::new("late").long("late").help("Waits").help_heading("Time").num_args(0);
        let add = add.args([id, role.help("Its role"), late]);
        Command::new("kvorum").about("A store").subcommands([add, Command::new("hidden").hide(true)])
    }

    #[test]
    fn every_visible_command_has_page() {
        let dir = tempfile::tempdir().unwrap();
        let args = ManArgs { dir: dir.path().join("new/man1") };
        man(&args, command()).unwrap();
        let pages = fs::read_dir(&args.dir).unwrap().map(|page| page.unwrap().file_name());
        let mut pages: Vec<_> = pages.collect();
        pages.sort();
        assert_eq!(pages, ["kvorum-add.1", "kvorum.1"]);
        let root = fs::read_to_string(args.dir.join("kvorum.1")).unwrap();
        assert!(root.ends_with(".SH SUBCOMMANDS\n.TP\nkvorum\\-add(1)\nAdd a member\n"), "{root}");
    }

    #[test]
    fn page_matches_help_and_keeps_examples_verbatim() {
        let mut root = command();
        root.build();
        let page = String::from_utf8(page(root.find_subcommand("add").unwrap()).unwrap()).unwrap();
        for part in [
            ".TH KVORUM-ADD 1 \"\" \"Kvorum ",
            ".SH NAME\nkvorum\\-add \\- Add a member\n.SH SYNOPSIS\n\\fBkvorum add\\fR ",
            "\nIts id\n",
            " [default: voter]\nIts role\n",
            ".SH TIME\n.TP\n\\fB\\-\\-late\\fR\nWaits\n",
            ".SH EXAMPLES\n.nf\n  kvorum add \\(aqa b\\(aq \\(ti/c\n  .hidden\n.fi\n.PP\nOne at a time,\n",
            "\nplease.\n.SH EXIT CODES\n.nf\n  0  done\n.fi\n",
        ] {
            assert!(page.contains(part), "{part}\n---\n{page}");
        }
        assert_eq!(escape_roff(".de \\n"), "\\&.de \\en");
    }
}
