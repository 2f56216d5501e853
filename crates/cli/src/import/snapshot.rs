//! The etcd snapshot source: the keys at the snapshot's last revision.
//!
//! The file is ordered by revision, so it is read twice: once to find the last event of each key, and once
//! for the values.
//!
//! Before the first key is imported, the cluster's revision is bumped past the snapshot's. Then no client
//! that remembers an etcd revision silently waits for it, and no key gets a revision that a client could
//! mistake for the one it knows.

use std::collections::HashMap;
use std::fs::File;
use std::path::Path;

use kvorum_client::{Client, ListOptions, Range};
use kvorum_etcd_snapshot::{Alarm, Auth, Event, ReadError, Reader, Revision};
use serde_json::json;

use super::auth::AuthSummary;
use super::auth_plan::{self, AuthPlan};
use super::temporary_user::TemporaryUser;
use super::{ImportArgs, Record, Source, auth, run, summary};
use crate::failure::Failure;
use crate::lock::is_lock_key;
use crate::output::{Io, Object, pluralize};

/// Default revision bump past the snapshot's: more than etcd can have written since the snapshot.
const DEFAULT_REVISION_BUMP: i64 = 1_000_000_000;

/// The revision of the last put of each live key.
type LiveKeys = HashMap<Box<[u8]>, Revision>;

/// Opens the snapshot at `path`, and verifies its checksum.
///
/// # Errors
/// A [`Failure`] if it is unreadable, or has no valid checksum and `skip_hash_check` is not set.
pub(super) fn open(path: &Path, skip_hash_check: bool, io: &mut Io<'_>) -> Result<Reader, Failure> {
    let file = || File::open(path).map_err(|error| Failure::cannot_read(path, error));
    let name = path.display();
    let (problem, hint) = match Reader::open(file()?) {
        Ok(reader) if reader.has_checksum() => return Ok(reader),
        Ok(_) => (
            format!("{name} has no snapshot checksum, and a member's snap/db can lack acknowledged writes"),
            "save a snapshot with `etcdctl snapshot save`, or add --skip-hash-check to import this file anyway",
        ),
        Err(ReadError::Checksum) => (
            format!("the SHA-256 at the end of {name} does not match its content"),
            "use another copy, or add --skip-hash-check if `etcdutl hashkv` has written to this one",
        ),
        Err(error) => return Err(Failure::cannot_read(path, error)),
    };
    if !skip_hash_check {
        return Err(Failure::failed("input", problem).hint(hint));
    }

    io.notice(&format!("warning: {problem}"));
    Reader::open_unchecked(file()?).map_err(|error| Failure::cannot_read(path, error))
}

/// What an import reads from a snapshot before its first write.
struct Contents<'a> {
    reader: &'a Reader,
    path: &'a Path,
    revision: i64,
    live: LiveKeys,
    /// The TTL in seconds, by lease ID.
    ttls: HashMap<i64, u64>,
    auth: Auth,
    alarms: Vec<Alarm>,
}

impl<'a> Contents<'a> {
    fn read(reader: &'a Reader, path: &'a Path) -> Result<Self, ReadError> {
        let ttls =
            reader.leases().map(|lease| lease.map(|lease| (lease.id, lease.ttl.try_into().unwrap_or(0))));
        Ok(Self {
            reader,
            path,
            revision: reader.revision()?,
            live: live_keys(reader)?,
            ttls: ttls.collect::<Result<_, _>>()?,
            auth: reader.auth()?,
            alarms: reader.alarms()?,
        })
    }
}

/// Imports the snapshot that `reader` has opened at `path`.
pub(super) async fn import(
    client: &Client,
    reader: &Reader,
    path: &Path,
    args: &ImportArgs,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let contents = Contents::read(reader, path).map_err(|error| Failure::cannot_read(path, error))?;
    let plan = auth_plan::decide(client, &contents.auth, args.keys_only).await?;
    if plan != AuthPlan::BeforeKeys {
        return Box::pin(load(client, contents, &plan, AuthSummary::default(), args, io)).await;
    }

    // Enable authentication first, so that no key is readable without it, wherever the import stops.
    let no_keys = |failure: Failure| failure.with_context("no key was imported");
    let user = TemporaryUser::add(client, &args.client).await.map_err(no_keys)?;
    let outcome = match auth::protect(&user.client, &contents.auth, io).await {
        Ok(protected) => {
            let loaded = Box::pin(load(&user.client, contents, &plan, protected, args, io)).await;
            loaded.map_err(|failure| {
                failure.with_context("authentication is enabled, so a rerun needs --user root")
            })
        }
        Err(failure) => Err(no_keys(failure)),
    };
    user.delete(io).await;
    outcome
}

