//! Compares the key hashes of the running members of an etcd cluster, before a takeover.
//!
//! The takeover compares the members too (`comparison.rs`). This finds a difference before the outage, and also one in the
//! history.
//!
//! The request is that of etcd's own corruption check (`corrupt.go` in etcd 3.4 to 3.7). It goes to a peer URL, and so needs
//! the peer certificate but no user.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::CONTENT_TYPE;
use hyper::{Request, StatusCode};
use kvorum_etcd_snapshot::{EtcdDir, Member};
use serde::Deserialize;
use serde_json::json;

use crate::openraft_network::PeerHttpClient;
use crate::openraft_network::transport::{Purpose, full_body};

/// Timeout for one hash, for which a member reads its whole database.
const HASH_TIMEOUT: Duration = Duration::from_secs(60);
/// Size limit for a response.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// How often the hashes are compared before a difference or a compaction counts.
const ATTEMPTS: usize = 3;
/// Time in which all members can apply a write or a compaction that one has applied.
const CATCH_UP_TIME: Duration = Duration::from_millis(300);
/// The revision that stands for a member's latest.
const LATEST: i64 = 0;
/// The end of etcd's error for a revision that a member has not reached.
const FUTURE_REVISION: &str = "required revision is a future revision";

/// The result of comparing the members' hashes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HashComparison {
    /// All members have the same keys and history.
    Equal {
        /// The revision up to which they were compared.
        revision: i64,
    },
    /// Some members differ. The message names them, and says what to do.
    Different(String),
    /// The members are equal up to the lowest of their revisions, but some stay ahead. The message names them.
    Ahead(String),
    /// No difference was found, but not all members could be compared, for this reason.
    Incomplete(String),
}

/// A member's response. Go omits the fields that are zero.
#[derive(Debug, Clone, Copy, Deserialize)]
struct HashResponse {
    header: ResponseHeader,
    #[serde(default)]
    hash: u32,
    #[serde(default)]
    compact_revision: i64,
}

#[derive(Debug, Clone, Copy, Deserialize)]
struct ResponseHeader {
    /// The member's latest revision, whichever was requested.
    revision: i64,
}

/// A member's name, and its hash or why there is none.
type MemberHash<'a> = (&'a str, Result<HashResponse, String>);

/// Compares the hashes of the members in `dir`, through `client`. Writes nothing.
pub(super) async fn compare_hashes(client: PeerHttpClient, dir: &EtcdDir) -> HashComparison {
    let cluster = EtcdPeers { client, cluster_id: dir.cluster_id };
    compare_members(&dir.members, &async |member, revision| cluster.hash(member, revision).await).await
}

/// Requests the hash of a member at a revision.
trait RequestHash: AsyncFn(&Member, i64) -> Result<HashResponse, String> {}

impl<F: AsyncFn(&Member, i64) -> Result<HashResponse, String>> RequestHash for F {}

async fn compare_members(members: &[Member], request: &impl RequestHash) -> HashComparison {
    let mut members: Vec<_> = members.iter().collect();
    let mut latest = hashes(&members, LATEST, request).await;
    // Ask no member again that has failed, because each request may take until its timeout.
    let failed: Vec<_> = latest.extract_if(.., |(_, hash)| hash.is_err()).collect();
    members.retain(|member| latest.iter().any(|(name, _)| *name == member.name));

    let mut result = compare_at_common_revision(&members, &latest, request).await;
    for _ in 1..ATTEMPTS {
        if matches!(result, HashComparison::Equal { .. }) {
            break;
        }
        tokio::time::sleep(CATCH_UP_TIME).await;
        let latest = hashes(&members, LATEST, request).await;
        result = match (result, compare_at_common_revision(&members, &latest, request).await) {
            // Neither a compaction nor a comparison of fewer revisions refutes an earlier result.
            (
                earlier @ HashComparison::Different(_),
                HashComparison::Ahead(_) | HashComparison::Incomplete(_),
            )
            | (earlier @ HashComparison::Ahead(_), HashComparison::Incomplete(_)) => earlier,
            (_, next) => next,
        };
    }

    match (result, describe_failures(&failed)) {
        (result @ HashComparison::Different(_), _) | (result, None) => result,
        (HashComparison::Ahead(ahead), Some(reason)) => {
            HashComparison::Incomplete(format!("{reason}; {ahead}"))
        }
        (HashComparison::Equal { .. } | HashComparison::Incomplete(_), Some(reason)) => {
            HashComparison::Incomplete(reason)
        }
    }
}

