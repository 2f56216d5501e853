//! The memory-mapped control file, and the library's initialization.
//!
//! This must never fail silently: a run whose faults do not work would test nothing. If a control file is
//! configured but unusable, the process exits.

use std::ffi::CStr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::c_int;

use crate::{clock, layout};

/// Exit code of a process whose control file is unusable.
const EXIT_BAD_CONTROL_FILE: c_int = 97;

// These are set before `main` and only read afterwards, which never blocks.
static WORDS: OnceLock<&[AtomicU64]> = OnceLock::new();
/// Path of the data directory, without a trailing slash.
pub(crate) static DATA: OnceLock<&[u8]> = OnceLock::new();
/// Path of the archive directory, without a trailing slash.
pub(crate) static ARCHIVE: OnceLock<&[u8]> = OnceLock::new();
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// Called by the dynamic linker before `main`.
#[used]
#[unsafe(link_section = ".init_array")]
static INIT: extern "C" fn() = init;

extern "C" fn init() {
    clock::init();
    let Some(control) = env_var(layout::ENV_CONTROL) else { return };
    let Some(data) = env_var(layout::ENV_DATA) else {
        die(b"the torture library was given a control file but no data directory\n");
    };
    DATA.get_or_init(|| data.to_bytes());
    if let Some(archive) = env_var(layout::ENV_ARCHIVE) {
        ARCHIVE.get_or_init(|| archive.to_bytes());
    }
    let words = map(control);
    if words.get(layout::MAGIC).is_none_or(|magic| magic.load(Ordering::Relaxed) != layout::MAGIC_VALUE) {
        die(b"the torture library was given a file that is not a control file\n");
    }
    WORDS.get_or_init(|| words);
    RANDOM.store(get(layout::SEED), Ordering::Relaxed);
}

fn env_var(name: &CStr) -> Option<&'static CStr> {
    // SAFETY: no other thread exists yet to change the environment, and its strings outlive all calls.
    unsafe {
        let value = libc::getenv(name.as_ptr());
        (!value.is_null()).then(|| CStr::from_ptr(value))
    }
}

fn map(path: &CStr) -> &'static [AtomicU64] {
    let size = layout::WORDS * size_of::<u64>();
    // SAFETY: the path is a C string; the mapping is new, page-aligned and never unmapped. A file that is too
    // short is rejected before it is accessed.
    unsafe {
        let fd = libc::open(path.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
        if fd < 0 {
            die(b"the torture library can't open its control file\n");
        }
        if libc::lseek(fd, 0, libc::SEEK_END) < size as libc::off_t {
            die(b"the torture library was given a control file that is too short\n");
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let mapped = libc::mmap(std::ptr::null_mut(), size, access, libc::MAP_SHARED, fd, 0);
        if mapped == libc::MAP_FAILED {
            die(b"the torture library can't map its control file\n");
        }
        libc::close(fd);
        std::slice::from_raw_parts(mapped.cast(), layout::WORDS)
    }
}

fn die(message: &[u8]) -> ! {
    // SAFETY: the pointer and length come from a slice, and exiting is intended.
    unsafe {
        libc::syscall(libc::SYS_write, libc::STDERR_FILENO, message.as_ptr(), message.len());
        libc::_exit(EXIT_BAD_CONTROL_FILE)
    }
}

/// Returns a word of the control file, or `None` if there is no control file.
pub(crate) fn word(index: usize) -> Option<&'static AtomicU64> {
    debug_assert!(index < layout::WORDS);
    WORDS.get()?.get(index)
}

/// Returns the value of a word, or 0 if there is no control file.
pub(crate) fn get(index: usize) -> u64 {
    word(index).map_or(0, |word| word.load(Ordering::Relaxed))
}

/// Increments a counter word.
pub(crate) fn count(index: usize) {
    if let Some(word) = word(index) {
        word.fetch_add(1, Ordering::Relaxed);
    }
}

/// Decrements a countdown word. Returns `false` if it was already 0.
pub(crate) fn take(index: usize) -> bool {
    word(index).is_some_and(|word| {
        word.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    })
}

/// Returns `true` with the probability, in thousandths, that a word holds.
pub(crate) fn roll(index: usize) -> bool {
    let per_mille = get(index);
    per_mille > 0 && random() % 1_000 < per_mille
}

/// `SplitMix64`, the same generator that the harness uses.
fn random() -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut mixed = RANDOM.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
