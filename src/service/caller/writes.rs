//! The write path, from [`Caller::write`] to consensus: validation, authorization, admission, and early rejection of
//! what apply would reject.

use std::sync::Arc;

use bytes::Bytes;
use kvorum_config::RequestClass;
use kvorum_core::NodeId;
use kvorum_core::auth::{AuthError, Principal, Request};
use kvorum_core::command::{
    Alarm, AlarmKind, Command, Effect, Idempotency, Op, Outcome, OutcomeResult, Proposal, Subject, Txn, Write,
};
use kvorum_core::error::Error;
use kvorum_core::memory_budget::FlowKey;
use kvorum_mvcc::Store;
use tokio::time::Instant;

use super::Caller;
use super::apply_time::{ApplyPermit, has_op};
use crate::admission::controller::{AdmissionController, ConcurrencyPermit, Requester, WriteLoad};
use crate::admission::stages::StageTimer;
use crate::consensus::consistency::Consistency;
use crate::deadline::Deadline;
use crate::service::Service;
use crate::service::probes::no_leader;
use crate::service::validate::{check_deleted_key, check_key, check_value};
use crate::store::Level;
use crate::store::apply::MAX_CACHED_BYTES;

/// Maximum length of an idempotency key.
const MAX_IDEMPOTENCY_KEY_BYTES: usize = 256;
/// What a put or a lease counts against a limit on written bytes, besides its key and value.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// Returns the bytes that `write`, a put, transaction or lease grant, adds to `store` at most.
fn written_bytes(write: &Write, store: &Store) -> usize {
    match write.traits().subject {
        Subject::Key { key, value_bytes, .. } => {
            RECORD_OVERHEAD_BYTES + value_bytes.map_or(0, |bytes| key.len() + bytes)
        }
        Subject::Txn(txn) => txn_bytes(txn, store),
        Subject::Authenticated | Subject::Lease(_) | Subject::Store | Subject::Internal => {
            RECORD_OVERHEAD_BYTES
        }
    }
}

fn txn_bytes(txn: &Txn, store: &Store) -> usize {
    let op_bytes = |op: &Op| match op {
        Op::Put(put) => {
            // A value that the put keeps is written again. If it cannot be read, apply reports that.
            let kept = || store.value_len(&put.key).ok().flatten().unwrap_or(0);
            RECORD_OVERHEAD_BYTES + put.key.len() + put.value.as_ref().map_or_else(kept, Bytes::len)
        }
        Op::Txn(nested) => txn_bytes(nested, store),
        Op::Delete(_) | Op::Range(_) => 0,
    };
    usize::max(txn.success.iter().map(op_bytes).sum(), txn.failure.iter().map(op_bytes).sum())
}

/// Returns whether the response to `command` may have keys or values, and is stored for a retry.
fn may_store_items(command: &Command) -> bool {
    let returns_items = |op: &Op| match op {
        Op::Range(_) | Op::Txn(_) => true,
        Op::Put(put) => put.want_previous,
        Op::Delete(delete) => delete.want_previous,
    };
    let reveals_value = matches!(command.write.traits().subject, Subject::Key { reveals_value: true, .. });
    command.idempotency.is_some() && (reveals_value || has_op(&command.write, returns_items))
}

/// Charges a stored response to the limits on written bytes when dropped, so that a client cannot avoid that by
/// disconnecting.
struct StoredResponse<'a> {
    admission: &'a AdmissionController,
    requester: Requester<'a>,
    bytes: usize,
}

impl Drop for StoredResponse<'_> {
    fn drop(&mut self) {
        self.admission.charge_bytes(self.requester, || self.bytes);
    }
}

/// Charges the caller what its write has actually cost, in bytes of the `stored` response and in `apply_time`.
fn settle_costs(
    result: &Result<Outcome, Error>,
    stored: Option<&mut StoredResponse<'_>>,
    apply_time: Option<ApplyPermit<'_>>,
) {
    if let Some(stored) = stored {
        stored.bytes = result.as_ref().map_or(0, item_bytes).min(MAX_CACHED_BYTES);
    }
    if let Some(permit) = apply_time {
        permit.release();
    }
}

