//! `quota`: limits the total size of the keys under a prefix, and the number of leases.

use std::ffi::OsString;

use clap::Subcommand;
use kvorum_client::{ErrorCode, Quota};
use serde_json::json;

use crate::args::{ClientArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, human_size};
use crate::prefix::PrefixOption;

pub(crate) const HELP: &str = help!(
    "  kvorum quota set /team-a/ 1GiB
  kvorum quota list
  kvorum quota delete /team-a/

Writes that would exceed a prefix's quota are rejected. Usage counts each key with its
latest value. Deletes and writes that reduce usage always succeed."
);
const SET_HELP: &str = help!(
    "  kvorum quota set /team-a/ 1GiB
  kvorum quota set /team-a/ 500MiB

Existing keys are counted first; `kvorum quota list` shows the progress. The quota is
not enforced until then. The trailing slash matters: /team-a is also a prefix of
/team-ab."
);
const LIST_HELP: &str = help!("  kvorum quota list\n  kvorum quota list -o json");
const LEASES_HELP: &str = help!("  kvorum quota leases 2000000");
const DELETE_HELP: &str = help!("  kvorum quota delete /team-a/");

/// Subcommands of `quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// Limit the total size of the keys under a prefix
    #[command(after_help = SET_HELP)]
    Set {
        /// The key prefix
        prefix: OsString,
        #[command(flatten)]
        prefix_option: PrefixOption,
        /// The limit, in bytes or with a unit: KiB, MiB, GiB or TiB
        #[arg(value_name = "SIZE", value_parser = kvorum_units::size::<u64>)]
        limit: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List quotas and their usage
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a quota, keeping its keys
    #[command(after_help = DELETE_HELP)]
    Delete {
        /// The quota's exact prefix
        prefix: OsString,
        #[command(flatten)]
        prefix_option: PrefixOption,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Limit the number of leases, which is one million by default
    #[command(after_help = LEASES_HELP)]
    Leases {
        /// The limit for the cluster; a user without the root role may hold half of it
        #[arg(value_parser = clap::value_parser!(u64).range(1..))]
        limit: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl QuotaAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Set { client, .. }
            | Self::List { client }
            | Self::Delete { client, .. }
            | Self::Leases { client, .. } => client,
        }
    }
}

pub(crate) async fn quota(action: QuotaAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        QuotaAction::Set { prefix, prefix_option, limit, client } => {
            let prefix = prefix_option.or_argument(Some(prefix))?.unwrap_or_default();
            let quota = client.client()?.set_quota(prefix, limit).await?;
            io.done(&describe(&quota), &quota_json(&quota))
        }
        QuotaAction::Leases { limit, client } => {
            client.client()?.set_lease_limit(limit).await?;
            io.done(&format!("the cluster may have {limit} leases"), &json!({ "limit": limit }))
        }
        QuotaAction::List { client } => {
            let quotas = client.client()?.quotas().await?;
            let json = json!({ "quotas": quotas.iter().map(quota_json).collect::<Vec<_>>() });
            io.notice_if_empty(quotas.is_empty(), "no quota is set");
            io.list(&quotas, &json, describe, &["PREFIX", "USED", "LIMIT", "USED %", "COUNTED"], row)
        }
        QuotaAction::Delete { prefix, prefix_option, client } => {
            let prefix = prefix_option.or_argument(Some(prefix))?.unwrap_or_default();
            if client.client()?.remove_quota(&prefix).await? {
                let text = format!("deleted the quota on {}", escape(&prefix));
                return io.done(&text, &Object::default().bytes("deleted", &prefix));
            }
            let message = format!("no quota on the exact prefix {}", escape(&prefix));
            Err(Failure::new(Exit::NotFound, ErrorCode::NotFound, message)
                .hint("`kvorum quota list` shows all quotas"))
        }
    }
}

/// Returns a quota's usage in percent, rounded down.
fn percent(quota: &Quota) -> u64 {
    let used = u128::from(quota.used_bytes) * 100;
    let percent = used.checked_div(u128::from(quota.limit_bytes)).unwrap_or(100);
    u64::try_from(percent).unwrap_or(u64::MAX)
}

/// Describes a quota: `/team-a/ has 12.0 MiB of 1.0 GiB (1 %)`.
fn describe(quota: &Quota) -> String {
    let used = human_size(quota.used_bytes);
    let limit = human_size(quota.limit_bytes);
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

/// Returns a quota in the API's JSON format.
fn quota_json(Quota { prefix, limit_bytes, used_bytes, next_key, .. }: &Quota) -> Object {
    let json = json!({ "limit_bytes": limit_bytes, "used_bytes": used_bytes, "counted": next_key.is_none() });
    Object::new(json).bytes("prefix", prefix).some_bytes("next_key", next_key.as_ref())
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;
    use crate::testing::Captured;
    use serde_json::Value;

    const COUNTED: &str = r#"{"prefix":"a/","limit_bytes":4096,"used_bytes":1024,"counted":true}"#;
    const COUNTING: &str =
        r#"{"prefix":"b/","limit_bytes":0,"used_bytes":5,"counted":false,"next_key":"b/k"}"#;

    #[tokio::test]
    async fn quota_list_shows_usage_and_count_progress() {
        let list = format!(r#"{{"revision":5,"quotas":[{COUNTED},{COUNTING}]}}"#);
        let node = MockServer::steps([Step::reply(200, list)]).await;
        let text = "a/ has 1.0 KiB of 4.0 KiB (25 %)\nb/ has 5 B of 0 B (100 %), counted up to b/k\n";
        let json = format!("{{\"quotas\":[{}]}}\n", [sorted(COUNTED), sorted(COUNTING)].join(","));
        for (format, output) in [("text", text), ("json", &json)] {
            let mut captured = Captured::default();
            assert_eq!(captured.run(&node, &["quota", "list", "-o", format]).await, Exit::Done);
            assert_eq!(captured.out(), output);
        }
    }

    /// Reserializes a document with the CLI's key order.
    fn sorted(json: &str) -> String {
        serde_json::from_str::<Value>(json).unwrap().to_string()
    }

    #[tokio::test]
    async fn quota_set_sends_bytes_and_delete_needs_exact_prefix() {
        let node = MockServer::steps([
            Step::reply(200, format!(r#"{{"revision":5,"quota":{COUNTED}}}"#)),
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
        assert_eq!(captured.out(), "deleted the quota on a/\n");
        let mut captured = Captured::default();
        assert_eq!(captured.run(&node, &["quota", "delete", "a/"]).await, Exit::NotFound);
        assert!(captured.err().starts_with("error: no quota on the exact prefix a/\n"), "{}", captured.err());
    }
}
