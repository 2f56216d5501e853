//! Fault injection for torture tests: makes a node's disk fail and its wall clock jump.
//!
//! The dynamic linker loads this library before libc (`LD_PRELOAD`), so it intercepts the process's calls to
//! `write`, `fsync`, `clock_gettime` and similar. It also intercepts `connect`, so that the harness can tell
//! which node opened a connection. The harness sets the faults in a small shared control file (`layout.rs`).
//! Without that file, all calls pass through unchanged.
//!
//! The library must never allocate, lock or panic: it runs inside arbitrary calls on any thread, even before
//! the program's allocator is ready. It affects only files in the data directory and the archive; network
//! traffic, log output and the monotonic clock are untouched.

#![expect(unsafe_code, reason = "libc functions take raw pointers, and are interposed by symbol name")]

pub mod address;
pub mod clock;
mod control;
pub mod disk;
mod layout;
