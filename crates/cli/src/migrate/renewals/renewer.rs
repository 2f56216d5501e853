//! Runs the [`Schedule`] against both clusters.
//!
//! Lookups and renewals are separate loops, so that an old cluster that hangs delays no renewal.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use super::requests::{LeaseRequests, MAX_LOOKUPS, MAX_RENEWALS};
use super::schedule::{End, Schedule};
use crate::migrate::NO_PANIC;
use crate::signals::StopSignals;

/// Interval between lookups while few are due, which bounds how late silence is noticed.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks for due renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);
/// How long renewals may fail before that is reported. A failover takes less.
const WARNING_DELAY: Duration = Duration::from_secs(3);
/// How long renewals may fail before the new cluster is taken to be deleted, as after a rollback.
const MAX_OUTAGE: Duration = Duration::from_secs(600);
/// Timeout for the last renewals.
const LAST_RENEWALS_TIMEOUT: Duration = Duration::from_secs(5);
/// What follows from renewals that end while the old cluster runs.
const UNPROTECTED: &str = "While a member of the old cluster runs, a lock can have a holder in each cluster";

/// Renews in the new cluster the leases that the old one still renews.
pub(super) struct Renewer {
    schedule: Mutex<Schedule>,
    /// Why the last failed lookup has failed.
    lookup_error: Mutex<String>,
}

impl Renewer {
    /// Starts with the ID and the TTL in seconds of each lease. None may have been granted yet.
    pub(super) fn new(ttls: &[(i64, i64)]) -> Self {
        Self { schedule: Mutex::new(Schedule::new(ttls, Instant::now())), lookup_error: Mutex::default() }
    }

    /// Renews until there is nothing left to renew, or a signal arrives. `granted` completes when the cutover has
    /// granted all leases. Passes trouble to `report`, and returns the line that reports the end.
    pub(super) async fn run(
        &self,
        old: &mut LeaseRequests,
        new: &mut LeaseRequests,
        granted: impl Future<Output = ()>,
        stop: &mut StopSignals,
        report: &mut impl FnMut(&str),
    ) -> String {
        let await_grants = async {
            granted.await;
            self.schedule().record_grants();
        };
        let observe = async { tokio::join!(await_grants, self.look_up_forever(old)) };
        let stopped = async {
            tokio::select! {
                _ = stop.next() => {}
                _ = Box::pin(observe) => {}
            }
        };
        let end = tokio::select! {
            () = stopped => None,
            end = Box::pin(self.renew_until_end(new, report)) => Some(end),
        };

        let reason = match end {
            Some(Err(error)) => return format!("error: lease renewals have ended: {error}. {UNPROTECTED}."),
            Some(Ok(End::NoLeaseLeft)) => {
                return "lease renewals have ended: the old cluster renews no lease of the new one"
                    .to_owned();
            }
            Some(Ok(End::Silence)) if old.is_rejected() => {
                return format!(
                    "error: lease renewals have ended: the old cluster rejects the login. {UNPROTECTED}."
                );
            }
            Some(Ok(End::Silence)) => "the old cluster is silent".to_owned(),
            None => {
                self.schedule().stop(Instant::now());
                format!("they were interrupted. {UNPROTECTED}")
            }
        };
        match self.renew_remaining(new).await {
            Ok(()) => format!("lease renewals have ended, after a last one of each lease: {reason}."),
            Err(error) => format!("error: lease renewals have ended: {reason}. The last one failed: {error}"),
        }
    }

    async fn look_up_forever(&self, old: &mut LeaseRequests) {
        loop {
            let due = self.schedule().due_lookups(Instant::now(), MAX_LOOKUPS);
            match old.look_up(&due).await {
                Ok(remaining) => {
                    self.schedule().record_lookups(&remaining, Instant::now());
                    if due.len() < MAX_LOOKUPS {
                        sleep(LOOKUP_INTERVAL).await;
                    }
                }
                Err(error) => {
                    self.schedule().record_silence(Instant::now());
                    *self.lookup_error.lock().expect(NO_PANIC) = error;
                }
            }
        }
    }

    /// Renews the leases as they become due.
    ///
    /// # Errors
    /// The last error, if renewals have failed for [`MAX_OUTAGE`].
    async fn renew_until_end(
        &self,
        new: &mut LeaseRequests,
        report: &mut impl FnMut(&str),
    ) -> Result<End, String> {
        let mut last_success = Instant::now();
        let mut has_warned = false;
        let mut was_silent = false;
        loop {
            match self.renew_due(new).await {
                Ok(count) => {
                    last_success = Instant::now();
                    if count > 0 && std::mem::take(&mut has_warned) {
                        report("the new cluster renews leases again");
                    }
                    if count < MAX_RENEWALS {
                        sleep(RENEWAL_INTERVAL).await;
                    }
                }
                Err(error) if last_success.elapsed() >= MAX_OUTAGE => return Err(error),
                Err(error) if last_success.elapsed() >= WARNING_DELAY && !has_warned => {
                    has_warned = true;
                    report(&format!("warning: cannot renew leases: {error}. {UNPROTECTED}."));
                }
                Err(_) => {}
            }

            let now = Instant::now();
            let is_silent = self.schedule().is_silent(now);
            if is_silent && !was_silent {
                let error = self.lookup_error.lock().expect(NO_PANIC).clone();
                report(&format!("renewing each lease once more, because of silence from {error}"));
            } else if was_silent && !is_silent {
                report("the old cluster responds again, so the renewals go on");
            }
            was_silent = is_silent;

            let end = self.schedule().sweep(now);
            if let Some(end) = end {
                return Ok(end);
            }
        }
    }

    /// Renews one batch of the leases that are due. Returns their number.
    async fn renew_due(&self, new: &mut LeaseRequests) -> Result<usize, String> {
        let sent_at = Instant::now();
        let were_granted = self.schedule().are_granted();
        let due = self.schedule().due_renewals(sent_at, MAX_RENEWALS);
        if !due.is_empty() {
            let ttls = new.renew(&due).await?;
            self.schedule().record_renewals(&ttls, sent_at, were_granted);
        }
        Ok(due.len())
    }

    /// Sends the last renewals that are still due.
    async fn renew_remaining(&self, new: &mut LeaseRequests) -> Result<(), String> {
        let mut last_error = "the new cluster did not respond".to_owned();
        let renew_all = async {
            loop {
                match self.renew_due(new).await {
                    Ok(0) => return,
                    Ok(_) => {}
                    Err(error) => last_error = error,
                }
            }
        };
        let is_complete = timeout(LAST_RENEWALS_TIMEOUT, Box::pin(renew_all)).await.is_ok();
        if is_complete { Ok(()) } else { Err(last_error) }
    }

    fn schedule(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock().expect(NO_PANIC)
    }
}
