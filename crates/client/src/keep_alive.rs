//! Lease keep-alive: when to renew a lease, and when to consider it lost.
//!
//! [`Schedule`] makes the decisions, without a clock or I/O; [`KeepAlive`] sends the renewals. Invariant:
//! from the first renewal on, the client considers a lease lost no later than the cluster expires it, because
//! the TTL is counted from before each renewal was sent.

use std::time::{Duration, Instant};

use kvorum_api::ErrorCode;

use crate::request::MIN_ATTEMPT_TIMEOUT;
use crate::{Client, Error, Lease};

/// Number of renewals per TTL.
pub(crate) const RENEWALS_PER_TTL: u32 = 3;
/// Backoff after a failed renewal.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// The renewal schedule of a lease.
#[derive(Debug)]
struct Schedule {
    ttl: Duration,
    /// When to send the next renewal.
    due: Instant,
    /// The earliest time at which the lease may expire.
    expires: Instant,
    /// Why the last attempt failed.
    last_error: Option<Error>,
}

/// The next action.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Wait(Duration),
    /// Renew the lease, with this timeout.
    Renew(Duration),
    Expired,
}

impl Schedule {
    /// Creates the schedule of a lease whose TTL started between `sent_at` and `received_at`.
    fn new(ttl: Duration, sent_at: Instant, received_at: Instant) -> Self {
        let due = sent_at + ttl / RENEWALS_PER_TTL;
        if received_at < due {
            return Self { ttl, due, expires: sent_at + ttl, last_error: None };
        }
        // The remaining TTL is unknown, so renew immediately.
        Self { ttl, due: received_at, expires: received_at + ttl, last_error: None }
    }

    fn step(&self, now: Instant) -> Step {
        let remaining = self.expires.saturating_duration_since(now);
        let wait = self.due.saturating_duration_since(now).min(remaining);
        if remaining.is_zero() {
            Step::Expired
        } else if wait.is_zero() {
            // Leave time for another attempt if this one hangs.
            Step::Renew(remaining.min((self.ttl / RENEWALS_PER_TTL).max(MIN_ATTEMPT_TIMEOUT)))
        } else {
            Step::Wait(wait)
        }
    }

    fn renewed(&mut self, ttl: Duration, sent_at: Instant) {
        *self = Self { ttl, due: sent_at + ttl / RENEWALS_PER_TTL, expires: sent_at + ttl, last_error: None };
    }

    fn failed(&mut self, error: Error, now: Instant) {
        self.due = now + RETRY_BACKOFF;
        // The last attempts have so little time that they may time out, which would hide the real cause.
        if error.is_denial() || !self.is_denied() {
            self.last_error = Some(error);
        }
    }

    fn is_denied(&self) -> bool {
        self.last_error.as_ref().is_some_and(Error::is_denial)
    }
}

/// Keeps a lease alive for as long as [`KeepAlive::next`] is called.
#[derive(Debug)]
pub struct KeepAlive {
    client: Client,
    lease: i64,
    /// Known once the cluster has reported the lease's TTL.
    schedule: Option<Schedule>,
}

impl Client {
    /// Returns a [`KeepAlive`] for a lease. Nothing is sent before the first [`KeepAlive::next`].
    pub fn keep_alive(&self, lease: i64) -> KeepAlive {
        KeepAlive { client: self.clone(), lease, schedule: None }
    }
}

impl KeepAlive {
    /// Creates a keep-alive for a newly granted lease, whose request was sent at `sent_at`.
    pub(crate) fn granted(client: &Client, lease: &Lease, sent_at: Instant) -> Self {
        let schedule = Schedule::new(time_to_live(lease), sent_at, Instant::now());
        Self { client: client.without_unreachable_timeout(), lease: lease.id, schedule: Some(schedule) }
    }

    /// Returns whether a renewal is due.
    pub(crate) fn is_due(&self) -> bool {
        self.schedule.as_ref().is_none_or(|schedule| schedule.due <= Instant::now())
    }

    /// Returns the earliest time at which the lease may expire, which is now if that is unknown.
    pub(crate) fn expires_at(&self) -> Instant {
        self.schedule.as_ref().map_or_else(Instant::now, |schedule| schedule.expires)
    }

    /// Returns whether the cluster has denied a renewal since the last one that succeeded.
    pub(crate) fn is_denied(&self) -> bool {
        self.schedule.as_ref().is_some_and(Schedule::is_denied)
    }

    /// Renews the lease: immediately on the first call, and then after each third of its TTL. A failed
    /// renewal is retried until the lease may have expired.
    ///
    /// # Errors
    /// `Api` with code `lease_not_found` if the lease has expired; `LeaseLost` if it could not be renewed
    /// within its TTL. The first call can return any request error.
    ///
    /// # Cancel safety
    /// The future may be dropped and the method called again; a renewal may then be sent twice.
    pub async fn next(&mut self) -> Result<Lease, Error> {
        let Some(schedule) = &mut self.schedule else {
            let sent_at = Instant::now();
            let lease = self.client.lease_keep_alive(self.lease).await?;
            *self = Self::granted(&self.client, &lease, sent_at);
            return Ok(lease);
        };

        loop {
            let limit = match schedule.step(Instant::now()) {
                Step::Wait(time) => {
                    tokio::time::sleep(time).await;
                    continue;
                }
                Step::Renew(limit) => limit,
                Step::Expired => {
                    let reason = schedule
                        .last_error
                        .as_ref()
                        .map_or_else(|| "no renewal was sent in time".to_owned(), Error::to_string);
                    let lease = self.lease;
                    let ttl = schedule.ttl.as_secs();
                    let message = format!("lease {lease} was not renewed within {ttl} s: {reason}");
                    return Err(Error::LeaseLost { message });
                }
            };

            // Count the TTL from before the request: the cluster cannot have renewed the lease earlier.
            let sent_at = Instant::now();
            match self.client.with_timeout(limit).lease_keep_alive(self.lease).await {
                Ok(lease) => {
                    schedule.renewed(time_to_live(&lease), sent_at);
                    return Ok(lease);
                }
                Err(error) if error.code() == ErrorCode::LeaseNotFound => return Err(error),
                Err(error) => schedule.failed(error, Instant::now()),
            }
        }
    }
}

