//! `put`, `get` and `del`.

mod chunked_deletion;
mod wait;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{
    Client, Condition, DeleteOptions, Deleted, Error, ErrorCode, Found, GetOptions, Item, ListOptions,
    Operation, OperationResult, PutOptions, Range, Txn, TxnOptions, Written,
};
use serde_json::json;

use self::chunked_deletion::ChunkedDeletion;
use crate::args::{ClientArgs, ConsistencyArg, Format, bytes, help, parse_lease_id, parse_ttl, read_value};
use crate::atomic_file::{PRIVATE, replace};
use crate::failure::{Exit, Failure};
use crate::history::ReusableOptions;
use crate::lock::parse_wait;
use crate::one_per_revision::{self, OnePerRevision, SplitKeys};
use crate::output::{Io, Object, as_text, cell, escape, item_object};
use crate::prefix::hint_if_slash;
use crate::scan;
use crate::signals::StopSignals;

pub(crate) const PUT_HELP: &str = help!(
    "  kvorum put greeting hello
  kvorum put config --file app.toml
  date | kvorum put now -
  kvorum put session/7 alice --ttl 30m
  kvorum put lock me --if-absent
  kvorum put counter 8 --if-revision 41
  kvorum put order/17 paid --idempotency-key \"$(uuidgen)\"
  kvorum put online/me yes --lease \"$(kvorum lease grant 30s)\""
);
pub(crate) const GET_HELP: &str = help!(
    "  kvorum get greeting
  kvorum get greeting -o json
  kvorum get greeting --revision 41
  kvorum get photo --write-to photo.jpg
  kvorum get --prefix config/
  kvorum get db/ready --wait 2m

The value is printed verbatim. On a terminal, a newline is added and binary data is escaped.

--wait also waits for a cluster that is down. When the time is up, the key is read once more,
for at most 3s: exit code 3 means that it does not exist, and 5 that the cluster is unavailable."
);
pub(crate) const DEL_HELP: &str = help!(
    "  kvorum del greeting
  kvorum del lock --if-revision 41
  kvorum del --prefix tmp/
  kvorum del --prefix --chunked events/

Deleting a key that does not exist succeeds: exit code 0, `deleted 0`.
Deleting several keys at once prints the command that undoes it, on standard error.
An empty prefix matches every key: that asks for confirmation, or needs --yes without a terminal."
);

/// Returns a hint if `key`, which does not exist, was probably meant to select several keys.
fn prefix_hint(key: &[u8]) -> Option<&'static str> {
    match key.last()? {
        b'/' => Some("add --prefix for all keys that start with this text"),
        b'*' => {
            Some("`*` is not a wildcard; remove it, and add --prefix for all keys that start with the rest")
        }
        _ => None,
    }
}

/// Arguments of `put`.
#[derive(Debug, Args)]
pub struct PutArgs {
    /// The key
    key: OsString,
    /// The value, or `-` for standard input
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Read the value from a file
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    file: Option<PathBuf>,
    /// Only if the key does not exist
    #[arg(long, group = "condition")]
    if_absent: bool,
    /// Only if the key exists
    #[arg(long, group = "condition")]
    if_exists: bool,
    /// Only if the key's modification revision is this one
    #[arg(long, group = "condition", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    if_revision: Option<i64>,
    /// A key unique to this write, which makes retries safe [default: generated]
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Attach the key to this lease, so that it is deleted when the lease expires
    #[arg(long, value_name = "ID", value_parser = parse_lease_id)]
    lease: Option<i64>,
    /// Delete the key after this time, by attaching it to a new lease: 30s, 2m, 1h, 7d
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, conflicts_with_all = ["lease", "idempotency_key"])]
    ttl: Option<i64>,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// The key
    key: OsString,
    /// Read the value as it was at this revision
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Read consistency level
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    /// Write the value to a file instead of printing it
    #[arg(long, value_name = "FILE")]
    write_to: Option<PathBuf>,
    /// Wait this long for the key to exist: 30s, 2m
    #[arg(long, value_name = "TIME", value_parser = parse_wait, conflicts_with_all = ["revision", "prefix"])]
    wait: Option<Duration>,
    /// List all keys with the prefix KEY, like `kvorum scan KEY`
    #[arg(long, conflicts_with = "write_to")]
    prefix: bool,
    /// With --prefix: omit the values
    #[arg(long, requires = "prefix")]
    keys_only: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

/// Arguments of `del`.
#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct DelArgs {
    /// The key
    key: OsString,
    /// Delete all keys with the prefix KEY
    #[arg(long, conflicts_with = "condition")]
    prefix: bool,
    /// With --prefix: delete one page of keys at a time, each at its own revision; this has no limit, but is not
    /// atomic
    #[arg(long, requires = "prefix", conflicts_with = "idempotency_key")]
    chunked: bool,
    /// With --chunked: compact all history, of all keys, on the way and at the end; this frees a
    /// full disk, but nothing can be undone
    #[arg(long, requires = "chunked")]
    compact: bool,
    #[command(flatten)]
    one_per_revision: OnePerRevision,
    /// Skip the confirmation for an empty prefix, which deletes every key
    #[arg(long, short)]
    yes: bool,
    /// Only if the key exists
    #[arg(long, group = "condition")]
    if_exists: bool,
    /// Only if the key's modification revision is this one
    #[arg(long, group = "condition", value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    if_revision: Option<i64>,
    /// A key unique to this write, which makes retries safe [default: generated]
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

