//! Closes the connections of deleted users.
//!
//! A stream ends only when its client reads or sends. One that does neither would keep its permits, watchers and
//! memory for ever, and deleting the user is the operator's last resort.

use std::sync::Arc;
use std::time::Duration;

use kvorum_core::memory_budget::FlowKey;

use crate::admission::connections::Connections;
use crate::service::Service;

/// How long clients have to receive the errors of their requests.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

impl Service {
    /// Starts closing the busy `connections` of each user that is deleted, until the service is dropped.
    pub fn disconnect_deleted_users(self: &Arc<Self>, connections: Arc<Connections>) {
        let service = Arc::downgrade(self);
        let store = &self.node.state_machine;
        let mut changes = store.watch_auth_store();
        let mut known = store.auth_store_arc();
        let auth_store = move || Some(service.upgrade()?.node.state_machine.auth_store_arc());

        self.node.runtime.spawn(async move {
            while let (Ok(()), Some(current)) = (changes.changed().await, auth_store()) {
                for (name, _) in known.users().filter(|(name, _)| current.user(name).is_err()) {
                    let name = name.clone();
                    let connections = Arc::clone(&connections);
                    let auth_store = auth_store.clone();
                    crate::tasks::spawn(async move {
                        tokio::time::sleep(GRACE_PERIOD).await;
                        // The user may have been created again, or authentication disabled, in the meantime.
                        if auth_store().is_some_and(|store| store.is_enabled() && store.user(&name).is_err())
                        {
                            connections.close_busy_of(FlowKey::user(&name));
                        }
                    });
                }
                known = current;
            }
        });
    }
}