/// Compares the `latest` hashes of `members`. If their revisions differ, compares the hashes at the highest of them, or
/// else at the lowest.
async fn compare_at_common_revision(
    members: &[&Member],
    latest: &[MemberHash<'_>],
    request: &impl RequestHash,
) -> HashComparison {
    let revisions = || latest.iter().filter_map(|(_, hash)| Some(hash.as_ref().ok()?.header.revision));
    let highest = revisions().max().unwrap_or_default();
    let lowest = revisions().min().unwrap_or_default();

    // Besides saving a scan, this works if that revision is compacted, which some releases then refuse to hash.
    if lowest == highest {
        return compare(latest, highest);
    }

    // The lowest would need no wait, but would hide the extra revisions of a member that has diverged.
    tokio::time::sleep(CATCH_UP_TIME).await;
    let at_highest = hashes(members, highest, request).await;
    let result = compare(&at_highest, highest);
    let lacks_revision =
        |(_, hash): &&MemberHash<'_>| hash.as_ref().is_err_and(|error| error.ends_with(FUTURE_REVISION));
    let behind: Vec<_> = at_highest.iter().filter(lacks_revision).map(|(name, _)| *name).collect();
    if behind.is_empty() {
        return result;
    }

    // All members have the lowest, so a majority can show which one differs.
    let ahead = at_highest.iter().filter(|(_, hash)| hash.is_ok()).map(|(name, _)| *name).collect();
    let positions = format!(
        "the data of {} is ahead of that of {}, at revision {highest}",
        sorted(ahead),
        sorted(behind)
    );
    match (compare(&hashes(members, lowest, request).await, lowest), result) {
        (different @ HashComparison::Different(_), _) | (_, different @ HashComparison::Different(_)) => {
            different
        }
        (HashComparison::Incomplete(reason), _) => {
            HashComparison::Incomplete(format!("{positions}; {reason}"))
        }
        (HashComparison::Equal { .. } | HashComparison::Ahead(_), _) => {
            HashComparison::Ahead(format!("{positions}; their hashes are equal at revision {lowest}"))
        }
    }
}

async fn hashes<'a>(
    members: &[&'a Member],
    revision: i64,
    request: &impl RequestHash,
) -> Vec<MemberHash<'a>> {
    join_all(members.iter().map(async |member| (member.name.as_str(), request(member, revision).await))).await
}

/// A client for the peer URLs of one etcd cluster.
struct EtcdPeers {
    client: PeerHttpClient,
    cluster_id: u64,
}

impl EtcdPeers {
    /// Returns the hash from the first peer URL of `member` that provides it.
    async fn hash(&self, member: &Member, revision: i64) -> Result<HashResponse, String> {
        let mut failure = "it has no peer URL".to_owned();
        for url in &member.peer_urls {
            match tokio::time::timeout(HASH_TIMEOUT, Box::pin(self.request_hash(url, revision))).await {
                Ok(Ok(hash)) => return Ok(hash),
                Ok(Err(reason)) => failure = format!("{url}: {reason}"),
                Err(_) => failure = format!("{url}: no response within {HASH_TIMEOUT:?}"),
            }
        }
        Err(failure)
    }

    async fn request_hash(&self, url: &str, revision: i64) -> Result<HashResponse, String> {
        let request = Request::get(format!("{url}/members/hashkv"))
            .header("x-etcd-cluster-id", format!("{:x}", self.cluster_id))
            .header(CONTENT_TYPE, "application/json")
            .body(full_body(json!({ "revision": revision }).to_string().into()))
            .map_err(|error| error.to_string())?;
        let response = self.client.send(Purpose::Snapshot, request).await.map_err(|error| error.reason)?;

        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| error.to_string())?.to_bytes();
        if status == StatusCode::OK {
            return serde_json::from_slice(&body).map_err(|error| format!("invalid response: {error}"));
        }

        // etcd's errors are plain text, and those of a member that already runs Kvorum are JSON.
        if status == StatusCode::NOT_FOUND || body.starts_with(b"{") {
            return Err("it no longer runs etcd, or its etcd is too old".to_owned());
        }
        Err(String::from_utf8_lossy(&body).trim().to_owned())
    }
}

