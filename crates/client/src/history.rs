//! The past of single keys, and which revision belongs to which time.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use reqwest::header::HeaderValue;
use serde::Deserialize;

use crate::cluster_id_check::CLUSTER;
use crate::credentials::Field;
use crate::item::{Base64, either};
use crate::kv::path_of_key;
use crate::request::Call;
use crate::{Client, Consistency, Error, Item, NodeStatus};

/// How long a single member may take to tell what it has noted.
const ONE_MEMBER: Duration = Duration::from_secs(2);
/// The most time between two notes of a member while it is written, and what they reach it later than
/// others.
const BETWEEN_NOTES_MS: u64 = 2_000;
/// Older notes are further apart, by one part in more than so many of their age.
const FINENESS: u64 = 400;

/// The versions of a key to read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HistoryOptions {
    /// Only versions of earlier revisions than this one: that of the last one of the page before.
    pub before: Option<i64>,
    /// The most versions of a page; the cluster chooses if `None`.
    pub limit: Option<u64>,
    /// Leaves the values out.
    pub keys_only: bool,
    /// How fresh the answer must be.
    pub consistency: Consistency,
}

/// The state in which a revision has left a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyVersion {
    /// The revision.
    pub revision: i64,
    /// The key since; `None` after a deletion.
    pub item: Option<Item>,
    /// When the revision was made, in milliseconds of Unix time, if that is known.
    pub time_ms: Option<u64>,
}

/// The revision that a cluster had at some time, as far as its members agree on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Agreement {
    /// The last one that it had by then.
    Revision(i64),
    /// No member's notes reach back so far.
    Unknown {
        /// The oldest moment that one of them knows and can still read: its revision, and its time in
        /// milliseconds of Unix time.
        oldest: Option<(i64, u64)>,
        /// True if the cluster began empty, at revision 1, and nothing has been compacted since.
        began_empty: bool,
    },
    /// Members say different things, of which none has a majority: the clock of one was wrong, or one was
    /// down. Each with the last revision that it had by then.
    Disputed(Vec<(u64, i64)>),
}

/// Versions of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// The store's revision.
    pub revision: i64,
    /// The revision below which nothing can be read; zero if nothing was compacted.
    pub compacted_revision: i64,
    /// The versions, the newest first.
    pub versions: Vec<KeyVersion>,
    /// True if there are earlier ones.
    pub more: bool,
}

impl Client {
    /// Reads versions of `key`, deletions too. A key that never existed has none, as far as is known.
    pub async fn history(&self, key: impl AsRef<[u8]>, options: HistoryOptions) -> Result<History, Error> {
        let key = key.as_ref();
        let call = Call::read(path_of_key("/v1/history", key)?).parameter("before", options.before);
        let call = call.parameter("limit", options.limit).flag("keys_only", options.keys_only);
        let HistoryBody { revision, compacted_revision, versions, more } =
            self.execute(&options.consistency.add_to(call)).await?.json()?;
        let versions = versions.into_iter().map(|version| version.of_key(key)).collect();
        Ok(History { revision, compacted_revision, versions, more })
    }

    /// The last revision that the cluster had by `time_ms`, in milliseconds of Unix time.
    ///
    /// Each member has noted what it had itself, by its own clock, and may have been down at that time. So
    /// all are asked that can be reached, and most of those that know have to agree. They are asked at
    /// the addresses that they advertise, with this client's credentials; a node of another cluster that
    /// answers there does not count.
    pub async fn revision_at(&self, time_ms: u64) -> Result<Agreement, Error> {
        let (mut told, mut beginnings) = (Vec::new(), Vec::new());
        let members = self.members().await?;
        let cluster = members.cluster_id.and_then(|id| HeaderValue::try_from(id).ok());
        let cluster = cluster.as_ref();
        for member in members.members {
            let addr = member.status.as_ref().and_then(addr_for_clients);
            let Some(Ok(node)) = addr.map(|addr| self.only(&addr)) else { continue };
            let node = node.with_timeout(self.timeout.min(ONE_MEMBER));
            let Ok(noted) = node.moment("at", time_ms, cluster).await else { continue };
            beginnings.extend(noted.oldest);
            if let Some(first) = noted.revision
                && let Ok(last) = node.last_around(time_ms, first, cluster).await
            {
                told.push((member.id, (first, last)));
            }
        }
        if told.is_empty() {
            // Members may be known by addresses that lead nowhere from here.
            let noted = self.moment("at", time_ms, cluster).await?;
            beginnings.extend(noted.oldest);
            return Ok(noted.revision.map_or_else(|| unknown(&beginnings), Agreement::Revision));
        }
        Ok(agreed(&told))
    }

