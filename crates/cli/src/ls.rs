//! `ls`: lists the names on one level of the key hierarchy.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use kvorum_client::{ListOptions, Page, Range};
use serde_json::json;

use crate::args::{ClientArgs, ConsistencyArg, Format, bytes, help};
use crate::failure::Failure;
use crate::output::{Io, Object, escape};
use crate::prefix::PrefixOption;

pub(crate) const HELP: &str = help!(
    "  kvorum ls
  kvorum ls config/
  kvorum ls user: --separator :
  kvorum ls config/ --revision 41 -o json

Keys that contain the separator after the prefix are shown once, as their common prefix,
which ends with the separator. To list all levels, or values, use `kvorum scan`."
);

/// Arguments of `ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// List the names with this prefix; the top level if omitted
    prefix: Option<OsString>,
    #[command(flatten)]
    prefix_option: PrefixOption,
    /// The text that separates two levels
    #[arg(long, value_name = "TEXT", default_value = "/")]
    separator: OsString,
    /// Read the keys at this revision
    #[arg(long, value_parser = clap::value_parser!(i64).range(1..))]
    revision: Option<i64>,
    /// Read consistency level
    #[arg(long, value_enum, value_name = "LEVEL", default_value_t)]
    consistency: ConsistencyArg,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn ls(args: LsArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let client = args.client.client()?;
    let separator = bytes(args.separator);
    let options = ListOptions {
        range: args.prefix_option.or_argument(args.prefix)?.map_or(Range::All, Range::Prefix),
        limit: None,
        keys_only: true,
        revision: args.revision,
        consistency: args.consistency.into(),
    };

    // Text is printed page by page. JSON and tables need all entries first.
    let mut cursor = None;
    let mut entries = Vec::new();
    let mut is_empty = true;
    let revision = loop {
        let page = client.list_level(&options, &separator, cursor.as_deref()).await?;
        entries.extend(entries_of(&page));
        is_empty &= entries.is_empty();
        if io.format == Format::Text {
            for (name, _) in entries.drain(..) {
                io.line(&escape(&name))?;
            }
            io.out.flush()?;
        }
        cursor = page.cursor;
        if cursor.is_none() {
            break page.revision;
        }
    };

    match io.format {
        Format::Text => {
            io.notice_if_empty(is_empty, "no keys found");
            Ok(())
        }
        Format::Json => {
            let entries = entries.iter().map(|(name, kind)| Object::new(json!({})).bytes(kind, name));
            io.json(&json!({ "revision": revision, "entries": entries.collect::<Vec<_>>() }))
        }
        Format::Table => {
            let rows = entries.iter().map(|(name, kind)| vec![escape(name), (*kind).to_owned()]);
            io.rows(&["NAME", "TYPE"], rows.collect::<Vec<_>>())
        }
    }
}

/// Returns the names on a page in byte order, each with its type.
fn entries_of(page: &Page) -> Vec<(Bytes, &'static str)> {
    let keys = page.items.iter().map(|item| (item.key.clone(), "key"));
    let mut entries: Vec<_> =
        keys.chain(page.prefixes.iter().map(|prefix| (prefix.clone(), "prefix"))).collect();
    entries.sort_unstable();
    entries
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;
    use crate::failure::Exit;
    use crate::testing::Captured;

    async fn run(line: &[&str]) -> (String, Vec<String>) {
        let item = json!({ "key": "d/b", "create_revision": 2, "mod_revision": 2, "version": 1 });
        let pages = [
            json!({ "revision": 5, "items": [item], "prefixes": [{ "prefix": "d/a/" }], "more": true, "cursor": "c" }),
            json!({ "revision": 5, "items": [], "prefixes": [{ "prefix_base64": "ZC//Lw==" }], "cursor": null }),
        ];
        let node = MockServer::steps(pages.map(|page| Step::reply(200, page.to_string()))).await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, line).await, Exit::Done);
        (captured.out().to_owned(), node.requests().into_iter().map(|request| request.target).collect())
    }

    #[tokio::test]
    async fn names_are_merged_in_order_across_pages() {
        let (text, targets) = run(&["ls", "d/"]).await;
        assert_eq!(text, "d/a/\nd/b\nd/\\xff/\n");
        assert_eq!(targets[1], "/v1/kv?prefix=d%2F&keys_only=true&cursor=c&separator=%2F");

        let (text, _) = run(&["ls", "d/", "-o", "json"]).await;
        let entries = json!([{ "prefix": "d/a/" }, { "key": "d/b" }, { "prefix_base64": "ZC//Lw==" }]);
        assert_eq!(text.parse::<serde_json::Value>().unwrap(), json!({ "revision": 5, "entries": entries }));
    }
}
