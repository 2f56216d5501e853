//! The text of `etcd --help`: every flag, and its effect in Kvorum.

use std::fmt::Write as _;

use super::flags::{FLAGS, FlagSupport};

pub(super) const USAGE: &str = "Usage:

  etcd [flags]
    Run a node with etcd's options.

  etcd check-takeover [flags]
    Check that the data of the etcd with these flags can be taken over. Changes nothing.

  etcd gateway start [flags]
    Forward client connections to the members; --help lists its flags.

  etcd --version
    Print the version.

  etcd -h | --help
    List the flags.

  etcd --config-file FILE
    Read all options from a file; other flags and environment variables are ignored.
";

/// Returns the full help text. `scripts/reference.py` turns each of its sections into a table of the manual.
pub(super) fn text() -> String {
    const TITLES: [&str; 5] = ["Supported", "Ignored", "Ignored with a warning", "Rejected", "Former names"];
    let mut sections = TITLES.map(|title| format!("{title}:\n"));
    let [supported, ignored, warned, rejected, renamed] = &mut sections;
    for flag in FLAGS {
        let (section, description) = match flag.support {
            FlagSupport::Supported(effect) => (&mut *supported, effect.to_owned()),
            FlagSupport::Ignored(why) => (&mut *ignored, why.to_owned()),
            FlagSupport::Warn(why) | FlagSupport::WarnUnless(_, why) => (&mut *warned, why.to_owned()),
            FlagSupport::Rejected(why) => (&mut *rejected, format!("at the first start: {why}")),
            FlagSupport::Removed(value, why) => (&mut *rejected, format!("unless it is {value}: {why}")),
            FlagSupport::Renamed(name) => (&mut *renamed, format!("same as --{name}")),
        };
        writeln!(section, "  --{:32} {description}", flag.name).expect("writing to a string succeeds");
    }

    format!(
        "{USAGE}
Each flag also has an environment variable, such as ETCD_DATA_DIR for --data-dir.
Options that etcd lacks are set by the variables of `kvorum serve`, such as
KVORUM_ARCHIVE_URL. See docs/reference/etcd-compatibility.md for details.

{}",
        sections.join("\n")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_every_flag_once() {
        let text = text();
        let explained = text.lines().filter_map(|line| line.strip_prefix("  --")?.trim_end().split_once(' '));
        let mut explained: Vec<_> = explained.map(|(name, _)| name).collect();
        let mut all: Vec<_> = FLAGS.iter().map(|flag| flag.name).collect();
        explained.sort_unstable();
        all.sort_unstable();
        assert_eq!(explained, all);
    }
}
