//! The copy with which a new cluster begins: a snapshot of the old one, without its leases.
//!
//! The file is one of etcd's snapshots, which `kvorum restore` and `etcdutl snapshot restore` both take. In
//! it no key has a lease, or else the new cluster would end leases by itself while it follows the old one.
//!
//! `FILE.part` is what the old cluster sends, and `FILE.new` what is made of it. Both go when the command
//! ends; `FILE` appears when it is whole.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use kvorum_etcd_snapshot::{Event, KeyValue, ReadError, Reader, SnapshotInfo, WriteError, Writer};
use serde_json::{Value, json};
use tokio::task::yield_now;
use tonic::Status;

use super::endpoint::{MIGRATION, Side};
use crate::atomic_file::{Unfinished, private, suffixed};
use crate::failure::Failure;
use crate::output::{Io, human_size, quoted};

/// Bytes between two looks at how far it is.
const TOLD_EVERY: u64 = 4 << 20;
/// Changes between two moments in which the command can be ended.
const CHANGES_AT_ONCE: u64 = 10_000;

/// A copy that is whole and on disk.
pub(super) struct Saved {
    pub(super) path: PathBuf,
    pub(super) revision: i64,
    bytes: u64,
}

impl Saved {
    pub(super) fn json(&self) -> Value {
        json!({ "file": self.path.display().to_string(), "revision": self.revision, "bytes": self.bytes })
    }

    /// The facts about it, and how a cluster is made of it.
    pub(super) fn text(&self) -> String {
        let Self { path, revision, bytes } = self;
        let path = quoted(&path.to_string_lossy());
        format!(
            "{path}: revision {revision}, {}\n\
             Make the new cluster of it, for Kvorum:\n  \
             kvorum restore --from {path} --data-dir DIR --keep-revisions\n\
             or for etcd:\n  \
             etcdutl snapshot restore {path} --data-dir DIR\n\
             Start it and let nobody write to it: with --to, this command follows the old cluster there.",
            human_size(*bytes)
        )
    }
}

/// Saves a copy of the old cluster as `path`, which must not be there yet.
pub(super) async fn save(old: &Side, path: &Path, io: &mut Io<'_>) -> Result<Saved, Failure> {
    if path.symlink_metadata().is_ok() {
        let message = format!("{} is there already", path.display());
        return Err(Failure::failed("output", message).hint("remove it, or name another file"));
    }
    io.stage("copying the old cluster");
    let sent = create_beside(path, "part")?;
    receive(old, &sent, io).await?;
    io.stage("leaving out leases");
    let made = create_beside(path, "new")?;
    let revision = without_leases(&sent, &made).await?;
    let bytes = made.file.metadata().map_err(|error| Failure::cannot_write(&made.path, error))?.len();
    let named = made.file.sync_all().and_then(|()| made.rename(path));
    named.map_err(|error| Failure::cannot_write(path, error))?;
    Ok(Saved { path: path.to_owned(), revision, bytes })
}

fn create_beside(target: &Path, extension: &str) -> Result<Unfinished, Failure> {
    let path = suffixed(target, extension);
    let file = private().read(true).truncate(true).open(&path);
    let file = file.map_err(|error| Failure::cannot_write(&path, error))?;
    Ok(Unfinished::new(path, file))
}

/// Another handle for the same file.
fn handle(unfinished: &Unfinished) -> Result<File, Failure> {
    unfinished.file.try_clone().map_err(|error| Failure::cannot_write(&unfinished.path, error))
}

async fn receive(old: &Side, sent: &Unfinished, io: &mut Io<'_>) -> Result<(), Failure> {
    let failed = |status: Status| old.failure(&status);
    let mut pieces = old.snapshot().await.map_err(failed)?;
    let (mut bytes, mut told) = (0, 0);
    while let Some(piece) = pieces.message().await.map_err(failed)? {
        (&sent.file).write_all(&piece.blob).map_err(|error| Failure::cannot_write(&sent.path, error))?;
        bytes += piece.blob.len() as u64;
        if bytes / TOLD_EVERY > told {
            told = bytes / TOLD_EVERY;
            let whole = human_size(bytes + piece.remaining_bytes);
            io.detail(&format!("{} of {whole}", human_size(bytes)));
        }
    }
    Ok(())
}

/// Writes a snapshot again, without leases; answers its revision.
async fn without_leases(sent: &Unfinished, made: &Unfinished) -> Result<i64, Failure> {
    let unread = |error: ReadError| {
        let message = format!("the old cluster has sent no whole snapshot: {error}");
        Failure::failed(MIGRATION, message).hint("run the command again")
    };
    let unwritten = |error: WriteError| Failure::cannot_write(&made.path, error);
    let reader = Reader::open(handle(sent)?).map_err(unread)?;
    if !reader.has_checksum() {
        let message = "the old cluster has sent a snapshot without its end";
        return Err(Failure::failed(MIGRATION, message).hint("run the command again"));
    }
    let info = reader.info();
    let info = SnapshotInfo {
        // Early releases of etcd tell no term.
        term: info.term.max(1),
        applied_index: info.applied_index.max(1),
        compact_revision: info.compact_revision.filter(|revision| *revision > 0),
        // The new cluster settles on its own.
        cluster_version: None,
        members: reader.members().collect::<Result<_, _>>().map_err(unread)?,
    };
    let mut writer = Writer::new(handle(made)?, info).map_err(unwritten)?;
    for (change, number) in reader.keys().zip(1_u64..) {
        let (revision, event) = change.map_err(unread)?;
        let event = match event {
            Event::Put(put) => Event::Put(KeyValue { lease: 0, ..put }),
            Event::Delete { key } => Event::Delete { key },
        };
        writer.push(revision, &event).map_err(unwritten)?;
        if number.is_multiple_of(CHANGES_AT_ONCE) {
            yield_now().await;
        }
    }
    writer.auth(reader.auth().map_err(unread)?).map_err(unwritten)?;
    writer.finish().map_err(unwritten)?;
    reader.revision().map_err(unread)
}

#[cfg(test)]
mod tests {
    use kvorum_etcd_snapshot::{Auth, Lease, Revision, User};

    use super::*;

    /// A snapshot with a key that has a lease, one that is deleted, and a user.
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
        writer.auth(Auth { enabled: true, revision: 4, users: vec![user], roles: Vec::new() }).unwrap();
        writer.finish().unwrap();
    }

    #[tokio::test]
    async fn a_copy_has_everything_but_leases() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("copy");
        let [sent, made] = ["part", "new"].map(|end| create_beside(&target, end).unwrap());
        write_snapshot(handle(&sent).unwrap());
        assert_eq!(without_leases(&sent, &made).await.unwrap(), 5);

        let [before, after] = [&sent, &made].map(|file| Reader::open(handle(file).unwrap()).unwrap());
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

        drop((sent, made));
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
