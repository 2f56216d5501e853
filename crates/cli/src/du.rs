//! `du`: shows what takes disk space, by key prefix and by kind of file.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::Args;
use kvorum_client::{DiskUsage, Usage, UsageOptions};
use serde_json::json;

use crate::args::{ClientArgs, ConsistencyArg, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, Object, escape, human_size, pluralize};
use crate::prefix::PrefixOption;

pub(crate) const HELP: &str = help!(
    "  kvorum du
  kvorum du /registry/ --depth 2
  kvorum du user: --separator : --limit 100
  kvorum du --endpoints 10.0.0.2:21001       the disk of that node

Lists the largest prefixes first. LIVE is the size of the existing keys and values, and HISTORY that
of their overwritten or deleted versions, both before compression. Without a prefix, it also shows
what the responding node's files hold.

The command scans the prefix's keys and the cluster's whole history while writes continue, so a key
that changes meanwhile may be counted before or after the change. It needs read permission on the
whole prefix."
);

/// Arguments of `du`.
#[derive(Debug, Args)]
pub struct DuArgs {
    /// Measure the keys with this prefix; all keys if omitted
    prefix: Option<OsString>,
    #[command(flatten)]
    prefix_option: PrefixOption,
    /// The number of levels below the prefix to group by
    #[arg(long, short, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1_000))]
    depth: u64,
    /// The text that separates two levels
    #[arg(long, value_name = "TEXT", default_value = "/")]
    separator: OsString,
    /// Show this many of the largest entries, and add up the others; 0 shows all
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: usize,
    /// Read consistency level
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn du(args: DuArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let options = UsageOptions {
        prefix: args.prefix_option.or_argument(args.prefix)?.unwrap_or_default(),
        separator: Some(bytes(args.separator)),
        depth: Some(args.depth),
        consistency: args.consistency.into(),
    };

    // A group may span several pages, so add up its parts.
    let mut groups = BTreeMap::<_, Usage>::new();
    let mut total = Usage::default();
    let mut cursor = None;
    io.stage_on_terminal("scanning");
    let last = loop {
        let mut page =
            client.usage(&options, cursor.as_deref()).await.inspect_err(|_| io.clear_progress())?;
        for entry in page.entries.drain(..) {
            *groups.entry((entry.name, entry.is_prefix)).or_default() += entry.usage;
            total += entry.usage;
        }
        io.detail(&format!(
            "{}, {:.0}% of the history",
            pluralize(total.keys, "key"),
            100.0 * page.history_scanned
        ));
        cursor = page.cursor.take();
        if cursor.is_none() {
            break page;
        }
    };
    io.clear_progress();

    // Show the largest groups, up to the limit.
    let mut entries: Vec<_> = groups.into_iter().collect();
    entries.sort_by_key(|(_, usage)| Reverse(usage.bytes + usage.history_bytes));
    let shown = if args.limit == 0 { entries.len() } else { args.limit.min(entries.len()) };
    let others = entries.split_off(shown);

    if io.is_json() {
        let entries = entries.iter().map(|((name, is_prefix), usage)| {
            Object::new(json!(usage)).bytes(if *is_prefix { "prefix" } else { "key" }, name)
        });
        let result = json!({
            "revision": last.revision, "entries": entries.collect::<Vec<_>>(), "omitted": others.len(), "total": total,
        });
        return io.json(&Object::new(result).some("disk", last.disk));
    }

    // The omitted groups share one row, so that the rows add up to the total.
    let mut rows: Vec<_> = entries.iter().map(|((name, _), usage)| row(escape(name), usage)).collect();
    if !others.is_empty() {
        let mut rest = Usage::default();
        for (_, usage) in &others {
            rest += *usage;
        }
        rows.push(row(format!("({} more; see --limit)", others.len()), &rest));
    }
    rows.push(row("(total)".to_owned(), &total));
    io.rows(&["KEYS", "LIVE", "HISTORY", "OLD VERSIONS", "NAME"], rows)?;
    if let Some(disk) = last.disk {
        print_disk(&disk, io)?;
    }
    Ok(())
}

fn row(name: String, usage: &Usage) -> Vec<String> {
    vec![
        usage.keys.to_string(),
        human_size(usage.bytes),
        human_size(usage.history_bytes),
        usage.history_versions.to_string(),
        name,
    ]
}

fn print_disk(disk: &DiskUsage, io: &mut Io<'_>) -> Result<(), Failure> {
    let parts = [
        ("state (estimated)", disk.state_bytes, "deleting keys, and then compacting"),
        ("history (estimated)", disk.history_bytes, "kvorum compact REVISION"),
        ("garbage (estimated)", disk.garbage_bytes, "the node, in the background"),
        ("Raft log", disk.log_bytes, "the node, which keeps recent entries for followers"),
        ("snapshots", disk.snapshot_bytes, "the node, at its next snapshot"),
    ];
    let used = human_size(parts.iter().map(|(_, bytes, _)| bytes).sum());
    let free = human_size(disk.free_bytes);
    io.lines(&format!("\nnode {} uses {used} of its disk, and {free} are free:", disk.node_id))?;
    let rows = parts.map(|(name, bytes, remedy)| vec![name.to_owned(), human_size(bytes), remedy.to_owned()]);
    io.rows(&["FILES", "SIZE", "FREED BY"], rows)?;
    io.line("Files are compressed, and recent writes are only in the Raft log.")
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};
    use serde_json::Value;