/// Returns a lease's TTL, clamped so that it cannot overflow an `Instant`.
pub(crate) fn time_to_live(lease: &Lease) -> Duration {
    Duration::from_secs(u32::try_from(lease.ttl.max(0)).unwrap_or(u32::MAX).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_mock_server::{self as scripted, MockServer};

    const TTL: Duration = Duration::from_secs(9);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn unavailable() -> Error {
        Error::unavailable("no leader".to_owned())
    }

    #[test]
    fn lease_is_renewed_three_times_per_ttl() {
        let sent_at = Instant::now();
        let mut schedule = Schedule::new(TTL, sent_at, sent_at + seconds(1));
        assert_eq!(schedule.step(sent_at + seconds(1)), Step::Wait(seconds(2)));
        assert_eq!(schedule.step(sent_at + seconds(3)), Step::Renew(seconds(3)));
        // The response took a second, but the TTL counts from when the request was sent.
        schedule.renewed(TTL, sent_at + seconds(3));
        assert_eq!(schedule.step(sent_at + seconds(4)), Step::Wait(seconds(2)));
        assert_eq!(schedule.step(sent_at + seconds(11)), Step::Renew(seconds(1)));
        assert_eq!(schedule.step(sent_at + seconds(12)), Step::Expired);
    }

    #[test]
    fn slow_grant_triggers_immediate_renewal() {
        let sent_at = Instant::now();
        for late in [3, 9, 60] {
            let received_at = sent_at + seconds(late);
            let mut schedule = Schedule::new(TTL, sent_at, received_at);
            assert_eq!(schedule.step(received_at), Step::Renew(seconds(3)), "{late}");
            schedule.failed(unavailable(), received_at + seconds(1));
            assert_eq!(schedule.step(received_at + seconds(2)), Step::Renew(seconds(3)), "{late}");
            assert_eq!(schedule.step(received_at + TTL), Step::Expired, "{late}");
            schedule.renewed(TTL, received_at + seconds(2));
            assert_eq!(schedule.step(received_at + seconds(2)), Step::Wait(seconds(3)), "{late}");
        }
    }

    #[test]
    fn failed_renewals_are_retried_until_expiry() {
        let sent_at = Instant::now();
        let mut schedule = Schedule::new(TTL, sent_at, sent_at);
        schedule.failed(unavailable(), sent_at + seconds(3));
        assert_eq!(schedule.step(sent_at + seconds(3)), Step::Wait(RETRY_BACKOFF));
        let shortly_before = sent_at + TTL.saturating_sub(Duration::from_millis(50));
        schedule.failed(unavailable(), shortly_before);
        assert_eq!(schedule.step(shortly_before), Step::Wait(Duration::from_millis(50)));
        assert_eq!(schedule.step(sent_at + TTL), Step::Expired);
    }

    #[test]
    fn denial_is_remembered_until_a_renewal_succeeds() {
        let sent_at = Instant::now();
        let mut schedule = Schedule::new(TTL, sent_at, sent_at);
        schedule.failed(Error::PermissionDenied { message: "denied".to_owned() }, sent_at);
        schedule.failed(unavailable(), sent_at);
        assert!(schedule.is_denied());
        schedule.renewed(TTL, sent_at);
        schedule.failed(unavailable(), sent_at);
        assert!(!schedule.is_denied());
    }

    #[test]
    fn huge_ttl_is_clamped_and_negative_ttl_is_expired() {
        let ttl = |ttl| time_to_live(&Lease { revision: 1, id: 7, ttl });
        let sent_at = Instant::now();
        assert_eq!(Schedule::new(ttl(-1), sent_at, sent_at).step(sent_at), Step::Expired);
        assert!(matches!(Schedule::new(ttl(i64::MAX), sent_at, sent_at).step(sent_at), Step::Wait(_)));
    }

    #[tokio::test]
    async fn first_renewal_fails_fast_and_later_ones_retry() {
        let client = |node: &MockServer| {
            Client::builder().endpoints([node.addr()]).timeout(seconds(2)).build().unwrap()
        };
        let node = MockServer::steps([scripted::Step::error(401, "invalid_cluster_secret")]).await;
        assert_eq!(client(&node).keep_alive(7).next().await.unwrap_err().code(), "invalid_cluster_secret");

        let renewed = || scripted::Step::reply(200, r#"{"revision":5,"id":7,"ttl":1}"#);
        let steps = [
            renewed(),
            scripted::Step::error(500, "internal"),
            renewed(),
            scripted::Step::error(404, "lease_not_found"),
        ];
        let node = MockServer::steps(steps).await;
        let mut keep_alive = client(&node).keep_alive(7);
        for _ in 0..2 {
            assert_eq!(keep_alive.next().await.unwrap().ttl, 1);
        }
        assert_eq!(keep_alive.next().await.unwrap_err().code(), "lease_not_found");
        assert_eq!(node.requests().len(), 4);
    }
}
