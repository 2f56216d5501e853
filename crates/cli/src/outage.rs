//! Waits out outages that are longer than a request's timeout, for commands that wait for changes.

use std::time::{Duration, Instant};

use kvorum_client::ErrorCode;
use serde_json::json;

use crate::failure::{Exit, Failure};
use crate::output::Io;

/// Backoff after a failed request. The client has already retried it with its own, unless it failed at once.
const BACKOFF: Duration = Duration::from_millis(500);
/// Minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Decides whether a command goes on after a failed request.
pub(crate) struct Outages {
    is_retrying: bool,
    warned_at: Option<Instant>,
}

impl Outages {
    /// Creates a policy that retries without limit if `is_retrying` is set, and otherwise never.
    pub(crate) fn new(is_retrying: bool) -> Self {
        Self { is_retrying, warned_at: None }
    }

    /// Warns of `failure`, and waits until the request may be repeated.
    ///
    /// # Errors
    /// `failure` itself, if it must end the command.
    pub(crate) async fn back_off(&mut self, failure: Failure, io: &mut Io<'_>) -> Result<(), Failure> {
        let Failure::Report(report) = &failure else { return Err(failure) };
        let is_outage = report.exit == Exit::Unavailable || report.code == ErrorCode::Internal;
        if !self.is_retrying || !is_outage {
            return Err(failure);
        }

        if self.warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            self.warned_at = Some(Instant::now());
            let warning = format!("{}; retrying", report.message);
            let line = if io.is_json() {
                json!({ "warning": warning }).to_string()
            } else {
                format!("warning: {warning}")
            };
            io.notice(&line);
        }
        tokio::time::sleep(BACKOFF).await;
        Ok(())
    }
}
