//! Key history, and the mapping between revisions and times.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use kvorum_api::{OldestRevision, RevisionTimeResponse};
use reqwest::header::HeaderValue;
use serde::{Deserialize, Serialize};

use crate::cluster_id_check::CLUSTER;
use crate::credentials::AuthScope;
use crate::item::{Base64, text_or_base64};
use crate::kv::key_path_under;
use crate::request::ApiRequest;
use crate::{Client, Consistency, Error, Item, NodeStatus};

/// Timeout for querying one member's recorded revision times.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum interval between a member's time samples while it is being written to, plus its replication delay.
const MAX_SAMPLE_GAP_MS: u64 = 2_000;
/// Older samples are sparser: their spacing is less than their age divided by this number.
const SAMPLE_AGE_DIVISOR: u64 = 400;

/// Selects the versions of a key to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryOptions {
    /// Only versions with a lower revision. To page, pass the last revision of the previous page.
    pub before: Option<i64>,
    /// Maximum number of versions per page; the cluster's default if `None`.
    pub limit: Option<u64>,
    /// Omits values.
    pub keys_only: bool,
    /// The read consistency level.
    pub consistency: Consistency,
}

/// Who made a revision.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Author {
    /// An authenticated user.
    User {
        /// The user's name.
        name: String,
    },
    /// A holder of the cluster secret or of an operator token.
    Operator,
    /// The cluster, which deleted the keys of an expired lease.
    LeaseExpiry,
    /// A kind of author that this client does not know.
    #[serde(other)]
    Unknown,
}

/// The state of a key after a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyVersion {
    /// The revision.
    pub revision: i64,
    /// The key as written; `None` for a deletion.
    pub item: Option<Item>,
    /// The time of the revision in Unix milliseconds, if known.
    pub time_ms: Option<u64>,
    /// Who made the revision; `None` if authentication was disabled.
    pub author: Option<Author>,
}

impl KeyVersion {
    /// Creates a version, for a program that reads history from another source, such as a backup.
    pub fn new(revision: i64, item: Option<Item>, time_ms: Option<u64>, author: Option<Author>) -> Self {
        Self { revision, item, time_ms, author }
    }
}

/// The result of looking up the cluster's revision at a given time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RevisionLookup {
    /// The last revision at or before that time.
    Revision(i64),
    /// No member has samples that old.
    Unknown {
        /// The oldest readable point in time that any member knows: its revision and its time in Unix
        /// milliseconds.
        oldest: Option<(i64, u64)>,
        /// Whether the cluster started empty at revision 1, and has not been compacted since.
        began_empty: bool,
    },
    /// No revision has a majority of the members, because one had a wrong clock or was down. Lists each
    /// member's ID and its last revision at that time.
    Ambiguous(Vec<(u64, i64)>),
}

/// Versions of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct History {
    /// The store's revision.
    pub revision: i64,
    /// The compact revision, below which nothing can be read; zero if nothing was compacted.
    pub compacted_revision: i64,
    /// The versions, newest first.
    pub versions: Vec<KeyVersion>,
    /// Whether there are earlier versions.
    pub more: bool,
}

impl History {
    /// Creates a page of `versions`, for a program that reads history from another source, such as a backup.
    pub fn new(revision: i64, compacted_revision: i64, versions: Vec<KeyVersion>, more: bool) -> Self {
        Self { revision, compacted_revision, versions, more }
    }
}

impl Client {
    /// Reads versions of `key`, including deletions. Returns none for a key without retained history.
    pub async fn history(&self, key: impl AsRef<[u8]>, options: HistoryOptions) -> Result<History, Error> {
        let key = key.as_ref();
        let request =
            ApiRequest::read(key_path_under("/v1/history", key)?).parameter("before", options.before);
        let request = request.parameter("limit", options.limit).flag("keys_only", options.keys_only);
        let HistoryBody { revision, compacted_revision, versions, more } =
            self.execute(&options.consistency.add_to(request)).await?.json()?;
        let versions = versions.into_iter().map(|version| version.into_key_version(key)).collect();
        Ok(History { revision, compacted_revision, versions, more })
    }

    /// Returns the cluster's last revision at or before `time_ms`, in Unix milliseconds.
    ///
    /// Each member samples its own revision by its own clock, and may have been down at that time. The client
    /// therefore queries all reachable members, and a majority of those with a sample must agree. It uses
    /// their advertised addresses and its own credentials, and ignores nodes of other clusters at those
    /// addresses.
    pub async fn revision_at(&self, time_ms: u64) -> Result<RevisionLookup, Error> {
        let members = self.members().await?;
        let cluster = members.cluster_id.and_then(|id| HeaderValue::try_from(id).ok());
        let cluster = cluster.as_ref();

        let mut reports = Vec::new();
        let mut oldest_samples = Vec::new();
        for member in members.members {
            let addr = member.status.as_ref().and_then(client_addr);
            let Some(Ok(node)) = addr.map(|addr| self.only(&addr)) else { continue };
            let node = node.with_timeout(self.timeout.min(MEMBER_TIMEOUT));
            let Ok(sample) = node.lookup_revision_time("at", time_ms, cluster).await else { continue };
            oldest_samples.extend(sample.oldest);
            if let Some(first) = sample.revision
                && let Ok(last) = node.upper_bound(time_ms, first, cluster).await
            {
                reports.push((member.id, (first, last)));
            }
        }

        if reports.is_empty() {
            // The advertised addresses may be unreachable from this client.
            let sample = self.lookup_revision_time("at", time_ms, cluster).await?;
            oldest_samples.extend(sample.oldest);
            return Ok(sample.revision.map_or_else(|| unknown(&oldest_samples), RevisionLookup::Revision));
        }
        Ok(majority_revision(&reports))
    }

