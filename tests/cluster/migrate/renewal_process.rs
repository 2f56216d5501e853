//! The process that a cutover leaves behind to renew leases.

use std::fs;
use std::process::Command;

use serde_json::Value;

use crate::support::eventually;

/// A renewal process of a command that a test has run. Dropping it kills the process, and deletes its log.
#[derive(Debug)]
pub(super) struct RenewalProcess {
    pid: u64,
    log: String,
}

impl RenewalProcess {
    /// Returns the process that the output of `migrate` names, as text or JSON.
    pub(super) fn named_in(output: &str) -> Option<Self> {
        if let Ok(summary) = serde_json::from_str::<Value>(output) {
            let renewals = &summary["renewals"];
            return Some(Self { pid: renewals["pid"].as_u64()?, log: renewals["log"].as_str()?.to_owned() });
        }
        let line = output.lines().find_map(|line| line.strip_prefix("Process "))?;
        let pid = line.split_once(' ')?.0.parse().ok()?;
        Some(Self { pid, log: line.split_once("its end in ")?.1.to_owned() })
    }

    /// Returns its command line, which is empty once it has exited.
    pub(super) fn command_line(&self) -> String {
        fs::read_to_string(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default()
    }

    /// Returns whether it is running. It is no child of the test, so its PID may be reused, but no other process has
    /// its log open.
    pub(super) fn is_running(&self) -> bool {
        let Ok(files) = fs::read_dir(format!("/proc/{}/fd", self.pid)) else { return false };
        let log = fs::canonicalize(&self.log).unwrap_or_default();
        files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|target| target == log))
    }

    pub(super) fn signal(&self, name: &str) {
        if self.is_running() {
            let _ = Command::new("sh").arg("-c").arg(format!("kill -{name} {}", self.pid)).status();
        }
    }

    /// Waits until it has exited, and returns the last line of its log.
    pub(super) async fn wait_for_end(&self) -> String {
        let read_log = || fs::read_to_string(&self.log).unwrap();
        eventually("the renewals end", async || if self.is_running() { Err(read_log()) } else { Ok(()) })
            .await;
        read_log().lines().last().unwrap_or_default().to_owned()
    }
}

impl Drop for RenewalProcess {
    fn drop(&mut self) {
        self.signal("KILL");
        let _ = fs::remove_file(&self.log);
    }
}