fn condition(absent: bool, exists: bool, revision: Option<i64>) -> Option<Condition> {
    let plain = if absent {
        Some(Condition::Absent)
    } else if exists {
        Some(Condition::Exists)
    } else {
        None
    };
    revision.map(Condition::Revision).or(plain)
}

pub(crate) async fn put(args: PutArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let value = value(args.value, args.file.as_deref(), io)?;

    // `--ttl` gives the key a lease of its own.
    let granted = match args.ttl {
        Some(ttl) => Some(client.lease_grant(Duration::from_secs(ttl.unsigned_abs())).await?.id),
        None => None,
    };

    let options = PutOptions {
        condition: condition(args.if_absent, args.if_exists, args.if_revision),
        idempotency_key: args.idempotency_key,
        lease: granted.or(args.lease),
    };
    let key = bytes(args.key);
    let result = client.put_with(&key, value, options).await;

    // Revoke the lease of a failed write, or a loop that retries it would pile up leases until they expire. If the
    // outcome is unknown, the key may be attached to the lease, and must not be deleted with it.
    if let (Some(id), Err(error)) = (granted, &result)
        && !matches!(error, Error::OutcomeUnknown { .. })
    {
        let _ = client.lease_revoke(id).await;
    }
    let done = result.map_err(|error| {
        if args.if_absent && matches!(error, Error::ConditionFailed { .. }) {
            return Failure::from(error).hint("the key already exists; omit --if-absent to overwrite it");
        }
        Failure::from_write_error(error)
    })?;

    let Written { revision, created, version, .. } = done;
    let what = if created { "created".to_owned() } else { format!("version {version}") };
    let text = format!("revision {revision} ({what})");
    let json = Object::new(json!(done)).bytes("key", &key);
    let header = ["KEY", "REVISION", "CREATED", "VERSION"];
    io.record(&text, &json, header, [&escape(&key), &revision, &created, &version])
}

fn value(argument: Option<OsString>, file: Option<&Path>, io: &mut Io<'_>) -> Result<Bytes, Failure> {
    let dash = Path::new("-");
    match (file, argument) {
        (None, Some(text)) if text != *dash.as_os_str() => Ok(bytes(text)),
        // An unset shell variable looks like an omitted value, and standard input may be that of a whole loop.
        (None, None) => Err(Failure::usage("the value is missing").hint(
            "pass it after the key or with --file; write - for standard input, and '' for an empty value",
        )),
        (file, _) => Ok(read_value(file.unwrap_or(dash), io)?.into()),
    }
}

pub(crate) async fn get(args: GetArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let key = bytes(args.key);
    let revision = args.revision;
    let consistency = args.consistency.into();
    if args.prefix {
        let range = Range::Prefix(key);
        let keys_only = args.keys_only;
        return scan::list(&client, ListOptions { range, limit: None, keys_only, revision, consistency }, io)
            .await;
    }

    let options = GetOptions { revision, consistency };
    let found = match args.wait {
        Some(time) if !time.is_zero() => Box::pin(wait::get(&args.client, &key, options, time, io)).await?,
        Some(_) | None => client.get_with(&key, options).await?,
    };
    let Some(found) = found else {
        let at = args.revision.map_or_default(|revision| format!(" at revision {revision}"));
        let message = format!("key \"{}\" does not exist{at}", escape(&key));
        let failure = Failure::new(Exit::NotFound, ErrorCode::NotFound, message);
        let Some(hint) = prefix_hint(&key) else { return Err(failure) };
        return Err(failure.hint(hint));
    };
    hint_if_slash(&key, io);

    // A value that is written to a file is not printed too.
    if let Some(path) = &args.write_to {
        replace(path, &found.value, PRIVATE).map_err(|error| Failure::cannot_write(path, error))?;
    }
    let show_value = args.write_to.is_none();
    if io.format == Format::Text {
        return if show_value { print_value(&found.value, io) } else { Ok(()) };
    }

    // JSON and tables also show the key's metadata.
    let Found { value, create_revision, mod_revision, version, lease, revision, .. } = found;
    let shown = if show_value { cell(&value) } else { format!("{} bytes", value.len()) };
    let item =
        Item::new(key, show_value.then_some(value), create_revision, mod_revision, version).with_lease(lease);
    if io.is_json() {
        return io.json(&item_object(&item).with("revision", revision));
    }
    let numbers = [create_revision, mod_revision, version].map(|number| number.to_string());
    let row = [escape(&item.key), shown].into_iter().chain(numbers).collect();
    io.rows(&["KEY", "VALUE", "CREATED AT", "MODIFIED AT", "VERSION"], [row])
}