    use super::*;
    use crate::failure::Exit;
    use crate::testing::Captured;

    async fn run(line: &[&str]) -> (String, String) {
        let entry = |field: &str, name: &str, [keys, bytes, versions, history]: [u64; 4]| json!({ field: name, "keys": keys, "bytes": bytes, "history_versions": versions, "history_bytes": history });
        let first = [
            entry("prefix", "a/", [3, 30, 0, 0]),
            entry("key", "b", [1, 10, 0, 0]),
            entry("key", "c", [1, 5, 0, 0]),
        ];
        let disk = json!({
            "node_id": 2, "state_bytes": 1, "history_bytes": 2, "garbage_bytes": 3, "log_bytes": 4,
            "snapshot_bytes": 5, "free_bytes": 6,
        });
        let pages = [
            json!({ "revision": 8, "entries": first, "history_scanned": 0, "cursor": "c" }),
            json!({ "revision": 9, "entries": [entry("key", "b", [0, 0, 4, 40])], "history_scanned": 1, "disk": disk }),
        ];
        let node = MockServer::steps(pages.map(|page| Step::reply(200, page.to_string()))).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, line).await, Exit::Done, "{}", captured.err());
        (captured.out().to_owned(), node.requests().pop().unwrap().target)
    }

    #[tokio::test]
    async fn du_adds_up_pages_and_lists_the_largest_first() {
        let (text, target) = run(&["du", "--limit", "1", "--depth", "2"]).await;
        assert_eq!(target, "/v1/usage?prefix=&separator=%2F&depth=2&cursor=c");
        let table = "\
KEYS  LIVE  HISTORY  OLD VERSIONS  NAME
1     10 B  40 B     4             b
4     35 B  0 B      0             (2 more; see --limit)
5     45 B  40 B     4             (total)

node 2 uses 15 B of its disk, and 6 B are free:
";
        assert!(text.starts_with(table) && text.contains("\nhistory (estimated)  2 B "), "{text}");

        let result: Value = run(&["du", "-o", "json", "--limit", "0"]).await.0.parse().unwrap();
        assert_eq!((&result["entries"][1]["prefix"], &result["total"]["bytes"]), (&json!("a/"), &json!(45)));
        assert_eq!((&result["omitted"], &result["disk"]["log_bytes"]), (&json!(0), &json!(4)));
    }
}
