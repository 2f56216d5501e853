//! Test harness: nodes as real processes or in-process, network links with fault injection, and a write load
//! that records acknowledged writes.
//!
//! Nothing here sleeps for a fixed time to wait for an event. Tests poll for conditions, with a deadline that
//! is generous even on a busy machine. Only processes started here are killed.

pub(crate) mod cluster;
pub(crate) mod disk;
pub(crate) mod http;
pub(crate) mod links;
pub(crate) mod load;
pub(crate) mod namespace;
pub(crate) mod node;

use std::time::{Duration, Instant};

use kvorum_config::TimeSpan;

/// Timeout for waiting on a condition. It is generous because it only costs time when a test fails.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The request timeout of the nodes, unless a test of a timeout sets its own. It is long enough for a busy machine,
/// and leaves [`eventually`] time to retry.
pub(crate) const REQUEST_TIMEOUT: TimeSpan = TimeSpan::from_secs(40);

/// The lowest cost that bcrypt supports.
pub(crate) const BCRYPT_COST: u32 = 4;

/// Interval between checks of a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls `probe` until it returns `Ok`. Panics with the last error after [`WAIT_TIMEOUT`].
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(reason) if Instant::now() >= deadline => panic!("timed out waiting until {what}: {reason}"),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the environment for a node that a test starts itself. It sets [`REQUEST_TIMEOUT`] and [`BCRYPT_COST`].
pub(crate) fn node_environment() -> [(&'static str, String); 2] {
    [("KVORUM_REQUEST_TIMEOUT", REQUEST_TIMEOUT.to_string()), ("KVORUM_BCRYPT_COST", BCRYPT_COST.to_string())]
}

/// Returns the root of the repository. These tests belong to the package in `crates/bin`.
pub(crate) fn repository() -> &'static std::path::Path {
    std::path::Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}
