//! A test node, running as a child process or in-process.

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use kvorum::{Node, start_node};
use kvorum_config::{Config, Options, Secret, ServeArgs};
use kvorum_core::NodeId;

use super::http::Http;
use super::{POLL_INTERVAL, WAIT_TIMEOUT, node_environment};

/// Returns the server binary: `TESTED_BINARY` if set, otherwise the one that Cargo built with these tests.
/// `./test.sh` sets it to the release build, which uses a tenth of the CPU.
pub(crate) fn binary() -> String {
    std::env::var("TESTED_BINARY").unwrap_or_else(|_| env!("CARGO_BIN_EXE_kvorum").to_owned())
}

/// Number of log lines printed per node when a test fails.
const LOG_TAIL: usize = 60;

/// How a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// As a child process, which can be killed or paused and has an exit code.
    Process,
    /// Inside the test process. Killing the node drops it.
    InProcess,
}

enum Instance {
    Stopped,
    Process(Child),
    InProcess(Box<Node>),
}

/// A node's directory, addresses and running instance.
pub(crate) struct TestNode {
    pub(crate) id: NodeId,
    /// The client address.
    pub(crate) addr: String,
    /// The address advertised to peers.
    pub(crate) advertised: String,
    dir: PathBuf,
    options: Options,
    /// The cluster secret for the next start.
    pub(crate) secret: Option<String>,
    /// The file descriptor limit. `None` inherits the test process's.
    pub(crate) open_files: Option<usize>,
    /// Whether an in-process node starts as the next release, which supports one more feature level.
    pub(crate) is_upgraded: bool,
    /// A shell command that starts the node, overriding `options`.
    shell_command: Option<String>,
    mode: Mode,
    /// Client for health checks.
    pub(crate) http: Http,
    instance: Instance,
    paused: bool,
}

/// Returns an unused loopback address.
///
/// A node keeps its address across restarts, so the port is chosen below the ephemeral range: an outgoing
/// connection could otherwise take it while the node is down. Another process may still take it between this
/// check and the node's start, in which case [`TestNode::start`] retries for a while.
pub(crate) fn free_addr() -> String {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    const FIRST: u32 = 12_000;
    // Higher ports are reserved for the torture test.
    const COUNT: u32 = 8_000;
    loop {
        let nth = u32::from(NEXT.fetch_add(1, Ordering::Relaxed));
        // Concurrent test binaries start at different offsets.
        let port = FIRST + (std::process::id().wrapping_mul(331).wrapping_add(nth)) % COUNT;
        let addr = format!("127.0.0.1:{port}");
        if TcpListener::bind(&addr).is_ok() {
            return addr;
        }
    }
}

impl TestNode {
    pub(crate) fn new(
        id: NodeId,
        dir: PathBuf,
        mode: Mode,
        mut options: Options,
        secret: Option<&str>,
        advertised: Option<(String, String)>,
    ) -> Self {
        let (addr, advertised) = advertised.unwrap_or_else(|| {
            let addr = free_addr();
            (addr.clone(), addr)
        });
        options.id = Some(id);
        options.data_dir = Some(dir.join("data"));
        options.http_addr = Some(addr.clone());
        options.advertise_addr = Some(advertised.clone());
        let secret = secret.map(str::to_owned);
        fs::create_dir_all(&dir).unwrap();
        let (open_files, line, instance, paused) = (None, None, Instance::Stopped, false);
        let http = Http::new();
        Self {
            id,
            addr,
            advertised,
            dir,
            options,
            secret,
            open_files,
            is_upgraded: false,
            shell_command: line,
            mode,
            http,
            instance,
            paused,
        }
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Sets the address for the next start.
    pub(crate) fn set_addr(&mut self, addr: &str) {
        (self.addr, self.advertised) = (addr.to_owned(), addr.to_owned());
        self.options.http_addr = Some(addr.to_owned());
        self.options.advertise_addr = Some(addr.to_owned());
    }

    /// Returns the options for the next start.
    pub(crate) fn options_mut(&mut self) -> &mut Options {
        &mut self.options
    }

    pub(crate) fn is_running(&self) -> bool {
        !matches!(self.instance, Instance::Stopped)
    }

    /// Returns whether the node is running and not paused.
    pub(crate) fn is_responsive(&self) -> bool {
        self.is_running() && !self.paused
    }

    /// Spawns a process with this node's configuration, appending to the node's log.
    pub(crate) fn spawn(&self) -> Child {
        let log = File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = self.command();
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KVORUM_") || name == "RUST_LOG" {
                command.env_remove(name);
            }
        }
        if self.shell_command.is_some() {
            command.envs(node_environment());
        }
        // A shell command carries its own configuration, but its election timeouts must match the cluster's.
        if self.shell_command.is_some()
            && let Some((min, max)) = self.options.election_timeout_min.zip(self.options.election_timeout_max)
        {
            command.env("KVORUM_ELECTION_TIMEOUT_MIN", min.to_string());
            command.env("KVORUM_ELECTION_TIMEOUT_MAX", max.to_string());
        }
        if let Some(secret) = self.secret.as_ref().filter(|_| self.shell_command.is_none()) {
            command.env("KVORUM_CLUSTER_SECRET", secret);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().unwrap()
    }

