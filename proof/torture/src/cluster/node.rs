//! One node: its process, its addresses, its disk, and what it is allowed to do.
//!
//! Several faults may hold a node down or still at once; it runs again when the last of
//! them lets go. Anything that is not allowed is written down as a problem, never passed
//! over.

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
use kvorum_rig::links::Links;
use kvorum_rig::proxy::address_of;
use rustix::process::{Pid, Signal, kill_process};

pub(crate) use self::exit::End;
pub use self::faults::WhenFull;
use super::Endpoint;
use super::control::{ControlFile, DiskFaults};
use super::disk::Disk;
use super::endpoints::Doors;
use super::layout;
use super::ports::Ports;
use super::settings::Settings;
use super::syscalls::{self, Journal};
use crate::history::NodeId;

/// Separates the runs of a node in its log. The number of the run follows.
const START_MARKER: &str = "harness_start=";

/// How long a node may take to stop when it is told to.
const STOP_LIMIT: Duration = Duration::from_secs(30);
/// How long to wait before a node that ended by itself is started again.
const RESTART_PAUSE: Duration = Duration::from_millis(500);
/// How often a node may fail to start, one time after the other, before it is given up.
const MAX_FAILED_STARTS: u32 = 4;
/// A node that ran for less than this has failed to start.
const STARTED: Duration = Duration::from_secs(5);
/// Lines of a log that are quoted with a problem.
const QUOTED_LINES: usize = 12;

/// A node under torture.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "facts about it that do not exclude one another")]
pub struct Node {
    /// Its id.
    pub id: NodeId,
    folder: PathBuf,
    /// Those of the cluster, with the flags that are its own.
    pub(super) settings: Settings,
    pub(super) doors: Doors,
    pub(crate) disk: Disk,
    /// The file that controls its disk and its clock.
    pub(crate) control: ControlFile,
    process: Option<Child>,
    started: Instant,
    starts: u32,
    failed_starts: u32,
    not_before: Instant,
    down: u32,
    still: u32,
    stopping: Option<Instant>,
    disk_faults: BTreeMap<u64, DiskFaults>,
    next_fault: u64,
    met_disk_faults: bool,
    /// True if it must start again although its disk is full.
    starts_when_full: bool,
    is_power_off: bool,
    clocks: BTreeMap<u64, i64>,
    /// The damage to its files, if there was any.
    pub(crate) damage: Option<String>,
    refusals: u32,
    unseen: Option<End>,
    is_wiped: bool,
}

impl Node {
    /// A node with an empty disk, which does not run yet.
    pub(crate) fn new(id: NodeId, settings: &Settings, ports: &mut Ports, links: &Links) -> Result<Self> {
        let folder = settings.folder.join(format!("node-{id}"));
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        let folder = folder.canonicalize().with_context(|| format!("finding {}", folder.display()))?;
        let disk = Disk::create(&folder, settings.image_bytes)?;
        let control = ControlFile::create(&folder.join("control"), settings.seed.wrapping_add(id))?;
        control.set_address(address_of(id))?;
        let now = Instant::now();
        let node = Self {
            id,
            settings: settings.clone(),
            doors: Doors::new(id, ports, links)?,
            folder,
            disk,
            control,
            process: None,
            started: now,
            starts: 0,
            failed_starts: 0,
            not_before: now,
            down: 0,
            still: 0,
            stopping: None,
            disk_faults: BTreeMap::new(),
            next_fault: 0,
            met_disk_faults: false,
            starts_when_full: false,
            is_power_off: false,
            clocks: BTreeMap::new(),
            damage: None,
            refusals: 0,
            unseen: None,
            is_wiped: false,
        };
        node.set_disk()?;
        Ok(node)
    }

    /// The address at which other nodes are told to call it.
    pub fn advertised(&self) -> &str {
        self.doors.peers.address()
    }

    /// The address at which the harness calls it, past the proxies.
    pub(crate) fn direct(&self) -> &str {
        &self.doors.inner_http
    }

    /// The addresses at which clients reach it past the proxies.
    pub(crate) fn inner(&self) -> Endpoint {
        let (http, grpc) = (self.doors.inner_http.clone(), self.doors.inner_grpc.clone());
        Endpoint { node: self.id, http, grpc }
    }

    /// True if its process is there, perhaps standing still.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// True if it runs and nothing that was done to it keeps it from answering.
    pub fn is_responsive(&self) -> bool {
        self.is_running() && self.still == 0 && self.stopping.is_none()
    }

    /// True if it has ended because of that.
    pub(crate) fn has_refused_damage(&self) -> bool {
        self.damage.is_some() && self.refusals > 0
    }

