//! `quota`: how many bytes the keys with a prefix may take together.

use std::ffi::OsString;

use clap::Subcommand;
use kvorum_client::Quota;
use serde_json::json;

use crate::args::{ClientArgs, bytes, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, human_size};

pub(crate) const HELP: &str = help!(
    "  kvorum quota set /team-a/ 1GiB
  kvorum quota list
  kvorum quota delete /team-a/

Writes that would take a prefix beyond its quota are refused. Keys count with their
newest values. Deleting them always goes through, and so does what makes them smaller."
);
const SET_HELP: &str = help!(
    "  kvorum quota set /team-a/ 1GiB
  kvorum quota set /team-a/ 500MiB

Keys that are there already are counted first; `kvorum quota list` shows how far that
is. Until then nothing is refused. The slash at the end matters: /team-a is the
beginning of /team-ab too."
);
const LIST_HELP: &str = help!("  kvorum quota list\n  kvorum quota list -o json");
const DELETE_HELP: &str = help!("  kvorum quota delete /team-a/");

/// The subcommands of `quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// Let the keys with a prefix take so many bytes together
    #[command(after_help = SET_HELP)]
    Set {
        /// The beginning of the keys
        prefix: OsString,
        /// The most bytes, plain or with KiB, MiB, GiB or TiB
        #[arg(value_name = "SIZE", value_parser = kvorum_units::size::<u64>)]
        limit: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the quotas, and how much of them is used
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a quota, and none of its keys
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// The prefix, as the quota was set
        prefix: OsString,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl QuotaAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Set { client, .. } | Self::List { client } | Self::Delete { client, .. } => client,
        }
    }
}

pub(crate) async fn quota(action: QuotaAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        QuotaAction::Set { prefix, limit, client } => {
            let quota = client.client()?.set_quota(bytes(prefix), limit).await?;
            io.done(&described(&quota), &quota_json(&quota))
        }
        QuotaAction::List { client } => {
            let quotas = client.client()?.quotas().await?;
            let json = json!({ "quotas": quotas.iter().map(quota_json).collect::<Vec<_>>() });
            io.note_if_empty(quotas.is_empty(), "no quota is set");
            io.list(&quotas, &json, described, &["PREFIX", "USED", "LIMIT", "USED %", "COUNTED"], row)
        }
        QuotaAction::Delete { prefix, client } => {
            let prefix = bytes(prefix);
            if client.client()?.remove_quota(&prefix).await? {
                let text = format!("the quota of {} is deleted", escape(&prefix));
                return io.done(&text, &Object::default().bytes("deleted", &prefix));
            }
            let message = format!("exactly {} has no quota", escape(&prefix));
            Err(Failure::new(Exit::NotFound, "not_found", message).hint("`kvorum quota list` shows all"))
        }
    }
}

/// The used part of a quota in percent, rounded down.
fn percent(quota: &Quota) -> u64 {
    let used = u128::from(quota.used_bytes) * 100;
    let percent = used.checked_div(u128::from(quota.limit_bytes)).unwrap_or(100);
    u64::try_from(percent).unwrap_or(u64::MAX)
}

/// A quota in words: `/team-a/ has 12.0 MiB of 1.0 GiB (1 %)`.
fn described(quota: &Quota) -> String {
    let (used, limit) = (human_size(quota.used_bytes), human_size(quota.limit_bytes));
    let text = format!("{} has {used} of {limit} ({} %)", escape(&quota.prefix), percent(quota));
    match &quota.next_key {
        None => text,
        Some(next) => format!("{text}, counted up to {}", escape(next)),
    }
}

fn row(quota: &Quota) -> Vec<String> {
    let counted = match &quota.next_key {
        None => "all".to_owned(),
        Some(next) => format!("up to {}", escape(next)),
    };
    vec![
        escape(&quota.prefix),
        human_size(quota.used_bytes),
        human_size(quota.limit_bytes),
        percent(quota).to_string(),
        counted,
    ]
}

/// A quota in the names of the API.
fn quota_json(Quota { prefix, limit_bytes, used_bytes, next_key }: &Quota) -> Object {
    let json = json!({ "limit_bytes": limit_bytes, "used_bytes": used_bytes, "counted": next_key.is_none() });
    Object::new(json).bytes("prefix", prefix).some_bytes("next_key", next_key.as_ref())
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use super::*;
    use crate::testing::Captured;
    use serde_json::Value;

    const WHOLE: &str = r#"{"prefix":"a/","limit_bytes":4096,"used_bytes":1024,"counted":true}"#;
    const PART: &str = r#"{"prefix":"b/","limit_bytes":0,"used_bytes":5,"counted":false,"next_key":"b/k"}"#;

    #[tokio::test]
    async fn quotas_are_listed_with_how_far_they_are_used_and_counted() {
        let list = format!(r#"{{"revision":5,"quotas":[{WHOLE},{PART}]}}"#);
        let node = Scripted::steps([Step::reply(200, list)]).await;
        let text = "a/ has 1.0 KiB of 4.0 KiB (25 %)\nb/ has 5 B of 0 B (100 %), counted up to b/k\n";
        let json = format!("{{\"quotas\":[{}]}}\n", [sorted(WHOLE), sorted(PART)].join(","));
        for (form, shown) in [("text", text), ("json", &json)] {
            let mut captured = Captured::default();
            assert_eq!(captured.run(&node, &["quota", "list", "-o", form]).await, Exit::Done);
            assert_eq!(captured.out(), shown);
        }
    }

    /// The same document as this program writes it.
    fn sorted(json: &str) -> String {
        serde_json::from_str::<Value>(json).unwrap().to_string()
    }

    #[tokio::test]
    async fn a_quota_is_set_in_bytes_and_deleted_by_its_prefix() {
        let node = Scripted::steps([
            Step::reply(200, format!(r#"{{"revision":5,"quota":{WHOLE}}}"#)),
            Step::reply(200, r#"{"revision":6,"deleted":1}"#),
            Step::reply(200, r#"{"revision":6,"deleted":0}"#),
        ])
        .await;
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["quota", "set", "a/", "4KiB"]).await, Exit::Done);
        assert_eq!(captured.out(), "a/ has 1.0 KiB of 4.0 KiB (25 %)\n");
        assert_eq!(node.requests()[0].body, br#"{"limit_bytes":4096}"#);
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["quota", "delete", "a/"]).await, Exit::Done);
        assert_eq!(captured.out(), "the quota of a/ is deleted\n");
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["quota", "delete", "a/"]).await, Exit::NotFound);
        assert!(captured.err().starts_with("error: exactly a/ has no quota\n"), "{}", captured.err());
    }
}
