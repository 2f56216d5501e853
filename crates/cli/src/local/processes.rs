//! Starts, monitors and stops the node processes.
//!
//! Each child has its own process group, so Ctrl-C on the terminal reaches only this process, which then
//! stops the children gracefully. A child is signaled only before it has been reaped, so its PID cannot have
//! been reused.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use rustix::process::{Pid, kill_process};
use tokio::process::{Child, Command};

use super::plan::{NodePlan, Plan};
use super::tls::Certificates;
use crate::failure::Failure;
use crate::output::shell_quote_path;
use crate::signals::StopSignals;

/// Time for a node to drain its requests and transfer leadership.
const STOP_TIMEOUT: Duration = Duration::from_secs(12);
const TAIL_BYTES: u64 = 4096;
const TAIL_LINES: usize = 15;
const CONSOLE_VAR: &str = "KVORUM_CONSOLE";

/// Settings that must not be inherited from the environment: per-node ones, and those that would override the
/// requested TLS setup.
const NON_INHERITED_VARS: [&str; 23] = [
    "KVORUM_PEER_ADDR",
    "KVORUM_ADVERTISE_ADDR",
    "KVORUM_GRPC_ADDR",
    "KVORUM_CONFIG",
    "KVORUM_JOIN_AS",
    "KVORUM_ENDPOINTS",
    "KVORUM_CERT_FILE",
    "KVORUM_KEY_FILE",
    "KVORUM_TRUSTED_CA_FILE",
    "KVORUM_CLIENT_CERT_AUTH",
    "KVORUM_CLIENT_CERT_ALLOWED_HOSTNAME",
    "KVORUM_CLIENT_CRL_FILE",
    "KVORUM_AUTO_TLS",
    "KVORUM_PEER_CERT_FILE",
    "KVORUM_PEER_KEY_FILE",
    "KVORUM_PEER_TRUSTED_CA_FILE",
    "KVORUM_PEER_CLIENT_CERT_AUTH",
    "KVORUM_PEER_CERT_ALLOWED_CN",
    "KVORUM_PEER_CERT_ALLOWED_HOSTNAME",
    "KVORUM_PEER_CLIENT_CRL_FILE",
    "KVORUM_PEER_AUTO_TLS",
    "KVORUM_ALLOW_PLAINTEXT",
    "KVORUM_PEER_ALLOW_PLAINTEXT",
];

struct NodeProcess {
    plan: NodePlan,
    child: Child,
    /// Offset in the log file at which this run starts.
    log_start: u64,
}

/// The processes of a local cluster.
pub(super) struct NodeProcesses {
    running: Vec<NodeProcess>,
    /// The ID and log offset of each node that has exited.
    exited: Vec<(u64, u64)>,
    /// For each node, the shell command that starts it as it was started here.
    start_commands: BTreeMap<u64, String>,
}

impl NodeProcesses {
    /// Starts all nodes. If one cannot be started, none is left running.
    pub(super) fn start(
        plan: &Plan,
        certificates: Option<&Certificates>,
        serve_args: &[OsString],
        secret: &str,
    ) -> Result<Self, Failure> {
        let local_error = |what: String| Failure::failed("local", what);
        let program = std::env::current_exe()
            .map_err(|error| local_error(format!("cannot find the current executable: {error}")))?;

        let mut processes = Self { running: Vec::new(), exited: Vec::new(), start_commands: BTreeMap::new() };
        let mut tls = certificates.into_iter().flat_map(Certificates::serve_args);
        for node in &plan.nodes {
            // The log keeps the output of earlier runs, so note where this run's starts.
            let log = crate::atomic_file::private().append(true).open(&node.log);
            let streams = log.and_then(|log| Ok((log.metadata()?.len(), log.try_clone()?, log)));
            let (log_start, out, err) = streams.map_err(|error| {
                local_error(format!("cannot open the log {}: {error}", node.log.display()))
            })?;

            let mut command = Command::new(&program);
            for name in NON_INHERITED_VARS {
                command.env_remove(name);
            }
            // Not as an argument, which every user of the machine can read.
            command.env("KVORUM_CLUSTER_SECRET", secret).env_remove("KVORUM_CLUSTER_SECRET_FILE");
            command.env(CONSOLE_VAR, std::env::var_os(CONSOLE_VAR).unwrap_or_else(|| "full".into()));

            // An early return drops `processes`, which kills the nodes that were already started.
            let child = command
                .args(["serve", "--id", &node.id.to_string(), "--http-addr", &node.addr])
                .args(["--join", &plan.addrs().collect::<Vec<_>>().join(",")])
                .args(["--nodes-on-host", &plan.nodes.len().to_string()])
                .arg("--data-dir")
                .arg(&node.data_dir)
                .args(node.grpc_addr.iter().flat_map(|addr| ["--grpc-addr", addr]))
                .args(tls.next().into_iter().flatten())
                .args(serve_args)
                .stdin(Stdio::null())
                .stdout(out)
                .stderr(err)
                .process_group(0)
                .kill_on_drop(true)
                .spawn()
                .map_err(|error| local_error(format!("cannot start {}: {error}", program.display())))?;
            processes.start_commands.insert(node.id, shell_line(command.as_std(), &node.log));
            processes.running.push(NodeProcess { plan: node.clone(), child, log_start });
        }
        Ok(processes)
    }