/// Imports the keys and what follows them, and prints the result. `auth_summary` has what preceded them.
async fn load(
    client: &Client,
    contents: Contents<'_>,
    plan: &AuthPlan,
    auth_summary: AuthSummary,
    args: &ImportArgs,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let Contents { reader, path, revision, live, ttls, auth, alarms } = contents;

    // Bump the revision first, so that the imported keys get revisions above it.
    let bumped = bump_revision(client, revision, args.bump_revision).await?;
    if let Some(warning) = bumped.and_then(kvorum_api::long_revision_warning) {
        io.notice(&format!("warning: {warning}"));
    }

    let mut source =
        SnapshotSource { keys: reader.keys(), live, ttls, number: 0, expired: 0, locks: 0, path };
    let mut imported = run(client, &mut source, 0, args.one_per_revision, io).await?;
    imported.revision = imported.revision.or(bumped);
    let expired = source.expired;
    let locks = source.locks;

    let auth_summary = auth::finish(client, plan, &auth, &alarms, auth_summary, io).await?;

    if io.is_json() {
        let done = json!({
            "imported": imported.keys, "revision": imported.revision, "etcd_revision": revision,
            "bumped_revision": bumped, "leased": imported.leased
        });
        return io.json(
            &Object::new(done)
                .some("access", auth_summary)
                .some("expired_skipped", (expired > 0).then_some(expired))
                .some("locks_skipped", (locks > 0).then_some(locks)),
        );
    }

    io.line(&format!("{} from etcd revision {revision}", summary(&imported)))?;
    if let Some(bumped) = bumped {
        io.line(&format!("bumped the revision to {bumped}, so that clients of this etcd reload their keys"))?;
    }
    if let Some(auth_summary) = auth_summary {
        io.line(&auth_summary.summary())?;
    }
    if expired > 0 {
        io.notice(&format!("skipped {} whose lease has ended", pluralize(expired, "key")));
    }
    if locks > 0 {
        io.notice(&format!("skipped {} of locks and elections", pluralize(locks, "key")));
    }
    Ok(())
}

/// Bumps the cluster's revision to `bump` past the snapshot's. Returns the new revision, or `None` if it was
/// left unchanged.
async fn bump_revision(client: &Client, snapshot: i64, bump: Option<i64>) -> Result<Option<i64>, Failure> {
    match bump {
        Some(0) => return Ok(None),
        Some(_) => {}
        // Any key will do; the response carries the revision.
        None => {
            let range = Range::key("k");
            if client.count(&ListOptions { range, ..ListOptions::default() }).await?.revision > snapshot {
                return Ok(None);
            }
        }
    }
    let wanted = snapshot.saturating_add(bump.unwrap_or(DEFAULT_REVISION_BUMP));
    let reached = client.bump_revision(wanted).await?;
    Ok(Some(reached).filter(|reached| *reached == wanted))
}

fn live_keys(reader: &Reader) -> Result<LiveKeys, ReadError> {
    let mut live = LiveKeys::new();
    for event in reader.keys() {
        match event? {
            (revision, Event::Put(put)) => {
                // Copy the key: an event's bytes keep their whole page alive.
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
    live: LiveKeys,
    /// The number of the last key returned.
    number: u64,
    /// The TTL in seconds, by lease ID.
    ttls: HashMap<i64, u64>,
    /// Number of keys that were skipped because their lease has ended.
    expired: u64,
    /// Number of skipped lock and election keys.
    locks: u64,
    path: &'a Path,
}

impl<K: Iterator<Item = Result<(Revision, Event), ReadError>>> Source for SnapshotSource<'_, K> {
    const UNIT: &'static str = "key";

    fn fraction_read(&self) -> Option<f64> {
        Some(self.number as f64 / self.live.len().max(1) as f64)
    }

    fn next(&mut self) -> Result<Option<Record>, Failure> {
        for event in self.keys.by_ref() {
            let (revision, event) = event.map_err(|error| Failure::cannot_read(self.path, error))?;
            if let Event::Put(put) = event
                && self.live.get(put.key.as_ref()) == Some(&revision)
            {
                if is_lock_key(&put.key, put.lease) {
                    self.locks += 1;
                    continue;
                }
                let ttl = if put.lease == 0 { None } else { self.ttls.get(&put.lease).copied() };
                if put.lease != 0 && ttl.is_none() {
                    self.expired += 1;
                    continue;
                }
                self.number += 1;
                return Ok(Some(Record { key: put.key, value: put.value, ttl, line: self.number }));
            }
        }
        Ok(None)
    }
}
