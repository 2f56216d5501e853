//! Log rotation, with the options and file names of lumberjack, which etcd uses.
//!
//! The `file-rotate` crate is no alternative: it compresses on the thread that logs, which may be Raft's, and
//! panics if the directory cannot be recreated.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};

/// The shape of the time in a rotated file's name, with a zero for every digit.
const TIME_PATTERN: &str = "0000-00-00T00-00-00.000";

/// When a log file is rotated, and which rotated files are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Rotation {
    /// Size above which the file is rotated.
    pub max_bytes: u64,
    /// Number of rotated files to keep; `None` keeps all.
    pub max_backups: Option<usize>,
    /// Age at which a rotated file is deleted.
    pub max_age: Option<Duration>,
    /// Whether rotated files are compressed with gzip.
    pub compress: bool,
}

/// A log file that rotates between writes, so that no line is split.
pub(super) struct RotatingFile {
    path: PathBuf,
    rotation: Rotation,
    file: File,
    written: u64,
}

impl RotatingFile {
    /// Opens `path` for appending.
    pub(super) fn open(path: &Path, rotation: Rotation) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(Self { path: path.to_owned(), rotation, written: file.metadata()?.len(), file })
    }

    fn rotate(&mut self) -> io::Result<()> {
        // A device or a named pipe, such as `/dev/null`, must keep its name.
        if !self.file.metadata()?.is_file() {
            self.written = 0;
            return Ok(());
        }

        let mut time = String::new();
        SystemTime.format_time(&mut Writer::new(&mut time)).map_err(io::Error::other)?;
        time.truncate(TIME_PATTERN.len());
        let (prefix, suffix) = name_parts(&self.path);
        let backup = self.path.with_file_name(format!("{prefix}{}{suffix}", time.replace(':', "-")));
        // Another process may have moved the file away.
        let _ = fs::rename(&self.path, backup);

        let permissions = self.file.metadata()?.permissions();
        *self = Self::open(&self.path, self.rotation)?;

        let path = self.path.clone();
        let rotation = self.rotation;
        // The next rotation tries again after a failure.
        thread::Builder::new().name("log-rotation".to_owned()).spawn(move || clean_up(&path, rotation))?;

        // Log collectors must be able to read the new file too, whatever the umask is by now.
        self.file.set_permissions(permissions)
    }
}

impl Write for RotatingFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.written > 0 && self.written + line.len() as u64 > self.rotation.max_bytes {
            // If this fails, the line still goes to the open file.
            let _ = self.rotate();
        }
        self.file.write_all(line)?;
        self.written += line.len() as u64;
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns what precedes and follows the time in the names of the files rotated from `path`.
fn name_parts(path: &Path) -> (String, String) {
    let extension = path.extension().map(|extension| format!(".{}", extension.display()));
    (format!("{}-", path.file_stem().unwrap_or_default().display()), extension.unwrap_or_default())
}

/// Deletes and compresses the files rotated from `path`.
fn clean_up(path: &Path, rotation: Rotation) -> io::Result<()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    let _guard = RUNNING.lock();

    let (prefix, suffix) = name_parts(path);
    let is_backup = |name: &String| {
        let time =
            name.trim_end_matches(".gz").strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(&suffix));
        time.is_some_and(|time| time.replace(|c: char| c.is_ascii_digit(), "0") == TIME_PATTERN)
    };
    let entries = fs::read_dir(path.with_file_name("."))?;
    let mut names: Vec<_> =
        entries.filter_map(|it| it.ok()?.file_name().into_string().ok()).filter(is_backup).collect();

    // The names contain the time, so they sort from oldest to newest.
    names.sort();
    for (newer, name) in names.iter().rev().enumerate() {
        let backup = path.with_file_name(name);
        let age = fs::metadata(&backup)?.modified()?.elapsed().unwrap_or_default();
        if rotation.max_backups.is_some_and(|max| newer >= max)
            || rotation.max_age.is_some_and(|max| age > max)
        {
            fs::remove_file(&backup)?;
        } else if rotation.compress && backup.extension().is_none_or(|extension| extension != "gz") {
            let compressed = File::create(path.with_file_name(format!("{name}.gz")))?;
            let mut encoder = GzEncoder::new(compressed, Compression::default());
            io::copy(&mut File::open(&backup)?, &mut encoder)?;
            encoder.finish()?.sync_all()?;
            fs::remove_file(&backup)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    #[test]
    fn file_is_rotated_between_lines_and_only_its_own_backups_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        for name in ["etcd-2020-01-01T00-00-00.000.log.gz", "etcd-audit.log"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let rotation = Rotation { max_bytes: 10, max_backups: Some(1), max_age: None, compress: true };
        let mut file = RotatingFile::open(&path, rotation).unwrap();
        for line in ["one\n", "two\n", "three\n"] {
            file.write_all(line.as_bytes()).unwrap();
        }
        clean_up(&path, rotation).unwrap();
        let mut files: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.sort();
        assert_eq!(files[1..], [dir.path().join("etcd-audit.log"), path.clone()]);
        assert_eq!(io::read_to_string(GzDecoder::new(File::open(&files[0]).unwrap())).unwrap(), "one\ntwo\n");
        assert_eq!(fs::read_to_string(&path).unwrap(), "three\n");
    }

    #[test]
    fn device_is_not_rotated() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.log");
        std::os::unix::fs::symlink("/dev/null", &path).unwrap();
        let rotation = Rotation { max_bytes: 1, max_backups: None, max_age: None, compress: false };
        let mut file = RotatingFile::open(&path, rotation).unwrap();
        for line in ["one\n", "two\n"] {
            file.write_all(line.as_bytes()).unwrap();
        }
        assert_eq!(fs::read_link(&path).unwrap(), Path::new("/dev/null"));
    }
}
