//! Ways to end the process that are safe while RocksDB's threads run.

/// Exits the process immediately with `code`, regardless of running threads.
#[expect(unsafe_code, reason = "the standard library's exit runs the destructors of C++ statics first")]
pub fn exit_immediately(code: u8) -> ! {
    // Those destructors would race with RocksDB's running threads, and could hang or abort a process that
    // must exit with this code.
    // SAFETY: `_exit` has no preconditions and does not return.
    unsafe { libc::_exit(i32::from(code)) }
}

/// Terminates the process with `signal` as if it had not been caught, because the parent may check for that.
/// PID 1 of a container ignores the signal, and exits with 0.
#[expect(unsafe_code, reason = "no safe API sends an arbitrary signal to the current thread")]
pub fn exit_with_signal(signal: i32) -> ! {
    reset_signal(signal);
    // SAFETY: `raise` has no preconditions.
    unsafe { libc::raise(signal) };
    exit_immediately(0)
}

/// Restores the default action of `signal`.
#[expect(unsafe_code, reason = "no safe API restores a signal's default action")]
pub fn reset_signal(signal: i32) {
    // SAFETY: the handler being replaced only records that the signal arrived.
    unsafe { libc::signal(signal, libc::SIG_DFL) };
}
