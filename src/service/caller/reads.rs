//! Key and range reads. A linearizable read waits for the read index, then reads the local state.

use std::sync::Arc;

use kvorum_config::RequestClass;
use kvorum_core::auth::{AuthStore, Request};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_mvcc::{KeyValue, Lookup, Page, RangeQuery, SalvagedRange, ScanBudget, Store};

use crate::admission::controller::ConcurrencyPermit;
use crate::admission::slow_log::SlowRequestTimer;
use crate::admission::stages::Stage;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;

use super::Caller;

/// Returns the bytes of keys and values in `items`.
pub(super) fn item_bytes(items: &[KeyValue]) -> usize {
    items.iter().map(|item| item.key.len() + item.record.value.len()).sum()
}

/// Guard for a read in progress.
pub(super) struct ReadGuard<'a> {
    /// The deadline for reading the data.
    pub(super) deadline: Deadline,
    /// The auth store when the read began, if authentication was enabled.
    auth_store: Option<Arc<AuthStore>>,
    _permit: ConcurrencyPermit<'a>,
    request: Request<'a>,
    pub(super) timer: SlowRequestTimer<'a>,
}

impl Caller {
    /// Begins a read at the revision `at`, or at the current one. Every read goes through these steps:
    ///
    /// 1. Unauthenticated clients and clients over their limits are rejected before they cause any work.
    /// 2. The leader confirms the read index, and this node applies the log up to it.
    /// 3. The request is authorized against the auth store of that state.
    /// 4. No corruption alarm may be active.
    /// 5. [`Self::end_read`] reads the data, for as long as the request is authorized.
    ///
    /// # Errors
    /// [`Error::Auth`], [`Error::Overloaded`], [`Error::Unavailable`], [`Error::ReadTimeout`] or
    /// [`Error::CorruptAlarm`], depending on the step that fails.
    pub(super) async fn begin_read<'a>(
        &'a self,
        request: Request<'a>,
        at: Option<i64>,
        consistency: Consistency,
    ) -> Result<ReadGuard<'a>, Error> {
        let deadline = self.verify_pending_password(self.deadline()).await?;
        // Start timing only now, because password verification is deliberately slow.
        let mut timer = self.service.stats.slow.time(request, self.client_addr);

        // Capture the auth store before authorizing, so that no later change is missed.
        let auth_store = {
            let current = self.service.node.state_machine.auth_store();
            current.is_enabled().then(|| Arc::clone(&current))
        };

        let class = read_class(request);
        let admitted = async {
            // Admit the read before it causes a read index round, unless only catching up could grant the permission.
            let mut permit = None;
            if consistency != Consistency::Local
                && let Some(principal) = self.preauthorize(deadline, request).await?
            {
                permit = Some(self.admit(class, &principal)?);
                timer.principal = Some(principal);
                timer.stages.enter(Stage::ReadIndex);
            }
            self.wait_for_read_index(consistency, deadline, Some(&timer.stages)).await?;

            // Authorize again: before catching up, this node may have considered authentication disabled.
            let principal = self.authorize_until(deadline, request).await?;
            let permit = permit.map_or_else(|| self.admit(class, &principal), Ok)?;
            timer.principal = Some(principal);

            if consistency == Consistency::Local {
                self.catch_up_to(at).await;
            }
            self.service.node.ensure_no_corrupt_alarm().map(|()| permit)
        };

        // A read that fails here may have been slow too.
        let permit = match admitted.await {
            Ok(permit) => permit,
            Err(error) => {
                timer.finish(&Err(error.clone()), |()| 0);
                return Err(error);
            }
        };

        timer.stages.enter(Stage::Scan);
        self.service.stats.reads.ranges.increment();
        Ok(ReadGuard { deadline: self.read_deadline(deadline), auth_store, _permit: permit, request, timer })
    }

    /// Applies deferred commits if `revision` is ahead of this node, since another node may have just returned it.
    pub(super) async fn catch_up_to(&self, revision: Option<i64>) {
        if revision.is_some_and(|revision| revision > self.service.node.revision()) {
            self.service.consensus.apply_deferred_commits().await;
        }
    }

    /// Runs `read` and returns its result, after authorizing it again if the auth store has changed: it may
    /// contain keys written after the permission was revoked. `size` returns its bytes of keys and values.
    ///
    /// # Errors
    /// As for [`Self::check_permission`], and otherwise that of `read`.
    pub(super) async fn end_read<T>(
        &self,
        guard: ReadGuard<'_>,
        read: impl Future<Output = Result<T, Error>>,
        size: impl FnOnce(&T) -> usize,
    ) -> Result<T, Error> {
        let source = self.load_source(guard.timer.principal.as_ref());
        let counted = self.service.stats.load.begin(source, guard.request);

        let mut result = self.until_revoked(guard.request, read).await;
        let is_unchanged = {
            let auth_store = self.service.node.state_machine.auth_store();
            !auth_store.is_enabled()
                || guard.auth_store.as_ref().is_some_and(|before| Arc::ptr_eq(before, &auth_store))
        };
        if !is_unchanged {
            result = self.authorize_until(guard.deadline, guard.request).await.and(result);
        }

        let bytes = result.as_ref().map_or(0, size);
        counted.finish(bytes);
        guard.timer.finish(&result, |_| bytes);
        result
    }

    /// Reads one key, at the current revision or at `at`.
    ///
    /// # Errors
    /// [`Error::Auth`] if permission is denied, [`Error::Compacted`] or [`Error::FutureRevision`] if the
    /// revision cannot be read, [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the
    /// read in time.
    pub async fn get(&self, key: &[u8], at: Option<i64>, consistency: Consistency) -> Result<Lookup, Error> {
        let guard = self.begin_read(Request::ReadKey(key), at, consistency).await?;
        let node = &self.service.node;
        let deadline = guard.deadline;
        let read = async {
            if let Some(found) = node.try_read_inline(|store| store.get(key, at)) {
                return found;
            }
            let key = key.to_vec();
            Box::pin(node.read_from_disk(self.flow_key(), deadline, move |store| store.get(&key, at))).await
        };
        self.end_read(guard, read, |found| {
            found.record.as_ref().map_or(0, |record| key.len() + record.value.len())
        })
        .await
    }

    /// Returns the store revision. If `consistency` is linearizable, it covers every write acknowledged
    /// before the call.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if no leader confirms the read in time.
    pub async fn revision_as_of(&self, consistency: Consistency) -> Result<i64, Error> {
        self.catch_up_and_authorize(Request::ClusterInfo, consistency, self.deadline()).await?;
        Ok(self.service.node.revision())
    }

    /// Reads one page of a range.
    ///
    /// # Errors
    /// See [`Self::get`].
    pub async fn range(&self, query: RangeQuery, consistency: Consistency) -> Result<Page, Error> {
        let keys = query.keys();
        let guard = self.begin_read(Request::Read(&keys), query.at, consistency).await?;
        let page = self
            .service
            .node
            .scan(self.flow_key(), guard.deadline, move |store, budget| store.range(&query, budget));
        self.end_read(guard, page, |page| item_bytes(&page.items)).await
    }

    /// Reads one page of a range, skipping the parts that are corrupt on this node.
    ///
    /// # Errors
    /// See [`range`](Self::range), except that corruption is not an error.
    pub async fn range_skipping_corrupt(
        &self,
        query: RangeQuery,
        consistency: Consistency,
    ) -> Result<SalvagedRange, Error> {
        let keys = query.keys();
        let guard = self.begin_read(Request::Read(&keys), query.at, consistency).await?;

        let read =
            move |store: &Store, budget: &ScanBudget<'_>| store.range_skipping_corruption(&query, budget);
        let readable = self.service.node.scan(self.flow_key(), guard.deadline, read);
        let size = |readable: &_| {
            if let SalvagedRange::Page { page, .. } = readable { item_bytes(&page.items) } else { 0 }
        };
        let readable = self.end_read(guard, readable, size).await?;

        // The read succeeds, but the node must still learn of the corruption.
        if let SalvagedRange::Page { corruption: Some(corruption), .. }
        | SalvagedRange::Gap { corruption, .. } = &readable
        {
            self.service.node.state_machine.record_corruption(corruption);
        }
        Ok(readable)
    }
}

