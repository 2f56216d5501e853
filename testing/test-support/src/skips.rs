//! Reports tests that this machine cannot run. Rust's test harness can ignore a test only at compile time.

use std::fs::File;
use std::io::{self, Write as _};

/// Reports that the rest of the current test cannot run, because of `reason`. Call it on the test's own thread, and then
/// return.
///
/// The report goes to standard error, and to the file named by `SKIPPED_TESTS`, from which `./test.sh` makes its summary.
pub fn skip(reason: &str) {
    let thread = std::thread::current();
    let test = thread.name().expect("the harness names each thread after its test");
    let line = format!("{test}: {}\n", reason.replace('\n', " "));
    // The harness would capture the output of `eprintln!`.
    write!(io::stderr(), "skipped {line}").expect("standard error is open");
    if let Some(path) = std::env::var_os("SKIPPED_TESTS") {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("SKIPPED_TESTS names a writable file");
    }
}
