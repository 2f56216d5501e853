//! Disk usage, by key prefix and by kind of file.

use std::sync::Arc;

use kvorum_api::DiskUsage;
use kvorum_core::auth::Request;
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{FileUsage, LargeValueBytes, UsagePage, UsageQuery};

use super::Caller;
use crate::consensus::consistency::Consistency;
use crate::tasks;

impl Caller {
    /// Reads one page of the usage of a prefix. The last page for all keys comes with this node's disk usage.
    ///
    /// # Errors
    /// [`Error::Auth`] unless the caller may read the whole prefix, [`Error::Unavailable`] or
    /// [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn usage(
        &self,
        query: UsageQuery,
        consistency: Consistency,
    ) -> Result<(UsagePage, Option<DiskUsage>), Error> {
        let keys = KeyRange::prefix(query.prefix.clone());
        let is_all = query.prefix.is_empty();
        let mut guard = self.begin_read(Request::Read(&keys), None, consistency).await?;
        // Pages are long by design, and would displace the slow requests that the operator is investigating.
        guard.timer.discard();

        let page = self
            .service
            .node
            .scan(self.flow_key(), guard.deadline, move |store, budget| query.read(store, budget));
        let page =
            self.end_read(guard, page, |page| page.groups.keys().map(|group| group.name.len()).sum()).await?;

        let disk = if is_all && page.next.is_none() {
            Some(self.disk_usage(page.large_values).await?)
        } else {
            None
        };
        Ok((page, disk))
    }

    async fn disk_usage(&self, large_values: LargeValueBytes) -> Result<DiskUsage, Error> {
        let node = Arc::clone(&self.service.node);
        let measured = tasks::spawn_blocking(move || {
            let FileUsage { state, history, garbage } =
                FileUsage::estimate(&node.state_machine.mvcc(), large_values);
            let snapshots = node.state_machine.snapshots();
            DiskUsage {
                node_id: node.id(),
                state_bytes: state,
                history_bytes: history,
                garbage_bytes: garbage,
                log_bytes: node.data.log_bytes(),
                snapshot_bytes: snapshots.stale_bytes() + snapshots.partial().bytes(),
                free_bytes: node.space.usage().free,
            }
        });
        measured.await.map_err(|error| self.service.node.internal(error))
    }
}
