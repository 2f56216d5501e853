//! The place of a node's data folder: a plain folder, or a file system of its own that
//! can lose its power and be full.
//!
//! A file system of its own lies in an image file on a loop device. Losing power is done
//! by the file system itself (`FS_IOC_SHUTDOWN`): from that moment nothing more reaches
//! the image, and the next mount replays the journal as after a real power loss. It needs
//! root, loop devices and the tools of ext4; [`image_disks_work`] tells.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use super::syscalls::{self, Journal};

/// How the file systems are mounted: the journal is written late, so that much is lost
/// when nothing asked for it.
const MOUNT_OPTIONS: &str = "loop,noatime,commit=60";
/// How they are made: without much that is written before anybody writes, for they are large.
const MAKE_OPTIONS: [&str; 8] = ["-q", "-F", "-m", "0", "-N", "8192", "-E", "lazy_journal_init=1"];
/// How often an unmount is tried again while the system still holds the disk.
const UNMOUNT_TRIES: u32 = 400;
/// How long to wait in between.
const UNMOUNT_RETRY: Duration = Duration::from_millis(50);
/// How often filling a disk is tried again, each time with so much more left.
const FILL_TRIES: u64 = 20;
const FILL_MARGIN: u64 = 64 << 10;
/// The name of the file that fills a disk.
const FILLER: &str = "filler";

/// The place of a node's data folder.
#[derive(Debug)]
pub struct Disk {
    /// The folder in which the data folder lies, or the place where its file system is
    /// mounted.
    folder: PathBuf,
    image: Option<PathBuf>,
    is_mounted: bool,
}

impl Disk {
    /// A new empty one in `parent`; with `image_bytes`, a file system of its own of that
    /// size.
    pub fn create(parent: &Path, image_bytes: Option<u64>) -> Result<Self> {
        let folder = parent.join("disk");
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        let Some(bytes) = image_bytes else { return Ok(Self { folder, image: None, is_mounted: false }) };
        let image = parent.join("disk.ext4");
        let created = File::create(&image).and_then(|file| file.set_len(bytes));
        created.with_context(|| format!("creating {}", image.display()))?;
        run("mkfs.ext4", &[&MAKE_OPTIONS[..], &[&text(&image)]].concat())?;
        let mut disk = Self { folder, image: Some(image), is_mounted: false };
        disk.mount()?;
        Ok(disk)
    }

    /// The data folder; the node makes it when it first starts.
    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    /// Its power is lost: what is not on it now never gets there. The process that uses
    /// it must be killed next, and then [`Self::power_on`] follows.
    pub fn power_off(&self, journal: Journal) -> Result<()> {
        let what = || format!("shutting down {}", self.folder.display());
        let folder = File::open(&self.folder).with_context(what)?;
        syscalls::blocking(|| syscalls::shut_down_file_system(&folder, journal)).with_context(what)
    }

    /// Brings it back after a loss of power.
    pub fn power_on(&mut self) -> Result<()> {
        self.unmount()?;
        if let Some(image) = &self.image {
            // 1 says that it repaired something, which replaying the journal is.
            run_with("e2fsck", &["-p", &text(image)], 1)?;
        }
        self.mount()
    }

    /// Fills it up but for about so many bytes.
    pub fn fill(&self, left: u64) -> Result<()> {
        let filler = text(&self.folder.join(FILLER));
        let mut tries = 0;
        loop {
            let available = self.available()?;
            // The margin is for the node, which writes meanwhile, and for the file system
            // itself.
            let margin = tries * FILL_MARGIN;
            if available <= left + margin {
                return Ok(());
            }
            let length = (available - left - margin).to_string();
            match run("fallocate", &["-l", &length, &filler]) {
                Ok(_) => return Ok(()),
                Err(error) if tries == FILL_TRIES => return Err(error),
                Err(_) => tries += 1,
            }
        }
    }

    fn available(&self) -> Result<u64> {
        let output = run("df", &["--output=avail", "-B1", &text(&self.folder)])?;
        let available = output.lines().last().and_then(|line| line.trim().parse().ok());
        available.with_context(|| format!("df answered {output:?}"))
    }

    /// Makes room again.
    pub fn free(&self) -> Result<()> {
        unless_absent(fs::remove_file(self.folder.join(FILLER)))
            .context("removing the file that fills the disk")
    }

    /// Loses the data folder, and is good for another one. No process may use it.
    pub fn lose_data(&self) -> Result<()> {
        remove_folder(&self.data())
    }

    /// Empties it for good.
    pub fn discard(&mut self) -> Result<()> {
        self.unmount()?;
        fs::remove_dir_all(&self.folder).with_context(|| format!("removing {}", self.folder.display()))?;
        let Some(image) = self.image.take() else { return Ok(()) };
        fs::remove_file(&image).with_context(|| format!("removing {}", image.display()))
    }

    fn mount(&mut self) -> Result<()> {
        let Some(image) = &self.image else { return Ok(()) };
        run("mount", &["-t", "ext4", "-o", MOUNT_OPTIONS, &text(image), &text(&self.folder)])?;
        self.is_mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> Result<()> {
        if self.is_mounted {
            unmount(&self.folder)?;
            self.is_mounted = false;
        }
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Nobody is left to be told; leftovers are looked for before the next run.
        let _ = self.unmount();
    }
}

/// Tries whether file systems in image files work here, in a folder that is there; the
/// error says why not.
pub fn image_disks_work(folder: &Path) -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "mounting needs root");
    let trial = folder.join("trial");
    let mut disk = Disk::create(&trial, Some(16 << 20))?;
    let written = disk.folder.join("written");
    fs::write(&written, b"not synced").context("writing to a new disk")?;
    disk.power_off(Journal::Lost)?;
    disk.power_on()?;
    ensure!(!written.exists(), "the kernel does not lose what is not synced");
    disk.discard()?;
    fs::remove_dir_all(&trial).context("removing the trial of a disk")
}

/// Unmounts all that an earlier run, which was killed, has left mounted below a folder.
pub fn unmount_leftovers(folder: &Path) -> Result<()> {
    let Ok(folder) = folder.canonicalize() else { return Ok(()) };
    let mounts = fs::read_to_string("/proc/self/mounts").context("reading the mounts")?;
    let places = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    for place in places.map(Path::new).filter(|place| place.starts_with(&folder)) {
        unmount(place)?;
    }
    Ok(())
}

fn unmount(place: &Path) -> Result<()> {
    let mut tries = 0;
    loop {
        match run("umount", &[&text(place)]) {
            Ok(_) => return Ok(()),
            Err(error) if tries == UNMOUNT_TRIES => return Err(error),
            Err(_) => {}
        }
        tries += 1;
        syscalls::blocking(|| std::thread::sleep(UNMOUNT_RETRY));
    }
}

/// Removes a folder with all that is in it, if it is there.
pub(crate) fn remove_folder(folder: &Path) -> Result<()> {
    unless_absent(fs::remove_dir_all(folder)).with_context(|| format!("removing {}", folder.display()))
}

fn unless_absent(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Runs a program to its end and gives what it printed.
fn run(program: &str, args: &[&str]) -> Result<String> {
    run_with(program, args, 0)
}

/// The same, where exit codes up to `worst` are a success.
fn run_with(program: &str, args: &[&str], worst: i32) -> Result<String> {
    let output = syscalls::blocking(|| Command::new(program).args(args).output());
    let output = output.with_context(|| format!("running {program}"))?;
    if output.status.code().is_some_and(|code| code <= worst) {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let error = String::from_utf8_lossy(&output.stderr);
    bail!("{program} {}: {}: {error}", args.join(" "), output.status)
}
