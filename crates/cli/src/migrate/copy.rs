//! Saves the snapshot from which the new cluster starts: the old cluster's state, without leases.
//!
//! The file is an etcd snapshot, which both `kvorum restore` and `etcdutl snapshot restore` accept. No key in
//! it has a lease, or the new cluster would expire leases on its own while it follows the old one. It only
//! records which versions had one, and `kvorum restore` gives those a placeholder.
//!
//! The download and the rewritten snapshot are temporary files beside `FILE`, which appears only when complete.

use std::fs::File;
use std::path::{Path, PathBuf};

use kvorum_etcd_snapshot::{ReadError, SnapshotInfo, WriteError, Writer};
use serde_json::{Value, json};
use tempfile::NamedTempFile;
use tokio::task::yield_now;

use super::download::{invalid_snapshot, open_snapshot, receive};
use super::endpoint::{OLD_CLUSTER, Side};
use crate::atomic_file::{PRIVATE, create_temporary, persist};
use crate::failure::Failure;
use crate::output::{Io, human_size, shell_quote_path};

/// Number of changes between yield points, at which the command can be interrupted.
const CHANGES_PER_YIELD: u64 = 10_000;

/// A snapshot that is complete and fsynced.
pub(super) struct Saved {
    pub(super) path: PathBuf,
    pub(super) revision: i64,
    bytes: u64,
}

impl Saved {
    pub(super) fn json(&self) -> Value {
        json!({ "file": self.path.display().to_string(), "revision": self.revision, "bytes": self.bytes })
    }

    /// Describes the snapshot, and how to create a cluster from it.
    pub(super) fn text(&self) -> String {
        let Self { path, revision, bytes } = self;
        let path = shell_quote_path(path);
        format!(
            "{path}: revision {revision}, {}\n\
             It has no leases, so it is not a backup: only the cutover makes leased keys expire again.\n\
             Create the new cluster from it, for Kvorum:\n  \
             kvorum restore --from {path} --data-dir DIR --keep-revisions\n\
             or for etcd:\n  \
             etcdutl snapshot restore {path} --data-dir DIR\n\
             Start it, but let no client write to it: with --to, this command replays changes there.",
            human_size(*bytes)
        )
    }
}

/// Saves a snapshot of the old cluster to `path`, which must not exist.
pub(super) async fn save(old: &Side, path: &Path, io: &mut Io<'_>) -> Result<Saved, Failure> {
    if path.symlink_metadata().is_ok() {
        let message = format!("{} already exists", path.display());
        return Err(Failure::failed("output", message).hint("remove it, or specify another file"));
    }
    io.stage("copying the old cluster");
    let download = create_temp_file(path)?;
    receive(old, download.as_file(), download.path(), io).await?;
    io.stage("removing leases from the snapshot");
    let rewritten = create_temp_file(path)?;
    let revision = without_leases(&download, &rewritten).await?;
    let bytes =
        rewritten.as_file().metadata().map_err(|error| Failure::cannot_write(rewritten.path(), error))?.len();
    persist(rewritten, path, PRIVATE).map_err(|error| Failure::cannot_write(path, error))?;
    Ok(Saved { path: path.to_owned(), revision, bytes })
}

fn create_temp_file(target: &Path) -> Result<NamedTempFile, Failure> {
    create_temporary(target, PRIVATE).map_err(|error| Failure::cannot_write(target, error))
}

/// Returns another handle to the same file.
fn handle(temp_file: &NamedTempFile) -> Result<File, Failure> {
    temp_file.as_file().try_clone().map_err(|error| Failure::cannot_write(temp_file.path(), error))
}

