//! Man page generation for all commands. The packages ship these pages.
//!
//! Each page is the `--help` text rendered as roff, so there is only one text to maintain.

use std::fs;
use std::io;
use std::path::PathBuf;

use clap::Command;
use clap_mangen::Man;

use crate::args::help;
use crate::atomic_file::{ORDINARY, replace};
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
        replace(&args.dir.join(format!("{}.1", name(command))), page(command)?.as_bytes(), ORDINARY)?;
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

fn page(command: &Command) -> io::Result<String> {
    let mut page = Vec::new();
    let options =
        command.clone().mut_subcommands(|sub| if sub.get_name() == "help" { sub.hide(true) } else { sub });
    Man::new(options)
        .title(name(command).to_uppercase())
        // An empty date needs quotes, or the later fields of the title line shift.
        .date("\"\"")
        .source(concat!("Kvorum ", env!("CARGO_PKG_VERSION")))
        .manual("Kvorum")
        .render(&mut page)?;
    // Roff would typeset these, and the examples could not be pasted into a shell.
    let page =
        String::from_utf8_lossy(&page).replace('`', "\\(ga").replace('^', "\\(ha").replace('~', "\\(ti");
    let Some((options, extra)) = page.split_once(".SH EXTRA\n") else { return Ok(page) };
    let lines = extra.lines().map(|line| match line {
        "Examples:" | "Exit codes:" => format!(".SH {}\n", line.trim_end_matches(':').to_uppercase()),
        _ if line.starts_with(' ') => format!(".nf\n{line}\n.fi\n"),
        _ => format!("{line}\n"),
    });
    Ok(format!("{options}.PP\n{}", lines.collect::<String>()))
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
        let page = page(root.find_subcommand("add").unwrap()).unwrap();
        for part in [
            ".TH KVORUM-ADD 1 \"\" \"Kvorum ",
            ".SH NAME\nkvorum\\-add \\- Add a member\n.SH SYNOPSIS\n\\fBkvorum add\\fR ",
            "\nIts id\n",
            " [default: voter]\nIts role\n",
            ".SH TIME\n.TP\n\\fB\\-\\-late\\fR\nWaits\n",
            ".SH EXAMPLES\n.nf\n  kvorum add \\*(Aqa b\\*(Aq \\(ti/c\n.fi\n.nf\n  .hidden\n.fi\n\nOne at a time,\n",
            "\nplease.\n\n.SH EXIT CODES\n.nf\n  0  done\n.fi\n",
        ] {
            assert!(page.contains(part), "{part}\n---\n{page}");
        }
    }
}
