//! Test fixture that runs programs with the library preloaded.
//!
//! A fixture must not be shared: each test creates its own.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Output};

use kvorum_test_support::preload_library;
use tempfile::TempDir;

use crate::layout;

/// A data directory with a control file.
pub(crate) struct Fixture {
    pub(crate) root: TempDir,
    control: File,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        for dir in ["log", "state", "snapshots"] {
            fs::create_dir_all(root.path().join("data").join(dir)).unwrap();
        }
        for dir in ["archive", "elsewhere"] {
            fs::create_dir(root.path().join(dir)).unwrap();
        }
        let control = File::options()
            .create_new(true)
            .read(true)
            .write(true)
            .open(root.path().join("control"))
            .unwrap();
        control.set_len((layout::WORDS * 8) as u64).unwrap();
        let fixture = Self { root, control };
        fixture.set(layout::MAGIC, layout::MAGIC_VALUE);
        fixture
    }

    pub(crate) fn set(&self, index: usize, value: u64) {
        self.control.write_all_at(&value.to_ne_bytes(), (index * 8) as u64).unwrap();
    }

    pub(crate) fn get(&self, index: usize) -> u64 {
        let mut word = [0; 8];
        self.control.read_exact_at(&mut word, (index * 8) as u64).unwrap();
        u64::from_ne_bytes(word)
    }

    pub(crate) fn run(&self, program: &str, args: &[&str]) -> Output {
        let dir = |name: &str| self.root.path().join(name).canonicalize().unwrap();
        Command::new(program)
            .args(args)
            .current_dir(self.root.path())
            .env("LD_PRELOAD", preload_library())
            .env(layout::ENV_CONTROL.to_str().unwrap(), self.root.path().join("control"))
            .env(layout::ENV_DATA.to_str().unwrap(), dir("data"))
            .env(layout::ENV_ARCHIVE.to_str().unwrap(), dir("archive"))
            .env("LC_ALL", "C")
            .output()
            .unwrap()
    }

    /// Writes ten blocks of a thousand bytes.
    pub(crate) fn dd(&self, file: &str, extra_args: &[&str]) -> Result<u64, String> {
        let output_arg = format!("of={file}");
        let mut args = vec!["if=/dev/zero", &output_arg, "bs=1000", "count=10", "status=none"];
        args.extend_from_slice(extra_args);
        let output = self.run("dd", &args);
        let size = fs::metadata(self.root.path().join(file)).unwrap().len();
        if output.status.success() {
            Ok(size)
        } else {
            Err(format!("{size} bytes; {}", String::from_utf8_lossy(&output.stderr)))
        }
    }

    pub(crate) fn seconds(&self) -> i64 {
        let output = self.run("date", &["+%s"]);
        String::from_utf8(output.stdout).unwrap().trim().parse().unwrap()
    }
}
