//! `txn`: compare keys, and read and write several of them as one.
//!
//! Conditions and operations that the command line has words for are built here; anything
//! else comes as a document of the API's form and goes to the cluster as it is.

mod clauses;

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use kvorum_client::{OperationResult, TxnOptions};
use serde_json::Value;

use crate::args::{ClientArgs, ConsistencyArg, Format, help, read_document};
use crate::failure::{Exit, Failure};
use crate::history::Repeated;
use crate::kv::confirm_deleting_everything;
use crate::output::Io;
use clauses::Clauses;

pub(crate) const HELP: &str = help!(
    "  kvorum txn --if lock absent --then put lock me --else get lock
  kvorum txn --if stock/7 version = 3 --if user/1 exists \\
      --then put stock/7 9 --then del cart/1
  kvorum txn --if a mod_revision gt 41 --then put a -5
  kvorum txn transfer.json
  echo '{\"then\":[{\"delete\":{\"prefix\":\"tmp/\"}}]}' | kvorum txn -

--if, --then and --else may be repeated; all of --if must hold. They take
  --if KEY exists|absent
  --if KEY value|version|create_revision|mod_revision|lease RELATION WHAT
  --then|--else put KEY VALUE | del KEY | get KEY
RELATION is =, !=, > or <, or eq, ne, gt, lt where the shell has its own use for
those. Ranges, leases, previous values and all else take a JSON document:
  {\"compare\":[…],\"then\":[…],\"else\":[…]}, as POST /v1/txn documents it.

If something of --if does not hold, --else is carried out, and the exit code is 4.
A document that can delete every key asks on the terminal first, and without one needs --yes."
);

/// Arguments of `txn`.
#[derive(Debug, Args)]
pub struct TxnArgs {
    /// A file with the transaction as a JSON document; `-` reads it from standard input
    #[arg(
        value_name = "FILE",
        required_unless_present_any = ["if", "then", "else"],
        conflicts_with_all = ["if", "then", "else"]
    )]
    file: Option<PathBuf>,
    #[command(flatten)]
    clauses: Clauses,
    /// A token, unique to this transaction, with which it can be repeated safely; one is made unless given
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Do not ask, even if the transaction can delete every key
    #[arg(long, short)]
    yes: bool,
    /// How fresh the answer must be, if the transaction only reads
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    repeated: Repeated,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn txn(args: TxnArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let options = TxnOptions { idempotency_key: args.idempotency_key, consistency: args.consistency.into() };
    let (sent, answer) = match &args.file {
        None => (args.clauses.txn.json(), client.txn_with(&args.clauses.txn, options).await),
        Some(path) => {
            let document = read_document(path, io)?;
            // The cluster judges its content.
            let sent = serde_json::from_slice(&document).map_err(|error| {
                Failure::new(Exit::Usage, "input", format!("the transaction is no JSON document: {error}"))
            })?;
            if !args.yes && deletes_everything(&sent) {
                confirm_deleting_everything(&args.client, &client, io)?;
            }
            (sent, client.txn_document(document, options).await)
        }
    };
    let answer = answer.map_err(Failure::of_write)?;
    match io.format {
        Format::Json => {
            io.out.write_all(answer.document())?;
            io.line("")?;
        }
        Format::Text | Format::Table => {
            io.line(&format!("{} (revision {})", outcome(answer.succeeded), answer.revision))?;
            print(&answer.results, io)?;
        }
    }
    let (deleted, has_put) = written(&answer.results);
    if deleted > 1 {
        let options = args.repeated.bound(&args.client.connection, &client);
        options.tell_undo(shared_prefix(&sent).unwrap_or_default(), answer.revision, has_put, io)?;
    }
    if answer.succeeded { Ok(()) } else { Err(Failure::Quiet(Exit::ConditionFailed)) }
}

/// How many keys were deleted, and whether any was put.
fn written(results: &[OperationResult]) -> (u64, bool) {
    let each = results.iter().map(|result| match result {
        OperationResult::Put { .. } => (0, true),
        OperationResult::Delete { deleted, .. } => (*deleted, false),
        OperationResult::Get { .. } => (0, false),
        OperationResult::Txn { results, .. } => written(results),
    });
    each.fold((0, false), |all, one| (all.0 + one.0, all.1 || one.1))
}

/// Returns whether any branch of `txn`, at any depth, deletes the whole keyspace.
fn deletes_everything(txn: &Value) -> bool {
    let operations = ["then", "else"].into_iter().filter_map(|branch| txn.get(branch)?.as_array());
    operations.flatten().any(|operation| {
        operation.get("delete").is_some_and(is_whole_keyspace)
            || operation.get("txn").is_some_and(deletes_everything)
    })
}

fn is_whole_keyspace(range: &Value) -> bool {
    let bytes = |name: &str| {
        let text = range.get(name).and_then(Value::as_str).map(|text| text.as_bytes().to_vec());
        text.or_else(|| STANDARD.decode(range.get(format!("{name}_base64"))?.as_str()?).ok())
    };
    // No key is empty, so a zero byte is the first one. An end at 0xff is a common way to say "no end".
    let starts_at_first = bytes("start").is_some_and(|start| matches!(start.as_slice(), [] | [0]));
    let is_open = bytes("end").is_none_or(|end| end.starts_with(&[0xff]));
    bytes("prefix").is_some_and(|prefix| prefix.is_empty()) || (starts_at_first && is_open)
}

/// Bytes with which every key begins that the transaction `txn` may write; `None` if it only reads.
fn shared_prefix<'a>(txn: &'a Value) -> Option<&'a [u8]> {
    let shared = |one: &'a [u8], other: &'a [u8]| {
        one.split_at(one.iter().zip(other).take_while(|(one, other)| one == other).count()).0
    };
    let operations = ["then", "else"].into_iter().filter_map(|branch| txn.get(branch)?.as_array()).flatten();
    let prefixes = operations.filter_map(|operation| {
        let Some(write) = operation.get("put").or(operation.get("delete")) else {
            return shared_prefix(operation.get("txn")?);
        };
        // Keys in Base64 and open ranges count as beginning with anything.
        let text = |name| write.get(name)?.as_str().map(str::as_bytes);
        let range = text("start").zip(text("end")).map(|(start, end)| shared(start, end));
        Some(text("key").or(text("prefix")).or(range).unwrap_or_default())
    });
    prefixes.reduce(shared)
}

fn outcome(succeeded: bool) -> &'static str {
    if succeeded { "succeeded" } else { "not succeeded" }
}

/// One line for each operation, and one for each item.
fn print(results: &[OperationResult], io: &mut Io<'_>) -> Result<(), Failure> {
    for result in results {
        match result {
            OperationResult::Put { previous, .. } => {
                io.line("put")?;
                previous.iter().try_for_each(|item| io.item(item))?;
            }
            OperationResult::Delete { deleted, previous, .. } => {
                io.line(&format!("deleted {deleted}"))?;
                previous.iter().try_for_each(|item| io.item(item))?;
            }
            OperationResult::Get { items, count, .. } => {
                io.line(&format!("got {} of {count}", items.len()))?;
                items.iter().try_for_each(|item| io.item(item))?;
            }
            OperationResult::Txn { succeeded, results } => {
                io.line(outcome(*succeeded))?;
                print(results, io)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
