//! `watch -- COMMAND`: runs a command with the watched keys, at the start and after each change.
//!
//! Each run has a linearizable listing, and a watch that starts after the listing's revision and is closed at its
//! first change. Invariant: a change is in a run's input, or causes the next run. No events are kept, so however many
//! changes a slow command misses, they take no memory and cause one more run.

use std::ffi::{OsStr, OsString};
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Instant;

use futures_util::FutureExt as _;
use kvorum_client::{Client, Error, ErrorCode, ListOptions, Range, Watch, WatchMessage, WatchOptions};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{ChildStdin, Command};

use crate::failure::Failure;
use crate::outage::Outages;
use crate::output::Io;
use crate::process::{self, CHILDREN_TIMEOUT, Process, exit_result};
use crate::scan;
use crate::signals::StopSignals;

/// A command, and the keys that it follows.
pub(super) struct Runner<'a> {
    pub(super) client: Client,
    pub(super) range: Range,
    pub(super) program: &'a OsStr,
    pub(super) arguments: &'a [OsString],
    pub(super) outages: Outages,
}

/// How a run has ended.
enum Ending {
    Exited(ExitStatus),
    /// The command exited after a stop signal.
    Stopped(ExitStatus),
}

impl Runner<'_> {
    /// Runs until a stop signal, or an error that waiting does not fix.
    pub(super) async fn run(mut self, io: &mut Io<'_>) -> Result<(), Failure> {
        // The command must not run for keys that cannot be watched. This also shows that the endpoints are valid.
        self.watch(None).message().await?;
        self.client = self.client.without_unreachable_timeout();

        let mut stop = StopSignals::new()?;
        let mut is_first = true;
        loop {
            let (revision, input) = tokio::select! {
                biased;
                _ = stop.next() => return Ok(()),
                listing = self.list(io) => listing?,
            };

            let mut watch = Some(self.watch(Some(revision + 1)));
            match self.execute(&input, &mut watch, !io.in_is_terminal, &mut stop).await {
                Ok(Ending::Stopped(status)) => return exit_result(status),
                Ok(Ending::Exited(status)) if status.success() => {}
                Ok(Ending::Exited(status)) => io.report(&self.failure(status, revision)),
                // At the start, the command is probably mistyped. Later, a deployment may be replacing it.
                Err(failure) if is_first => return Err(failure),
                Err(failure) => io.report(&failure),
            }
            is_first = false;
            drop(input);

            tokio::select! {
                biased;
                _ = stop.next() => return Ok(()),
                outcome = self.wait_until_stale(&mut watch, io) => outcome?,
            }
        }
    }

    fn watch(&self, from_revision: Option<i64>) -> Watch {
        self.client.watch(WatchOptions {
            range: self.range.clone(),
            from_revision,
            ..WatchOptions::default()
        })
    }

    /// Returns a revision and its keys as JSON. They are buffered, so that the command never gets half a listing.
    async fn list(&mut self, io: &mut Io<'_>) -> Result<(i64, Vec<u8>), Failure> {
        loop {
            let options = ListOptions { range: self.range.clone(), ..ListOptions::default() };
            let mut json: Vec<u8> = Vec::new();
            let outcome = scan::write_json(&self.client, options, &mut json).await;
            match outcome {
                Ok(revision) => return Ok((revision, json)),
                Err(failure) if is_revision_gone(&failure) => {}
                Err(failure) => self.outages.back_off(failure, io).await?,
            }
        }
    }

    /// Runs the command once, with `input` on its standard input.
    async fn execute(
        &self,
        input: &[u8],
        watch: &mut Option<Watch>,
        own_group: bool,
        stop: &mut StopSignals,
    ) -> Result<Ending, Failure> {
        let mut command = Command::new(self.program);
        command.args(self.arguments).stdin(Stdio::piped());
        let running =
            process::run(command, own_group, async move |process| supervise(process, input, stop).await);
        let mut running = pin!(running);

        // Read the watch meanwhile, so that its heartbeats keep it ahead of compactions. It keeps an error for later.
        tokio::select! {
            biased;
            ending = &mut running => return ending,
            _ = close_at_change(watch) => {}
        }
        running.await
    }

    fn failure(&self, status: ExitStatus, revision: i64) -> Failure {
        let message = format!("{} failed for revision {revision} ({status})", self.program.display());
        Failure::failed(process::ERROR_CODE, message).hint("it runs again after the next change")
    }

    /// Waits until the keys have changed, or may have.
    async fn wait_until_stale(&mut self, watch: &mut Option<Watch>, io: &mut Io<'_>) -> Result<(), Failure> {
        loop {
            let Err(error) = close_at_change(watch).await else { return Ok(()) };
            let failure = Failure::from(error);
            if is_revision_gone(&failure) {
                return Ok(());
            }

            self.outages.back_off(failure, io).await?;
            if let Some(open) = watch {
                open.resume();
            }
        }
    }
}

/// Returns whether a compaction or a restore has removed the revision that a request needed.
fn is_revision_gone(failure: &Failure) -> bool {
    failure.has_code(ErrorCode::Compacted) || failure.has_code(ErrorCode::FutureRevision)
}

/// Waits for a change and closes `watch`, unless it is closed already. Cancel safe.
async fn close_at_change(watch: &mut Option<Watch>) -> Result<(), Error> {
    let Some(open) = watch else { return Ok(()) };
    while !matches!(open.message().await?, WatchMessage::Change { .. }) {}
    *watch = None;
    Ok(())
}

/// Feeds the command and forwards signals to it, until it exits.
async fn supervise(mut process: Process, input: &[u8], stop: &mut StopSignals) -> Result<Ending, Failure> {
    let pipe = process.take_input().expect("the command's standard input is a pipe");
    let mut feeding = pin!(feed(pipe, input).fuse());
    let mut is_signaled = false;
    let status = loop {
        tokio::select! {
            biased;
            signal = stop.next() => {
                is_signaled = true;
                process.forward(signal);
            }
            status = process.wait() => break status?,
            () = &mut feeding => {}
        }
    };
    if !is_signaled {
        return Ok(Ending::Exited(status));
    }

    // The signal may have ended only a wrapper script.
    process.kill_at(Instant::now() + CHILDREN_TIMEOUT, stop).await;
    Ok(Ending::Stopped(status))
}

/// Writes `input` and closes the pipe.
async fn feed(mut pipe: ChildStdin, input: &[u8]) {
    // A command need not read its input. Only its exit code says whether it has failed.
    let _ = pipe.write_all(input).await;
}
