//! `kvorum restore --prefix`: keys put back into the running cluster.
//!
//! No data folder is made. The client compares and writes the keys; their past is that of the cluster, which
//! the client reads by itself, or with `--from` a stored one, which is opened for it.
//!
//! Each key is written only if it is still as it was compared (`crates/cli/src/past/`).

use std::ffi::OsString;

use kvorum_cli::moment::Moment;
use kvorum_cli::past::{PutBackArgs, running_cluster};
use kvorum_cli::{Command, ConnectionArgs};

use super::outcome::{FAILED, Failure, Format, USAGE};
use super::past;
use super::restore::RestoreArgs;

/// Arguments of `restore` for keys that come back into the running cluster.
#[derive(Debug, clap::Args)]
pub(super) struct BackArgs {
    /// Put the keys that begin with this back into the running cluster, by ordinary writes: as it had them
    /// itself, or as they are in --from
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["data_dir", "keep_revisions"])]
    prefix: Option<OsString>,
    /// With --prefix: write without asking
    #[arg(long, requires = "prefix")]
    yes: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl BackArgs {
    /// Whether keys are to come back, and no data folder is made.
    pub(super) fn is_wanted(&self) -> bool {
        self.prefix.is_some()
    }
}

/// Puts keys back if the command line asks for that, and gives the exit code; `None` if a data folder is
/// to be made.
pub(super) fn put_back(args: &RestoreArgs) -> Option<u8> {
    let BackArgs { prefix, yes, connection } = &args.back;
    let (prefix, connection) = (prefix.clone()?, connection.clone());
    let (mut source, is_json) = (args.source.clone(), args.form() == Format::Json);
    let moment = source.to_revision.map(Moment::Revision).or(source.at.map(Moment::Time));
    if source.may_have_several_clusters() {
        source.running = match running_cluster(&connection, is_json) {
            Ok(running) => running,
            Err(code) => return Some(code),
        };
    }
    let back = match (&source.from, moment) {
        (Some(_), _) => match past::open(&source) {
            Ok(stored) => PutBackArgs::of_stored(prefix, stored, connection),
            Err(failure) => return Some(failure.tell(args.form(), FAILED)),
        },
        (None, Some(moment)) => PutBackArgs::of_cluster(prefix, moment, connection),
        (None, None) => {
            let failure = Failure::new("invalid_input", "it is not said from when the keys are to come back")
                .hint("add --at '10m ago', a date, or --to-revision; `kvorum history KEY` tells revisions");
            return Some(failure.tell(args.form(), USAGE));
        }
    };
    let back = back.dry_run(args.dry_run).yes(*yes).json(is_json);
    // Only the command for completions asks for the whole command line.
    Some(kvorum_cli::run(Command::PutBack(Box::new(back)), clap::Command::default))
}