    /// The last revision that may have been there at a time for which a node has noted `first`.
    async fn last_around(
        &self,
        time_ms: u64,
        first: i64,
        cluster: Option<&HeaderValue>,
    ) -> Result<i64, Error> {
        let now_ms = now_ms();
        let age_ms = now_ms.saturating_sub(time_ms);
        let later_ms = time_ms.saturating_add(BETWEEN_NOTES_MS + age_ms / FINENESS);
        if later_ms >= now_ms {
            // The last revisions may not be noted yet.
            return Ok(i64::MAX);
        }
        let last = self.moment("at", later_ms, cluster).await?.revision;
        Ok(last.unwrap_or(first).max(first))
    }

    /// When `revision` was made, in milliseconds of Unix time, if the node that answers has noted it.
    pub async fn time_of(&self, revision: i64) -> Result<Option<u64>, Error> {
        Ok(self.moment("revision", revision, None).await?.time_ms)
    }

    async fn moment(
        &self,
        name: &str,
        value: impl ToString,
        cluster: Option<&HeaderValue>,
    ) -> Result<MomentBody, Error> {
        let mut call = Call::read("/v1/revision").parameter(name, Some(value));
        if let Some(cluster) = cluster {
            call = call.header(CLUSTER, cluster.clone());
        }
        self.execute(&call.of_field(Field::Oversight)).await?.json()
    }
}

