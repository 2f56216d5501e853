//! The ends of a node's process that are allowed.

use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use super::{Node, START_MARKER, end_of_log};

/// The log field of a node that is about to restart by `exec`.
const AGAIN: &str = r#"event="restarting""#;

/// The log field of the first line that a node logs.
const FIRST: &str = r#"event="file_limit""#;

/// The log field of a node that exits because it cannot bind an address.
const LISTEN_FAILED: &str = r#"event="listen_failed""#;

/// How a node's process ended by itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// As it was told.
    Stopped,
    /// As a fault allows.
    Allowed(String),
    /// For a reason of this machine that has nothing to do with it: it is started again.
    PortTaken,
    /// As nothing allows.
    Problem(String),
}

impl Node {
    pub(super) fn judge(&self, status: ExitStatus, was_stopping: bool) -> End {
        // A crash is no such end: it has a signal, or the code of a panic.
        let failed = status.code() == Some(1);
        let was_killed_by_it = status.signal() == Some(libc::SIGTERM) && !self.listens_for_signals();
        if was_stopping && (status.success() || was_killed_by_it) {
            End::Stopped
        } else if failed && self.last_line().contains(LISTEN_FAILED) {
            End::PortTaken
        } else if failed && (self.met_disk_faults || self.is_power_off) {
            End::Allowed("its disk failed".to_owned())
        } else if failed && self.damage.is_some() {
            End::Allowed(format!("it refused a damaged file: {}", self.last_line()))
        } else if was_stopping {
            End::Problem(format!(
                "it was told to stop and ended with {status}; {}",
                end_of_log(&self.log_path())
            ))
        } else {
            End::Problem(format!("it ended by itself with {status}; {}", end_of_log(&self.log_path())))
        }
    }

    /// True if its process has logged anything since it was started: before, it may not have come so far as to listen
    /// for signals. Once it starts itself again only the first line of the new program counts, for threads of the old
    /// one may still log.
    fn listens_for_signals(&self) -> bool {
        let log = self.log();
        let run = log.rsplit(START_MARKER).next().unwrap_or_default();
        match run.rsplit_once(AGAIN) {
            Some((_, since)) => since.contains(FIRST),
            None => run.lines().skip(1).any(|line| !line.starts_with("---")),
        }
    }

    fn last_line(&self) -> String {
        let log = self.log();
        log.lines().rev().find(|line| !line.starts_with("---")).unwrap_or_default().to_owned()
    }
}