/// Prints exactly the bytes of `value`, except on a terminal: there, binary data is escaped and a newline follows.
fn print_value(value: &[u8], io: &mut Io<'_>) -> Result<(), Failure> {
    if io.out_is_terminal && as_text(value).is_none() {
        io.notice("warning: the value is binary, and is shown escaped; redirect it, or use --write-to");
        return io.line(&escape(value));
    }
    io.out.write_all(value)?;
    if io.out_is_terminal { io.line("") } else { Ok(()) }
}

pub(crate) async fn del(args: DelArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let key = bytes(args.key);
    if args.prefix && key.is_empty() && !args.yes {
        confirm_deleting_everything(&args.client, &client, io)?;
    }
    if !args.prefix {
        hint_if_slash(&key, io);
    }

    // Kubernetes needs one revision per key, so its keys are not deleted atomically.
    let split = if args.prefix { args.one_per_revision.resolve(&client).await? } else { SplitKeys::NONE };
    let one_per_revision = split.overlaps(&client, &key).await?;
    if one_per_revision && args.idempotency_key.is_some() {
        return Err(Failure::usage("--idempotency-key needs one write, but each key gets its own revision")
            .hint("omit it, or add --one-per-revision=false unless Kubernetes watches these keys"));
    }
    if one_per_revision && !io.is_json() {
        io.notice(one_per_revision::NOTICE);
    }

    // A chunked deletion takes several writes. Any other is a single, atomic one.
    let undo_options = args.repeated.with_cluster(&args.client.connection, &client);
    let mut first_revision = None;
    let Deleted { revision, deleted } = if args.chunked || one_per_revision {
        let deletion = ChunkedDeletion { client: &client, prefix: &key, split, compacts: args.compact };
        let progress = deletion.run(&mut StopSignals::new()?, &undo_options, io).await?;
        first_revision = progress.revisions.map(|revisions| *revisions.start());
        Deleted { revision: progress.store_revision, deleted: progress.deleted }
    } else if args.prefix {
        let range = Range::Prefix(key.clone());
        delete_range(&client, range, args.idempotency_key).await.map_err(Failure::from_write_error)?
    } else {
        let condition = condition(false, args.if_exists, args.if_revision);
        let options = DeleteOptions { condition, idempotency_key: args.idempotency_key };
        client.delete_with(&key, options).await.map_err(Failure::from_write_error)?
    };

    let name = if args.prefix { "prefix" } else { "key" };
    let text = format!("deleted {deleted} (revision {revision})");
    let json = Object::new(json!({ "revision": revision, "deleted": deleted })).bytes(name, &key);
    io.record(
        &text,
        &json,
        [&name.to_uppercase(), "DELETED", "REVISION"],
        [&escape(&key), &deleted, &revision],
    )?;

    // Help with the two likely mistakes: a wildcard, and a prefix that matched too much.
    if deleted == 0
        && !args.prefix
        && key.ends_with(b"*")
        && !io.is_json()
        && let Some(hint) = prefix_hint(&key)
    {
        io.out.flush()?;
        io.notice(&format!("hint: {hint}"));
    }
    if deleted > 1 && !args.chunked {
        undo_options.print_undo_hint(&key, first_revision.unwrap_or(revision)..=revision, false, io)
    } else {
        Ok(())
    }
}

/// Asks for confirmation before a write that deletes every key, which an unset shell variable can cause.
///
/// # Errors
/// A [`Failure`] if there is no terminal, or the user does not confirm.
pub(crate) fn confirm_deleting_everything(
    args: &ClientArgs,
    client: &Client,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let (_, cluster) = args.connection.cluster_option(client);
    match io.terminal.confirm(&format!("Delete EVERY key in {cluster}? [y/N] "))? {
        Some(true) => Ok(()),
        Some(false) => Err(Failure::failed("canceled", "nothing was deleted")),
        None => {
            let message =
                "this would delete every key, and there is no terminal to confirm it on; nothing was deleted";
            Err(Failure::new(Exit::Usage, "input", message)
                .hint("check for an empty prefix or an unset variable; add --yes to delete every key"))
        }
    }
}

/// Deletes the keys of `range` in one transaction.
async fn delete_range(
    client: &Client,
    range: Range,
    idempotency_key: Option<String>,
) -> Result<Deleted, Error> {
    let txn = Txn::new().then(Operation::delete(range));
    let options = TxnOptions { idempotency_key, ..TxnOptions::default() };
    let response = client.txn_with(&txn, options).await?;
    let deleted = response
        .results
        .iter()
        .map(|result| if let OperationResult::Delete { deleted, .. } = result { *deleted } else { 0 });
    Ok(Deleted { revision: response.revision, deleted: deleted.sum() })
}

#[cfg(test)]
mod tests;
