//! RBAC workload: guest users work on keys while their permission is revoked and granted again.
//!
//! An admin records the intervals in which the guests definitely have access and definitely do not. While
//! they do not, it writes to the keys itself: no guest may overwrite or observe those values. Guest requests
//! are recorded like all others, and checked against the intervals at the end.
//!
//! Each round uses its own keys and role, so an auth change with an unknown outcome that commits late cannot
//! affect another round.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use kvorum_harness::rng::SeededRng;
use tokio::sync::watch;
use tokio::time::Instant;

use super::session::{Session, Shared};
use super::transport::ClientTransport;
use super::{Endpoint, Recorded};
use crate::history::{
    ClientRequest, Compare, Nanos, Operation, Outcome, Step, StepResult, WatchLogEntry, keys,
};

/// Keys per round. Kept small, so that guests and admin contend.
const KEYS: usize = 2;
/// Percentage of steps in which a guest opens a short watch.
const WATCH_PERCENT: usize = 4;
/// Maximum delay between a guest's requests, in milliseconds.
const MAX_DELAY_MS: usize = 40;

/// A change to the auth store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RbacChange {
    /// Adds a role.
    AddRole(String),
    /// Deletes a role, which also revokes it from its users.
    DeleteRole(String),
    /// Grants a role read and write permission on a key prefix.
    GrantKeys(String, String),
    /// Revokes a role's permission on a key prefix.
    RevokeKeys(String, String),
    /// Grants a role to the guest user.
    GrantRole(String),
    /// Revokes a role from the guest user.
    RevokeRole(String),
}

/// The outcome of an auth change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthChangeOutcome {
    /// The auth store is in the requested state.
    Applied,
    /// The change was not applied, and never will be.
    NotApplied,
    /// The change may have been applied, or may still commit.
    Unknown,
}

/// A client with root permissions.
#[expect(async_fn_in_trait, reason = "same reason as for `ClientTransport`")]
pub trait AdminTransport: ClientTransport {
    /// Applies an auth change, without retries.
    async fn change(
        &mut self,
        endpoint: &Endpoint,
        change: &RbacChange,
        rng: &mut SeededRng,
    ) -> AuthChangeOutcome;
}

/// A guest's operations, and the timestamped values that its watches received.
type GuestHistory = (Vec<Operation>, Vec<(Nanos, String)>);

/// An interval in which guests definitely had no permission on a key prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DeniedInterval {
    /// The key prefix.
    prefix: String,
    /// When the revocation was acknowledged.
    from: Nanos,
    /// When the request to grant the permission again was first sent.
    until: Nanos,
    /// The values that the admin wrote during the interval.
    written: Vec<String>,
}

/// An interval in which guests definitely had permission on a key prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AllowedInterval {
    prefix: String,
    from: Nanos,
    until: Nanos,
}

/// Runs the guests while repeatedly revoking their permission, until `end` or the end of the workload.
///
/// Unauthorized accesses and wrongful denials are reported in [`Recorded::violations`].
pub async fn run_rbac_workload<G: ClientTransport>(
    shared: Arc<Shared>,
    mut rng: SeededRng,
    guests: Vec<G>,
    admin: impl AdminTransport,
    end: Option<Instant>,
) -> Recorded {
    let (prefix_tx, prefix_rx) = watch::channel(None);
    let guest_ops = guests.into_iter().map(|guest| {
        let session = Session::new(Arc::clone(&shared), rng.fork(), guest);
        run_guest(session, prefix_rx.clone())
    });
    let guest_ops: Vec<_> = guest_ops.collect();
    let admin_task = async {
        let session = Session::new(Arc::clone(&shared), rng.fork(), admin);
        let mut admin_task = Admin {
            session,
            end,
            allowed_intervals: Vec::new(),
            denied_intervals: Vec::new(),
            violations: Vec::new(),
        };
        while admin_task.round(&prefix_tx).await.is_some() {}
        // Closing the channel stops the guests.
        drop(prefix_tx);
        admin_task
    };
    let (admin_task, guest_ops) = join(admin_task, join_all(guest_ops)).await;
    let Admin { session, allowed_intervals, denied_intervals, mut violations, .. } = admin_task;
    let (guest_ops, watched): (Vec<_>, Vec<_>) = guest_ops.into_iter().unzip();
    let guest_ops: Vec<_> = guest_ops.into_iter().flatten().collect();
    violations.extend(check_access(&guest_ops, &denied_intervals, &allowed_intervals));
    violations.extend(
        watched.iter().flatten().filter_map(|(at, value)| check_watched_value(*at, value, &denied_intervals)),
    );
    let operations = session.into_operations().into_iter().chain(guest_ops).collect();
    Recorded { operations, violations, ..Recorded::default() }
}