/// Compares hashes that were computed at `revision`.
fn compare(hashes: &[MemberHash<'_>], revision: i64) -> HashComparison {
    // A hash covers the history since the compacted revision, so only those with the same one are comparable.
    let mut comparable = BTreeMap::<i64, BTreeMap<u32, Vec<&str>>>::new();
    for (name, response) in hashes {
        if let Ok(HashResponse { hash, compact_revision, .. }) = response {
            comparable.entry(*compact_revision).or_default().entry(*hash).or_default().push(name);
        }
    }

    if let Some(by_hash) = comparable.values().find(|by_hash| by_hash.len() > 1) {
        return HashComparison::Different(describe_difference(by_hash, revision));
    }
    if let Some(reason) = describe_failures(hashes) {
        return HashComparison::Incomplete(reason);
    }
    if comparable.len() > 1 {
        return HashComparison::Incomplete("they are compacted up to different revisions".to_owned());
    }
    HashComparison::Equal { revision }
}

/// Names the members that disagree with the majority of `by_hash`, or all if it has no majority.
fn describe_difference(by_hash: &BTreeMap<u32, Vec<&str>>, revision: i64) -> String {
    let all: Vec<_> = by_hash.values().flatten().copied().collect();
    let advice = "remove it in etcd, and add it again with an empty data directory";
    let Some(majority) = by_hash.values().find(|names| 2 * names.len() > all.len()) else {
        return format!(
            "the data of {} differs at revision {revision}, and no majority agrees; compare their keys to find the wrong member, {advice}",
            sorted(all)
        );
    };

    let others = all.into_iter().filter(|name| !majority.contains(name)).collect();
    format!(
        "the data of {} differs from that of {} at revision {revision}, and a takeover may wait for it or copy its history; {advice}",
        sorted(others),
        sorted(majority.clone())
    )
}

/// Lists `names` in order.
fn sorted(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    names.join(", ")
}

/// Returns why some members have no hash, if there are any.
fn describe_failures(hashes: &[MemberHash<'_>]) -> Option<String> {
    let mut failures = Vec::new();
    for (name, hash) in hashes {
        if let Err(reason) = hash {
            failures.push(format!("{name} at {reason}"));
        }
    }
    if failures.is_empty() { None } else { Some(failures.join("; ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Compares members `a`, `b`, … with these hashes and compacted revisions.
    fn compared(members: &[Option<(u32, i64)>]) -> String {
        let response = |member: &Option<(u32, i64)>| {
            let (hash, compact_revision) = member.ok_or("url: down")?;
            Ok(HashResponse { header: ResponseHeader { revision: 9 }, hash, compact_revision })
        };
        let hashes: Vec<_> = ["a", "b", "c", "d"].into_iter().zip(members.iter().map(response)).collect();
        format!("{:?}", compare(&hashes, 9))
    }

    #[test]
    fn hash_comparison_names_the_minority_and_ignores_other_compactions() {
        let right = Some((1, 5));
        let wrong = Some((2, 5));
        let compacted = Some((3, 7));
        for (members, expected) in [
            (&[right, right, right][..], "Equal { revision: 9 }"),
            (&[right, wrong, right], "Different(\"the data of b differs from that of a, c at revision 9"),
            (&[wrong, None, right, right], "Different(\"the data of a differs from that of c, d"),
            (&[right, wrong], "Different(\"the data of a, b differs at revision 9, and no majority"),
            (&[right, compacted, wrong], "Different(\"the data of a, c differs at"),
            (&[right, right, compacted], "Incomplete(\"they are compacted up to different"),
            (&[right, None, right], "Incomplete(\"b at url: down"),
        ] {
            assert!(compared(members).starts_with(expected), "{members:?}: {}", compared(members));
        }
    }

    /// Compares members `a`, `b` and `c`. A history has one letter for the change at each revision. A member applies the
    /// revisions after a `|` only once all have been asked twice.
    async fn compared_histories(histories: [&str; 3]) -> String {
        let member = |(id, name): (u64, &str)| Member {
            id,
            name: name.to_owned(),
            peer_urls: Vec::new(),
            client_urls: Vec::new(),
            is_learner: false,
        };
        let members: Vec<_> = (0..).zip(["a", "b", "c"]).map(member).collect();
        let requests = std::cell::Cell::new(0);
        let request = async |member: &Member, revision: i64| {
            let (applied, late) =
                histories[member.id as usize].split_once('|').unwrap_or((histories[member.id as usize], ""));
            requests.set(requests.get() + 1);
            let history = if requests.get() > 6 { format!("{applied}{late}") } else { applied.to_owned() };
            let length = if revision == LATEST { history.len() } else { revision as usize };
            let hashed = history.get(..length).ok_or(format!("url: mvcc: {FUTURE_REVISION}"))?;
            let header = ResponseHeader { revision: history.len() as i64 };
            Ok(HashResponse { header, hash: crc32c::crc32c(hashed.as_bytes()), compact_revision: 0 })
        };
        format!("{:?}", compare_members(&members, &request).await)
    }

    #[tokio::test]
    async fn hash_comparison_falls_back_to_the_lowest_revision() {
        let cases = [
            (["pq", "pxq", "pq"], "Different(\"the data of b differs from that of a, c at revision 2"),
            (["pqr", "pqr", "px"], "Different(\"the data of c differs from that of a, b at revision 2"),
            (["pqr", "pxr", "pq"], "Different(\"the data of b differs from that of a, c at revision 2"),
            (["pqr", "pqx", "pq"], "Different(\"the data of a, b differs at revision 3"),
            (
                ["pq", "pqx", "pq"],
                "Ahead(\"the data of b is ahead of that of a, c, at revision 3; their hashes",
            ),
            (["pqr", "pqr", "p"], "Ahead(\"the data of a, b is ahead of that of c, at revision 3"),
            (["pqr", "pqr", "p|qr"], "Equal { revision: 3 }"),
        ];
        let results = join_all(cases.map(|(histories, _)| compared_histories(histories))).await;
        for ((histories, expected), found) in cases.into_iter().zip(results) {
            assert!(found.starts_with(expected), "{histories:?}: {found}");
        }
    }
}