/// Returns the bytes of keys and values in the response of a write.
fn item_bytes(outcome: &Outcome) -> usize {
    match &outcome.result {
        OutcomeResult::Txn(txn) => txn.item_bytes(0),
        OutcomeResult::Nothing
        | OutcomeResult::Put { .. }
        | OutcomeResult::Deleted { .. }
        | OutcomeResult::Rejected(_)
        | OutcomeResult::Compacted
        | OutcomeResult::LeaseGranted { .. }
        | OutcomeResult::LeaseRevoked { .. }
        | OutcomeResult::LeasesRenewed { .. }
        | OutcomeResult::Alarm { .. } => 0,
    }
}

impl Caller {
    /// Builds the idempotency record for a client's key.
    ///
    /// The leader sets its timestamps when it proposes the command.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the key is empty or too long.
    pub fn idempotency(&self, token: Bytes) -> Result<Idempotency, Error> {
        if token.is_empty() || token.len() > MAX_IDEMPOTENCY_KEY_BYTES {
            return Err(Error::Invalid(format!(
                "the Idempotency-Key is {} bytes long; it must be 1 to {MAX_IDEMPOTENCY_KEY_BYTES} bytes",
                token.len()
            )));
        }
        let ttl =
            u64::try_from(self.service.node.config.serving.idempotency_ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(Idempotency { key: token, proposed_at_ms: 0, expires_at_ms: ttl, stamp: None })
    }

    /// Parses a request's idempotency key and [stamp](crate::service::stamps), both of which are optional.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a malformed key or stamp, or a stamp without a key. [`Error::StaleStamp`] for a
    /// stamp of another cluster, and [`Error::Unavailable`] for any stamp while this node has no cluster.
    pub fn stamped_idempotency(
        &self,
        key: Option<&[u8]>,
        stamp: Option<&[u8]>,
    ) -> Result<Option<Idempotency>, Error> {
        let Some(key) = key else {
            if stamp.is_some() {
                let message = "X-Kvorum-Stamp has no effect without an Idempotency-Key; send both";
                return Err(Error::Invalid(message.to_owned()));
            }
            return Ok(None);
        };

        let idempotency = self.idempotency(Bytes::copy_from_slice(key))?;
        let stamp = stamp.map(|stamp| self.service.parse_stamp(stamp)).transpose()?;
        Ok(Some(Idempotency { stamp, ..idempotency }))
    }

    /// Issues an idempotency stamp. Requires no permission.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if this node has no stamp and no leader is reachable.
    pub async fn stamp(&self) -> Result<String, Error> {
        if let Some(stamp) = self.service.stamp() {
            return Ok(stamp);
        }
        let deadline = self.deadline();
        self.await_root(deadline).await?;
        self.wait_for_read_index(Consistency::Linearizable, deadline, None).await?;
        self.service.stamp().ok_or_else(no_leader)
    }

    /// Returns the log index of a stamp issued now, for writes that the node itself retries.
    pub fn stamp_index(&self) -> u64 {
        self.service.stamp_index()
    }

    /// Returns a caller whose write carries `idempotency`. Use it for a single request, and only if every
    /// attempt proposes the same command.
    #[must_use]
    pub fn with_idempotency(&self, idempotency: Option<Idempotency>) -> Self {
        Self { idempotency: idempotency.map(Arc::new), ..self.clone() }
    }

    /// Commits and applies `command`, and returns its outcome.
    ///
    /// # Errors
    /// Returns an [`Error`] if permission is denied, a limit is exceeded, a precondition fails, or the
    /// cluster cannot commit the write. Only [`Error::Unknown`] means that the write may still commit; after
    /// any other error it was not executed.
    pub async fn write(&self, mut command: Command) -> Result<Outcome, Error> {
        // Even a caller with the cluster secret waits, or the cluster would no longer be empty, and would stay open.
        if self.service.node.empty_cluster_password().is_some() && self.service.node.awaits_root() {
            Box::pin(self.service.await_root(self.deadline())).await?;
        }

        if let Some(idempotency) = &self.idempotency {
            command.idempotency.get_or_insert_with(|| Idempotency::clone(idempotency));
        }
        self.check_key_and_value(&command.write)?;

        // The command carries its principal, so that apply can authorize it again at its position in the log.
        let principal = self.authorize_latest(Request::Write(&command)).await?;
        let command = command.with_principal(principal.clone().for_level(self.service.node.feature_level()));

        // Start timing only now, because password verification is deliberately slow.
        let mut timer = self.service.stats.slow.time(Request::Write(&command), self.client_addr);
        timer.principal = Some(principal);
        let result = self.write_authorized(&command, &timer.stages).await;
        timer.finish(&result, item_bytes);

        if let (Some(tracked), Ok(outcome)) = (&self.tracked, &result) {
            tracked.record_revision(outcome.revision);
        }
        result
    }

    /// Validates a write to a single key. Other kinds of write are validated by the methods that build them.
    pub(super) fn check_key_and_value(&self, write: &Write) -> Result<(), Error> {
        let Subject::Key { key, value_bytes, .. } = write.traits().subject else { return Ok(()) };
        if let Some(value_bytes) = value_bytes {
            check_key(key, self.limits())?;
            check_value(value_bytes, self.limits())
        } else {
            check_deleted_key(key)
        }
    }

    /// Passes `command` through admission control, and commits it.
    async fn write_authorized(&self, command: &Command, timer: &StageTimer) -> Result<Outcome, Error> {
        let Service { admission, stats, .. } = &*self.service;
        let requester = self.requester(&command.principal);
        let rejected = |error: &Error| stats.record_rejected_write(error);

        // The write needs a concurrency permit and, if it may be expensive to apply, a share of the apply time.
        let _permit = self.acquire_write_permit(command, requester).inspect_err(rejected)?;
        let apply_time = self.acquire_apply_time(command).await.inspect_err(rejected)?;

        // A response that is stored for retries counts at its maximum size until the outcome is known.
        let mut stored = may_store_items(command).then(|| StoredResponse {
            admission,
            requester,
            bytes: MAX_CACHED_BYTES,
        });
        let result =
            match self.admit_written_bytes(command, requester, stored.is_some()).inspect_err(rejected) {
                Ok(()) => {
                    let source = self.load_source(Some(&command.principal));
                    let counted = stats.load.begin(source, Request::Write(command));
                    let result =
                        self.service.timed_write(self.flow_key(), command, self.deadline(), timer).await;
                    counted.finish(result.as_ref().map_or(0, item_bytes));
                    result
                }
                Err(error) => Err(error),
            };

        // A write whose outcome is unknown may still be applied, so its costs are not known yet.
        if !matches!(result, Err(Error::Unknown { .. })) {
            settle_costs(&result, stored.as_mut(), apply_time);
        }

        match result {
            // This node had not yet applied the entry that enabled authentication.
            Err(Error::Auth(AuthError::Anonymous))
                if command.principal == Principal::Anonymous && self.has_credentials() =>
            {
                self.retry_authenticated(command, timer).await
            }
            Err(denied @ Error::Auth(AuthError::Denied)) => Err(self.explain_denied_write(command, denied)),
            result => result,
        }
    }

    /// Acquires a concurrency permit for `command`, given the backlog of writes and the client's timeout.
    fn acquire_write_permit(
        &self,
        command: &Command,
        requester: Requester<'_>,
    ) -> Result<ConcurrencyPermit<'_>, Error> {
        let Service { admission, consensus, node, .. } = &*self.service;
        let class = command.write.traits().class;
        let load = WriteLoad { pending: consensus.backlog.len(), expected: consensus.expected_wait() };
        let frees_space =
            || !command.write.may_add() && node.state_machine.mvcc().alarm_of(AlarmKind::NoSpace).is_some();
        admission.admit_write(class, requester, load, self.client_timeout(), frees_space)
    }

