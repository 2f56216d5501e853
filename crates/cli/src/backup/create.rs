//! `backup create`: downloads a backup from a node, verifying each part as it arrives.
//!
//! The file is named `FILE.part` until it is complete and fsynced. A file lock keeps two runs from writing to
//! the same file, and lets the next run reuse what a killed one left behind.

use std::fs::{self, Permissions, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_backup_format::{Decoder, FormatError, Header, Part};
use kvorum_client::Error;
use tempfile::NamedTempFile;

use super::{BACKUP_ERROR, BackupFile, timestamp};
use crate::args::{ClientArgs, ConsistencyArg, LONG_TIMEOUT};
use crate::atomic_file::{
    OWNER_ONLY, PRIVATE, persist, private, remove_abandoned, resolve, suffixed, temporary,
};
use crate::failure::Failure;
use crate::output::{Io, human_size};
use crate::signals::StopSignals;

/// Prefix of generated file names.
const PREFIX: &str = "kvorum-";
/// File extensions of complete and of partial backups.
pub(super) const EXTENSION: &str = "backup";
pub(super) const PART: &str = "part";

/// Maximum attempts to open the partial file, which another run may rename concurrently.
const MAX_OPEN_ATTEMPTS: usize = 8;
/// Bytes between progress updates.
const PROGRESS_BYTES: u64 = 4 << 20;

/// Arguments of `backup create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// The output file, or a directory in which to generate a file name
    #[arg(value_name = "FILE-OR-DIR", default_value = ".")]
    target: PathBuf,
    /// Overwrite an existing file
    #[arg(long)]
    overwrite: bool,
    /// Consistency of the backup: by default it includes all acknowledged writes; `local` takes a node's own
    /// state, and works without a quorum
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
            Err(Failure::failed("interrupted", "interrupted before the backup was complete"))
        }
        stored = receive(args, io) => stored,
    };
    io.clear_progress();
    let stored = stored?;
    let path = stored.path.display();
    let size = human_size(stored.bytes);
    let text = format!("{path}: revision {}, {size}", stored.header.revision);
    io.done(&text, &stored.json())
}

async fn receive(args: &CreateArgs, io: &mut Io<'_>) -> Result<BackupFile, Failure> {
    let CreateArgs { target, overwrite, consistency, client } = args;
    let is_dir = target.is_dir();
    if is_dir {
        // Each run generates a different name, so none would reuse what a killed one left behind.
        let suffix = format!(".{EXTENSION}.{PART}");
        remove_abandoned(target, |name| name.starts_with(PREFIX) && name.ends_with(&suffix));
    } else {
        // Fail before the server does any work.
        ensure_dir_exists(target)?;
        regular_file(target)?;
        ensure_not_exists(target, *overwrite)?;
    }

    io.stage_on_terminal("creating a backup");
    let response = client.client_with_timeout(LONG_TIMEOUT)?.backup((*consistency).into()).await;
    let mut backup = response.map_err(|error| start_error(error, *consistency))?;
    let endpoint = backup.endpoint().to_owned();

    // Verify each chunk as it arrives. The file name depends on the header, so the first chunks stay in memory
    // until the header is complete.
    let mut decoder = Decoder::default();
    let mut head = Vec::new();
    let mut in_progress: Option<(BackupFile, NamedTempFile)> = None;
    while let Some(chunk) = backup.next().await.map_err(|error| Failure::from(error).hint(RETRY_HINT))? {
        let header = verify_chunk(&mut decoder, &chunk).map_err(|error| invalid_backup(&endpoint, &error))?;
        if let Some((stored, part)) = &mut in_progress {
            let last_step = stored.bytes / PROGRESS_BYTES;
            write(part, &chunk)?;
            stored.bytes += chunk.len() as u64;
            if stored.bytes / PROGRESS_BYTES > last_step {
                io.detail(&human_size(stored.bytes));
            }
            continue;
        }

        head.extend_from_slice(&chunk);
        if let Some(header) = header {
            let path = if is_dir { target.join(file_name(&header)) } else { target.clone() };
            ensure_not_exists(&path, *overwrite)?;
            let part = open_exclusive(&suffixed(&regular_file(&path)?, PART))?;
            write(&part, &head)?;
            in_progress = Some((BackupFile { path, bytes: head.len() as u64, header }, part));
        }
    }

    // The file gets its final name only once it is complete and durable.
    decoder.finish().map_err(|error| invalid_backup(&endpoint, &error))?;
    let (stored, part) = in_progress.ok_or_else(|| invalid_backup(&endpoint, &FormatError::NotBackup))?;
    let path = &stored.path;
    part.as_file().sync_all().map_err(|error| Failure::cannot_write(part.path(), error))?;
    // Another process may have created the file since.
    ensure_not_exists(path, *overwrite)?;
    persist(part, &regular_file(path)?, PRIVATE).map_err(|error| Failure::cannot_write(path, error))?;
    Ok(stored)
}

