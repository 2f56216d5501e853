//! A snapshot of etcd: its keys as they are at its last revision.
//!
//! The file is in the order of revisions, so it is read twice: once for which event
//! of each key is the last one, once for their values.
//!
//! Before the first key comes, the cluster's revisions go on beyond the snapshot's. Then no
//! program that remembers a revision of the etcd waits for it in silence, and no key gets one
//! that the program takes for the one it knows.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use kvorum_client::{Client, ListOptions, Range};
use kvorum_etcd_snapshot::{Event, ReadError, Reader, Revision};
use serde_json::json;

use super::{Record, Source, auth, run, summary};
use crate::failure::Failure;
use crate::lock::is_lock_key;
use crate::output::{Io, Object, counted};

/// How far revisions go on beyond the snapshot's unless told otherwise: more than were written
/// after it.
const LEAP: i64 = 1_000_000_000;

/// The last write of each key that exists.
type Live = HashMap<Box<[u8]>, Revision>;

pub(super) async fn import(
    client: &Client,
    path: &Path,
    leap: Option<i64>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let damaged = |error: ReadError| Failure::cannot_read(path, error);
    let file = File::open(path).map_err(|error| Failure::cannot_read(path, error))?;
    let reader = Reader::open(file).map_err(damaged)?;
    let revision = reader.revision().map_err(damaged)?;
    let live = live_keys(&reader).map_err(damaged)?;
    let leases = reader.leases().try_fold(0_u64, |count, lease| lease.map(|_| count + 1)).map_err(damaged)?;

    let bumped = move_on(client, revision, leap).await?;
    let mut source = SnapshotSource { keys: reader.keys(), live, number: 0, leased: 0, locks: 0, path };
    let mut imported = run(client, &mut source, 0, io).await?;
    imported.revision = imported.revision.or(bumped);
    let (detached, locks) = (source.leased, source.locks);
    let carried = auth::carry(client, &reader, io).await?;
    if io.is_json() {
        let done = json!({
            "imported": imported.keys, "revision": imported.revision, "etcd_revision": revision,
            "bumped_revision": bumped, "leases_dropped": leases, "keys_without_their_lease": detached
        });
        return io.json(
            &Object::new(done).some("access", carried).some("locks_skipped", (locks > 0).then_some(locks)),
        );
    }
    io.line(&format!("{} of etcd's revision {revision}", summary(&imported)))?;
    if let Some(bumped) = bumped {
        io.line(&format!(
            "revisions went on to {bumped}: programs that knew this etcd read their keys anew"
        ))?;
    }
    if let Some(carried) = carried {
        io.line(&carried.summary())?;
    }
    if leases > 0 {
        io.note(&format!(
            "warning: leases are not imported: the snapshot has {}, with {} that will stay until deleted",
            counted(leases, "lease"),
            counted(detached, "key")
        ));
    }
    if locks > 0 {
        io.note(&format!("skipped {} of locks and elections", counted(locks, "key")));
    }
    Ok(())
}

/// Lets the cluster's revisions go on at `leap` beyond those of the snapshot. Answers the revision
/// that they went on at; `None` if they are left as they are.
async fn move_on(client: &Client, snapshot: i64, leap: Option<i64>) -> Result<Option<i64>, Failure> {
    match leap {
        Some(0) => return Ok(None),
        Some(_) => {}
        // Any key will do; the answer tells the revision.
        None => {
            let range = Range::key("k");
            if client.count(&ListOptions { range, ..ListOptions::default() }).await?.revision > snapshot {
                return Ok(None);
            }
        }
    }
    let wanted = snapshot.saturating_add(leap.unwrap_or(LEAP));
    let reached = client.bump_revision(wanted).await?;
    Ok(Some(reached).filter(|reached| *reached == wanted))
}

fn live_keys(reader: &Reader) -> Result<Live, ReadError> {
    let mut live = Live::new();
    for event in reader.keys() {
        match event? {
            (revision, Event::Put(put)) => {
                // A copy: the bytes of an event keep the whole page that holds them.
                match live.get_mut(put.key.as_ref()) {
                    Some(last) => *last = revision,
                    None => drop(live.insert(put.key.as_ref().into(), revision)),
                }
            }
            (_, Event::Delete { key }) => drop(live.remove(key.as_ref())),
        }
    }
    Ok(live)
}

struct SnapshotSource<'a, K> {
    keys: K,
    live: Live,
    /// Of the last key that was given out.
    number: u64,
    leased: u64,
    /// Keys of locks and elections, which are skipped.
    locks: u64,
    path: &'a Path,
}

impl<K: Iterator<Item = Result<(Revision, Event), ReadError>>> Source for SnapshotSource<'_, K> {
    const UNIT: &'static str = "key";

    fn share(&self) -> Option<f64> {
        Some(self.number as f64 / self.live.len().max(1) as f64)
    }

    fn next(&mut self, _: &mut Io<'_>) -> Result<Option<Record>, Failure> {
        for event in self.keys.by_ref() {
            let (revision, event) = event.map_err(|error| Failure::cannot_read(self.path, error))?;
            if let Event::Put(put) = event
                && self.live.get(put.key.as_ref()) == Some(&revision)
            {
                if is_lock_key(&put.key, put.lease) {
                    self.locks += 1;
                    continue;
                }
                self.number += 1;
                self.leased += u64::from(put.lease != 0);
                return Ok(Some(Record { key: put.key, value: put.value, line: self.number }));
            }
        }
        Ok(None)
    }
}
