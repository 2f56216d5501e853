//! Backups: downloading the whole store as one file, and the status of the continuous archive.

use std::time::Duration;

use crate::ArchiveStatus;
use bytes::Bytes;
use kvorum_client_tls::describe_network_error;

use crate::credentials::AuthScope;
use crate::request::{ApiRequest, StreamingReply};
use crate::{Client, Consistency, Error};

/// Idle timeout of a backup stream. A node's disk may be busy, but not for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The path from which a backup is streamed.
pub(crate) const BACKUP_PATH: &str = "/v1/backup";

/// A backup being streamed from a node.
#[derive(Debug)]
pub struct Backup {
    stream: StreamingReply,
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
        let request = consistency.add_to(ApiRequest::read(BACKUP_PATH)).with_scope(AuthScope::Management);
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
            Ok(Err(error)) => Err(interrupted(describe_network_error(&error))),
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
        assert!(busy.requests()[0].header("x-kvorum-timeout-ms").is_some());
        client.backup(Consistency::Linearizable).await.unwrap();
        assert_eq!(node.requests()[1].target, "/v1/backup");
    }
}
