//! Summarizes who made the changes that an undo covers.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use kvorum_client::{Author, ChangesOptions, Client, Error};
use serde_json::{Value, json};

use super::selection::Selection;
use crate::output::{escape, pluralize};

/// The server's limit on revisions per page.
const PAGE_LIMIT: u64 = 1_000;
/// Pages after which the summary stops, so that a long interval does not delay the preview.
const MAX_PAGES: usize = 100;

/// The number of changes by each author.
#[derive(Debug, Default)]
pub(super) struct Authors {
    counts: BTreeMap<Option<Author>, u64>,
    /// The first revision that was read, if earlier ones were left out.
    since: Option<i64>,
}

impl Authors {
    /// Reads the changes to `keys` in the revisions after `after`, up to `until`.
    pub(super) async fn read(
        client: &Client,
        keys: &Selection,
        after: i64,
        until: i64,
    ) -> Result<Self, Error> {
        let mut options = ChangesOptions {
            prefix: keys.key.clone(),
            after: Some(after),
            before: Some(until.saturating_add(1)),
            only_deletions: false,
            limit: Some(PAGE_LIMIT),
            names: Some(1),
        };
        let mut counts = BTreeMap::new();
        for _ in 0..MAX_PAGES {
            let page = client.changes(&options).await?;
            for change in page.changes {
                if let count @ 1.. = keys.count_in(&change) {
                    *counts.entry(change.author).or_default() += count;
                }
            }
            options.before = page.next;
            if page.next.is_none() {
                break;
            }
        }
        Ok(Self { counts, since: options.before })
    }

    /// Returns a line that names the authors, most active first, or `None` if none is known.
    pub(super) fn text(&self) -> Option<String> {
        self.counts.keys().flatten().next()?;
        let mut counts: Vec<_> = self.counts.iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(**count));
        let parts = counts.into_iter().map(|(author, count)| {
            format!("{} by {}", pluralize(*count, "change"), author.as_ref().map_or("(unknown)".into(), name))
        });
        let scope = self.since.map_or("in this interval".into(), |since| format!("from revision {since} on"));
        Some(format!("{scope}: {}", parts.collect::<Vec<_>>().join(", ")))
    }

    pub(super) fn json(&self) -> Value {
        self.counts.iter().map(|(author, count)| json!({ "author": author, "changes": count })).collect()
    }
}

/// Returns an author's name for display. What is not a user is in parentheses.
pub(super) fn name(author: &Author) -> String {
    match author {
        Author::User { name } => escape(name.as_bytes()),
        Author::Operator => "(operator)".to_owned(),
        Author::LeaseExpiry => "(lease expiry)".to_owned(),
        Author::Unknown => "(unknown)".to_owned(),
        _ => "(other)".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;

    #[tokio::test]
    async fn authors_are_counted_across_pages() {
        let change = |count: u64, author: Value| json!({ "revision": 7, "count": count, "keys": [], "author": author });
        let bob = json!({ "type": "user", "name": "bob\n" });
        let pages = [
            (vec![change(1, json!({ "type": "lease_expiry" })), change(2, bob.clone())], Some(7)),
            (vec![change(2, Value::Null), change(10, bob)], None),
        ];
        let pages = pages.map(|(changes, next)| json!({ "revision": 9, "oldest_revision": 1, "changes": changes, "next": next }));
        let node = MockServer::steps(pages.map(|page| Step::reply(200, page.to_string()))).await;
        let client = Client::builder().endpoints([node.addr()]).build().unwrap();
        let authors =
            Authors::read(&client, &Selection { key: "a/".into(), is_prefix: true }, 3, 8).await.unwrap();
        let text =
            r"in this interval: 12 changes by bob\n, 2 changes by (unknown), 1 change by (lease expiry)";
        assert_eq!(authors.text().as_deref(), Some(text));
        assert!(node.requests()[0].target.contains("prefix=a%2F&after=3&before=9"));
        assert_eq!(Authors { counts: [(None, 5)].into(), since: None }.text(), None);
    }
}
