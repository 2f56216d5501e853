//! Small disks for data directories, which a test can fill up.
//!
//! Each is a tmpfs. Mounting one requires root on Linux.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The file that consumes disk space, as another program might.
const FILLER: &str = "filler";

/// A dedicated disk. Dropping it unmounts it and discards its contents.
pub(crate) struct SmallDisk {
    mount_point: PathBuf,
}

impl SmallDisk {
    /// Creates the directory `mount_point` and mounts an empty disk of `bytes` there.
    pub(crate) fn mount(mount_point: &Path, bytes: u64) -> Result<Self, String> {
        fs::create_dir_all(mount_point).map_err(|error| error.to_string())?;
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "kvorum-test"]).arg(mount_point);
        let output = mount.output().map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(Self { mount_point: mount_point.into() });
        }
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }

    /// Fills the disk completely.
    pub(crate) fn fill(&self) {
        let mut filler = File::create(self.mount_point.join(FILLER)).unwrap();
        for chunk in [1 << 20, 4 << 10] {
            let chunk = vec![1; chunk];
            let error = std::iter::repeat_with(|| filler.write_all(&chunk)).find_map(Result::err).unwrap();
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
        }
    }

    /// Fills the disk until at most `free` bytes remain.
    pub(crate) fn leave_free(&self, free: u64) {
        let usage = rustix::fs::statvfs(&self.mount_point).unwrap();
        let mut filler =
            File::options().create(true).append(true).open(self.mount_point.join(FILLER)).unwrap();
        let surplus = (usage.f_bavail * usage.f_frsize).saturating_sub(free);
        io::copy(&mut io::repeat(1).take(surplus), &mut filler).unwrap();
    }

    /// Frees the space taken by [`Self::fill`].
    pub(crate) fn remove_filler(&self) {
        fs::remove_file(self.mount_point.join(FILLER)).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, because a node that was just killed may still have files open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.mount_point).status();
    }
}
