//! One node under test: its process, addresses, disk and permitted behaviour.
//!
//! Several faults may keep a node down or paused at once; it runs again when the last of them releases it.
//! Any behaviour that is not permitted is recorded as a problem.

mod exit;
mod faults;

use std::collections::BTreeMap;
use std::ffi::{CStr, OsStr};
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kvorum_harness::links::Links;
use kvorum_harness::proxy::address_of;
use rustix::process::{Pid, Signal, kill_process};

pub(crate) use self::exit::Exit;
pub use self::faults::WhenFull;
use super::Endpoint;
use super::control::{ControlFile, DiskFaults};
use super::disk::Disk;
use super::endpoints::NodeEndpoints;
use super::layout;
use super::ports::Ports;
use super::settings::Settings;
use super::syscalls::{self, Journal};
use crate::history::NodeId;

/// Separates the runs of a node in its log. The number of the run follows.
const START_MARKER: &str = "harness_start=";

/// Time allowed for a node to exit after SIGTERM.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before restarting a node that exited on its own.
const RESTART_DELAY: Duration = Duration::from_millis(500);
/// Failed starts after which a node is no longer restarted.
const MAX_FAILED_STARTS: u32 = 4;
/// An unexpected exit within this time counts as a failed start.
const STARTUP_WINDOW: Duration = Duration::from_secs(5);
/// Number of log lines quoted in a problem report.
const QUOTED_LINES: usize = 12;

/// A node under test.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent of each other")]
pub struct Node {
    /// The node's id.
    pub id: NodeId,
    dir: PathBuf,
    /// The cluster's settings, plus this node's own flags.
    pub(super) settings: Settings,
    pub(super) endpoints: NodeEndpoints,
    pub(crate) disk: Disk,
    /// The control file for disk and clock faults.
    pub(crate) control: ControlFile,
    process: Option<Child>,
    started: Instant,
    starts: u32,
    failed_starts: u32,
    not_before: Instant,
    down_holds: u32,
    pause_holds: u32,
    stopping: Option<Instant>,
    disk_faults: BTreeMap<u64, DiskFaults>,
    next_fault: u64,
    had_disk_faults: bool,
    /// Whether the node must restart even though its disk is full.
    starts_when_full: bool,
    is_power_off: bool,
    clocks: BTreeMap<u64, i64>,
    /// Description of the corruption injected into its files, if any.
    pub(crate) corruption: Option<String>,
    allowed_exits: u32,
    unreported_exit: Option<Exit>,
    is_wiped: bool,
}

impl Node {
    /// Creates a node with an empty disk, without starting it.
    pub(crate) fn new(id: NodeId, settings: &Settings, ports: &mut Ports, links: &Links) -> Result<Self> {
        let dir = settings.dir.join(format!("node-{id}"));
        fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let dir = dir.canonicalize().with_context(|| format!("resolving {}", dir.display()))?;
        let disk = Disk::create(&dir, settings.image_bytes)?;
        let control = ControlFile::create(&dir.join("control"), settings.seed.wrapping_add(id))?;
        control.set_address(address_of(id))?;
        let now = Instant::now();
        let node = Self {
            id,
            settings: settings.clone(),
            endpoints: NodeEndpoints::new(id, ports, links)?,
            dir,
            disk,
            control,
            process: None,
            started: now,
            starts: 0,
            failed_starts: 0,
            not_before: now,
            down_holds: 0,
            pause_holds: 0,
            stopping: None,
            disk_faults: BTreeMap::new(),
            next_fault: 0,
            had_disk_faults: false,
            starts_when_full: false,
            is_power_off: false,
            clocks: BTreeMap::new(),
            corruption: None,
            allowed_exits: 0,
            unreported_exit: None,
            is_wiped: false,
        };
        node.set_disk()?;
        Ok(node)
    }

    /// Returns the address that the node advertises to its peers.
    pub fn advertised(&self) -> &str {
        self.endpoints.peers.address()
    }

    /// Returns the HTTP address that the harness uses, bypassing the proxies.
    pub(crate) fn direct(&self) -> &str {
        &self.endpoints.inner_http
    }

    /// Returns the client addresses that bypass the proxies.
    pub(crate) fn direct_endpoint(&self) -> Endpoint {
        let (http, grpc) = (self.endpoints.inner_http.clone(), self.endpoints.inner_grpc.clone());
        Endpoint { node: self.id, http, grpc }
    }

    /// Returns whether the process exists, even if it is paused.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the node is running, and neither paused nor shutting down.
    pub fn is_responsive(&self) -> bool {
        self.is_running() && self.pause_holds == 0 && self.stopping.is_none()
    }

    /// Returns whether the node has exited because of injected corruption.
    pub(crate) fn has_exited_on_corruption(&self) -> bool {
        self.corruption.is_some() && self.allowed_exits > 0
    }

    /// Returns whether the node has failed to start too often.
    pub(crate) fn is_crash_looping(&self) -> bool {
        self.failed_starts >= MAX_FAILED_STARTS
    }

    /// Returns the path of the node's log file.
    pub fn log_path(&self) -> PathBuf {
        self.dir.join("log.txt")
    }