/// Works on the keys of the current round, regardless of denials.
async fn run_guest(
    mut session: Session<impl ClientTransport>,
    prefix_rx: watch::Receiver<Option<String>>,
) -> GuestHistory {
    let mut watched = Vec::new();
    while prefix_rx.has_changed().is_ok() {
        let prefix = prefix_rx.borrow().clone();
        if let Some(prefix) = prefix.as_ref().filter(|_| session.rng.chance(WATCH_PERCENT)) {
            let time = session.rng.millis(200, 2_500);
            for entry in session.watch(prefix, 0, time).await.entries {
                let WatchLogEntry::Events { at, events, .. } = entry else { continue };
                watched.extend(events.into_iter().filter_map(|event| Some((at, event.record?.value))));
            }
        } else if let Some(prefix) = prefix {
            let request = choose(&mut session, &prefix);
            session.call(request).await;
        }
        session.sleep(1, MAX_DELAY_MS).await;
        if !session.shared.is_running() {
            // The admin is about to notice the end of the workload too.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    (session.into_operations(), watched)
}

fn choose(session: &mut Session<impl ClientTransport>, prefix: &str) -> ClientRequest {
    let mut key = || format!("{prefix}{}", session.rng.below(KEYS));
    let (key, other) = (key(), key());
    let value = format!("v{}", session.shared.new_value());
    let (get, put) = (Step::get(&key), Step::put(&key, value));
    match session.rng.below(100) {
        0..30 => ClientRequest::single_step(get),
        30..40 => ClientRequest::read(&[key], true),
        40..65 => ClientRequest::single_step(put),
        65..80 => ClientRequest::txn(Vec::new(), vec![Step::get(other), put], Vec::new()),
        80..90 => ClientRequest::txn(
            vec![Compare::CreateRevision { key: other, revision: 0 }],
            vec![put],
            vec![get],
        ),
        _ => ClientRequest::read(&[key, other], false),
    }
}

/// State of the admin task.
struct Admin<H> {
    session: Session<H>,
    end: Option<Instant>,
    allowed_intervals: Vec<AllowedInterval>,
    denied_intervals: Vec<DeniedInterval>,
    violations: Vec<String>,
}

impl<H: AdminTransport> Admin<H> {
    fn now(&self) -> Nanos {
        self.session.shared.clock.now()
    }

    /// Retries a change until it succeeds. Returns `false` if an earlier attempt may still commit, and `None`
    /// if the workload ends first.
    async fn apply_with_retry(&mut self, change: &RbacChange) -> Option<bool> {
        let mut is_definite = true;
        loop {
            if !self.session.shared.is_running() || self.end.is_some_and(|end| Instant::now() >= end) {
                return None;
            }
            match self.session.change(change).await {
                AuthChangeOutcome::Applied => return Some(is_definite),
                AuthChangeOutcome::NotApplied => {}
                AuthChangeOutcome::Unknown => is_definite = false,
            }
            self.session.sleep(10, 200).await;
        }
    }

    /// Runs one round: grants a permission, revokes it, grants it again, and deletes the role.
    async fn round(&mut self, prefix_tx: &watch::Sender<Option<String>>) -> Option<()> {
        let name = format!("{:016x}", self.session.rng.next());
        let prefix = format!("{}{name}/", keys::GUEST);
        let role = format!("guests-{name}");
        let grant_keys = RbacChange::GrantKeys(role.clone(), prefix.clone());
        let grant_role = RbacChange::GrantRole(role.clone());
        let (grant, revoke) = if self.session.rng.chance(50) {
            (&grant_keys, RbacChange::RevokeKeys(role.clone(), prefix.clone()))
        } else {
            (&grant_role, RbacChange::RevokeRole(role.clone()))
        };
        let mut grant_is_definite = true;
        for change in [&RbacChange::AddRole(role.clone()), &grant_keys, &grant_role] {
            grant_is_definite &= self.apply_with_retry(change).await?;
        }
        prefix_tx.send_replace(Some(prefix.clone()));
        self.allow(&prefix, 200, 1_500).await;

        let revoke_is_definite = self.apply_with_retry(&revoke).await?;
        let from = self.now();
        let written = self.write(&prefix).await;
        self.session.sleep(50, 1_000).await;
        // If a grant may still be in flight, it could undo the revocation, so denial is not guaranteed.
        if grant_is_definite {
            self.check_unchanged(&written).await;
            let (until, written) = (self.now(), written.into_iter().map(|(_, value)| value).collect());
            self.denied_intervals.push(DeniedInterval { prefix: prefix.clone(), from, until, written });
        }

        self.apply_with_retry(grant).await?;
        if revoke_is_definite {
            self.allow(&prefix, 50, 700).await;
        }
        self.apply_with_retry(&RbacChange::DeleteRole(role)).await.map(drop)
    }

    /// Lets the guests use the keys for a while, and records the interval.
    async fn allow(&mut self, prefix: &str, min_ms: usize, max_ms: usize) {
        let from = self.now();
        self.session.sleep(min_ms, max_ms).await;
        self.allowed_intervals.push(AllowedInterval { prefix: prefix.to_owned(), from, until: self.now() });
    }

    /// Writes a value to each key. Returns the acknowledged writes.
    async fn write(&mut self, prefix: &str) -> Vec<(String, String)> {
        let mut written = Vec::new();
        for number in 0..KEYS {
            let (key, value) = (format!("{prefix}{number}"), format!("v{}", self.session.shared.new_value()));
            if let Outcome::Done { .. } =
                self.session.call(ClientRequest::single_step(Step::put(&key, value.clone()))).await
            {
                written.push((key, value));
            }
        }
        written
    }

    /// Checks that the keys still hold the written values.
    async fn check_unchanged(&mut self, written: &[(String, String)]) {
        for (key, value) in written {
            let Outcome::Done { results, .. } =
                self.session.call(ClientRequest::single_step(Step::get(key))).await
            else {
                continue;
            };
            let found = results.first();
            if !matches!(found, Some(StepResult::Got(Some(record))) if record.value == *value) {
                self.violations.push(format!(
                    "{key} was modified by a user whose permission had been revoked: wrote {value}, found {found:?}"
                ));
            }
        }
    }
}

/// Returns the access control violations among the guests' operations.
fn check_access(
    guest_ops: &[Operation],
    denied_intervals: &[DeniedInterval],
    allowed_intervals: &[AllowedInterval],
) -> Vec<String> {
    let mut violations = Vec::new();
    for operation in guest_ops {
        let Operation { start, end, node, .. } = operation;
        let is_local = matches!(operation.request, ClientRequest::Txn { local: true, .. });
        for interval in denied_intervals
            .iter()
            .filter(|interval| touches_prefix(&operation.request, &interval.prefix) && *end <= interval.until)
        {
            let Outcome::Done { results, .. } = &operation.outcome else { continue };
            if !is_local && *start >= interval.from {
                violations.push(format!(
                    "node {node} executed a request that started {:?} after its permission had been revoked: {:?}",
                    Duration::from_nanos(start - interval.from),
                    operation.request
                ));
            } else if let Some(value) =
                results.iter().find_map(|result| leaked_value(result, &interval.written))
            {
                violations.push(format!(
                    "node {node} returned {value}, which was written after the user's read permission had been revoked: {:?}",
                    operation.request
                ));
            }
        }
        if is_unauthenticated(&operation.outcome) {
            violations
                .push(format!("node {node} failed to authenticate a valid user: {:?}", operation.outcome));
        }
        let is_allowed = |interval: &AllowedInterval| {
            touches_prefix(&operation.request, &interval.prefix)
                && *start >= interval.from
                && *end <= interval.until
        };
        if is_denied(&operation.outcome) && !is_local && allowed_intervals.iter().any(is_allowed) {
            violations.push(format!("node {node} denied a permitted request: {:?}", operation.request));
        }
    }
    violations
}

/// Reports a violation if a watcher received `value` without permission to read it.
fn check_watched_value(at: Nanos, value: &str, denied_intervals: &[DeniedInterval]) -> Option<String> {
    let interval = denied_intervals
        .iter()
        .find(|interval| at <= interval.until && interval.written.iter().any(|written| written == value))?;
    Some(format!(
        "a watcher on {} received {value}, which was written after its read permission had been revoked",
        interval.prefix
    ))
}

fn touches_prefix(request: &ClientRequest, prefix: &str) -> bool {
    let ClientRequest::Txn { then, .. } = request else { return false };
    then.iter().any(|step| step.key().starts_with(prefix))
}

fn leaked_value<'w>(result: &StepResult, written: &'w [String]) -> Option<&'w String> {
    let StepResult::Got(Some(record)) = result else { return None };
    written.iter().find(|value| **value == record.value)
}

