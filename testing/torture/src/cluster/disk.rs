//! A node's disk: either a plain directory, or a dedicated file system that can lose power and fill up.
//!
//! A dedicated file system lives in an image file on a loop device. Power loss is simulated by the file
//! system itself (`FS_IOC_SHUTDOWN`): nothing more reaches the image, and the next mount replays the journal
//! as after a real power loss. This needs root, loop devices and the ext4 tools; [`image_disks_work`] checks
//! for them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::syscalls::{self, Journal};

/// Mount options. The long journal commit interval makes a power loss drop as much unsynced data as possible.
const MOUNT_OPTIONS: &str = "loop,noatime,commit=60";
/// Options for `mkfs.ext4`, which keep its initial writes small because the images are large.
const MKFS_OPTIONS: [&str; 8] = ["-q", "-F", "-m", "0", "-N", "8192", "-E", "lazy_journal_init=1"];
/// Maximum unmount retries while the kernel still holds the disk.
const UNMOUNT_TRIES: u32 = 400;
/// Delay between unmount retries.
const UNMOUNT_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum retries when filling a disk; each leaves `FILL_MARGIN` more bytes free.
const FILL_TRIES: u64 = 20;
const FILL_MARGIN: u64 = 64 << 10;
/// The name of the file that fills a disk.
const FILLER: &str = "filler";

/// The storage that holds a node's data directory.
#[derive(Debug)]
pub struct Disk {
    /// Parent of the data directory; also the mount point, if there is an image.
    dir: PathBuf,
    image: Option<PathBuf>,
    is_mounted: bool,
}

impl Disk {
    /// Creates an empty disk in `parent`. With `image_bytes`, it is a dedicated file system of that size.
    pub fn create(parent: &Path, image_bytes: Option<u64>) -> Result<Self> {
        let dir = parent.join("disk");
        fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
        let Some(bytes) = image_bytes else { return Ok(Self { dir, image: None, is_mounted: false }) };
        let image = parent.join("disk.ext4");
        let created = File::create(&image).and_then(|file| file.set_len(bytes));
        created.with_context(|| format!("creating {}", image.display()))?;
        run("mkfs.ext4", &[&MKFS_OPTIONS[..], &[&path_string(&image)]].concat())?;
        let mut disk = Self { dir, image: Some(image), is_mounted: false };
        disk.mount()?;
        Ok(disk)
    }

    /// Returns the data directory, which the node creates on its first start.
    pub fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Cuts the power: data that is not on the device now never reaches it. The process that uses the disk
    /// must be killed next, followed by [`Self::power_on`].
    pub fn power_off(&self, journal: Journal) -> Result<()> {
        let context = || format!("shutting down {}", self.dir.display());
        let dir = File::open(&self.dir).with_context(context)?;
        syscalls::blocking(|| syscalls::shut_down_file_system(&dir, journal)).with_context(context)
    }

    /// Recovers and remounts the disk after a power loss.
    pub fn power_on(&mut self) -> Result<()> {
        self.unmount()?;
        if let Some(image) = &self.image {
            // Exit code 1 means that errors were corrected, which includes replaying the journal.
            run_with("e2fsck", &["-p", &path_string(image)], 1)?;
        }
        self.mount()
    }

    /// Fills the disk, leaving about `free_bytes` free.
    pub fn fill(&self, free_bytes: u64) -> Result<()> {
        let filler = path_string(&self.dir.join(FILLER));
        let mut tries = 0;
        loop {
            let available = self.available()?;
            // The margin allows for the node's concurrent writes and for file system overhead.
            let margin = tries * FILL_MARGIN;
            if available <= free_bytes + margin {
                return Ok(());
            }
            let length = (available - free_bytes - margin).to_string();
            match run("fallocate", &["-l", &length, &filler]) {
                Ok(_) => return Ok(()),
                Err(error) if tries == FILL_TRIES => return Err(error),
                Err(_) => tries += 1,
            }
        }
    }

