//! Lists the recent revisions that changed some keys, from which to choose what to undo.

use kvorum_client::{ChangedKeys, ChangesOptions, Client, ErrorCode};
use serde_json::json;

use super::authors;
use super::selection::Selection;
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, key_json, or_dash};
use crate::time_spec::format_time;

/// Number of revisions that are listed by default.
pub(super) const DEFAULT_LIMIT: u64 = 20;
/// Number of keys that are named for each revision.
const NAMES: u64 = 3;

/// Prints up to `limit` revisions between `after` and `before`, newest first, and returns the newest.
pub(super) async fn list(
    client: &Client,
    keys: &Selection,
    (after, before): (Option<i64>, Option<i64>),
    limit: u64,
    io: &mut Io<'_>,
) -> Result<i64, Failure> {
    let names = Some(if keys.is_prefix { NAMES } else { 1 });
    let options =
        ChangesOptions { prefix: keys.key.clone(), after, before, names, ..ChangesOptions::default() };
    let changes = read(client, keys, options.clone(), limit).await?;
    let Some((newest, oldest)) = changes.first().zip(changes.last()) else {
        let message = format!("the cluster's history has no changes to \"{}\"", escape(&keys.key));
        let hint = keys.extend_hint("an archive (--archive) may have older history");
        return Err(Failure::new(Exit::NotFound, ErrorCode::NotFound, message).hint(hint));
    };

    // Read the deletions in the same revisions, to split each revision's count into puts and deletions.
    let after = Some(oldest.revision - 1);
    let before = Some(newest.revision + 1);
    let deletions =
        read(client, keys, ChangesOptions { after, before, only_deletions: true, ..options }, limit).await?;
    let counted = changes.iter().map(|change| {
        let deleted = deletions.iter().find(|it| it.revision == change.revision).map_or(0, |it| it.count);
        (change, change.count.saturating_sub(deleted), deleted)
    });

    if io.is_json() {
        let changes = counted.map(|(ChangedKeys { revision, time_ms, author, keys, .. }, put, deleted)| {
            Object::new(json!({ "revision": revision, "time_ms": time_ms, "author": author, "put": put, "deleted": deleted }))
                .with("keys", keys.iter().map(key_json).collect::<Vec<_>>())
        });
        io.json(&Object::default().with("changes", changes.collect::<Vec<_>>()))?;
    } else {
        let rows = counted.map(|(change, put, deleted)| {
            let mut names: Vec<_> = change.keys.iter().map(|key| escape(key)).collect();
            if change.count > NAMES {
                names.push("…".to_owned());
            }
            vec![
                change.revision.to_string(),
                or_dash(change.time_ms.map(format_time)),
                or_dash(change.author.as_ref().map(authors::name)),
                put.to_string(),
                deleted.to_string(),
                names.join(", "),
            ]
        });
        io.rows(&["REVISION", "TIME", "BY", "PUT", "DELETED", "KEYS"], rows)?;
    }
    Ok(newest.revision)
}

/// Returns the newest revision between `after` and `before`, both exclusive, that changed any of `keys`.
pub(super) async fn newest(
    client: &Client,
    keys: &Selection,
    after: Option<i64>,
    before: i64,
) -> Result<Option<i64>, Failure> {
    let options = ChangesOptions {
        prefix: keys.key.clone(),
        after,
        before: Some(before),
        names: Some(1),
        ..ChangesOptions::default()
    };
    let changes = read(client, keys, options, 1).await?;
    Ok(changes.first().map(|change| change.revision))
}

async fn read(
    client: &Client,
    keys: &Selection,
    mut options: ChangesOptions,
    limit: u64,
) -> Result<Vec<ChangedKeys>, Failure> {
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut found = Vec::new();
    loop {
        let page = client.changes(&options).await?;
        let changes = page.changes.into_iter().map(|mut change| {
            change.count = keys.count_in(&change);
            change
        });
        found.extend(changes.filter(|change| change.count > 0).take(limit - found.len()));
        options.before = page.next;
        if page.next.is_none() || found.len() == limit {
            return Ok(found);
        }
    }
}
