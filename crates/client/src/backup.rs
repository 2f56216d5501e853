//! Backups: downloading the whole store as one file, and the status of the continuous archive.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::credentials::AuthScope;
use crate::error::root_cause;
use crate::request::{ApiRequest, StreamingReply};
use crate::{Client, Consistency, Error, Mismatch};

/// Idle timeout of a backup stream. A node's disk may be busy, but not for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup being streamed from a node.
#[derive(Debug)]
pub struct Backup {
    stream: StreamingReply,
}

/// Status of the archive that a cluster continuously backs up to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// The cluster ID.
    pub cluster_id: Option<String>,
    /// The bucket or directory; `None` if there is no archive.
    pub target: Option<String>,
    /// The latest restorable time in Unix milliseconds, if known.
    pub latest_restorable_ms: Option<u64>,
    /// Age of the latest restorable time, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The point-in-time recovery windows, oldest first.
    pub windows: Vec<ArchiveWindow>,
    /// Number of base backups.
    pub bases: u64,
    /// Number of log segments.
    pub segments: u64,
    /// Total size in bytes.
    pub bytes: u64,
    /// The last completed test restore.
    pub last_test_restore: Option<TestRestore>,
    /// Why the archive currently cannot be written or read, and what to do.
    pub last_error: Option<String>,
    /// An archive error that persists until an operator fixes it, and how to fix it.
    #[serde(default)]
    pub blocking_error: Option<String>,
    /// Why the cluster is not archiving now, whichever node is the cause, and what to do.
    #[serde(default)]
    pub stopped: Option<String>,
    /// The cluster-wide settings whose values differ between members.
    #[serde(default)]
    pub mismatches: Vec<Mismatch>,
}

/// A range in which every point in time can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveWindow {
    /// The earliest restorable point.
    pub from: ArchivePoint,
    /// The latest restorable point.
    pub to: ArchivePoint,
}

/// A revision and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivePoint {
    /// The revision.
    pub revision: i64,
    /// The time, in Unix milliseconds.
    pub time_ms: u64,
}

/// A test restore that was run to verify the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestore {
    /// The node that ran it.
    pub node_id: u64,
    /// When it finished, in Unix milliseconds.
    pub finished_ms: u64,
    /// The point in time that was restored, if the restore got that far.
    pub restored: Option<ArchivePoint>,
    /// Number of keys in the restored state.
    pub keys: u64,
    /// Bytes read from the archive.
    pub bytes: u64,
    /// Why it failed.
    pub error: Option<String>,
}

impl Client {
    /// Returns the status of the cluster's archive, as seen by the responding node.
    pub async fn archive_status(&self) -> Result<ArchiveStatus, Error> {
        self.execute(&ApiRequest::read("/v1/backup/status").with_scope(AuthScope::Admin)).await?.json()
    }

    /// Requests a backup of the whole store. With [`Consistency::Local`], it contains the responding node's
    /// state and needs no quorum. Otherwise it contains every write acknowledged before the request.
    ///
    /// The client's timeout applies to starting the stream, not to the download.
    pub async fn backup(&self, consistency: Consistency) -> Result<Backup, Error> {
        let request = consistency.add_to(ApiRequest::read("/v1/backup")).with_scope(AuthScope::Management);
        Ok(Backup { stream: self.execute_as(&request).await? })
    }
}

impl Backup {
    /// Returns the endpoint that is sending the backup.
    pub fn endpoint(&self) -> &str {
        &self.stream.endpoint
    }

    /// Returns the next chunk of the file, or `None` at the end. Chunk boundaries are arbitrary. Verify the
    /// file to check that it is complete.
    ///
    /// # Errors
    /// `Unavailable` if the stream is interrupted. It cannot be resumed; request a new backup.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let endpoint = &self.stream.endpoint;
        let interrupted = |reason: String| {
            Error::unavailable(format!("the backup from {endpoint} was interrupted: {reason}"))
        };
        match tokio::time::timeout(IDLE_TIMEOUT, self.stream.response.chunk()).await {
            Ok(Ok(chunk)) => Ok(chunk),
            Ok(Err(error)) => Err(interrupted(root_cause(&error))),
            Err(_) => Err(interrupted(format!("no data received for {IDLE_TIMEOUT:.0?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;

    #[tokio::test]
    async fn backup_fails_over_to_next_node() {
        let busy = MockServer::steps([Step::error(429, "overloaded")]).await;
        let node = MockServer::steps([Step::Stream { body: b"all of it".to_vec(), keep_open: false }]).await;
        let client = Client::builder().endpoints([busy.addr(), node.addr()]).build().unwrap();
        let mut backup = client.backup(Consistency::Local).await.unwrap();
        assert_eq!(backup.endpoint(), node.addr());
        let mut file = Vec::new();
        while let Some(chunk) = backup.next().await.unwrap() {
            file.extend_from_slice(&chunk);
        }
        assert_eq!(file, b"all of it");
        assert_eq!(busy.requests()[0].target, "/v1/backup?consistency=local");
        client.backup(Consistency::Linearizable).await.unwrap();
        assert_eq!(node.requests()[1].target, "/v1/backup");
    }
}