    /// Returns the shell command that restarts a node from any directory.
    pub(super) fn start_command(&self, id: u64) -> &str {
        self.start_commands.get(&id).map_or("", String::as_str)
    }

    /// Returns the number of running nodes.
    pub(super) fn alive(&self) -> usize {
        self.running.len()
    }

    /// Returns the PID of a running node.
    pub(super) fn pid(&self, id: u64) -> Option<u32> {
        self.running.iter().find(|node| node.plan.id == id)?.child.id()
    }

    /// Waits for the next node to exit. Never completes if none is running.
    ///
    /// # Cancel safety
    /// Cancel safe: an exit that was not returned is returned by the next call.
    pub(super) async fn next_exit(&mut self) -> (NodePlan, String) {
        if self.running.is_empty() {
            return std::future::pending().await;
        }
        let waits = self.running.iter_mut().map(|node| Box::pin(node.child.wait()));
        let (status, index, others) = select_all(waits).await;
        drop(others);
        let node = self.running.swap_remove(index);
        self.exited.push((node.plan.id, node.log_start));
        (node.plan, describe(status))
    }

    /// Returns the error for a node that exited before the cluster was ready.
    pub(super) fn exited_early(&self, node: &NodePlan, status: &str) -> Failure {
        let start = self.exited.iter().find(|(id, _)| *id == node.id).map_or(0, |(_, start)| *start);
        let tail = tail(&node.log, start).unwrap_or_else(|error| format!("(it cannot be read: {error})"));
        let message = format!(
            "node {} exited during startup ({status}); the end of its log {}:\n{tail}",
            node.id,
            node.log.display()
        );
        Failure::failed("local", message).multiline()
    }

    /// Sends SIGTERM to all nodes, and kills those still running after a timeout or a second stop signal.
    pub(super) async fn stop(&mut self, signals: &mut StopSignals) {
        for node in &self.running {
            let pid = node.child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
            if let Some(pid) = pid {
                // It may have just exited, which is fine.
                let _ = kill_process(pid, rustix::process::Signal::TERM);
            }
        }
        let exited = join_all(self.running.iter_mut().map(|node| node.child.wait()));
        tokio::select! {
            _ = exited => {}
            _ = signals.next() => {}
            () = tokio::time::sleep(STOP_TIMEOUT) => {}
        }
        for node in &mut self.running {
            // A no-op for nodes that have exited.
            let _ = node.child.kill().await;
        }
        self.running.clear();
    }
}

fn shell_line(command: &std::process::Command, log: &Path) -> String {
    let quoted = |word: &OsStr| shell_quote_path(Path::new(word));
    let words: Vec<_> =
        std::iter::once(command.get_program()).chain(command.get_args()).map(quoted).collect();
    let dir = std::env::current_dir().unwrap_or_else(|_| ".".into());

    // Of the other variables, one holds the secret.
    let mode = command.get_envs().find(|(name, _)| *name == CONSOLE_VAR).and_then(|(_, mode)| mode);
    let mode = mode.map_or_default(|mode| format!("{CONSOLE_VAR}={} ", quoted(mode)));
    format!("cd {} && {mode}{} 2>>{}", quoted(dir.as_os_str()), words.join(" "), quoted(log.as_os_str()))
}

fn describe(status: std::io::Result<ExitStatus>) -> String {
    status.map_or_else(|error| format!("failed to wait for it: {error}"), |status| status.to_string())
}

/// Returns the last lines written to a log after offset `start`.
fn tail(path: &Path, start: u64) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let end = file.metadata()?.len();
    file.seek(SeekFrom::Start(start.max(end.saturating_sub(TAIL_BYTES))))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<_> = text.lines().collect();
    let shown = lines.rchunks(TAIL_LINES).next().unwrap_or_default();
    Ok(if shown.is_empty() { "(the log is empty)".to_owned() } else { shown.join("\n") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shell_line_preserves_arguments() {
        let mut command = std::process::Command::new("printf");
        command.args(["%s|", "a b", "it's", "", "$HOME"]);
        let line = shell_line(&command, Path::new("/dev/null"));
        let done = std::process::Command::new("sh").args(["-c", &line]).output().unwrap();
        assert_eq!(String::from_utf8_lossy(&done.stdout), "a b|it's||$HOME|", "{line}");
    }

    #[test]
    fn shell_line_sets_console_mode_and_omits_secret() {
        let mut command = std::process::Command::new("kvorum");
        command.env(CONSOLE_VAR, "full").env("KVORUM_CLUSTER_SECRET", "secret");
        let line = shell_line(&command, Path::new("/dev/null"));
        assert!(line.ends_with(" && KVORUM_CONSOLE=full kvorum 2>>/dev/null"), "{line}");
    }

    #[test]
    fn tail_shows_only_this_run() {
        let path = std::env::temp_dir().join(format!("kvorum-tail-{}", std::process::id()));
        let old = "old\n".repeat(3);
        let new: String =
            (0..20).flat_map(|n| ["line ".to_owned(), n.to_string(), "\n".to_owned()]).collect();
        std::fs::write(&path, format!("{old}{new}")).unwrap();
        let shown = tail(&path, old.len() as u64).unwrap();
        let nothing = tail(&path, (old.len() + new.len()) as u64).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(shown.starts_with("line 5\n") && shown.ends_with("line 19"), "{shown}");
        assert_eq!(nothing, "(the log is empty)");
    }
}