/// Rewrites a snapshot without leases, and returns its revision.
async fn without_leases(download: &NamedTempFile, rewritten: &NamedTempFile) -> Result<i64, Failure> {
    let read_error = |error: ReadError| invalid_snapshot(OLD_CLUSTER, &error);
    let write_error = |error: WriteError| Failure::cannot_write(rewritten.path(), error);

    let reader = open_snapshot(OLD_CLUSTER, handle(download)?)?;
    let info = reader.info();
    let info = SnapshotInfo {
        // Early etcd versions record no term.
        term: info.term.max(1),
        applied_index: info.applied_index.max(1),
        compact_revision: info.compact_revision.filter(|revision| *revision > 0),
        // The new cluster determines its own version.
        cluster_version: None,
        members: reader.members().collect::<Result<_, _>>().map_err(read_error)?,
    };

    // Copy the whole history, but detach every key from its lease. Yield regularly, because the file I/O blocks.
    let mut writer = Writer::new(handle(rewritten)?, info).map_err(write_error)?;
    for (change, number) in reader.keys().zip(1_u64..) {
        let (revision, event) = change.map_err(read_error)?;
        writer.push_detached(revision, event).map_err(write_error)?;
        if number.is_multiple_of(CHANGES_PER_YIELD) {
            yield_now().await;
        }
    }

    writer.auth(reader.auth().map_err(read_error)?).map_err(write_error)?;
    writer.finish().map_err(write_error)?;
    reader.revision().map_err(read_error)
}

#[cfg(test)]
mod tests {
    use kvorum_etcd_snapshot::{Auth, Event, KeyValue, Lease, Reader, Revision, User};

    use super::*;

    /// Writes a snapshot with a leased key, a deletion, and a user.
    fn write_snapshot(file: File) {
        let info = SnapshotInfo {
            term: 1,
            applied_index: 9,
            compact_revision: Some(2),
            cluster_version: None,
            members: Vec::new(),
        };
        let mut writer = Writer::new(file, info).unwrap();
        let put = |mod_revision| KeyValue {
            key: "k".into(),
            create_revision: 2,
            mod_revision,
            version: mod_revision - 1,
            value: "v".into(),
            lease: 7,
        };
        let events =
            [Event::Put(put(2)), Event::Put(put(3)), Event::Delete { key: "k".into() }, Event::Put(put(5))];
        for (event, main) in events.iter().zip(2..) {
            writer.push(Revision { main, sub: 0 }, event).unwrap();
        }
        writer.lease(&Lease { id: 7, ttl: 60, remaining_ttl: 0 }).unwrap();
        let user = User { name: "bob".into(), password: "hash".into(), roles: Vec::new(), options: None };
        writer
            .auth(Auth {
                enabled: true,
                was_disabled: false,
                revision: 4,
                users: vec![user],
                roles: Vec::new(),
            })
            .unwrap();
        writer.finish().unwrap();
    }

    #[tokio::test]
    async fn copy_keeps_everything_except_leases() {
        let dir = tempfile::tempdir().unwrap();
        let target = dir.path().join("copy");
        let [download, rewritten] = [(); 2].map(|()| create_temp_file(&target).unwrap());
        write_snapshot(handle(&download).unwrap());
        assert_eq!(without_leases(&download, &rewritten).await.unwrap(), 5);

        let [before, after] =
            [&download, &rewritten].map(|file| Reader::open(handle(file).unwrap()).unwrap());
        assert_eq!((before.leases().count(), after.leases().count()), (1, 0));
        assert_eq!(after.auth().unwrap(), before.auth().unwrap());
        assert_eq!(after.info().compact_revision, Some(2));
        let with_lease = |event, lease| match event {
            Event::Put(put) => Event::Put(KeyValue { lease, ..put }),
            Event::Delete { key } => Event::Delete { key },
        };
        let expected = before.keys().map(Result::unwrap).map(|(at, event)| (at, with_lease(event, 0)));
        let expected: Vec<_> = expected.collect();
        assert_eq!(after.keys().map(Result::unwrap).collect::<Vec<_>>(), expected);
        let original: Vec<_> = before.keys().map(Result::unwrap).collect();
        assert_eq!(after.keys_with_placeholder(7).map(Result::unwrap).collect::<Vec<_>>(), original);

        drop((download, rewritten));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
