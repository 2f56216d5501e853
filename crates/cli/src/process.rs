//! The process of a user's command, and the signals that it gets.
//!
//! Without a terminal it gets its own process group, so that signals reach its children too. On a terminal it
//! stays in this process's group, the foreground group, which may read the terminal and receives Ctrl-C and
//! Ctrl-\.

mod guardian;

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, test_kill_process_group, waitpgid,
};
use tokio::process::{Child, ChildStdin, Command};

use self::guardian::Guardian;
use crate::failure::{Exit, Failure};
use crate::signals::{StopSignal, StopSignals};

/// How often to check whether a command that is stopping, and its children, have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Shells report death by a signal as this plus the signal number.
const KILLED_BY_SIGNAL: i32 = 128;
/// By default, how long the children of a command that was stopped by a signal may take to exit.
pub(crate) const CHILDREN_TIMEOUT: Duration = Duration::from_secs(10);
/// Error code for a command that could not be run.
pub(crate) const ERROR_CODE: &str = "command";

/// Starts `command`, which is killed if this process dies. `supervise` must not return `Ok` before it has exited.
pub(crate) async fn run<T>(
    mut command: Command,
    own_group: bool,
    supervise: impl AsyncFnOnce(Process) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let program = command.as_std().get_program().to_string_lossy().into_owned();
    let guardian = Guardian::start(&mut command, own_group)
        .map_err(|error| failed(format!("cannot start the shell that guards the command: {error}")))?;
    let outcome = match Process::spawn(command, own_group) {
        Ok(process) => supervise(process).await,
        Err(error) => Err(failed(format!("cannot run {program}: {error}"))),
    };
    guardian.dismiss().await;
    outcome
}

/// Propagates a command's exit code.
pub(crate) fn exit_result(status: ExitStatus) -> Result<(), Failure> {
    let code = status.code().or_else(|| Some(KILLED_BY_SIGNAL + status.signal()?));
    match code.map(u8::try_from) {
        Some(Ok(0)) => Ok(()),
        Some(Ok(code)) => Err(Failure::Quiet(Exit::Command(code))),
        _ => Err(failed(format!("the command exited with an unexpected status ({status})"))),
    }
}

fn failed(message: String) -> Failure {
    Failure::failed(ERROR_CODE, message)
}

/// A command's process, with its process group if it has its own.
pub(crate) struct Process {
    child: Child,
    pid: Pid,
    own_group: bool,
}

impl Process {
    fn spawn(mut command: Command, own_group: bool) -> io::Result<Self> {
        if own_group {
            command.process_group(0);
        }
        let child = command.kill_on_drop(true).spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        Ok(Self { child, pid: pid.expect("a process has a PID until it is reaped"), own_group })
    }

    /// Takes the command's standard input, if it is a pipe.
    pub(crate) fn take_input(&mut self) -> Option<ChildStdin> {
        self.child.stdin.take()
    }

    /// Waits for the command itself to exit. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<ExitStatus, Failure> {
        self.child.wait().await.map_err(|error| failed(format!("cannot wait for the command: {error}")))
    }

    /// Passes on a signal that this process has received.
    pub(crate) fn forward(&mut self, signal: StopSignal) {
        if let Some(signal) = forwarded_signal(self.own_group, signal) {
            self.send(signal);
        }
    }

    /// Signals what is left of the command. Its PID cannot be reused until it is reaped and its group is empty.
    pub(crate) fn send(&mut self, signal: Signal) {
        if !self.is_running() {
            return;
        }
        // It may have just exited, which is fine.
        let _ = if self.own_group {
            kill_process_group(self.pid, signal)
        } else {
            kill_process(self.pid, signal)
        };
    }

    /// Waits until the command and its process group have exited, and kills what is left at `deadline`.
    ///
    /// A wrapper script may exit at once while its children still clean up, so the command's exit is not enough.
    pub(crate) async fn kill_at(&mut self, deadline: Instant, stop: &mut StopSignals) {
        while Instant::now() < deadline && self.is_running() {
            let next_check = deadline.min(Instant::now() + POLL_INTERVAL);
            tokio::select! {
                signal = stop.next() => self.forward(signal),
                () = tokio::time::sleep_until(next_check.into()) => {}
            }
        }

        self.send(Signal::KILL);
        // It exits after SIGKILL; a failure to reap it changes nothing.
        let _ = self.child.wait().await;
    }

    fn is_running(&mut self) -> bool {
        let is_reaped = matches!(self.child.try_wait(), Ok(Some(_)));
        !is_reaped || (self.own_group && self.has_children())
    }

    /// Returns whether the process group has outlived the command.
    fn has_children(&self) -> bool {
        // As PID 1 of a container, this process inherits them, and they stay in the group until it reaps them.
        while let Ok(Some(_)) = waitpgid(self.pid, WaitOptions::NOHANG) {}
        test_kill_process_group(self.pid).is_ok()
    }
}

/// Returns the signal to forward to the child, if any.
pub(crate) fn forwarded_signal(own_group: bool, signal: StopSignal) -> Option<Signal> {
    match signal {
        // The terminal has already sent it to the whole group.
        StopSignal::Interrupt | StopSignal::Quit if !own_group => None,
        StopSignal::Interrupt => Some(Signal::INT),
        StopSignal::Quit => Some(Signal::QUIT),
        StopSignal::Terminate => Some(Signal::TERM),
        StopSignal::Hangup => Some(Signal::HUP),
    }
}
