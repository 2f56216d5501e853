//! `txn`: compares, reads and writes several keys atomically.
//!
//! Simple conditions and operations are built from command-line arguments. Anything else is given as a JSON
//! document in the API's format and sent unchanged.

mod clauses;

use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::Args;
use kvorum_api::MAX_TXN_JSON_DEPTH;
use kvorum_client::{ErrorCode, OperationResult, TxnOptions};
use kvorum_json::Outline;
use serde_json::Value;

use crate::args::{ClientArgs, ConsistencyArg, Format, help, read_text};
use crate::failure::{Exit, Failure};
use crate::history::ReusableOptions;
use crate::kv::confirm_deleting_everything;
use crate::output::Io;
use clauses::Clauses;

/// Limits on the structure of a document, which takes far more memory once parsed. By default, a transaction has at most
/// 32,768 operations and comparisons, each with a few objects and fields.
const MAX_CONTAINERS: usize = 5 * 32_768;
const MAX_COMMAS: usize = 16 * 32_768;

pub(crate) const HELP: &str = help!(
    "  kvorum txn --if lock absent --then put lock me --else get lock
  kvorum txn --if stock/7 version = 3 --if user/1 exists \\
      --then put stock/7 9 --then del cart/1
  kvorum txn --if a mod_revision gt 41 --then put a -5
  kvorum txn transfer.json
  echo '{\"then\":[{\"delete\":{\"prefix\":\"tmp/\"}}]}' | kvorum txn -

--if, --then and --else may be repeated; all conditions must be true. Their syntax is
  --if KEY exists|absent
  --if KEY value|version|create_revision|mod_revision|lease RELATION OPERAND
  --then|--else put KEY VALUE | del KEY | get KEY
RELATION is =, !=, > or <, or eq, ne, gt, lt to avoid shell quoting. Ranges,
leases, previous values and other features need a JSON document:
  {\"compare\":[…],\"then\":[…],\"else\":[…]}, as documented for POST /v1/txn.

If any condition is false, --else is executed and the exit code is 4.
A document that can delete every key asks for confirmation, or needs --yes without a terminal."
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
    /// Unique key that makes it safe to retry this transaction; generated if omitted
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// Do not ask for confirmation, even if the transaction can delete every key
    #[arg(long, short)]
    yes: bool,
    /// Read consistency level, if the transaction is read-only
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    repeated: ReusableOptions,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn txn(args: TxnArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let options = TxnOptions { idempotency_key: args.idempotency_key, consistency: args.consistency.into() };

    // The transaction comes from the command line, or from a document that is sent unchanged.
    let (sent, response) = match &args.file {
        None => (args.clauses.txn.json(), client.txn_with(&args.clauses.txn, options).await),
        Some(path) => {
            let document = read_text(path, io)?;
            // Only check the syntax; the cluster validates the content.
            let sent = parse_document(document.as_bytes())?;
            if !args.yes && deletes_everything(&sent) {
                confirm_deleting_everything(&args.client, &client, io)?;
            }
            (sent, client.txn_document(document, options).await)
        }
    };
    let response = response.map_err(Failure::from_write_error)?;

    match io.format {
        Format::Json => {
            io.out.write_all(response.document())?;
            io.line("")?;
        }
        Format::Text | Format::Table => {
            io.line(&format!("{} (revision {})", outcome(response.succeeded), response.revision))?;
            print(&response.results, io)?;
        }
    }

    // Deleting several keys may have been a mistake, so show how to undo it.
    let (deleted, has_put) = count_writes(&response.results);
    if deleted > 1 {
        let options = args.repeated.with_cluster(&args.client.connection, &client);
        options.print_undo_hint(
            common_prefix(&sent).unwrap_or_default(),
            response.revision..=response.revision,
            has_put,
            io,
        )?;
    }
    if response.succeeded { Ok(()) } else { Err(Failure::Quiet(Exit::ConditionFailed)) }
}

/// Parses a document, unless it is nested so deeply that the cluster will reject it, with a clearer error than the
/// parser's.
fn parse_document(document: &[u8]) -> Result<Value, Failure> {
    let outline = Outline::of(document);
    if outline.depth > MAX_TXN_JSON_DEPTH {
        return Ok(Value::Null);
    }
    if outline.containers > MAX_CONTAINERS || outline.commas > MAX_COMMAS {
        let message = "the transaction has too many operations for this command";
        return Err(Failure::failed(ErrorCode::TooManyOperations, message)
            .hint("split it, or send it to POST /v1/txn"));
    }

    serde_json::from_slice(document).map_err(|error| {
        Failure::new(Exit::Usage, "input", format!("the transaction is not valid JSON: {error}"))
    })
}

/// Returns the number of deleted keys, and whether any key was put.
#[expect(clippy::match_same_arms, reason = "the wildcard is for operations of later releases")]
fn count_writes(results: &[OperationResult]) -> (u64, bool) {
    let each = results.iter().map(|result| match result {
        OperationResult::Put { .. } => (0, true),
        OperationResult::Delete { deleted, .. } => (*deleted, false),
        OperationResult::Get { .. } => (0, false),
        OperationResult::Txn { results, .. } => count_writes(results),
        // An unknown operation may have created keys.
        _ => (0, true),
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
    // Keys are never empty, so a zero byte is the smallest key. An end of 0xff commonly means "unbounded".
    let starts_at_first = bytes("start").is_some_and(|start| matches!(start.as_slice(), [] | [0]));
    let is_unbounded = bytes("end").is_none_or(|end| end.starts_with(&[0xff]));
    bytes("prefix").is_some_and(|prefix| prefix.is_empty()) || (starts_at_first && is_unbounded)
}

/// Returns a common prefix of all keys that `txn` may write, or `None` if it is read-only.
fn common_prefix<'a>(txn: &'a Value) -> Option<&'a [u8]> {
    let common = |one: &'a [u8], other: &'a [u8]| {
        one.split_at(one.iter().zip(other).take_while(|(one, other)| one == other).count()).0
    };
    let operations = ["then", "else"].into_iter().filter_map(|branch| txn.get(branch)?.as_array()).flatten();
    let prefixes = operations.filter_map(|operation| {
        let Some(write) = operation.get("put").or(operation.get("delete")) else {
            return common_prefix(operation.get("txn")?);
        };
        // Base64 keys and unbounded ranges count as having an empty prefix.
        let text = |name| write.get(name)?.as_str().map(str::as_bytes);
        let range = text("start").zip(text("end")).map(|(start, end)| common(start, end));
        Some(text("key").or(text("prefix")).or(range).unwrap_or_default())
    });
    prefixes.reduce(common)
}

fn outcome(succeeded: bool) -> &'static str {
    if succeeded { "succeeded" } else { "not succeeded" }
}

/// Prints one line per operation and one per item.
fn print(results: &[OperationResult], io: &mut Io<'_>) -> Result<(), Failure> {
    for result in results {
        match result {
            OperationResult::Put { previous, .. } => {
                io.line("put")?;
                if let Some(item) = previous {
                    io.item(item)?;
                }
            }
            OperationResult::Delete { deleted, previous, .. } => {
                io.line(&format!("deleted {deleted}"))?;
                for item in previous {
                    io.item(item)?;
                }
            }
            OperationResult::Get { items, count, .. } => {
                io.line(&format!("got {} of {count}", items.len()))?;
                for item in items {
                    io.item(item)?;
                }
            }
            OperationResult::Txn { succeeded, results } => {
                io.line(outcome(*succeeded))?;
                print(results, io)?;
            }
            _ => io.line("unknown operation")?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