    /// Returns whether the node should be running but is not.
    pub(crate) fn wants_start(&self) -> bool {
        let exited_on_corruption = self.has_exited_on_corruption() && !self.settings.is_supervised;
        let is_lost = self.is_wiped || self.is_crash_looping() || exited_on_corruption;
        let may_run = self.down_holds == 0 && !is_lost;
        let waits_for_disk = self.had_disk_faults && !self.disk_faults.is_empty() && !self.starts_when_full;
        self.process.is_none() && may_run && !waits_for_disk && Instant::now() >= self.not_before
    }

    /// Starts the process, without waiting for it to serve.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.open_disk()?;
        self.starts += 1;
        self.log_line(&format!("{START_MARKER}{}", self.starts))?;
        let child = self.command().stdout(Stdio::null()).stderr(self.open_log()?).spawn();
        let child = child.with_context(|| format!("starting {}", self.settings.binary.display()))?;
        let pid = child.id().to_string();
        self.process = Some(child);
        fs::write(self.dir.join("pid"), pid).context("writing the pid file")?;
        self.had_disk_faults = !self.disk_faults.is_empty() && self.had_disk_faults;
        self.started = Instant::now();
        self.pause_holds = 0;
        self.stopping = None;
        self.endpoints.set_open(true);
        Ok(())
    }

    /// Builds the server's command line, with a hard file descriptor limit if one is configured.
    fn command(&self) -> Command {
        let Settings { binary, descriptors, preload, archive, options, environment, .. } = &self.settings;
        let mut command = clean_command(if descriptors.is_some() { Path::new("prlimit") } else { binary });
        if let Some(max_fds) = descriptors {
            command.arg(format!("--nofile={max_fds}:{max_fds}")).arg(binary);
        }
        command.args(["serve", "--id", &self.id.to_string(), "--data-dir"]).arg(self.disk.data());
        command.args(["--http-addr", &self.endpoints.inner_http, "--grpc-addr", &self.endpoints.inner_grpc]);
        command.args(["--advertise-addr", self.advertised()]);
        if self.settings.seed % 2 == 1 {
            command.arg(format!("--leader-priority={}", self.id % 3));
        }
        for (name, value) in options {
            command.arg(format!("--{name}={value}"));
        }
        if let Some(preload) = preload {
            let name = |name: &'static CStr| OsStr::from_bytes(name.to_bytes());
            command.env("LD_PRELOAD", preload);
            command.env(name(layout::ENV_CONTROL), self.dir.join("control"));
            command.env(name(layout::ENV_DATA), self.disk.data());
            command.envs(archive.iter().map(|archive| (name(layout::ENV_ARCHIVE), archive)));
        }
        command.envs(environment.iter().cloned());
        command
    }

    /// Kills the node with SIGKILL and keeps it down.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.down_holds += 1;
        self.kill_and_wait()
    }

    /// Cuts the node's power and keeps it down.
    pub(crate) fn lose_power(&mut self, journal: Journal) -> Result<()> {
        if self.is_wiped || self.is_power_off {
            return self.kill();
        }
        // Cut the disk first, so that nothing caused by the process's death reaches it.
        self.disk.power_off(journal)?;
        self.is_power_off = true;
        self.kill()
    }

    /// Sends SIGTERM and keeps the node down.
    pub(crate) fn terminate(&mut self) -> Result<()> {
        self.down_holds += 1;
        self.send_signal(Signal::TERM)?;
        if self.process.is_some() && self.stopping.is_none() {
            self.stopping = Some(Instant::now());
        }
        Ok(())
    }

    /// Undoes one of the calls that keep the node down.
    pub(crate) fn release(&mut self) {
        self.down_holds = self.down_holds.saturating_sub(1);
    }

    /// Pauses the process with SIGSTOP.
    pub(crate) fn pause(&mut self) -> Result<()> {
        if self.process.is_some() {
            self.pause_holds += 1;
            self.send_signal(Signal::STOP)?;
        }
        Ok(())
    }

    /// Undoes one [`Self::pause`].
    pub(crate) fn resume(&mut self) -> Result<()> {
        self.pause_holds = self.pause_holds.saturating_sub(1);
        if self.pause_holds == 0 {
            self.send_signal(Signal::CONT)?;
        }
        Ok(())
    }

    /// Records that the node's files are corrupt, which allows it to exit with an error.
    pub(crate) fn set_corruption(&mut self, corruption: String) {
        self.corruption = Some(corruption);
        self.allowed_exits = 0;
    }

    /// Makes the disk accessible while the node is down, so that its files can be inspected.
    pub(crate) fn open_disk(&mut self) -> Result<&Disk> {
        if self.is_power_off {
            self.disk.power_on()?;
            self.is_power_off = false;
            // A full-disk fault may have ended while the disk was off and the filler could not be removed.
            if self.disk_faults.values().all(|faults| faults.free_bytes.is_none()) {
                self.disk.free()?;
            }
        }
        Ok(&self.disk)
    }

    /// Kills the node and removes its data directory. It restarts with the same id and no state.
    pub(crate) fn lose_data(&mut self) -> Result<()> {
        if self.is_wiped {
            return Ok(());
        }
        self.kill_and_wait()?;
        self.open_disk()?.lose_data()?;
        self.log_line("data directory removed")
    }

    /// Kills the node permanently and destroys its disk.
    pub(crate) fn wipe(&mut self) -> Result<()> {
        self.kill_and_wait()?;
        if std::mem::replace(&mut self.is_wiped, true) { Ok(()) } else { self.disk.discard() }
    }

    /// Checks whether the process has exited, and classifies the exit.
    pub(crate) fn reap(&mut self) -> Result<Option<Exit>> {
        if let Some(exit) = self.unreported_exit.take() {
            return Ok(Some(exit));
        }
        let Some(child) = &mut self.process else { return Ok(None) };
        let status = child.try_wait().context("waiting for a node")?;
        let Some(status) = status else { return self.enforce_stop_timeout() };
        self.process = None;
        self.endpoints.set_open(false);
        let was_stopping = self.stopping.take().is_some();
        self.pause_holds = 0;
        self.not_before = Instant::now() + RESTART_DELAY;
        self.log_line(&format!("exited: {status}"))?;
        let exit = self.classify_exit(status, was_stopping);
        match &exit {
            Exit::Problem(_) if self.started.elapsed() < STARTUP_WINDOW => self.failed_starts += 1,
            Exit::Stopped | Exit::PortTaken | Exit::Problem(_) => {}
            Exit::Allowed(_) => self.allowed_exits += 1,
        }
        Ok(Some(exit))
    }

    fn enforce_stop_timeout(&mut self) -> Result<Option<Exit>> {
        let Some(since) = self.stopping else { return Ok(None) };
        if self.pause_holds > 0 {
            // A paused process cannot shut down, so restart the timeout.
            self.stopping = Some(Instant::now());
            return Ok(None);
        }
        if since.elapsed() < STOP_TIMEOUT {
            return Ok(None);
        }
        self.kill_and_wait()?;
        Ok(Some(Exit::Problem(format!("did not exit within {STOP_TIMEOUT:?} of SIGTERM"))))
    }

    /// Returns the node's log across all its starts.
    pub fn log(&self) -> String {
        read_log(&self.log_path())
    }

    /// Appends a line from the harness to the node's log.
    pub(crate) fn log_line(&self, line: &str) -> Result<()> {
        let written = writeln!(self.open_log()?, "--- harness: {line}");
        written.with_context(|| format!("writing to {}", self.log_path().display()))
    }

    fn open_log(&self) -> Result<File> {
        let path = self.log_path();
        File::options()
            .create(true)
            .append(true)
            .open(&path)
            .with_context(|| format!("opening {}", path.display()))
    }

    fn send_signal(&self, signal: Signal) -> Result<()> {
        let Some(child) = &self.process else { return Ok(()) };
        // The child has not been reaped, so its pid cannot have been reused.
        kill_process(Pid::from_child(child), signal).with_context(|| format!("signalling node {}", self.id))
    }

    fn kill_and_wait(&mut self) -> Result<()> {
        self.endpoints.set_open(false);
        self.pause_holds = 0;
        let was_stopping = self.stopping.take().is_some();
        let Some(mut child) = self.process.take() else { return Ok(()) };
        let earlier_exit = child.try_wait().context("waiting for a node")?;
        if let Some(status) = earlier_exit {
            // The process had already exited on its own.
            self.unreported_exit = Some(self.classify_exit(status, was_stopping));
            return Ok(());
        }
        let killed = syscalls::blocking(|| child.kill().and_then(|()| child.wait()));
        killed.map(drop).with_context(|| format!("killing node {}", self.id))?;
        self.log_line("killed")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`; the disk is unmounted next.
        let _ = self.kill_and_wait();
    }
}

/// Builds a command that inherits none of the harness's Kvorum or logging variables. It runs in its own
/// process group, so that Ctrl-C reaches only the harness.
pub(crate) fn clean_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("KVORUM_") || name == "RUST_LOG" {
            command.env_remove(name);
        }
    }
    command.process_group(0).stdin(Stdio::null());
    command
}

/// Returns the last lines of a log, for a problem report.
pub(crate) fn log_tail(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(QUOTED_LINES)).collect();
    format!("log tail:\n{}", lines.join("\n"))
}

/// Reads a log, replacing invalid UTF-8.
pub(crate) fn read_log(path: &Path) -> String {
    fs::read(path).map_or_default(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// Kills the processes that a killed earlier run left running under `dir`.
pub(crate) fn kill_leftovers(dir: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
    for entry in entries.flatten() {
        let Ok(pid) = fs::read_to_string(entry.path().join("pid")) else { continue };
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let data = entry.path().canonicalize().unwrap_or_default().join("disk");
        if String::from_utf8_lossy(&command).contains(&*data.to_string_lossy()) {
            let killed = Command::new("sh").args(["-c", "kill -9 $0", &pid]).status();
            killed.with_context(|| format!("killing the leftover process {pid}"))?;
        }
    }
    Ok(())
}