    /// True if it was started in vain too often.
    pub(crate) fn is_given_up(&self) -> bool {
        self.failed_starts >= MAX_FAILED_STARTS
    }

    /// The file of its log.
    pub fn log_path(&self) -> PathBuf {
        self.folder.join("log.txt")
    }

    /// True if it is to run and does not.
    pub(crate) fn wants_start(&self) -> bool {
        let has_refused = self.has_refused_damage() && !self.settings.is_supervised;
        let is_lost = self.is_wiped || self.is_given_up() || has_refused;
        let may_run = self.down == 0 && !is_lost;
        let ended_by_disk = self.met_disk_faults && !self.disk_faults.is_empty() && !self.starts_when_full;
        self.process.is_none() && may_run && !ended_by_disk && Instant::now() >= self.not_before
    }

    /// Starts its process, without waiting until it answers.
    pub(crate) fn start(&mut self) -> Result<()> {
        self.open_disk()?;
        self.starts += 1;
        self.note(&format!("{START_MARKER}{}", self.starts))?;
        let child = self.command().stdout(Stdio::null()).stderr(self.open_log()?).spawn();
        let child = child.with_context(|| format!("starting {}", self.settings.binary.display()))?;
        let pid = child.id().to_string();
        self.process = Some(child);
        fs::write(self.folder.join("pid"), pid).context("noting a process's id")?;
        self.met_disk_faults = !self.disk_faults.is_empty() && self.met_disk_faults;
        self.started = Instant::now();
        self.still = 0;
        self.stopping = None;
        self.doors.set_open(true);
        Ok(())
    }

    /// The server, with as many descriptors as it may have and no way to get more.
    fn command(&self) -> Command {
        let Settings { binary, descriptors, preload, archive, options, environment, .. } = &self.settings;
        let mut command = clean_command(if descriptors.is_some() { Path::new("prlimit") } else { binary });
        if let Some(most) = descriptors {
            command.arg(format!("--nofile={most}:{most}")).arg(binary);
        }
        command.args(["serve", "--id", &self.id.to_string(), "--data-dir"]).arg(self.disk.data());
        command.args(["--http-addr", &self.doors.inner_http, "--grpc-addr", &self.doors.inner_grpc]);
        command.args(["--advertise-addr", self.advertised()]);
        for (name, value) in options {
            command.arg(format!("--{name}={value}"));
        }
        if let Some(preload) = preload {
            let name = |name: &'static CStr| OsStr::from_bytes(name.to_bytes());
            command.env("LD_PRELOAD", preload);
            command.env(name(layout::ENV_CONTROL), self.folder.join("control"));
            command.env(name(layout::ENV_DATA), self.disk.data());
            command.envs(archive.iter().map(|archive| (name(layout::ENV_ARCHIVE), archive)));
        }
        command.envs(environment.iter().cloned());
        command
    }

    /// Holds it down from now on: `kill -9`.
    pub(crate) fn kill(&mut self) -> Result<()> {
        self.down += 1;
        self.end()
    }

    /// Holds it down from now on: its disk loses power, and nothing of it goes on.
    pub(crate) fn lose_power(&mut self, journal: Journal) -> Result<()> {
        if self.is_wiped || self.is_power_off {
            return self.kill();
        }
        // First the disk: nothing that the end of the process brings about reaches it.
        self.disk.power_off(journal)?;
        self.is_power_off = true;
        self.kill()
    }

    /// Holds it down from now on: it is told to stop.
    pub(crate) fn terminate(&mut self) -> Result<()> {
        self.down += 1;
        self.tell(Signal::TERM)?;
        if self.process.is_some() && self.stopping.is_none() {
            self.stopping = Some(Instant::now());
        }
        Ok(())
    }

    /// Lets go of it after one of the calls that hold it down.
    pub(crate) fn let_run(&mut self) {
        self.down = self.down.saturating_sub(1);
    }

    /// Holds it still from now on.
    pub(crate) fn pause(&mut self) -> Result<()> {
        if self.process.is_some() {
            self.still += 1;
            self.tell(Signal::STOP)?;
        }
        Ok(())
    }

    /// Lets it go on after [`Self::pause`].
    pub(crate) fn resume(&mut self) -> Result<()> {
        self.still = self.still.saturating_sub(1);
        if self.still == 0 {
            self.tell(Signal::CONT)?;
        }
        Ok(())
    }

    /// Notes that files of it are damaged: from now on it may end with a message.
    pub(crate) fn set_damage(&mut self, damage: String) {
        self.damage = Some(damage);
        self.refusals = 0;
    }

