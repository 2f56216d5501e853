//! Offloads CPU-heavy request processing to the blocking thread pool.
//!
//! One worker thread serves many connections, including those of peers, whose writes and heartbeats must not
//! wait while megabytes of JSON are parsed or serialized.

use actix_web::rt::task::spawn_blocking;

/// Input size from which the work takes longer than handing it to another thread.
const OFFLOAD_THRESHOLD_BYTES: usize = 128 << 10;

/// Runs `work`, which processes about `bytes` bytes: inline if that is small, otherwise on a blocking thread.
pub(in crate::network) async fn offload<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes < OFFLOAD_THRESHOLD_BYTES {
        return work();
    }
    match spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // Cancelled: the worker is shutting down and will drop this request.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_large_work_is_offloaded() {
        let here = thread::current().id();
        assert_eq!(offload(OFFLOAD_THRESHOLD_BYTES - 1, || thread::current().id()).await, here);
        assert_ne!(offload(OFFLOAD_THRESHOLD_BYTES, || thread::current().id()).await, here);
    }
}