    /// Applies the limits on written bytes to `command`, if it may add data or `stores_response`.
    fn admit_written_bytes(
        &self,
        command: &Command,
        requester: Requester<'_>,
        stores_response: bool,
    ) -> Result<(), Error> {
        let Service { admission, node, .. } = &*self.service;
        let write = &command.write;
        if write.traits().class == RequestClass::Writes && (write.may_add() || stores_response) {
            admission.admit_bytes(requester, || written_bytes(write, &node.state_machine.mvcc()))?;
        }
        Ok(())
    }

    /// Catches up with the leader, and commits `command` for the principal that the caller's credentials then identify.
    async fn retry_authenticated(&self, command: &Command, timer: &StageTimer) -> Result<Outcome, Error> {
        self.service.consensus.wait_for(Consistency::Linearizable, self.deadline()).await?;
        let principal = self.authorize_latest(Request::Write(command)).await?;
        let command = command.clone().with_principal(principal.for_level(self.service.node.feature_level()));
        self.service.timed_write(self.flow_key(), &command, self.deadline(), timer).await
    }

    /// Returns an error that names the permission that `command` lacks, or else `denied`. Apply reports only the fact,
    /// but this node now has the same permissions.
    fn explain_denied_write(&self, command: &Command, denied: Error) -> Error {
        match self.check_permission(Request::Write(command)) {
            Err(explained @ Error::PermissionDenied(_)) => explained,
            Ok(_) | Err(_) => denied,
        }
    }
}

