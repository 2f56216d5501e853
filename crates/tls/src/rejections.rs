//! Who was refused, for figures and the log.
//!
//! A client that is configured wrongly tries again and again. Its address is named once a minute, and
//! no more addresses are remembered than fit a small table.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::handshake_error::Cause;

/// The time between two lines about the same address.
const PAUSE: Duration = Duration::from_secs(60);

/// The most addresses that are remembered. Others have no line of their own until some are forgotten.
const MOST: usize = 1_024;

/// Counts those who were refused on all listeners, and names them in the log.
#[derive(Debug, Default)]
pub struct Refusals {
    counts: Mutex<BTreeMap<Cause, u64>>,
    named: Mutex<HashMap<IpAddr, Instant>>,
}

impl Refusals {
    /// How often somebody was refused, by cause; causes that there were not are left out.
    pub fn counts(&self) -> Vec<(Cause, u64)> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).clone().into_iter().collect()
    }

    /// The same by [`Cause::name`], which several causes may share.
    pub fn counts_by_name(&self) -> BTreeMap<&'static str, u64> {
        let mut named = BTreeMap::new();
        for (cause, count) in self.counts() {
            *named.entry(cause.name()).or_default() += count;
        }
        named
    }

    pub(crate) fn note(&self, listener: &str, remote: Option<IpAddr>, cause: Cause, why: &str) {
        *self.counts.lock().unwrap_or_else(PoisonError::into_inner).entry(cause).or_default() += 1;
        let Some(remote) = remote else { return };
        // Nobody has to mend anything for nodes and clients that stop.
        if cause != Cause::Left && self.may_name(remote, Instant::now()) {
            // In etcd's words, which filters that were made for its log look for.
            let endpoint = if listener == "peer" { "peer" } else { "client" };
            let event = format!("rejected connection on {endpoint} endpoint");
            tracing::warn!(%remote, listener, event, "refused a connection: {why}");
        } else {
            tracing::debug!(%remote, listener, "refused a connection: {why}");
        }
    }

    /// Whether it is time for a line about this address.
    fn may_name(&self, remote: IpAddr, now: Instant) -> bool {
        let mut named = self.named.lock().unwrap_or_else(PoisonError::into_inner);
        if named.get(&remote).is_some_and(|at| now.duration_since(*at) < PAUSE) {
            return false;
        }
        if named.len() >= MOST {
            named.retain(|_, at| now.duration_since(*at) < PAUSE);
        }
        if named.len() >= MOST {
            return false;
        }
        named.insert(remote, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn an_address_is_named_once_a_minute_and_few_are_remembered() {
        let refusals = Refusals::default();
        let now = Instant::now();
        let addr = |n: usize| IpAddr::from(Ipv4Addr::from(u32::try_from(n).unwrap()));
        assert!(refusals.may_name(addr(0), now) && !refusals.may_name(addr(0), now));
        let named = (1..2 * MOST).filter(|n| refusals.may_name(addr(*n), now)).count();
        assert_eq!(named, MOST - 1);
        let later = now + PAUSE;
        assert!(refusals.may_name(addr(2 * MOST), later) && refusals.may_name(addr(0), later));
        assert_eq!(refusals.named.lock().unwrap().len(), 2);
    }

    #[test]
    fn causes_that_share_a_name_are_one_figure() {
        let refusals = Refusals::default();
        for flaw in [kvorum_client_tls::Flaw::Authority, kvorum_client_tls::Flaw::Version1] {
            refusals.note("peer", None, Cause::Flawed(flaw), "");
        }
        assert_eq!(refusals.counts_by_name(), BTreeMap::from([("bad_certificate", 2)]));
    }

    #[test]
    fn refusals_are_counted_by_cause() {
        let refusals = Refusals::default();
        for cause in [Cause::Broken, Cause::PlainText, Cause::Broken] {
            refusals.note("http", None, cause, "");
        }
        assert_eq!(refusals.counts(), [(Cause::PlainText, 1), (Cause::Broken, 2)]);
    }
}
