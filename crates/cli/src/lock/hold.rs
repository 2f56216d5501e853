//! `--hold`: keeps a lock for a minimum time.
//!
//! The hold is in the cluster before the command starts, so it also outlasts a crash of this process or its host.

use std::time::{Duration, Instant};

use kvorum_client::{Ownership, Session};

use super::{interrupted, loss};
use crate::failure::Failure;
use crate::process;
use crate::signals::StopSignals;

/// Far longer than any schedule needs, and within the limit on a lease's TTL.
const MAX_HOLD: Duration = Duration::from_secs(366 * 86_400);
/// Timeout for ending a hold, after which it is left to expire.
const END_TIMEOUT: Duration = Duration::from_secs(2);

/// Parses the time of a hold. A bare number is in seconds.
pub(super) fn parse(text: &str) -> Result<Duration, String> {
    let time = kvorum_units::duration(text, Duration::from_secs(1))?;
    if time.is_zero() || time > MAX_HOLD {
        return Err("expected a duration above 0s and up to 366d, such as 10m".to_owned());
    }
    Ok(time)
}

/// The hold of an acquired lock.
pub(super) struct Hold<'a> {
    session: &'a Session,
    held: &'a Ownership,
    /// `None` if no hold was asked for.
    ends_at: Option<Instant>,
}

impl<'a> Hold<'a> {
    /// Starts a hold of `time`, if one is given. Leaves none behind on failure or interruption.
    pub(super) async fn start(
        time: Option<Duration>,
        session: &'a Session,
        held: &'a Ownership,
        stop: &mut StopSignals,
    ) -> Result<Self, Failure> {
        let Some(time) = time else { return Ok(Self { session, held, ends_at: None }) };
        let started = tokio::select! {
            biased;
            _ = stop.next() => Err(interrupted()),
            lost = session.ownership_lost(held) => Err(loss::failure(lost, session).await),
            started = session.start_hold(held, time) => started.map_err(Failure::from),
        };

        let this = Self { session, held, ends_at: Some(Instant::now() + time) };
        if started.is_err() {
            this.end().await;
        }
        started.map(|()| this)
    }

    /// Leaves the hold to expire after the command's `outcome`, unless nobody should wait for that.
    pub(super) async fn finish(self, outcome: &Result<(), Failure>) {
        let Some(ends_at) = self.ends_at else { return };
        // Its lease may last longer than was asked for, and other hosts must not skip a job that has not run.
        let has_not_run = outcome.as_ref().is_err_and(|failure| failure.has_code(process::ERROR_CODE));
        if has_not_run || Instant::now() >= ends_at {
            self.end().await;
        }
    }

    async fn end(&self) {
        let _ = tokio::time::timeout(END_TIMEOUT, self.session.end_hold(self.held)).await;
    }
}
