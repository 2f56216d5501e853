//! Backups: all of the store in one file, as a node sends it, and what is known of the archive.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::credentials::Field;
use crate::error::root_cause;
use crate::request::{Call, Stream};
use crate::{Client, Consistency, Error, Mismatch};

/// How long a node may send nothing. Its disk may be busy, but not for that long.
const LONGEST_SILENCE: Duration = Duration::from_secs(60);

/// A backup that a node is sending.
#[derive(Debug)]
pub struct Backup {
    stream: Stream,
}

/// The archive to which a cluster ships all that happens in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    /// The cluster.
    pub cluster_id: Option<String>,
    /// The bucket or folder; `None` if there is no archive.
    pub target: Option<String>,
    /// The last moment that can be restored, in milliseconds of Unix time, if it is known.
    pub latest_restorable_ms: Option<u64>,
    /// How long ago that was, in milliseconds.
    pub lag_ms: Option<u64>,
    /// The stretches of time of which each moment can be restored, the oldest first.
    pub windows: Vec<ArchiveWindow>,
    /// Copies of the whole state.
    pub bases: u64,
    /// Pieces of the log.
    pub segments: u64,
    /// Bytes of all of it.
    pub bytes: u64,
    /// The last test restore that has ended.
    pub last_test_restore: Option<TestRestore>,
    /// Why the archive can't be written or read now, and what to do.
    pub last_error: Option<String>,
    /// The trouble with the archive that lasts until somebody fixes it, and how to.
    #[serde(default)]
    pub blocking_error: Option<String>,
    /// Why the cluster is not archiving now, whichever node is the cause, and what to do.
    #[serde(default)]
    pub stopped: Option<String>,
    /// The cluster-wide settings whose values differ between members.
    #[serde(default)]
    pub mismatches: Vec<Mismatch>,
}

/// Two moments between which each one can be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveWindow {
    /// The first one.
    pub from: ArchiveMoment,
    /// The last one.
    pub to: ArchiveMoment,
}

/// A revision, and the time at which it was there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveMoment {
    /// The revision.
    pub revision: i64,
    /// The time, in milliseconds of Unix time.
    pub time_ms: u64,
}

/// A restore that was made to prove the archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestRestore {
    /// The node that made it.
    pub node_id: u64,
    /// When it ended, in milliseconds of Unix time.
    pub finished_ms: u64,
    /// The moment that was restored, if it came so far.
    pub restored: Option<ArchiveMoment>,
    /// The keys that there were then.
    pub keys: u64,
    /// Bytes that were read for it.
    pub bytes: u64,
    /// Why it failed.
    pub error: Option<String>,
}

impl Client {
    /// The state of the cluster's archive, as the node that answers knows it.
    pub async fn archive_status(&self) -> Result<ArchiveStatus, Error> {
        self.execute(&Call::read("/v1/backup/status").of_field(Field::Oversight)).await?.json()
    }

    /// Asks for a backup of the whole store. With [`Consistency::Local`] it holds what the node that
    /// answers has, also without a majority; else all that was acknowledged before the call.
    ///
    /// The client's time limit is how long it tries to be served, and not for the pieces that follow.
    pub async fn backup(&self, consistency: Consistency) -> Result<Backup, Error> {
        let call = consistency.add_to(Call::read("/v1/backup")).of_field(Field::Management);
        Ok(Backup { stream: self.execute_as(&call).await? })
    }
}

impl Backup {
    /// The endpoint that sends it.
    pub fn endpoint(&self) -> &str {
        &self.stream.endpoint
    }

    /// The next bytes of the file, cut anywhere; `None` at the end. The file itself tells whether it
    /// is whole.
    ///
    /// # Errors
    /// `Unavailable` if it breaks off: nobody sends the rest, and it has to be asked for anew.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let endpoint = &self.stream.endpoint;
        let broken_off =
            |why: String| Error::unavailable(format!("the backup from {endpoint} broke off: {why}"));
        match tokio::time::timeout(LONGEST_SILENCE, self.stream.response.chunk()).await {
            Ok(Ok(piece)) => Ok(piece),
            Ok(Err(error)) => Err(broken_off(root_cause(&error))),
            Err(_) => Err(broken_off(format!("nothing came for {LONGEST_SILENCE:.0?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use super::*;

    #[tokio::test]
    async fn a_backup_is_asked_of_the_next_node_until_one_sends_it() {
        let busy = Scripted::steps([Step::error(429, "overloaded")]).await;
        let node = Scripted::steps([Step::Stream { body: b"all of it".to_vec(), stays: false }]).await;
        let client = Client::builder().endpoints([busy.addr(), node.addr()]).build().unwrap();
        let mut backup = client.backup(Consistency::Local).await.unwrap();
        assert_eq!(backup.endpoint(), node.addr());
        let mut file = Vec::new();
        while let Some(piece) = backup.next().await.unwrap() {
            file.extend_from_slice(&piece);
        }
        assert_eq!(file, b"all of it");
        assert_eq!(busy.requests()[0].target, "/v1/backup?consistency=local");
        client.backup(Consistency::Linearizable).await.unwrap();
        assert_eq!(node.requests()[1].target, "/v1/backup");
    }
}
