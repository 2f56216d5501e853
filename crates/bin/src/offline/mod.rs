//! Work on data folders while no node runs on them: `kvorum restore` and `kvorum recover`.
//!
//! Both end with a folder that holds a state and no log that counts. At its next start the node makes a new
//! cluster of that, with itself as the only member (`store/refounding.rs`), and others are added as
//! to any cluster. So neither command has to know addresses, and no folder is ever copied to make
//! members of the copies.
//!
//! - `restore.rs` makes the state of a source (`source.rs`): of a backup, which is a copy of a node's state
//!   with all of its history, of a snapshot of etcd (`etcd.rs`), or of an archive, which has every moment
//!   (`archived.rs`) of each cluster (`choice.rs`). With an earlier revision it takes back what came later.
//! - `recover.rs` takes the folder of the best survivor, when a majority of the voters is gone for good,
//!   and applies what its log still holds. `loss.rs` tells whether acknowledged writes may be missing from it.
//! - `take_over.rs` runs at the start of a node, on a folder that etcd's own tools have restored.
//! - `past.rs` makes no lasting folder: it opens stored states for `kvorum undo`, `diff` and `history`.
//! - Of new clusters, revisions go on far above all that clients can have seen, and everything before is
//!   compacted. Otherwise revisions would repeat: programs that watch from one they remember would miss
//!   changes and not know it. So they would if a backup was restored for the second time, after the first
//!   cluster made of it has served clients; therefore the time has a part in the new revision.
//!
//! A folder changes from one whole state to the other or not at all: what is unfinished is refused by a
//! start, which says what to repeat. The lock of the folder keeps nodes and other commands out meanwhile.

mod archive_reader;
mod data_loss;
mod from_archive;
mod input_file;
mod progress;
mod recover;
mod report;
mod restore;
mod revision_bump;
mod select_cluster;
mod source;
mod staging_dir;
#[cfg(test)]
mod tests;

use kvorum::backups::etcd_import::OPTIONS;
use kvorum::backups::etcd_import::restored_dir::take_over_restored;
use kvorum::config::Config;

use self::report::{FAILED, Failure, USAGE, tell};

pub(crate) use recover::{HELP as RECOVER_HELP, RecoverArgs};
pub(crate) use restore::{HELP as RESTORE_HELP, RestoreArgs};

/// Carries out `kvorum restore`, prints what came of it and gives the exit code.
pub(crate) fn restore(args: &RestoreArgs) -> u8 {
    if let Err(failure) = args.check() {
        return failure.tell(args.form(), USAGE);
    }
    tell(args.form(), restore::restore(args))
}

/// Opens the archive that a client's command reads, if it names one. Blocks until that is there.
///
/// # Errors
/// The exit code, when that fails; the reason is printed.
pub(crate) fn open_archive(command: &mut kvorum_cli::Command) -> Result<(), u8> {
    let form = command.format();
    command.open_stored(|archive, moment| {
        archive_reader::open(&archive_reader::source_of(archive, moment))
            .map_err(|failure| failure.tell(form, FAILED))
    })
}

/// Carries out `kvorum recover`, prints what came of it and gives the exit code.
pub(crate) fn recover(args: &RecoverArgs) -> u8 {
    tell(args.form(), recover::recover(args))
}

/// Makes a stopped node go on alone with its data, as etcd's `--force-new-cluster` does: at its next start it
/// is the only member of a new cluster. That counts once: a node that was alone then, or belonged to no
/// cluster, stays with those who join it later. The folder is made if there is none.
///
/// # Errors
/// Why not, and what to do.
pub(crate) fn force_new_cluster(config: &Config) -> Result<(), String> {
    take_over_restored(config)?;
    recover::make_alone(&config.data_dir, config.id).map_err(in_one_line)
}

fn in_one_line(Failure { message, hint, .. }: Failure) -> String {
    match hint {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    }
}
