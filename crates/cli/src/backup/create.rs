//! `backup create`: stores what a node sends, and checks every part of it as it comes.
//!
//! The file is `FILE.part` until it is whole and on disk. A lock keeps two runs from writing to the same
//! one, and lets the next run take up what a killed one has left.

use std::fs::{self, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_backup_format::{Decoder, Fault, Header, Part};
use kvorum_client::Error;

use super::{Stored, UNUSABLE, timestamp};
use crate::args::{ClientArgs, ConsistencyArg, LONG_TIMEOUT};
use crate::atomic_file::{PRIVATE, Unfinished, folder_of, private, remove_abandoned, suffixed, sync_name};
use crate::failure::Failure;
use crate::output::{Io, human_size};
use crate::signals::StopSignals;

/// The begin of the names that backups get by themselves.
const PREFIX: &str = "kvorum-";
/// The ends of the names of backups, and of those that are being written.
pub(super) const EXTENSION: &str = "backup";
pub(super) const PART: &str = "part";

/// How often a file may be given away while it is being opened.
const ATTEMPTS: usize = 8;
/// Bytes between two looks at how far it is.
const TOLD_EVERY: u64 = 4 << 20;

/// Arguments of `backup create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The file, or a folder in which it gets a name of its own
    #[arg(value_name = "FILE-OR-DIR", default_value = ".")]
    target: PathBuf,
    /// Replace a file that is there
    #[arg(long)]
    overwrite: bool,
    /// The state that it has to hold: everything acknowledged before, or with `local` what a node has, also
    /// without a majority
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

pub(super) async fn create(args: &CreateArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut stop = StopSignals::new()?;
    let stored = tokio::select! {
        biased;
        _ = stop.next() => {
            Err(Failure::failed("interrupted", "given up before the backup was whole"))
        }
        stored = receive(args, io) => stored,
    };
    io.clear_progress();
    let stored = stored?;
    let (path, size) = (stored.path.display(), human_size(stored.bytes));
    let text = format!("{path}: revision {}, {size}", stored.header.revision);
    io.done(&text, &stored.json())
}

async fn receive(args: &CreateArgs, io: &mut Io<'_>) -> Result<Stored, Failure> {
    let CreateArgs { target, overwrite, consistency, client } = args;
    let is_folder = target.is_dir();
    if is_folder {
        // Each run has a name of its own there, so that none takes up what a killed one has left.
        let end = format!(".{EXTENSION}.{PART}");
        remove_abandoned(target, |name| name.starts_with(PREFIX) && name.ends_with(&end));
    } else {
        // Before anybody works for it.
        refuse_nowhere(target)?;
        refuse_taken(target, *overwrite)?;
    }
    io.stage_on_terminal("storing a backup");
    let begun = client.client_within(LONG_TIMEOUT)?.backup((*consistency).into()).await;
    let mut backup = begun.map_err(|error| not_begun(error, *consistency))?;
    let endpoint = backup.endpoint().to_owned();
    let mut decoder = Decoder::default();
    // The file's name depends on the header.
    let mut head = Vec::new();
    let mut under_way: Option<(Stored, Unfinished)> = None;
    while let Some(piece) = backup.next().await.map_err(|error| Failure::from(error).hint(AGAIN))? {
        let header = check(&mut decoder, &piece).map_err(|fault| spoiled(&endpoint, &fault))?;
        if let Some((stored, part)) = &mut under_way {
            let told = stored.bytes / TOLD_EVERY;
            write(part, &piece)?;
            stored.bytes += piece.len() as u64;
            if stored.bytes / TOLD_EVERY > told {
                io.detail(&human_size(stored.bytes));
            }
            continue;
        }
        head.extend_from_slice(&piece);
        if let Some(header) = header {
            let path = if is_folder { target.join(name_of(&header)) } else { target.clone() };
            refuse_taken(&path, *overwrite)?;
            let part = open_alone(&suffixed(&path, PART))?;
            write(&part, &head)?;
            under_way = Some((Stored { path, bytes: head.len() as u64, header }, part));
        }
    }
    decoder.finish().map_err(|fault| spoiled(&endpoint, &fault))?;
    let (stored, part) = under_way.ok_or_else(|| spoiled(&endpoint, &Fault::NotBackup))?;
    let path = &stored.path;
    part.file.sync_all().map_err(|error| Failure::cannot_write(&part.path, error))?;
    // Another program may have made one meanwhile.
    refuse_taken(path, *overwrite)?;
    part.rename(path).map_err(|error| Failure::cannot_write(path, error))?;
    sync_name(path).map_err(|error| Failure::cannot_write(folder_of(path), error))?;
    Ok(stored)
}

fn write(part: &Unfinished, piece: &[u8]) -> Result<(), Failure> {
    (&part.file).write_all(piece).map_err(|error| Failure::cannot_write(&part.path, error))
}

/// Reads what has come; answers the header if it was in it.
fn check(decoder: &mut Decoder, mut piece: &[u8]) -> Result<Option<Header>, Fault> {
    let mut found = None;
    while let Some(part) = decoder.next(&mut piece)? {
        if let Part::Header(header) = part {
            found = Some(header);
        }
    }
    Ok(found)
}

fn name_of(header: &Header) -> String {
    format!("{PREFIX}{}-{}.{EXTENSION}", header.revision, timestamp::name(header.created_ms))
}

/// The failure of a backup that no node has begun to send.
fn not_begun(error: Error, consistency: ConsistencyArg) -> Failure {
    let first = if matches!(error, Error::Timeout { .. }) {
        "give it more time with --timeout"
    } else {
        "see `kvorum status`"
    };
    // Both may mean that there is no majority.
    let is_unserved = matches!(error, Error::Unavailable { .. } | Error::Timeout { .. });
    let without = "without a majority, `--consistency local --endpoints NODE` stores what that node has";
    let needs_majority = is_unserved && consistency != ConsistencyArg::Local;
    Failure::hinted(error, needs_majority.then(|| format!("{first}; {without}")))
}

/// The way on after a backup that has not arrived.
const AGAIN: &str =
    "nothing is left of it; run the command again, unless `kvorum status` tells that this node is damaged";

fn spoiled(endpoint: &str, fault: &Fault) -> Failure {
    let hint = match fault {
        Fault::Newer { .. } => "use the `kvorum` of that node's release",
        Fault::NotBackup | Fault::Damaged { .. } => AGAIN,
        Fault::Spoiled(_) => "name another node with --endpoints; `kvorum status` tells how this one is",
    };
    let message = format!("{endpoint} has sent no whole backup: {fault}");
    Failure::failed(UNUSABLE, message).hint(hint)
}

/// Refuses a file in a folder that is not there.
fn refuse_nowhere(path: &Path) -> Result<(), Failure> {
    let is_called_folder = path.as_os_str().as_encoded_bytes().ends_with(b"/");
    let folder = if is_called_folder { Some(path) } else { path.parent() };
    match folder.filter(|folder| !folder.as_os_str().is_empty() && !folder.is_dir()) {
        None => Ok(()),
        Some(folder) => {
            let message = format!("there is no folder {}", folder.display());
            Err(Failure::failed("output", message).hint("make it first, or name another one"))
        }
    }
}

fn refuse_taken(path: &Path, overwrites: bool) -> Result<(), Failure> {
    if overwrites || path.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(Failure::failed("output", format!("{} is there already", path.display()))
        .hint("replace it with --overwrite, or name another file or a folder"))
}

/// Opens a file for this run alone, locked until it is dropped, and empties what another one may have left
/// in it.
fn open_alone(path: &Path) -> Result<Unfinished, Failure> {
    let failed = |error: io::Error| Failure::cannot_write(path, error);
    for _ in 0..ATTEMPTS {
        let file = private().open(path).map_err(failed)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let message = format!("{} is being written by another run", path.display());
                return Err(Failure::failed("output", message)
                    .hint("wait until that has ended, or name another file"));
            }
            // Some file systems know no locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        // The run that had it may have made it a whole backup before it let go of the lock.
        let opened = file.metadata().map_err(failed)?;
        let named = fs::symlink_metadata(path);
        if named.is_ok_and(|named| (named.dev(), named.ino()) == (opened.dev(), opened.ino())) {
            file.set_permissions(Permissions::from_mode(PRIVATE)).map_err(failed)?;
            file.set_len(0).map_err(failed)?;
            return Ok(Unfinished::new(path.to_owned(), file));
        }
    }
    Err(failed(io::Error::other("it is a link, or others write there")))
}
