//! Offloads work on large messages from the async worker threads.
//!
//! Encoding 60 MB of small items blocks a thread for a long time, during which it serves no other request. Such
//! work runs on the blocking pool, with at most one job per CPU: more would be no faster, and would use more
//! memory.

use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;

use tokio::sync::Semaphore;
use tonic::Status;

/// Minimum message size for offloading. Smaller messages take less than a millisecond.
pub const LARGE_BYTES: usize = 256 << 10;

/// Response extension that marks a response as large, because its size is expensive to compute.
#[derive(Debug, Clone, Copy)]
pub struct Large;

static PERMITS: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new(available_parallelism().map_or(1, usize::from))));

/// Runs `work` on a message of `size` bytes, on the blocking pool if the message is large.
///
/// # Errors
/// `Unavailable` if the node stops in the meantime; `Internal` if the offloaded work panics.
pub async fn offload<T: Send + 'static>(
    size: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if size < LARGE_BYTES {
        return Ok(work());
    }
    let stopped = || Status::unavailable("etcdserver: server stopped");
    let permit = Arc::clone(&PERMITS).acquire_owned().await.map_err(|_| stopped())?;
    let task = tokio::task::spawn_blocking(move || {
        // Hold the permit until the work is done, even if the caller has gone.
        let _permit = permit;
        work()
    });
    task.await.map_err(|error| if error.is_panic() { Status::internal(error.to_string()) } else { stopped() })
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_large_work_is_offloaded() {
        let here = thread::current().id();
        let current_thread = || thread::current().id();
        assert_eq!(offload(LARGE_BYTES - 1, current_thread).await.unwrap(), here);
        assert_ne!(offload(LARGE_BYTES, current_thread).await.unwrap(), here);
        assert_eq!(
            offload(LARGE_BYTES, || panic!("oh")).await.map(|(): ()| ()).unwrap_err().code(),
            tonic::Code::Internal
        );
    }
}
