//! Tests the `sd_notify` messages that a node sends to its supervisor.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};

use crate::support::http::Http;
use crate::support::node::{binary, free_addr};
use crate::support::{WAIT_TIMEOUT, node_environment};

struct Supervisor {
    dir: TempDir,
    socket: UnixDatagram,
    /// The node's address.
    addr: String,
}

impl Supervisor {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(dir.path().join("notify")).unwrap();
        Self { dir, socket, addr: free_addr() }
    }

    fn start(&self) -> Child {
        let mut command = Command::new(binary());
        command.args(["serve", "--id", "1", "--http-addr", &self.addr, "--data-dir"]);
        command.arg(self.dir.path().join("data"));
        // The node reports its status three times per watchdog interval.
        command.env_clear().envs(node_environment()).env("WATCHDOG_USEC", "1500000");
        command.env("NOTIFY_SOCKET", self.dir.path().join("notify"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.kill_on_drop(true).spawn().unwrap()
    }

    /// Waits for a notification that contains `text`, skipping any others.
    async fn wait_for(&self, text: &str) {
        let notification = async {
            let mut buffer = [0; 4_096];
            loop {
                let length = self.socket.recv(&mut buffer).await.unwrap();
                if String::from_utf8_lossy(&buffer[..length]).contains(text) {
                    return;
                }
            }
        };
        let received = tokio::time::timeout(WAIT_TIMEOUT, notification).await;
        assert!(received.is_ok(), "no notification contained: {text}");
    }

    async fn stop(&self, mut node: Child) {
        let pid =
            node.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)).expect("the node is running");
        kill_process(pid, Signal::TERM).unwrap();
        self.wait_for("STOPPING=1").await;
        assert_eq!(node.wait().await.unwrap().code(), Some(0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sd_notify_reports_readiness_status_and_shutdown() {
    let (supervisor, http) = (Supervisor::new(), Http::new());
    let node = supervisor.start();
    supervisor.wait_for("EXTEND_TIMEOUT_USEC=").await;
    // Readiness cannot wait for a cluster, or the node could never be initialized.
    supervisor.wait_for("READY=1").await;
    supervisor.wait_for("node 1 is not initialized").await;
    http.post(&supervisor.addr, "/init", &json!([])).await.ok();
    supervisor.wait_for("STATUS=serving").await;
    supervisor.stop(node).await;

    let node = supervisor.start();
    supervisor.wait_for("READY=1").await;
    http.get(&supervisor.addr, "/ready").await.ok();
    supervisor.stop(node).await;
}