pub(crate) fn now_ms() -> u64 {
    u64::try_from(UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}

/// The latest revision that fits what most members have noted, each from its first to its last revision.
fn agreed(told: &[(u64, (i64, i64))]) -> Agreement {
    let fits = |revision: i64| {
        let agree = told.iter().filter(|(_, (first, last))| (*first..=*last).contains(&revision));
        2 * agree.count() > told.len()
    };
    let first = told.iter().map(|(_, (first, _))| *first);
    match first.clone().filter(|revision| fits(*revision)).max() {
        Some(revision) => Agreement::Revision(revision),
        None => Agreement::Disputed(told.iter().map(|(id, _)| *id).zip(first).collect()),
    }
}

/// How far back the members know, none of which knows the time that was asked for.
fn unknown(beginnings: &[OldestBody]) -> Agreement {
    let known = beginnings.iter().filter_map(|told| told.revision.zip(told.time_ms));
    let began_empty = !beginnings.is_empty() && beginnings.iter().all(|told| told.began_empty);
    Agreement::Unknown { oldest: known.min_by_key(|(_, time_ms)| *time_ms), began_empty }
}

/// The address at which clients reach a node: the host by which members know it, and the port of its API.
fn addr_for_clients(status: &NodeStatus) -> Option<String> {
    let (host, _) = status.addr.rsplit_once(':')?;
    let (_, port) = status.http_addr.as_ref()?.rsplit_once(':')?;
    Some(format!("{host}:{port}"))
}

#[derive(Debug, Deserialize)]
struct MomentBody {
    revision: Option<i64>,
    time_ms: Option<u64>,
    oldest: Option<OldestBody>,
}

#[derive(Debug, Deserialize)]
struct OldestBody {
    revision: Option<i64>,
    time_ms: Option<u64>,
    began_empty: bool,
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
}

impl VersionBody {
    fn of_key(self, key: &[u8]) -> KeyVersion {
        let item = match self.kind {
            Kind::Delete => None,
            Kind::Put => Some(Item {
                key: Bytes::copy_from_slice(key),
                value: either(self.value, self.value_base64),
                create_revision: self.create_revision.unwrap_or(self.revision),
                mod_revision: self.revision,
                version: self.version.unwrap_or(1),
                lease: self.lease,
            }),
        };
        KeyVersion { revision: self.revision, item, time_ms: self.time_ms }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};
    use serde_json::json;

    use super::*;

    fn client(node: &Scripted) -> Client {
        Client::builder().endpoints([node.addr()]).timeout(Duration::from_secs(5)).build().unwrap()
    }

    #[tokio::test]
    async fn versions_are_asked_for_in_pages_and_decoded() {
        let body = json!({ "revision": 9, "compacted_revision": 2, "more": true, "versions": [
            { "revision": 8, "type": "delete", "time_ms": 5_000 },
            { "revision": 7, "type": "put", "value_base64": "/w==", "create_revision": 3, "version": 2,
              "lease": 4 },
        ]});
        let node = Scripted::steps([Step::reply(200, body.to_string())]).await;
        let options = HistoryOptions { before: Some(9), limit: Some(2), ..HistoryOptions::default() };
        let history = client(&node).history("a/b", options).await.unwrap();
        assert_eq!(node.requests()[0].target, "/v1/history/a%2Fb?before=9&limit=2");
        let item = Item {
            key: "a/b".into(),
            value: Some(vec![0xff].into()),
            create_revision: 3,
            mod_revision: 7,
            version: 2,
            lease: Some(4),
        };
        let versions = vec![
            KeyVersion { revision: 8, item: None, time_ms: Some(5_000) },
            KeyVersion { revision: 7, item: Some(item), time_ms: None },
        ];
        assert_eq!(history, History { revision: 9, compacted_revision: 2, versions, more: true });
    }

    #[test]
    fn most_members_decide_which_revision_there_was() {
        // Of two of which one had noted the newest a little later.
        assert_eq!(agreed(&[(1, (9, 12)), (2, (7, 10))]), Agreement::Revision(9));
        // The clock of the third was behind, and that of the second node was ahead.
        assert_eq!(agreed(&[(1, (5, 5)), (2, (5, 6)), (3, (11, 11))]), Agreement::Revision(5));
        assert_eq!(agreed(&[(1, (9, 9)), (2, (1, 2)), (3, (9, 9))]), Agreement::Revision(9));
        // One was down, and nothing tells which of the others is right.
        let disputed = agreed(&[(1, (2, 2)), (2, (9, 9)), (3, (30, 31))]);
        assert_eq!(disputed, Agreement::Disputed(vec![(1, 2), (2, 9), (3, 30)]));
    }

    /// A node that had this revision at every time, and knows these members.
    async fn noted(revision: Option<i64>, members: Vec<serde_json::Value>) -> Scripted {
        let moment = json!({ "revision": revision, "time_ms": null }).to_string();
        let members = json!({ "cluster_id": "aa", "members": members }).to_string();
        Scripted::start(move |request| {
            let is_moment = request.target.starts_with("/v1/revision");
            Step::reply(200, if is_moment { moment.as_str() } else { members.as_str() })
        })
        .await
    }

    #[tokio::test]
    async fn each_member_is_asked_for_the_revision_of_a_time() {
        let others = [noted(Some(9), Vec::new()).await, noted(Some(9), Vec::new()).await];
        let slow_clock = noted(Some(20), Vec::new()).await;
        let older_release = Scripted::steps([Step::error(404, "not_found")]).await;
        let member = |id: u64, node: &Scripted| {
            let status = json!({ "node_id": id, "version": "0", "addr": "127.0.0.1:1",
                                 "http_addr": node.addr(), "role": "follower", "term": 1, "revision": 12 });
            json!({ "id": id, "addr": "127.0.0.1:1", "role": "voter", "status": status })
        };
        let silent = json!({ "id": 4, "addr": "127.0.0.1:1", "role": "voter", "error": "no answer" });
        let [one, two] = &others;
        let members = vec![member(1, one), member(2, &older_release), member(3, &slow_clock), silent];
        let node = noted(Some(20), [members.clone(), vec![member(5, two)]].concat()).await;
        assert_eq!(client(&node).revision_at(5_000).await.unwrap(), Agreement::Revision(9));
        let targets: Vec<_> = one.requests().into_iter().map(|request| request.target).collect();
        assert!(targets[0] == "/v1/revision?at=5000" && targets.len() == 2, "{targets:?}");
        // A node of another cluster has taken over the address of a member.
        let stranger = Scripted::start(|request| match request.header("x-kvorum-cluster") {
            Some("aa") => Step::error(409, "wrong_cluster"),
            _ => Step::reply(200, r#"{"revision":20}"#),
        });
        let stranger = stranger.await;
        let node = noted(Some(20), [members, vec![member(6, &stranger)]].concat()).await;
        let disputed = Agreement::Disputed(vec![(1, 9), (3, 20)]);
        assert_eq!(client(&node).revision_at(5_000).await.unwrap(), disputed);
        let node = noted(None, Vec::new()).await;
        assert_eq!(
            client(&node).revision_at(5_000).await.unwrap(),
            Agreement::Unknown { oldest: None, began_empty: false }
        );
    }
}
