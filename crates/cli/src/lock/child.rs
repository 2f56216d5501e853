//! Runs the child command while a lock is held, and stops it when the lock is lost.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use kvorum_client::{Loss, Ownership, Session};
use rustix::process::Signal;
use tokio::process::Command;

use super::grace::Grace;
use super::loss;
use crate::failure::Failure;
use crate::process::{self, CHILDREN_TIMEOUT, Process, exit_result};
use crate::signals::StopSignals;

/// A command to run under a lock.
pub(super) struct Job<'a> {
    pub(super) program: &'a OsStr,
    pub(super) arguments: &'a [OsString],
    /// Whether it gets its own process group.
    pub(super) own_group: bool,
    /// The time between SIGTERM and SIGKILL. Without it, a lost lock means SIGKILL at once.
    pub(super) grace: Option<Duration>,
}

/// Why the command no longer runs.
enum Ending {
    Exited(ExitStatus),
    /// It exited after a warning of the lease's expiry, so its work may be incomplete whatever its exit code.
    Warned,
    Lost(Loss),
}

/// Runs the command to completion, and propagates its exit code.
pub(super) async fn run(
    job: &Job<'_>,
    session: &Session,
    held: &Ownership,
    stop: &mut StopSignals,
) -> Result<(), Failure> {
    let mut command = Command::new(job.program);
    command
        .args(job.arguments)
        .env("KVORUM_LOCK_KEY", OsStr::from_bytes(&held.key))
        .env("KVORUM_LOCK_REVISION", held.revision.to_string());

    let grace = job.grace.map(Grace::new);
    let ending = process::run(command, job.own_group, async move |process| {
        supervise(process, grace, session, held, stop).await
    });
    match ending.await? {
        Ending::Exited(status) => exit_result(status),
        Ending::Warned => Err(loss::late_renewal(session)),
        Ending::Lost(lost) => Err(loss::failure(lost, session).await),
    }
}

/// Waits for the command to exit. It must not outlive the lock, so losing the lock stops it.
async fn supervise(
    mut process: Process,
    mut grace: Option<Grace>,
    session: &Session,
    held: &Ownership,
    stop: &mut StopSignals,
) -> Result<Ending, Failure> {
    let mut ownership_lost = pin!(session.ownership_lost(held));
    let mut is_signaled = false;
    let (ending, deadline) = loop {
        tokio::select! {
            biased;
            // Poll signals first, so that the one that has just killed the child is consumed here and does
            // not interrupt the release.
            signal = stop.next() => {
                is_signaled = true;
                process.forward(signal);
            }
            status = process.wait() => {
                let status = status?;
                match grace.as_ref().and_then(Grace::warned_of) {
                    Some(deadline) => break (Ending::Warned, deadline),
                    // The signal may have ended only a wrapper script, whose children still need the lock.
                    None if is_signaled => {
                        let period = grace.as_ref().map_or(CHILDREN_TIMEOUT, Grace::period);
                        break (Ending::Exited(status), session.expires_at().min(Instant::now() + period));
                    }
                    None => return Ok(Ending::Exited(status)),
                }
            }
            lost = &mut ownership_lost => {
                let now = Instant::now();
                let Some(grace) = &grace else { break (Ending::Lost(lost), now) };
                let (deadline, needs_warning) = grace.after_loss(session.expires_at(), now);
                if needs_warning {
                    process.send(Signal::TERM);
                }
                break (Ending::Lost(lost), deadline);
            }
            () = warning(grace.as_mut(), session) => process.send(Signal::TERM),
        }
    };

    process.kill_at(deadline, stop).await;
    Ok(ending)
}

/// Waits until the command must be warned of the lease's expiry, which is never without a grace period.
async fn warning(grace: Option<&mut Grace>, session: &Session) {
    match grace {
        Some(grace) => grace.warning(session).await,
        None => std::future::pending().await,
    }
}