    fn command(&self) -> Command {
        if let Some(line) = &self.shell_command {
            let args = line.strip_prefix("kvorum ").expect("the command starts with `kvorum`");
            let mut shell = Command::new("sh");
            shell.arg("-c").arg(format!("exec '{}' {args}", binary()));
            return shell;
        }
        let config = self.dir.join("kvorum.toml");
        fs::write(&config, toml::to_string(&self.options).unwrap()).unwrap();
        let mut command = match self.open_files {
            None => Command::new(binary()),
            Some(limit) => {
                let mut shell = Command::new("sh");
                // Start with a lower soft limit, as on most systems.
                let script = "ulimit -Sn 256 && ulimit -Hn \"$0\" && exec \"$@\"";
                shell.args(["-c", script, &limit.to_string(), &binary()]);
                shell
            }
        };
        command.arg("serve").arg("--config").arg(&config);
        command
    }

    /// Starts the node with this shell command, also on later restarts, and waits until it responds.
    pub(crate) async fn start_with_command(&mut self, shell_command: &str) {
        self.shell_command = Some(shell_command.to_owned());
        self.start().await;
    }

    /// Starts the node and waits until it responds.
    pub(crate) async fn start(&mut self) {
        self.start_without_waiting().await;
        self.wait_until_alive().await;
    }

    /// Starts the node without waiting for it to respond.
    pub(crate) async fn start_without_waiting(&mut self) {
        assert!(!self.is_running(), "node {} is already running", self.id);
        self.instance = match self.mode {
            Mode::Process => Instance::Process(self.spawn()),
            Mode::InProcess => Instance::InProcess(Box::new(Box::pin(self.start_in_process()).await)),
        };
    }

