//! The mapped control file, and the moment at which the library is loaded.
//!
//! Must never fail silently: a run whose faults don't work would prove nothing, so a
//! control file that is named and can't be used ends the process.

use std::ffi::CStr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use libc::c_int;

use crate::{clock, layout};

/// The exit code of a process whose control file can't be used.
const UNUSABLE: c_int = 97;

// These are set before the program begins, and only read from then on, which never waits.
static WORDS: OnceLock<&[AtomicU64]> = OnceLock::new();
/// The data folder, without a slash at its end.
pub(crate) static DATA: OnceLock<&[u8]> = OnceLock::new();
/// The folder of the archive, likewise.
pub(crate) static ARCHIVE: OnceLock<&[u8]> = OnceLock::new();
static RANDOM: AtomicU64 = AtomicU64::new(0);

/// Called by the dynamic linker before the program begins.
#[used]
#[unsafe(link_section = ".init_array")]
static BEGIN: extern "C" fn() = begin;

extern "C" fn begin() {
    clock::begin();
    let Some(control) = variable(layout::ENV_CONTROL) else { return };
    let Some(data) = variable(layout::ENV_DATA) else {
        give_up(b"the torture library was given a control file and no data folder\n");
    };
    DATA.get_or_init(|| data.to_bytes());
    if let Some(archive) = variable(layout::ENV_ARCHIVE) {
        ARCHIVE.get_or_init(|| archive.to_bytes());
    }
    let words = map(control);
    if words.get(layout::MAGIC).is_none_or(|magic| magic.load(Ordering::Relaxed) != layout::MAGIC_VALUE) {
        give_up(b"the torture library was given a file that is no control file\n");
    }
    WORDS.get_or_init(|| words);
    RANDOM.store(get(layout::SEED), Ordering::Relaxed);
}

fn variable(name: &CStr) -> Option<&'static CStr> {
    // SAFETY: no thread that could change the environment runs yet, and its strings outlive all calls.
    unsafe {
        let value = libc::getenv(name.as_ptr());
        (!value.is_null()).then(|| CStr::from_ptr(value))
    }
}

fn map(path: &CStr) -> &'static [AtomicU64] {
    let size = layout::WORDS * size_of::<u64>();
    // SAFETY: the path is a C string; the mapping is new, aligned to a page, and never unmapped. A file
    // that is too short is found before it is touched.
    unsafe {
        let fd = libc::open(path.as_ptr(), libc::O_RDWR | libc::O_CLOEXEC);
        if fd < 0 {
            give_up(b"the torture library can't open its control file\n");
        }
        if libc::lseek(fd, 0, libc::SEEK_END) < size as libc::off_t {
            give_up(b"the torture library was given a control file that is too short\n");
        }
        let access = libc::PROT_READ | libc::PROT_WRITE;
        let mapped = libc::mmap(std::ptr::null_mut(), size, access, libc::MAP_SHARED, fd, 0);
        if mapped == libc::MAP_FAILED {
            give_up(b"the torture library can't map its control file\n");
        }
        libc::close(fd);
        std::slice::from_raw_parts(mapped.cast(), layout::WORDS)
    }
}

fn give_up(message: &[u8]) -> ! {
    // SAFETY: the message is a slice, and ending the process is the purpose.
    unsafe {
        libc::syscall(libc::SYS_write, libc::STDERR_FILENO, message.as_ptr(), message.len());
        libc::_exit(UNUSABLE)
    }
}

/// A word of the control file; `None` where there is none.
pub(crate) fn word(place: usize) -> Option<&'static AtomicU64> {
    debug_assert!(place < layout::WORDS);
    WORDS.get()?.get(place)
}

/// The value of a word; 0 where there is no control file.
pub(crate) fn get(place: usize) -> u64 {
    word(place).map_or(0, |word| word.load(Ordering::Relaxed))
}

/// Counts something that happened.
pub(crate) fn count(place: usize) {
    if let Some(word) = word(place) {
        word.fetch_add(1, Ordering::Relaxed);
    }
}

/// Takes one from a word that tells how often something is to happen; false if it was 0.
pub(crate) fn take(place: usize) -> bool {
    word(place).is_some_and(|word| {
        word.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok()
    })
}

/// True if something that happens as often as a word says, in a thousand times, happens
/// now.
pub(crate) fn roll(place: usize) -> bool {
    let per_mille = get(place);
    per_mille > 0 && random() % 1_000 < per_mille
}

/// `SplitMix64`, as the harness's own random numbers.
fn random() -> u64 {
    const STEP: u64 = 0x9e37_79b9_7f4a_7c15;
    let mut mixed = RANDOM.fetch_add(STEP, Ordering::Relaxed).wrapping_add(STEP);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