fn write(part: &NamedTempFile, chunk: &[u8]) -> Result<(), Failure> {
    part.as_file().write_all(chunk).map_err(|error| Failure::cannot_write(part.path(), error))
}

/// Verifies a chunk, and returns the header if the chunk completes it.
fn verify_chunk(decoder: &mut Decoder, mut chunk: &[u8]) -> Result<Option<Header>, FormatError> {
    let mut found = None;
    while let Some(part) = decoder.next(&mut chunk)? {
        if let Part::Header(header) = part {
            found = Some(header);
        }
    }
    Ok(found)
}

fn file_name(header: &Header) -> String {
    format!("{PREFIX}{}-{}.{EXTENSION}", header.revision, timestamp::name(header.created_ms))
}

/// Converts the error of a backup that no node has started to send.
fn start_error(error: Error, consistency: ConsistencyArg) -> Failure {
    let first =
        if matches!(error, Error::Timeout { .. }) { "increase --timeout" } else { "see `kvorum status`" };
    // Either may mean that there is no quorum.
    let is_unavailable = matches!(error, Error::Unavailable { .. } | Error::Timeout { .. });
    let local_hint = "without a quorum, `--consistency local --endpoints NODE` backs up that node's state";
    let needs_quorum = is_unavailable && consistency != ConsistencyArg::Local;
    Failure::from_client_error(error, needs_quorum.then(|| format!("{first}; {local_hint}")))
}

/// Hint after a failed download.
const RETRY_HINT: &str = "the partial file was removed; run the command again, unless `kvorum status` reports that this node is corrupt";

fn invalid_backup(endpoint: &str, error: &FormatError) -> Failure {
    let hint = match error {
        FormatError::Newer { .. } => "use a `kvorum` binary of that node's release",
        FormatError::NotBackup | FormatError::Corrupt { .. } => RETRY_HINT,
        FormatError::CorruptSource(_) => {
            "use another node with --endpoints; `kvorum status` shows the health of this one"
        }
    };
    let message = format!("{endpoint} did not send a valid backup: {error}");
    Failure::failed(BACKUP_ERROR, message).hint(hint)
}

/// Fails if the output directory does not exist.
fn ensure_dir_exists(path: &Path) -> Result<(), Failure> {
    let has_trailing_slash = path.as_os_str().as_encoded_bytes().ends_with(b"/");
    let dir = if has_trailing_slash { Some(path) } else { path.parent() };
    match dir.filter(|dir| !dir.as_os_str().is_empty() && !dir.is_dir()) {
        None => Ok(()),
        Some(dir) => {
            let message = format!("directory {} does not exist", dir.display());
            Err(Failure::failed("output", message).hint("create it first, or specify another one"))
        }
    }
}

/// Returns the file to which `path` leads. Fails for a pipe or a device, which the rename would destroy.
fn regular_file(path: &Path) -> Result<PathBuf, Failure> {
    let file = resolve(path).map_err(|error| Failure::cannot_write(path, error))?;
    file.ok_or_else(|| {
        Failure::cannot_write(path, "it is not a regular file").hint("specify a file or a directory")
    })
}

fn ensure_not_exists(path: &Path, overwrite: bool) -> Result<(), Failure> {
    if overwrite || path.symlink_metadata().is_err() {
        return Ok(());
    }
    Err(Failure::failed("output", format!("{} already exists", path.display()))
        .hint("replace it with --overwrite, or specify another file or a directory"))
}

/// Opens and truncates a file, holding an exclusive lock on it until it is dropped.
fn open_exclusive(path: &Path) -> Result<NamedTempFile, Failure> {
    let failed = |error: io::Error| Failure::cannot_write(path, error);
    for _ in 0..MAX_OPEN_ATTEMPTS {
        let file = private().open(path).map_err(failed)?;
        match file.try_lock() {
            Err(TryLockError::WouldBlock) => {
                let message = format!("{} is being written by another run", path.display());
                return Err(Failure::failed("output", message)
                    .hint("wait for that run to finish, or specify another file"));
            }
            // Some file systems do not support locks.
            Ok(()) | Err(TryLockError::Error(_)) => {}
        }
        // The previous holder may have renamed the file to a complete backup before releasing the lock.
        let opened = file.metadata().map_err(failed)?;
        let named = fs::symlink_metadata(path);
        if named.is_ok_and(|named| (named.dev(), named.ino()) == (opened.dev(), opened.ino())) {
            file.set_permissions(Permissions::from_mode(OWNER_ONLY)).map_err(failed)?;
            file.set_len(0).map_err(failed)?;
            return temporary(file, path).map_err(failed);
        }
    }
    Err(failed(io::Error::other("it is a symbolic link, or other processes keep replacing it")))
}