    fn available(&self) -> Result<u64> {
        let output = run("df", &["--output=avail", "-B1", &path_string(&self.dir)])?;
        let available = output.lines().last().and_then(|line| line.trim().parse().ok());
        available.with_context(|| format!("unexpected df output: {output:?}"))
    }

    /// Frees the space taken by [`Self::fill`].
    pub fn free(&self) -> Result<()> {
        ignore_not_found(fs::remove_file(self.dir.join(FILLER)))
            .context("removing the file that fills the disk")
    }

    /// Removes the data directory and leaves the disk usable. No process may be using it.
    pub fn lose_data(&self) -> Result<()> {
        remove_dir_if_exists(&self.data())
    }

    /// Destroys the disk permanently.
    pub fn discard(&mut self) -> Result<()> {
        self.unmount()?;
        fs::remove_dir_all(&self.dir).with_context(|| format!("removing {}", self.dir.display()))?;
        let Some(image) = self.image.take() else { return Ok(()) };
        fs::remove_file(&image).with_context(|| format!("removing {}", image.display()))
    }

    fn mount(&mut self) -> Result<()> {
        let Some(image) = &self.image else { return Ok(()) };
        run("mount", &["-t", "ext4", "-o", MOUNT_OPTIONS, &path_string(image), &path_string(&self.dir)])?;
        self.is_mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        if self.is_mounted {
            unmount(&self.dir)?;
            self.is_mounted = false;
        }
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`; the next run cleans up leftover mounts.
        let _ = self.unmount();
    }
}

/// Checks that image-backed file systems work on this machine, using the existing directory `dir`. The error
/// explains why not.
pub fn image_disks_work(dir: &Path) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "mounting needs root");
    let trial = dir.join("trial");
    let mut disk = Disk::create(&trial, Some(16 << 20))?;
    let written = disk.dir.join("written");
    fs::write(&written, b"not synced").context("writing to a new disk")?;
    disk.power_off(Journal::Lost)?;
    disk.power_on()?;
    ensure!(!written.exists(), "the kernel does not drop unsynced data on shutdown");
    disk.discard()?;
    fs::remove_dir_all(&trial).context("removing the trial disk")
}

/// Unmounts everything that a killed earlier run left mounted under `dir`.
pub fn unmount_leftovers(dir: &Path) -> Result<()> {
    let Ok(dir) = dir.canonicalize() else { return Ok(()) };
    let mounts = fs::read_to_string("/proc/self/mounts").context("reading the mounts")?;
    let mount_points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for mount_point in mount_points.map(Path::new).filter(|mount_point| mount_point.starts_with(&dir)) {
        unmount(mount_point)?;
    }
    Ok(())
}

fn unmount(mount_point: &Path) -> Result<()> {
    let mut tries = 0;
    loop {
        match run("umount", &[&path_string(mount_point)]) {
            Ok(_) => return Ok(()),
            Err(error) if tries == UNMOUNT_TRIES => return Err(error),
            Err(_) => {}
        }
        tries += 1;
        syscalls::blocking(|| std::thread::sleep(UNMOUNT_RETRY_INTERVAL));
    }
}

/// Removes a directory recursively, if it exists.
pub(crate) fn remove_dir_if_exists(dir: &Path) -> Result<()> {
    ignore_not_found(fs::remove_dir_all(dir)).with_context(|| format!("removing {}", dir.display()))
}

fn ignore_not_found(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn path_string(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Runs a program to completion and returns its standard output.
fn run(program: &str, args: &[&str]) -> Result<String> {
    run_with(program, args, 0)
}

/// Runs a program like [`run`], treating exit codes up to `max_exit_code` as success.
fn run_with(program: &str, args: &[&str], max_exit_code: i32) -> Result<String> {
    let output = syscalls::blocking(|| Command::new(program).args(args).output());
    let output = output.with_context(|| format!("running {program}"))?;
    if output.status.code().is_some_and(|code| code <= max_exit_code) {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    bail!("{program} {}: {}: {error}", args.join(" "), output.status)
}
