//! How long an operation on a target may take.

use std::time::Duration;

/// Timeout of a request that transfers almost no data.
pub(crate) const BASE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum expected throughput of a target, by which timeouts grow with the transfer size.
const MIN_BYTES_PER_SEC: u64 = 256 << 10;
/// How long a bucket may fail without failing an operation.
const TOLERATED_OUTAGE: Duration = Duration::from_secs(60);

/// Returns the timeout of one attempt to transfer `bytes`.
pub(crate) fn attempt_timeout(bytes: u64) -> Duration {
    BASE_TIMEOUT + Duration::from_secs(bytes / MIN_BYTES_PER_SEC)
}

/// Returns for how long a request to a bucket is retried. `object_store` counts from the start of the first attempt,
/// but the outage may begin at its end.
pub(crate) fn retry_timeout(bytes: u64) -> Duration {
    attempt_timeout(bytes) + TOLERATED_OUTAGE
}

/// Returns the timeout of a whole operation on a bucket. It is meant for a response that trickles, and leaves the
/// retries time to end with their own error: also those of a request for credentials, and those of a small request in
/// a multipart upload, which are as long as a part's.
pub(crate) fn bucket_timeout(bytes: u64) -> Duration {
    2 * retry_timeout(bytes) + TOLERATED_OUTAGE
}

/// Runs `work` for at most `timeout`.
pub(crate) async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = object_store::Result<T>>,
) -> object_store::Result<T> {
    tokio::time::timeout(timeout, work).await.unwrap_or_else(|_| {
        let source = format!("timed out after {} seconds", timeout.as_secs()).into();
        Err(object_store::Error::Generic { store: "archive", source })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_outlast_an_outage_that_begins_late_and_end_before_the_operation_times_out() {
        for bytes in [0, 8 << 20, 16 << 20, 128 << 20] {
            assert!(retry_timeout(bytes) >= attempt_timeout(bytes) + Duration::from_secs(60));
            assert!(bucket_timeout(bytes) > retry_timeout(bytes.max(16 << 20)) + attempt_timeout(bytes));
        }
    }
}