impl Service {
    /// Commits and applies a command that is already authorized or originates from this node.
    pub(in crate::service) async fn write(
        &self,
        command: &Command,
        deadline: Deadline,
    ) -> Result<Outcome, Error> {
        self.timed_write(FlowKey::default(), command, deadline, &StageTimer::start()).await
    }

    /// Like [`Self::write`], and records the stages in `timer`.
    async fn timed_write(
        &self,
        flow_key: FlowKey,
        command: &Command,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        self.stats.writes.increment();
        let started = Instant::now();
        let result = self.check_and_commit(flow_key, command, deadline, timer).await;

        match &result {
            Ok(_) => self.stats.write_latency.observe(started.elapsed()),
            Err(error) => self.stats.write_failures.add(error),
        }
        result
    }

    /// Rejects early what apply would reject, then commits `command`. A rejection by apply becomes an [`Error`].
    async fn check_and_commit(
        &self,
        flow_key: FlowKey,
        command: &Command,
        deadline: Deadline,
        timer: &StageTimer,
    ) -> Result<Outcome, Error> {
        // Join the backlog first, so that a shutdown either waits for this write or rejects it.
        let _pending = self.consensus.backlog.add_local()?;

        let proposal = command.encode();
        self.check_feature_level(&proposal, deadline).await?;
        if let Write::Txn(_) = command.write {
            self.check_size(&proposal)?;
        }
        self.check_space(command, deadline).await?;

        let outcome = self.consensus.commit(flow_key, &proposal, deadline, timer).await?;
        self.complete_write(flow_key, command, outcome)
    }

    /// Converts the `outcome` of the applied `command` to the client's result.
    fn complete_write(
        &self,
        flow_key: FlowKey,
        command: &Command,
        outcome: Outcome,
    ) -> Result<Outcome, Error> {
        // From here on, the response counts against the caller's share of the memory budget.
        let outcome = outcome.charged_to(|| self.admission.memory_of(flow_key));
        self.consensus.backlog.record_completed(1);

        if let OutcomeResult::Rejected(rejection) = outcome.result {
            return Err(self.node.rejection_error(rejection, &command.principal, outcome.revision));
        }
        Ok(outcome)
    }

    /// Rejects a command that needs a higher feature level than the cluster has. It waits until the deadline
    /// first, because the level rises within seconds of an upgrade.
    async fn check_feature_level(&self, proposal: &Proposal, deadline: Deadline) -> Result<(), Error> {
        let needed = proposal.feature_level();
        if needed <= self.node.feature_level() {
            return Ok(());
        }

        let raised = self.consensus.wait_for_state(|| needed <= self.node.feature_level());
        if let Ok(Ok(())) = tokio::time::timeout_at(deadline.at, raised).await {
            return Ok(());
        }

        let agreed = self.node.feature_level();
        let reason = format!(
            "this request requires feature level {needed}, but the cluster is at {agreed}; upgrade all members, and if `auto_finalize` is off, run `kvorum upgrade finalize` (with etcd's flags, it needs KVORUM_HTTP_ADDR)"
        );
        Err(Error::unavailable(reason))
    }

