//! A node as whoever supervises its process hears of it.

use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;
use tokio::net::UnixDatagram;
use tokio::process::{Child, Command};

use crate::support::PATIENCE;
use crate::support::http::Http;
use crate::support::node::{binary, free_addr};

struct Supervisor {
    folder: TempDir,
    socket: UnixDatagram,
    /// The address of the node.
    addr: String,
}

impl Supervisor {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(folder.path().join("notify")).unwrap();
        Self { folder, socket, addr: free_addr() }
    }

    fn start(&self) -> Child {
        let mut command = Command::new(binary());
        command.args(["serve", "--id", "1", "--http-addr", &self.addr, "--data-dir"]);
        command.arg(self.folder.path().join("data"));
        // It tells how it is three times within this time.
        command.env_clear().env("WATCHDOG_USEC", "1500000");
        command.env("NOTIFY_SOCKET", self.folder.path().join("notify"));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        command.kill_on_drop(true).spawn().unwrap()
    }

    /// Waits for news with these words, whatever comes before.
    async fn hears(&self, words: &str) {
        let news = async {
            let mut buffer = [0; 4_096];
            loop {
                let length = self.socket.recv(&mut buffer).await.unwrap();
                if String::from_utf8_lossy(&buffer[..length]).contains(words) {
                    return;
                }
            }
        };
        let heard = tokio::time::timeout(PATIENCE, news).await;
        assert!(heard.is_ok(), "never heard of: {words}");
    }

    async fn stop(&self, mut node: Child) {
        let pid = node.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)).expect("it runs");
        kill_process(pid, Signal::TERM).unwrap();
        self.hears("STOPPING=1").await;
        assert_eq!(node.wait().await.unwrap().code(), Some(0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_supervisor_hears_when_a_node_serves_how_it_is_and_when_it_stops() {
    let (supervisor, http) = (Supervisor::new(), Http::new());
    let node = supervisor.start();
    supervisor.hears("EXTEND_TIMEOUT_USEC=").await;
    // Nobody could make a cluster of it if that had to be there first.
    supervisor.hears("READY=1").await;
    supervisor.hears("node 1 is not initialized").await;
    http.post(&supervisor.addr, "/init", &json!([])).await.ok();
    supervisor.hears("STATUS=serving").await;
    supervisor.stop(node).await;

    let node = supervisor.start();
    supervisor.hears("READY=1").await;
    http.get(&supervisor.addr, "/ready").await.ok();
    supervisor.stop(node).await;
}