    /// Makes the disk usable while the node is down, for those who look into its files.
    pub(crate) fn open_disk(&mut self) -> Result<&Disk> {
        if self.is_power_off {
            self.disk.power_on()?;
            self.is_power_off = false;
            // Room may have been made meanwhile, when nothing could be removed from it.
            if self.disk_faults.values().all(|faults| faults.room_bytes.is_none()) {
                self.disk.free()?;
            }
        }
        Ok(&self.disk)
    }

    /// Kills it and loses its data folder: it comes back under its id and knows nothing.
    pub(crate) fn lose_data(&mut self) -> Result<()> {
        if self.is_wiped {
            return Ok(());
        }
        self.end()?;
        self.open_disk()?.lose_data()?;
        self.note("its data folder is lost")
    }

    /// Ends it for good and empties its disk.
    pub(crate) fn wipe(&mut self) -> Result<()> {
        self.end()?;
        if std::mem::replace(&mut self.is_wiped, true) { Ok(()) } else { self.disk.discard() }
    }

    /// Looks whether its process has ended, and how.
    pub(crate) fn reap(&mut self) -> Result<Option<End>> {
        if let Some(end) = self.unseen.take() {
            return Ok(Some(end));
        }
        let Some(child) = &mut self.process else { return Ok(None) };
        let status = child.try_wait().context("waiting for a node")?;
        let Some(status) = status else { return self.stop_late() };
        self.process = None;
        self.doors.set_open(false);
        let was_stopping = self.stopping.take().is_some();
        self.still = 0;
        self.not_before = Instant::now() + RESTART_PAUSE;
        self.note(&format!("it ended: {status}"))?;
        let end = self.judge(status, was_stopping);
        match &end {
            End::Problem(_) if self.started.elapsed() < STARTED => self.failed_starts += 1,
            End::Stopped | End::PortTaken | End::Problem(_) => {}
            End::Allowed(_) => self.refusals += 1,
        }
        Ok(Some(end))
    }

    fn stop_late(&mut self) -> Result<Option<End>> {
        let Some(since) = self.stopping else { return Ok(None) };
        if self.still > 0 {
            // It can't stop while it is held still.
            self.stopping = Some(Instant::now());
            return Ok(None);
        }
        if since.elapsed() < STOP_LIMIT {
            return Ok(None);
        }
        self.end()?;
        Ok(Some(End::Problem(format!("it did not stop within {STOP_LIMIT:?} of SIGTERM"))))
    }

    /// All that it has logged, over all its starts.
    pub fn log(&self) -> String {
        read_log(&self.log_path())
    }

    /// Writes a line of the harness's own into its log.
    pub(crate) fn note(&self, line: &str) -> Result<()> {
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

    fn tell(&self, what: Signal) -> Result<()> {
        let Some(child) = &self.process else { return Ok(()) };
        // It was not waited for yet, so that its id can't belong to another.
        kill_process(Pid::from_child(child), what).with_context(|| format!("telling node {}", self.id))
    }

    fn end(&mut self) -> Result<()> {
        self.doors.set_open(false);
        self.still = 0;
        let was_stopping = self.stopping.take().is_some();
        let Some(mut child) = self.process.take() else { return Ok(()) };
        let ended_before = child.try_wait().context("waiting for a node")?;
        if let Some(status) = ended_before {
            // It was not this that ended it.
            self.unseen = Some(self.judge(status, was_stopping));
            return Ok(());
        }
        let ended = syscalls::blocking(|| child.kill().and_then(|()| child.wait()));
        ended.map(drop).with_context(|| format!("killing node {}", self.id))?;
        self.note("killed")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // Nobody is left to be told; the disk is unmounted next.
        let _ = self.end();
    }
}

/// A program without anything that the environment of the harness would tell a node, in a process group of
/// its own: an interrupt from the terminal is for the harness.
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

/// The last lines of a log, to be quoted with a problem.
pub(crate) fn end_of_log(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<_> = log.lines().skip(log.lines().count().saturating_sub(QUOTED_LINES)).collect();
    format!("the end of its log:\n{}", lines.join("\n"))
}

/// A log, whatever bytes it holds.
pub(crate) fn read_log(path: &Path) -> String {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// Kills what an earlier run, which was killed, has left running below a folder.
pub(crate) fn kill_leftovers(folder: &Path) -> Result<()> {
    let Ok(entries) = fs::read_dir(folder) else { return Ok(()) };
    for entry in entries.flatten() {
        let Ok(pid) = fs::read_to_string(entry.path().join("pid")) else { continue };
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let data = entry.path().canonicalize().unwrap_or_default().join("disk");
        if String::from_utf8_lossy(&command).contains(&*data.to_string_lossy()) {
            let killed = Command::new("kill").args(["-9", &pid]).status();
            killed.with_context(|| format!("killing the leftover process {pid}"))?;
        }
    }
    Ok(())
}
