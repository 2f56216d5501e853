//! Classifies exits of a node's process as allowed or not.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use super::{Node, START_MARKER, log_tail};

/// The log field of a node that is about to restart by `exec`.
const REEXEC_MESSAGE: &str = r#"event="restarting""#;

/// The log field of the first line that a node logs.
const FIRST_MESSAGE: &str = r#"event="file_limit""#;

/// The log field of a node that exits because it cannot bind an address.
const LISTEN_FAILED: &str = r#"event="listen_failed""#;

/// How a node's process exited, other than by the harness's SIGKILL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Exit {
    /// It shut down as requested.
    Stopped,
    /// It exited for a reason that an injected fault allows.
    Allowed(String),
    /// Its port was in use, which is not the node's fault; it is restarted.
    PortTaken,
    /// Nothing allows this exit.
    Problem(String),
}

impl Node {
    pub(super) fn classify_exit(&self, status: ExitStatus, was_stopping: bool) -> Exit {
        // An orderly failure. A crash has a signal or a panic's exit code instead.
        let failed = status.code() == Some(1);
        let died_of_sigterm = status.signal() == Some(libc::SIGTERM) && !self.has_signal_handlers();
        if was_stopping && (status.success() || died_of_sigterm) {
            Exit::Stopped
        } else if failed && self.last_line().contains(LISTEN_FAILED) {
            Exit::PortTaken
        } else if failed && (self.had_disk_faults || self.is_power_off) {
            Exit::Allowed("disk failure".to_owned())
        } else if failed && self.corruption.is_some() {
            Exit::Allowed(format!("exited on a corrupt file: {}", self.last_line()))
        } else if was_stopping {
            Exit::Problem(format!("shutdown failed with {status}; {}", log_tail(&self.log_path())))
        } else {
            Exit::Problem(format!("exited unexpectedly with {status}; {}", log_tail(&self.log_path())))
        }
    }

    /// Returns whether the process has logged anything since it started; before that, it may not have
    /// installed its signal handlers. After a re-exec, only the new program's first line counts, because
    /// threads of the old one may still log.
    fn has_signal_handlers(&self) -> bool {
        let log = self.log();
        let run = log.rsplit(START_MARKER).next().unwrap_or_default();
        match run.rsplit_once(REEXEC_MESSAGE) {
            Some((_, since)) => since.contains(FIRST_MESSAGE),
            None => run.lines().skip(1).any(|line| !line.starts_with("---")),
        }
    }

    fn last_line(&self) -> String {
        let log = self.log();
        log.lines().rev().find(|line| !line.starts_with("---")).unwrap_or_default().to_owned()
    }
}