    /// Returns the highest revision that may have existed at a time for which the node reported `first`.
    async fn upper_bound(
        &self,
        time_ms: u64,
        first: i64,
        cluster: Option<&HeaderValue>,
    ) -> Result<i64, Error> {
        let now_ms = now_ms();
        let age_ms = now_ms.saturating_sub(time_ms);
        let later_ms = time_ms.saturating_add(MAX_SAMPLE_GAP_MS + age_ms / SAMPLE_AGE_DIVISOR);
        if later_ms >= now_ms {
            // The latest revisions may not be sampled yet.
            return Ok(i64::MAX);
        }
        let last = self.lookup_revision_time("at", later_ms, cluster).await?.revision;
        Ok(last.unwrap_or(first).max(first))
    }

    /// Returns the time of `revision` in Unix milliseconds, if the responding node has recorded it.
    pub async fn time_of(&self, revision: i64) -> Result<Option<u64>, Error> {
        Ok(self.lookup_revision_time("revision", revision, None).await?.time_ms)
    }

    async fn lookup_revision_time(
        &self,
        name: &str,
        value: impl ToString,
        cluster: Option<&HeaderValue>,
    ) -> Result<RevisionTimeResponse, Error> {
        let mut request = ApiRequest::read("/v1/revision").parameter(name, Some(value));
        if let Some(cluster) = cluster {
            request = request.header(CLUSTER, cluster.clone());
        }
        self.execute(&request.with_scope(AuthScope::Admin)).await?.json()
    }
}

pub(crate) fn now_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the latest revision that lies within the reported range of a majority of the members.
fn majority_revision(reports: &[(u64, (i64, i64))]) -> RevisionLookup {
    let fits = |revision: i64| {
        let agree = reports.iter().filter(|(_, (first, last))| (*first..=*last).contains(&revision));
        2 * agree.count() > reports.len()
    };
    let first = reports.iter().map(|(_, (first, _))| *first);
    match first.clone().filter(|revision| fits(*revision)).max() {
        Some(revision) => RevisionLookup::Revision(revision),
        None => RevisionLookup::Ambiguous(reports.iter().map(|(id, _)| *id).zip(first).collect()),
    }
}

/// Builds the result for a time that no member knows, with the oldest point that any of them does.
fn unknown(oldest_samples: &[OldestRevision]) -> RevisionLookup {
    let known = oldest_samples.iter().filter_map(|sample| sample.revision.zip(sample.time_ms));
    let began_empty = !oldest_samples.is_empty() && oldest_samples.iter().all(|sample| sample.began_empty);
    RevisionLookup::Unknown { oldest: known.min_by_key(|(_, time_ms)| *time_ms), began_empty }
}

/// Returns a node's client address: the host of its peer address and the port of its HTTP API.
fn client_addr(status: &NodeStatus) -> Option<String> {
    let (host, _) = status.addr.rsplit_once(':')?;
    let (_, port) = status.http_addr.rsplit_once(':')?;
    Some(format!("{host}:{port}"))
}

#[derive(Debug, Deserialize)]
struct HistoryBody {
    revision: i64,
    compacted_revision: i64,
    versions: Vec<VersionBody>,
    more: bool,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Put,
    Delete,
}

#[derive(Debug, Deserialize)]
struct VersionBody {
    revision: i64,
    #[serde(rename = "type")]
    kind: Kind,
    value: Option<String>,
    value_base64: Option<Base64>,
    create_revision: Option<i64>,
    version: Option<i64>,
    lease: Option<i64>,
    time_ms: Option<u64>,
    author: Option<Author>,
}

impl VersionBody {
    fn into_key_version(self, key: &[u8]) -> KeyVersion {
        let item = match self.kind {
            Kind::Delete => None,
            Kind::Put => {
                let key = Bytes::copy_from_slice(key);
                let value = text_or_base64(self.value, self.value_base64);
                let created = self.create_revision.unwrap_or(self.revision);
                Some(
                    Item::new(key, value, created, self.revision, self.version.unwrap_or(1))
                        .with_lease(self.lease),
                )
            }
        };
        KeyVersion { revision: self.revision, item, time_ms: self.time_ms, author: self.author }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};
    use serde_json::json;

