//! `top`: shows who has loaded the cluster in the last minute.

mod nodes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use clap::{Args, ValueEnum};
use kvorum_client::{DEFAULT_TIMEOUT, LoadCounts, Top, TopBy, TopName};
use serde_json::{Value, json};

use self::nodes::{Responses, ask_all_nodes};
use crate::args::{ClientArgs, help};
use crate::failure::Failure;
use crate::output::{Io, Object, escape, human_size};

pub(crate) const HELP: &str = help!(
    "  kvorum top
  kvorum top --by address
  kvorum top --by prefix --limit 100 -o json

READS, WRITES and BYTES are the last minute's totals over all nodes. Each operation of a
transaction counts, and BYTES are the keys and values that were put, returned or sent to watches.
WATCHES are open now. The heaviest row comes first, where 4 KiB weigh as much as one read.

A prefix extends to the key's second slash. `(other)` sums what is beyond --limit, and what a node
with hundreds of different names has left out. The rows may then be too low, which a note says.

The command needs no quorum, and names the nodes that do not respond. Like `slow`, it needs the
root role, or the kvorum:monitoring role and read permission on all keys."
);

/// Arguments of `top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// What to group the load by
    #[arg(long, value_enum, value_name = "GROUP", default_value = "user")]
    by: Grouping,
    /// Show this many of the heaviest rows
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Grouping {
    /// The authenticated user.
    User,
    /// The client's IP address.
    Address,
    /// The key up to its second slash.
    Prefix,
}

/// The load of several nodes.
struct Sum {
    /// Heaviest first.
    rows: Vec<(TopName, LoadCounts)>,
    other: LoadCounts,
    /// Whether no node has left anything out of its rows.
    is_exact: bool,
}

impl Sum {
    fn new(nodes: &BTreeMap<u64, Top>, limit: usize) -> Self {
        let mut by_name: BTreeMap<TopName, LoadCounts> = BTreeMap::new();
        let mut other = LoadCounts::default();
        for node in nodes.values() {
            other += node.other;
            for row in &node.rows {
                *by_name.entry(row.name.clone()).or_default() += row.counts;
            }
        }
        let is_exact = other.is_zero();

        let mut rows = Vec::from_iter(by_name);
        rows.sort_by_key(|(_, counts)| Reverse(counts.weight()));
        for (_, counts) in rows.split_off(limit.min(rows.len())) {
            other += counts;
        }
        Self { rows, other, is_exact }
    }
}

pub(crate) async fn top(args: TopArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let by = match args.by {
        Grouping::User => TopBy::User,
        Grouping::Address => TopBy::Address,
        Grouping::Prefix => TopBy::Prefix,
    };
    let client = args.client.client()?;
    let mut responses = ask_all_nodes(&client, by, args.client.timeout_or(DEFAULT_TIMEOUT)).await;

    // A node that fails is an error only if all of them do.
    let failure = responses.take_failure();
    if !io.is_json() {
        for missing in &responses.missing {
            io.notice(&format!("warning: the load of {} is missing: {}", missing.endpoint, missing.reason()));
        }
    }
    if let Some(failure) = failure {
        return Err(failure);
    }

    let sum = Sum::new(&responses.nodes, args.limit);
    if io.is_json() { io.json(&to_json(by, &sum, &responses)) } else { print_table(by, &sum, io) }
}

fn to_json(by: TopBy, sum: &Sum, responses: &Responses) -> Value {
    let rows = sum.rows.iter().map(|(name, counts)| {
        let row = Object::new(json!(counts));
        match name {
            TopName::Named(name) => row.bytes(by.name(), name),
            TopName::Operator => row.with(by.name(), Value::Null).with("operator", true),
            TopName::Unknown => row.with(by.name(), Value::Null),
        }
    });
    let unsupported = responses.missing.iter().filter(|missing| missing.is_unsupported());
    json!({
        "by": by.name(),
        "rows": rows.collect::<Vec<_>>(),
        "other": sum.other,
        "is_exact": sum.is_exact,
        "node_ids": responses.nodes.keys().collect::<Vec<_>>(),
        "missing_endpoints": responses.missing.iter().map(|missing| &missing.endpoint).collect::<Vec<_>>(),
        "unsupported_endpoints": unsupported.map(|missing| &missing.endpoint).collect::<Vec<_>>(),
    })
}

fn print_table(by: TopBy, sum: &Sum, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut rows: Vec<_> = sum.rows.iter().map(|(name, counts)| cells(label(by, name), *counts)).collect();
    if !sum.other.is_zero() {
        rows.push(cells("(other)".to_owned(), sum.other));
    }
    if rows.is_empty() {
        io.notice("no reads or writes in the last minute, and no open watches");
        return Ok(());
    }
    let group = by.name().to_uppercase();
    io.rows(&[group.as_str(), "READS", "WRITES", "BYTES", "WATCHES"], rows)?;

    // The notes must follow the table.
    io.out.flush()?;
    if !sum.is_exact {
        io.notice("note: there were too many names to count each; a row may lack load that is in (other)");
    }
    if by == TopBy::User && matches!(sum.rows.as_slice(), [(TopName::Unknown, _)]) {
        io.notice("hint: these clients have no user; tell them apart with --by address or --by prefix");
    }
    Ok(())
}

fn label(by: TopBy, name: &TopName) -> String {
    match name {
        TopName::Named(name) if name.is_empty() => "(no prefix)".to_owned(),
        TopName::Named(name) => escape(name),
        TopName::Operator => "(operator)".to_owned(),
        TopName::Unknown if by == TopBy::User => "(anonymous)".to_owned(),
        TopName::Unknown => "(Unix socket)".to_owned(),
    }
}

fn cells(name: String, LoadCounts { reads, writes, bytes, watches }: LoadCounts) -> Vec<String> {
    vec![name, reads.to_string(), writes.to_string(), human_size(bytes), watches.to_string()]
}

#[cfg(test)]
mod tests;
