//! `scan`: lists keys page by page.
//!
//! Text and JSON are printed as pages arrive, so a listing may be larger than memory. A table buffers all
//! rows to compute its column widths.

use std::ffi::OsString;
use std::io::Write;

use clap::Args;
use futures_util::TryStreamExt as _;
use kvorum_client::{Client, Count, ListOptions, Range};
use serde_json::json;

use crate::args::{ClientArgs, ConsistencyArg, Format, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, cell, escape, item_json};
use crate::prefix::{self, PrefixOption};

pub(crate) const HELP: &str = help!(
    "  kvorum scan
  kvorum scan user/ --limit 10
  kvorum scan user/ --keys-only
  kvorum scan user/ --count
  kvorum scan --start a --end b --revision 41 -o json

Text output has one line per key: key, tab, value. Control characters, backslashes
and invalid UTF-8 are shown as \\t, \\n, \\r, \\\\ or \\xHH."
);

/// Arguments of `scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    /// List keys with this prefix; all keys if omitted
    #[arg(conflicts_with_all = ["start", "end"])]
    prefix: Option<OsString>,
    #[command(flatten)]
    prefix_option: PrefixOption,
    /// Start of the range (inclusive)
    #[arg(long, value_name = "KEY", conflicts_with = prefix::OPTION)]
    start: Option<OsString>,
    /// End of the range (exclusive)
    #[arg(long, value_name = "KEY", conflicts_with = prefix::OPTION)]
    end: Option<OsString>,
    /// Stop after this many keys
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Omit values
    #[arg(long)]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only"])]
    count: bool,
    /// Read the keys at this revision
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Read consistency level
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn scan(args: ScanArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let range = match (args.prefix_option.or_argument(args.prefix)?, args.start, args.end) {
        (Some(prefix), _, _) => Range::Prefix(prefix),
        (None, None, None) => Range::All,
        (None, start, end) => Range::Between { start: start.map(bytes), end: end.map(bytes) },
    };
    let options = ListOptions {
        range,
        limit: args.limit,
        keys_only: args.keys_only,
        revision: args.revision,
        consistency: args.consistency.into(),
    };
    if args.count { count(&client, &options, io).await } else { list(&client, options, io).await }
}

/// Prints keys in the selected output format.
pub(crate) async fn list(client: &Client, options: ListOptions, io: &mut Io<'_>) -> Result<(), Failure> {
    match io.format {
        Format::Text => text(client, options, io).await,
        Format::Json => write_json(client, options, &mut *io.out).await.map(drop),
        Format::Table => table(client, options, io).await,
    }
}

async fn count(client: &Client, options: &ListOptions, io: &mut Io<'_>) -> Result<(), Failure> {
    let Count { revision, count } = client.count(options).await?;
    let json = json!({ "revision": revision, "count": count });
    io.record(&count.to_string(), &json, ["COUNT", "REVISION"], [&count, &revision])
}

async fn text(client: &Client, options: ListOptions, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut scan = client.scan(options);
    let mut is_empty = true;
    while let Some(page) = scan.next_page().await? {
        is_empty &= page.is_empty();
        for item in &page {
            io.item(item)?;
        }
        // Flush so that a pipe's reader sees each page immediately, and a closed pipe is detected before the
        // next page is requested.
        io.out.flush()?;
    }
    io.notice_if_empty(is_empty, "no keys found");
    Ok(())
}

/// Writes the keys as one JSON document, and returns their revision.
pub(crate) async fn write_json(
    client: &Client,
    options: ListOptions,
    out: &mut (dyn Write + Send),
) -> Result<i64, Failure> {
    let mut scan = client.scan(options);
    // Fetch the first page before any output, so that nothing is printed if it fails.
    let mut page = scan.next_page().await?;
    let revision = scan.revision().unwrap_or_default();
    write!(out, "{{\"revision\":{revision},\"items\":[")?;
    let mut separator = "\n";
    while let Some(items) = page {
        for item in items {
            out.write_all(separator.as_bytes())?;
            out.write_all(&item_json(&item).to_vec())?;
            separator = ",\n";
        }
        out.flush()?;
        page = scan.next_page().await?;
    }
    let end = if separator == "\n" { "" } else { "\n" };
    writeln!(out, "{end}],\"more\":{}}}", scan.more())?;
    Ok(revision)
}

async fn table(client: &Client, options: ListOptions, io: &mut Io<'_>) -> Result<(), Failure> {
    let keys_only = options.keys_only;
    let mut scan = client.scan(options);
    let mut rows = Vec::new();
    while let Some(item) = scan.try_next().await? {
        let mut row = vec![escape(&item.key)];
        if !keys_only {
            row.push(item.value.as_deref().map_or_default(cell));
        }
        row.extend([item.mod_revision, item.version].map(|number| number.to_string()));
        rows.push(row);
    }
    let header: &[&str] = if keys_only {
        &["KEY", "MODIFIED AT", "VERSION"]
    } else {
        &["KEY", "VALUE", "MODIFIED AT", "VERSION"]
    };
    io.rows(header, rows)
}

#[cfg(test)]
mod tests;