/// Returns the request class of a read.
fn read_class(request: Request<'_>) -> RequestClass {
    let is_point_read = matches!(request, Request::ReadKey(_) | Request::Read(KeyRange::One(_)))
        || matches!(request, Request::Txn(txn) if txn.has_only_point_ops());
    if is_point_read { RequestClass::Reads } else { RequestClass::Ranges }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use futures_util::future::join_all;
    use kvorum_core::command::Command;
    use kvorum_core::keyspace::RangeRequest;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn read_that_waits_for_the_disk_holds_up_neither_cached_reads_nor_writes() {
        // This host allows one disk read at a time.
        let node = Node::start_single_voter(NOWHERE, |config| config.storage.host.tasks = 16);
        let caller = node.anonymous();
        let context = &node.replica.service.node;
        // Too large for the record cache.
        let value = vec![7; 10_000];
        for key in ["cold", "overwritten"] {
            node.run(caller.write(Command::put(key, value.clone()))).unwrap();
        }
        context.state_machine.mvcc().flush().unwrap();

        node.run(async {
            let (resume, resumed) = sync_channel::<()>(0);
            let mut stalled =
                Box::pin(
                    context.point_reads.run(&context.runtime, caller.flow_key(), move || resumed.recv()),
                );
            assert!((&mut stalled).now_or_never().is_none());

            let get =
                caller.get(b"cold", None, Consistency::Local).map(|found| found.unwrap().record.unwrap());
            let range = caller.read(RangeRequest::new(KeyRange::One("cold".into())), Consistency::Local);
            let range = range.map(|found| found.unwrap().1.items.remove(0).record);
            let mut misses = [get.boxed_local(), range.boxed_local()];
            for miss in &mut misses {
                tokio::time::timeout(Duration::from_millis(50), miss)
                    .await
                    .expect_err("it waits for the pool");
            }

            caller.write(Command::put("overwritten", "v")).await.unwrap();
            let cached = caller.get(b"overwritten", None, Consistency::Linearizable).await.unwrap();
            assert_eq!(cached.record.unwrap().value, "v");

            drop((resume, stalled));
            assert!(join_all(misses).await.iter().all(|record| record.value == value));
        });
    }
}