/// Returns whether the request was denied for lack of permission.
fn is_denied(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    reason.contains("permission_denied") || reason.starts_with("PermissionDenied")
}

/// Returns whether a request was rejected for missing or wrong credentials. Invalid tokens do not count,
/// because a token may have expired.
fn is_unauthenticated(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    let markers = ["unauthenticated", "wrong_password", "user name is empty", "invalid user ID or password"];
    markers.iter().any(|marker| reason.contains(marker))
}

/// Returns the distinct auth errors received by users who had every permission they needed.
pub fn wrongful_denials(operations: &[Operation]) -> Vec<String> {
    let mut denials: Vec<_> = operations
        .iter()
        .filter(|operation| !touches_prefix(&operation.request, keys::GUEST))
        .map(|operation| &operation.outcome)
        .filter(|outcome| is_denied(outcome) || is_unauthenticated(outcome))
        .map(|outcome| format!("a fully authorized user was denied: {outcome:?}"))
        .collect();
    denials.sort_unstable();
    denials.dedup();
    denials
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{ClientApi, Record};

    const PREFIX: &str = "reg/guest/1/";

    fn guest_op(start: Nanos, end: Nanos, step: Step, outcome: Outcome) -> Operation {
        Operation {
            client: 1,
            node: 1,
            api: ClientApi::Grpc,
            start,
            end,
            request: ClientRequest::single_step(step),
            outcome,
        }
    }

    fn get() -> Step {
        Step::Get { key: format!("{PREFIX}0") }
    }

    fn done(value: &str) -> Outcome {
        let record =
            Record { value: value.to_owned(), create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
        Outcome::Done { revision: 2, succeeded: true, results: vec![StepResult::Got(Some(record))] }
    }

    fn denied() -> Outcome {
        Outcome::Failed { reason: "403 permission_denied".to_owned() }
    }

    fn violation_count(operation: Operation) -> usize {
        let prefix = PREFIX.to_owned();
        let interval = DeniedInterval {
            prefix: prefix.clone(),
            from: 100,
            until: 200,
            written: vec!["secret".to_owned()],
        };
        let allowed_intervals = [AllowedInterval { prefix: prefix.clone(), from: 10, until: 90 }];
        check_access(&[operation], &[interval], &allowed_intervals).len()
    }

    #[test]
    fn access_without_permission_is_detected() {
        assert_eq!(violation_count(guest_op(100, 200, get(), done("v"))), 1);
        for (start, end) in [(99, 150), (150, 201), (20, 30)] {
            assert_eq!(violation_count(guest_op(start, end, get(), done("v"))), 0, "{start} to {end}");
        }
        assert_eq!(violation_count(guest_op(120, 150, get(), denied())), 0);
        let other = Step::Get { key: "reg/guest/2/0".to_owned() };
        assert_eq!(violation_count(guest_op(120, 150, other, done("v"))), 0);
    }

    #[test]
    fn read_of_value_written_while_denied_is_detected() {
        assert_eq!(violation_count(guest_op(50, 150, get(), done("secret"))), 1);
        assert_eq!(
            violation_count(guest_op(50, 201, get(), done("secret"))),
            0,
            "the permission may have been granted again"
        );
    }

    #[test]
    fn watch_event_written_while_denied_is_detected() {
        let secret = "secret".to_owned();
        let interval = DeniedInterval {
            prefix: PREFIX.to_owned(),
            from: 100,
            until: 200,
            written: vec![secret.clone()],
        };
        let is_leak =
            |at, value: &str| check_watched_value(at, value, std::slice::from_ref(&interval)).is_some();
        assert!(is_leak(200, &secret) && !is_leak(201, &secret) && !is_leak(150, "v"));
    }

    #[test]
    fn wrongful_denial_is_detected() {
        assert_eq!(violation_count(guest_op(10, 90, get(), denied())), 1);
        assert_eq!(
            violation_count(guest_op(9, 90, get(), denied()))
                + violation_count(guest_op(10, 91, get(), denied())),
            0
        );
        let other = Step::Get { key: "reg/1".to_owned() };
        let denials = [guest_op(10, 90, other, denied()), guest_op(10, 90, get(), denied())];
        assert_eq!(wrongful_denials(&denials).len(), 1);
    }
}