    fn check_size(&self, proposal: &Proposal) -> Result<(), Error> {
        let size = proposal.as_bytes().len();
        let limit = self.node.limits().max_request_bytes;
        if size <= limit {
            return Ok(());
        }
        Err(Error::TooLarge { what: "the transaction", size, limit, option: "max_request_bytes" })
    }

    /// Rejects a write that apply would reject for lack of disk space or for a quota, before it uses log space on
    /// every node: such a client often keeps retrying.
    async fn check_space(&self, command: &Command, deadline: Deadline) -> Result<(), Error> {
        if self.space_error(command).is_none() {
            return Ok(());
        }

        // A lagging node could reject a write that fits by now, or has been executed. If it cannot catch up by read
        // index, leave the decision to apply.
        if self.consensus.wait_for(Consistency::Linearizable, deadline).await.is_err() {
            return Ok(());
        }
        let Some(error) = self.space_error(command) else { return Ok(()) };

        // A retry gets the outcome of its first attempt, even on a full disk.
        if self.node.has_recorded_outcome(command) {
            return Ok(());
        }
        Err(error)
    }

    /// Returns the error for `command` if, in this node's state, a full disk or a quota leaves no room for it.
    fn space_error(&self, command: &Command) -> Option<Error> {
        if let Some(member) = self.member_without_space(&command.write) {
            return Some(Error::NoSpace { member });
        }
        self.quota_error(command)
    }

    /// Returns the first member that has no space for `write`. When this node's reserve is nearly exhausted, that
    /// includes deletes, because deleted data is kept until compaction.
    fn member_without_space(&self, write: &Write) -> Option<NodeId> {
        let store = self.node.state_machine.mvcc();
        if store.alarm_of(AlarmKind::Corrupt).is_some() {
            // The corruption alarm takes precedence in the error.
            return None;
        }

        let alarm = store.alarm_of(AlarmKind::NoSpace);
        if let Some(Alarm { member, .. }) = alarm
            && write.may_add()
        {
            return Some(member);
        }

        let space = &self.node.space;
        let is_short = write.traits().effect >= Effect::Changes && space.fullest().level() == Level::Critical;
        // Otherwise the other members accept the same write, so rejecting it here would save no space.
        (is_short && (alarm.is_some() || space.own_level() == Level::Critical)).then(|| self.node.id())
    }

    /// Returns the error for a put that exceeds a quota. A write whose outcome depends on more than its key, or whose
    /// key is not cached, is left to apply.
    fn quota_error(&self, command: &Command) -> Option<Error> {
        let (Write::Put { key, value, lease: 0 }, None) = (&command.write, &command.condition) else {
            return None;
        };
        let store = self.node.state_machine.mvcc();
        let rejection = kvorum_mvcc::cache_only(|| store.quota_rejection(key, value.len())).ok()??;
        Some(self.node.rejection_error(rejection, &command.principal, store.revision()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvorum_core::command::FEATURE_LEVEL;

    use super::*;
    use crate::node::replica::testing::{NOWHERE, Node};

    #[test]
    fn command_is_rejected_until_the_cluster_has_its_feature_level() {
        let next = FEATURE_LEVEL + 1;
        let check = |supported, timeout| {
            let node = Node::start_single_voter(NOWHERE, |config| config.feature_level = supported);
            let proposal = Proposal::from_bytes(vec![next].into());
            let service = &node.replica.service;
            node.run(async { service.check_feature_level(&proposal, Deadline::after(timeout)).await })
        };
        let rejected = check(FEATURE_LEVEL, Duration::from_millis(100));
        assert!(matches!(rejected, Err(Error::Unavailable { .. })), "{rejected:?}");
        check(next, Duration::from_secs(60)).unwrap();
    }
}
