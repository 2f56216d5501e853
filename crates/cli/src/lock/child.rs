//! Runs the child command while a lock is held.
//!
//! Without a terminal it gets its own process group, so that signals reach its children too. On a terminal it
//! stays in this process's group, the foreground group, which may read the terminal and receives Ctrl-C and
//! Ctrl-\.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::pin::pin;
use std::process::ExitStatus;

use kvorum_client::{Loss, Ownership, Session};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};

use super::guardian::Guardian;
use super::loss;
use crate::failure::{Exit, Failure};
use crate::signals::{StopSignal, StopSignals};

/// Shells report death by a signal as this plus the signal number.
const KILLED_BY_SIGNAL: i32 = 128;

/// Runs the command to completion, in its own process group if `own_group` is set, and propagates its exit
/// code.
pub(super) async fn run(
    program: &OsStr,
    arguments: &[OsString],
    session: &Session,
    held: &Ownership,
    own_group: bool,
    stop: &mut StopSignals,
) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("KVORUM_LOCK_KEY", OsStr::from_bytes(&held.key))
        .env("KVORUM_LOCK_REVISION", held.revision.to_string())
        .kill_on_drop(true);
    if own_group {
        command.process_group(0);
    }

    let guardian = Guardian::start(&mut command, own_group)
        .map_err(|error| failed(format!("cannot start the shell that guards the command: {error}")))?;
    let outcome = match command.spawn() {
        Ok(child) => supervise(child, session, held, own_group, stop).await,
        Err(error) => Err(failed(format!("cannot run {}: {error}", program.to_string_lossy()))),
    };
    guardian.dismiss().await;

    match outcome? {
        Ending::Exited(status) => exit_result(status),
        Ending::Lost(lost) => Err(loss::failure(lost, session).await),
    }
}

/// Why the command no longer runs.
enum Ending {
    Exited(ExitStatus),
    Lost(Loss),
}

fn failed(message: String) -> Failure {
    Failure::failed("command", message)
}

/// Waits for the command to exit. It must not outlive the lock, so losing the lock kills it.
async fn supervise(
    mut child: Child,
    session: &Session,
    held: &Ownership,
    own_group: bool,
    stop: &mut StopSignals,
) -> Result<Ending, Failure> {
    let mut ownership_lost = pin!(session.ownership_lost(held));
    loop {
        tokio::select! {
            biased;
            // Poll signals first, so that the one that has just killed the child is consumed here and does
            // not interrupt the release.
            signal = stop.next() => {
                if let Some(signal) = forwarded_signal(own_group, signal) {
                    send(&child, own_group, signal);
                }
            }
            status = child.wait() => {
                let status = status.map_err(|error| failed(format!("cannot wait for the command: {error}")))?;
                return Ok(Ending::Exited(status));
            }
            lost = &mut ownership_lost => {
                send(&child, own_group, Signal::KILL);
                // It exits after SIGKILL; a failure to reap it changes nothing.
                let _ = child.wait().await;
                return Ok(Ending::Lost(lost));
            }
        }
    }
}

/// Returns the signal to forward to the child, if any.
pub(super) fn forwarded_signal(own_group: bool, signal: StopSignal) -> Option<Signal> {
    match signal {
        // The terminal has already sent it to the whole group.
        StopSignal::Interrupt | StopSignal::Quit if !own_group => None,
        StopSignal::Interrupt => Some(Signal::INT),
        StopSignal::Quit => Some(Signal::QUIT),
        StopSignal::Terminate => Some(Signal::TERM),
        StopSignal::Hangup => Some(Signal::HUP),
    }
}

/// Signals the child. It has not been reaped, so its PID cannot have been reused.
fn send(child: &Child, own_group: bool, signal: Signal) {
    let Some(pid) = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?)) else { return };
    // It may have just exited, which is fine.
    let _ = if own_group { kill_process_group(pid, signal) } else { kill_process(pid, signal) };
}

fn exit_result(status: ExitStatus) -> Result<(), Failure> {
    let code = status.code().or_else(|| Some(KILLED_BY_SIGNAL + status.signal()?));
    match code.map(u8::try_from) {
        Some(Ok(0)) => Ok(()),
        Some(Ok(code)) => Err(Failure::Quiet(Exit::Command(code))),
        _ => Err(failed(format!("the command exited with an unexpected status ({status})"))),
    }
}