    async fn start_in_process(&self) -> Node {
        let mut options = self.options.clone();
        options.cluster_secret = self.secret.clone().map(Secret::from);
        let mut config = Config::load(ServeArgs { options, ..ServeArgs::default() }).unwrap();
        config.feature_level += u8::from(self.is_upgraded);
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let config = config.clone();
            let fatal = Arc::new(|error: &_| panic!("failed to write the Raft log: {error}"));
            // The node builds its own runtime, which must not happen inside another runtime.
            let started = tokio::task::spawn_blocking(move || start_node(&config, fatal)).await.unwrap();
            match started {
                Ok(node) => return node,
                // Background tasks of a dropped node may briefly keep its data directory locked.
                Err(error) if Instant::now() >= deadline => panic!("node {}: {error}", self.id),
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn wait_until_alive(&mut self) {
        let http = self.http.with_timeout(Duration::from_secs(5));
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            let response = http.send("GET", &self.addr, "/health", &[], "").await;
            if response.is_ok_and(|response| response.status == 200 && response.json()["status"] == "alive") {
                return;
            }
            let exit_status = match &mut self.instance {
                Instance::Process(child) => child.try_wait().unwrap(),
                Instance::Stopped | Instance::InProcess(_) => None,
            };
            assert!(
                Instant::now() < deadline,
                "node {} is not responding (exit status: {exit_status:?})",
                self.id
            );
            if exit_status.is_some() {
                // Another process's connection may briefly hold the port.
                let log = self.log();
                let retry = log.lines().last().is_some_and(|line| line.contains("listen_failed"));
                assert!(retry, "node {} exited: {exit_status:?}", self.id);
                self.instance = Instance::Process(self.spawn());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Simulates a crash with `SIGKILL`. Panics if the process has already exited.
    pub(crate) fn kill(&mut self) {
        if let Instance::Process(child) = &mut self.instance {
            let exit_status = child.try_wait().unwrap();
            assert!(exit_status.is_none(), "node {} exited unexpectedly: {exit_status:?}", self.id);
        }
        self.force_stop();
    }

    fn force_stop(&mut self) {
        self.paused = false;
        match std::mem::replace(&mut self.instance, Instance::Stopped) {
            Instance::Stopped => {}
            Instance::Process(mut child) => {
                child.kill().unwrap();
                child.wait().unwrap();
            }
            Instance::InProcess(node) => drop(node),
        }
    }

    /// Stops the node gracefully and waits for it to exit. Returns the exit code and the time taken.
    pub(crate) async fn terminate(&mut self) -> (Option<i32>, Duration) {
        let started = Instant::now();
        match std::mem::replace(&mut self.instance, Instance::Stopped) {
            Instance::Stopped => panic!("node {} is not running", self.id),
            Instance::Process(mut child) => {
                signal(&child, "TERM");
                loop {
                    if let Some(status) = child.try_wait().unwrap() {
                        return (status.code(), started.elapsed());
                    }
                    if started.elapsed() > WAIT_TIMEOUT {
                        self.instance = Instance::Process(child);
                        panic!("node {} did not stop in time", self.id);
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
            Instance::InProcess(node) => {
                node.stop().await.unwrap();
                (Some(0), started.elapsed())
            }
        }
    }

    /// Waits until the process exits by itself, and returns its exit code.
    pub(crate) async fn wait_for_exit(&mut self) -> Option<i32> {
        let Instance::Process(child) = &mut self.instance else { panic!("node {} has no process", self.id) };
        let exited = async || child.try_wait().unwrap().ok_or_else(|| "it is running".to_owned());
        let status = super::eventually("the node exits", exited).await;
        self.instance = Instance::Stopped;
        status.code()
    }

    /// Pauses the node with `SIGSTOP`. Its connections stay open, but it does not respond.
    pub(crate) fn pause(&mut self) {
        signal(self.child(), "STOP");
        self.paused = true;
    }

    /// Resumes a paused node.
    pub(crate) fn resume(&mut self) {
        signal(self.child(), "CONT");
        self.paused = false;
    }

    fn child(&self) -> &Child {
        match &self.instance {
            Instance::Process(child) => child,
            Instance::Stopped | Instance::InProcess(_) => {
                panic!("node {} is not running as a process", self.id)
            }
        }
    }

    fn log_path(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// Returns the node's log across all its runs.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Prints the tail of the node's log. Called when a test fails.
    pub(crate) fn print_log_tail(&self) {
        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        println!("--- log tail of node {} at {}:", self.id, self.addr);
        for line in lines.iter().skip(lines.len().saturating_sub(LOG_TAIL)) {
            println!("{line}");
        }
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        self.force_stop();
    }
}

/// Sends a signal to a child that has not been reaped, so its PID cannot have been reused.
fn signal(child: &Child, name: &str) {
    let sent = Command::new("sh").arg("-c").arg(format!("kill -{name} {}", child.id())).status().unwrap();
    assert!(sent.success(), "failed to send signal {name}");
}

/// Copies a directory recursively.
pub(crate) fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else {
            fs::copy(&path, &target).unwrap();
        }
    }
}
