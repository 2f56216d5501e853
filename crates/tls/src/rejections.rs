//! Metrics and rate-limited logging for failed handshakes.
//!
//! A misconfigured client retries indefinitely, so each address is logged at most once a minute. The table of
//! logged addresses has a fixed maximum size.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::handshake_error::HandshakeError;

/// Minimum interval between two warnings about the same address.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of tracked addresses. Further addresses get no warning until entries expire.
const MAX_TRACKED_ADDRS: usize = 1_024;

/// Counts and logs failed handshakes across all listeners.
#[derive(Debug, Default)]
pub struct HandshakeFailures {
    counts: Mutex<BTreeMap<HandshakeError, u64>>,
    logged: Mutex<HashMap<IpAddr, Instant>>,
}

impl HandshakeFailures {
    /// Returns the number of failures by cause, omitting causes that never occurred.
    pub fn counts(&self) -> Vec<(HandshakeError, u64)> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).clone().into_iter().collect()
    }

    /// Returns the number of failures by [`HandshakeError::name`], which several causes may share.
    pub fn counts_by_name(&self) -> BTreeMap<&'static str, u64> {
        let mut by_name = BTreeMap::new();
        for (cause, count) in self.counts() {
            *by_name.entry(cause.name()).or_default() += count;
        }
        by_name
    }

    pub(crate) fn record(&self, listener: &str, remote: Option<IpAddr>, cause: HandshakeError, reason: &str) {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner).entry(cause).or_default() += 1;
        let Some(remote) = remote else { return };
        // A node or client that shuts down mid-handshake needs no operator action.
        if cause != HandshakeError::PeerClosed && self.should_warn(remote, Instant::now()) {
            // Use etcd's wording, which log filters written for etcd match on.
            let endpoint = if listener == "peer" { "peer" } else { "client" };
            let event = format!("rejected connection on {endpoint} endpoint");
            tracing::warn!(
                code = "tls_handshake_failed",
                %remote,
                listener,
                event,
                reason = %reason,
                "rejected connection"
            );
        } else {
            tracing::debug!(%remote, listener, reason = %reason, "rejected connection");
        }
    }

    /// Returns whether a warning about `remote` is due, and if so records it.
    fn should_warn(&self, remote: IpAddr, now: Instant) -> bool {
        let mut logged = self.logged.lock().unwrap_or_else(PoisonError::into_inner);
        if logged.get(&remote).is_some_and(|at| now.duration_since(*at) < LOG_INTERVAL) {
            return false;
        }
        if logged.len() >= MAX_TRACKED_ADDRS {
            logged.retain(|_, at| now.duration_since(*at) < LOG_INTERVAL);
        }
        if logged.len() >= MAX_TRACKED_ADDRS {
            return false;
        }
        logged.insert(remote, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn warnings_are_rate_limited_per_address() {
        let failures = HandshakeFailures::default();
        let now = Instant::now();
        let addr = |n: usize| IpAddr::from(Ipv4Addr::from(u32::try_from(n).unwrap()));
        assert!(failures.should_warn(addr(0), now) && !failures.should_warn(addr(0), now));
        let logged = (1..2 * MAX_TRACKED_ADDRS).filter(|n| failures.should_warn(addr(*n), now)).count();
        assert_eq!(logged, MAX_TRACKED_ADDRS - 1);
        let later = now + LOG_INTERVAL;
        assert!(
            failures.should_warn(addr(2 * MAX_TRACKED_ADDRS), later) && failures.should_warn(addr(0), later)
        );
        assert_eq!(failures.logged.lock().unwrap().len(), 2);
    }

    #[test]
    fn causes_with_same_name_share_a_metric() {
        let failures = HandshakeFailures::default();
        for flaw in [kvorum_client_tls::CertLint::CaUsedAsLeaf, kvorum_client_tls::CertLint::Version1] {
            failures.record("peer", None, HandshakeError::BadCertificate(flaw), "");
        }
        assert_eq!(failures.counts_by_name(), BTreeMap::from([("bad_certificate", 2)]));
    }

    #[test]
    fn failures_are_counted_by_cause() {
        let failures = HandshakeFailures::default();
        for cause in [HandshakeError::Malformed, HandshakeError::PlainText, HandshakeError::Malformed] {
            failures.record("http", None, cause, "");
        }
        assert_eq!(failures.counts(), [(HandshakeError::PlainText, 1), (HandshakeError::Malformed, 2)]);
    }
}
