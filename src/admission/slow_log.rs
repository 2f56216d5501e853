//! Lines in the log for reads and writes that took too long, in the words that etcd has for them.
//!
//! The service times each read and each write, whichever front it came through. A call that waits for a lock
//! or for changes does so between them, and is not slow. A line names keys as the access log does, and never
//! a value. A request that is not slow costs two looks at the clock.

use std::net::SocketAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::access_log::Line;
use crate::auth::Request;
use crate::command::Write;
use crate::config::LoggingConfig;
use crate::metrics::Counter;

/// The most lines with one message in [`WINDOW`]: an overloaded node is slow with everything.
const MOST_LINES: u64 = 10;
const WINDOW: Duration = Duration::from_secs(10);

/// Times requests, and tells of the slow ones.
#[derive(Debug)]
pub(crate) struct SlowRequests {
    /// The warning that every node gives.
    applies: Warning,
    /// The second one that etcd has, which has a bound of its own.
    calls: Option<Warning>,
}

/// A request whose time is taken when this is dropped, also if its client has given up.
pub(crate) struct Timed<'a> {
    of: &'a SlowRequests,
    request: Request<'a>,
    from: Option<SocketAddr>,
    begun: Instant,
}

#[derive(Debug)]
struct Warning {
    message: &'static str,
    bound: Duration,
    /// The requests that took longer.
    count: Counter,
    ration: Mutex<Ration>,
}

/// The lines of the present window.
#[derive(Debug, Default)]
struct Ration {
    until: Option<Instant>,
    lines: u64,
    left_out: u64,
}

impl Ration {
    /// Takes a line if one is left, and tells how many were left out since the one before.
    fn take(&mut self, now: Instant) -> Option<u64> {
        if self.until.is_none_or(|until| now >= until) {
            (self.until, self.lines) = (Some(now + WINDOW), 0);
        }
        if self.lines == MOST_LINES {
            self.left_out += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.left_out))
    }
}

impl SlowRequests {
    pub(crate) fn new(config: &LoggingConfig) -> Self {
        let warning =
            |message, bound| Warning { message, bound, count: Counter::default(), ration: Mutex::default() };
        Self {
            applies: warning("apply request took too long", config.slow_request),
            calls: config.slow_call.map(|bound| warning("request stats", bound)),
        }
    }

    /// Begins to time a request of the client at `from`.
    pub(crate) fn time<'a>(&'a self, request: Request<'a>, from: Option<SocketAddr>) -> Timed<'a> {
        self.time_since(Instant::now(), request, from)
    }

    /// The same for one that has `begun` earlier.
    pub(crate) fn time_since<'a>(
        &'a self,
        begun: Instant,
        request: Request<'a>,
        from: Option<SocketAddr>,
    ) -> Timed<'a> {
        Timed { of: self, request, from, begun }
    }

    /// How many requests were slow, with a line or without.
    pub(crate) fn count(&self) -> u64 {
        self.applies.count.get()
    }
}

impl Drop for Timed<'_> {
    fn drop(&mut self) {
        let took = self.begun.elapsed();
        for warning in [&self.of.applies].into_iter().chain(&self.of.calls).filter(|it| took > it.bound) {
            warning.count.increment();
            let Some(left_out) = warning.ration.lock().take(self.begun + took) else { continue };
            let mut line = Line::default();
            line.touch(None, self.request);
            tracing::warn!(
                ?took,
                "expected-duration" = ?warning.bound,
                request = kind_of(self.request),
                keys = line.keys(),
                remote = self.from.map(tracing::field::display),
                left_out_before = (left_out > 0).then_some(left_out),
                "{}",
                warning.message
            );
        }
    }
}

fn kind_of(request: Request<'_>) -> &'static str {
    let Request::Write(command) = request else {
        return if matches!(request, Request::Txn(_)) { "read-only txn" } else { "read-only range" };
    };
    match command.write {
        Write::Put { .. } => "put",
        Write::Delete { .. } => "delete",
        Write::Txn(_) => "txn",
        Write::Compact { .. } | Write::BumpRevision { .. } => "compaction",
        Write::LeaseGrant { .. } => "lease grant",
        Write::LeaseRevoke { .. } => "lease revoke",
        Write::LeaseRenew { .. } | Write::LeaseTick { .. } => "lease renewal",
        Write::Access(_) | Write::Login { .. } => "auth",
        Write::Alarm { .. } | Write::FeatureLevel { .. } | Write::Quota(_) | Write::Member(_) => {
            "administration"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn lines_are_rationed_and_the_next_one_tells_how_many_were_left_out() {
        let (mut ration, now) = (Ration::default(), Instant::now());
        assert_eq!((0..25).filter_map(|_| ration.take(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(ration.take(now + WINDOW / 2), None);
        assert_eq!([ration.take(now + WINDOW), ration.take(now + WINDOW)], [Some(16), Some(0)]);
    }

    #[test]
    fn only_requests_beyond_the_bound_are_slow() {
        let usual = Config::with_defaults(1, "data").logging;
        for (slow_request, count) in [(Duration::MAX, 0), (Duration::from_micros(1), 1)] {
            let slow = SlowRequests::new(&LoggingConfig { slow_request, ..usual.clone() });
            let mut timed = slow.time(Request::ReadKey(b"k"), None);
            timed.begun -= Duration::from_millis(1);
            drop(timed);
            assert_eq!(slow.count(), count);
        }
    }
}