    use super::*;

    fn client(node: &MockServer) -> Client {
        Client::builder().endpoints([node.addr()]).timeout(Duration::from_secs(5)).build().unwrap()
    }

    #[tokio::test]
    async fn history_sends_paging_options_and_decodes_versions() {
        let body = json!({ "revision": 9, "compacted_revision": 2, "more": true, "versions": [
            { "revision": 8, "type": "delete", "time_ms": 5_000 },
            { "revision": 7, "type": "put", "value_base64": "/w==", "create_revision": 3, "version": 2,
              "lease": 4 },
        ]});
        let node = MockServer::steps([Step::reply(200, body.to_string())]).await;
        let options = HistoryOptions { before: Some(9), limit: Some(2), ..HistoryOptions::default() };
        let history = client(&node).history("a/b", options).await.unwrap();
        assert_eq!(node.requests()[0].target, "/v1/history/a%2Fb?before=9&limit=2");
        let item = Item::new("a/b".into(), Some(vec![0xff].into()), 3, 7, 2).with_lease(Some(4));
        let versions = vec![
            KeyVersion { revision: 8, item: None, time_ms: Some(5_000), author: None },
            KeyVersion { revision: 7, item: Some(item), time_ms: None, author: None },
        ];
        assert_eq!(history, History { revision: 9, compacted_revision: 2, versions, more: true });
    }

    #[test]
    fn majority_decides_revision_at_time() {
        // Two members, one of which sampled the newest revision slightly later.
        assert_eq!(majority_revision(&[(1, (9, 12)), (2, (7, 10))]), RevisionLookup::Revision(9));
        // In the first case node 3's clock was behind; in the second, node 2's was ahead.
        assert_eq!(
            majority_revision(&[(1, (5, 5)), (2, (5, 6)), (3, (11, 11))]),
            RevisionLookup::Revision(5)
        );
        assert_eq!(majority_revision(&[(1, (9, 9)), (2, (1, 2)), (3, (9, 9))]), RevisionLookup::Revision(9));
        // One member was down, and there is no way to tell which of the others is right.
        let ambiguous = majority_revision(&[(1, (2, 2)), (2, (9, 9)), (3, (30, 31))]);
        assert_eq!(ambiguous, RevisionLookup::Ambiguous(vec![(1, 2), (2, 9), (3, 30)]));
    }

    /// Starts a node that reports `revision` for any time, and these members.
    async fn node_at(revision: Option<i64>, members: Vec<serde_json::Value>) -> MockServer {
        let body = json!({ "revision": revision, "time_ms": null }).to_string();
        let members = json!({ "cluster_id": "aa", "members": members }).to_string();
        MockServer::start(move |request| {
            let is_lookup = request.target.starts_with("/v1/revision");
            Step::reply(200, if is_lookup { body.as_str() } else { members.as_str() })
        })
        .await
    }

    #[tokio::test]
    async fn revision_at_queries_every_member() {
        let others = [node_at(Some(9), Vec::new()).await, node_at(Some(9), Vec::new()).await];
        let slow_clock = node_at(Some(20), Vec::new()).await;
        let older_release = MockServer::steps([Step::error(404, "not_found")]).await;
        let member = |id: u64, node: &MockServer| {
            let status = json!({ "node_id": id, "version": "0", "addr": "127.0.0.1:1",
                                 "http_addr": node.addr(), "role": "follower", "term": 1, "revision": 12 });
            json!({ "id": id, "addr": "127.0.0.1:1", "role": "voter", "status": status })
        };
        let unreachable = json!({ "id": 4, "addr": "127.0.0.1:1", "role": "voter", "error": "no answer" });
        let [one, two] = &others;
        let members = vec![member(1, one), member(2, &older_release), member(3, &slow_clock), unreachable];
        let node = node_at(Some(20), [members.clone(), vec![member(5, two)]].concat()).await;
        assert_eq!(client(&node).revision_at(5_000).await.unwrap(), RevisionLookup::Revision(9));
        let targets: Vec<_> = one.requests().into_iter().map(|request| request.target).collect();
        assert!(targets[0] == "/v1/revision?at=5000" && targets.len() == 2, "{targets:?}");
        // A node of another cluster has taken over a member's address.
        let foreign = MockServer::start(|request| match request.header("x-kvorum-cluster") {
            Some("aa") => Step::error(409, "wrong_cluster"),
            _ => Step::reply(200, r#"{"revision":20}"#),
        });
        let foreign = foreign.await;
        let node = node_at(Some(20), [members, vec![member(6, &foreign)]].concat()).await;
        let ambiguous = RevisionLookup::Ambiguous(vec![(1, 9), (3, 20)]);
        assert_eq!(client(&node).revision_at(5_000).await.unwrap(), ambiguous);
        let node = node_at(None, Vec::new()).await;
        assert_eq!(
            client(&node).revision_at(5_000).await.unwrap(),
            RevisionLookup::Unknown { oldest: None, began_empty: false }
        );
    }
}
