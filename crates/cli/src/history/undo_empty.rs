//! Explains why `undo` has found nothing to revert, and suggests the revision that the user may have meant.

use std::time::Duration;

use tokio::time::timeout;

use super::changes::newest;
use super::undo_selection::UndoSpec;
use crate::failure::Failure;
use crate::output::{Io, escape};

/// How long to search the history. The result is only advice, and a key with many busy neighbours needs a long scan.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an undo is empty.
#[derive(Clone, Copy)]
enum Cause {
    /// The keys already have their old values.
    SameValues,
    /// No revision in the interval changed the keys.
    NoChange {
        /// The nearest one that did.
        nearest: Option<i64>,
    },
}

/// Prints why the undo is empty, unless the output is JSON. Returns the nearest revision that changed the keys, if
/// none in the interval did.
pub(super) async fn explain_empty_undo(spec: &UndoSpec, io: &mut Io<'_>) -> Result<Option<i64>, Failure> {
    let cause = match timeout(SEARCH_TIMEOUT, find_cause(spec)).await {
        Ok(Ok(cause)) => cause,
        // That much is certain without the history.
        Ok(Err(_)) | Err(_) => Cause::SameValues,
    };
    let nearest = match cause {
        Cause::NoChange { nearest } => nearest,
        Cause::SameValues => None,
    };
    if io.is_json() {
        return Ok(nearest);
    }

    io.out.flush()?;
    io.notice(&describe(spec, cause));
    if let Some(nearest) = nearest {
        io.notice(&format!(
            "hint: the nearest revision that did is {nearest}; undo it with --revision {nearest}"
        ));
    } else if let (Cause::NoChange { .. }, Some(hint)) = (cause, spec.keys.hint()) {
        io.notice(hint);
    }
    Ok(nearest)
}

fn describe(spec: &UndoSpec, cause: Cause) -> String {
    let key = escape(&spec.keys.key);
    let keys = if spec.keys.is_prefix { format!("the keys under \"{key}\"") } else { format!("\"{key}\"") };
    let since = spec.past.revision();
    let Cause::NoChange { .. } = cause else {
        return format!("no change to {keys} since revision {since} is left to revert");
    };
    match &spec.until {
        None => format!("no revision after {since} changed {keys}"),
        Some(until) if until.revision() == since + 1 => {
            format!("revision {} did not change {keys}", since + 1)
        }
        Some(until) => format!("no revision after {since} and up to {} changed {keys}", until.revision()),
    }
}

async fn find_cause(spec: &UndoSpec) -> Result<Cause, Failure> {
    // An archive's revisions may be those of another cluster.
    if !spec.past.is_live() {
        return Ok(Cause::SameValues);
    }

    let since = spec.past.revision();
    let until = spec.until.as_ref().unwrap_or(&spec.now).revision();
    let earlier = newest(&spec.client, &spec.keys, None, until + 1).await?;
    if earlier.is_some_and(|revision| revision > since) {
        return Ok(Cause::SameValues);
    }

    // The interval holds the revisions from `since + 1` to `until`. The earlier revision wins a tie.
    let nearest = match (earlier, first_change_after(spec, until).await?) {
        (Some(earlier), Some(later)) if later - until < since + 1 - earlier => Some(later),
        (earlier, later) => earlier.or(later),
    };
    Ok(Cause::NoChange { nearest })
}

/// Returns the first revision after `revision` that changed the keys. It bisects, because changes are listed newest
/// first.
async fn first_change_after(spec: &UndoSpec, revision: i64) -> Result<Option<i64>, Failure> {
    let UndoSpec { client, keys, now, .. } = spec;
    let Some(mut changed_at) = newest(client, keys, Some(revision), now.revision() + 1).await? else {
        return Ok(None);
    };

    let mut unchanged_until = revision;
    while changed_at - unchanged_until > 1 {
        let middle = unchanged_until.midpoint(changed_at);
        match newest(client, keys, Some(unchanged_until), middle + 1).await? {
            Some(earlier) => changed_at = earlier,
            None => unchanged_until = middle,
        }
    }
    Ok(Some(changed_at))
}
