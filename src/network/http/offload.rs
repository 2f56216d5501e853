//! Long work for one request, off the thread that serves others.
//!
//! A worker is one thread for many connections, those of peers among them, whose writes and
//! heartbeats must not wait until megabytes of JSON are read or written.

use actix_web::rt::task::spawn_blocking;

/// From so many bytes on, work takes longer than another thread takes to begin it.
const LONG_BYTES: usize = 128 << 10;

/// Does `work`, which is about `bytes` long: here, or on the worker's thread for what blocks.
pub(in crate::network) async fn offload<T: Send + 'static>(
    bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if bytes < LONG_BYTES {
        return work();
    }
    match spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The worker ends, and its requests with it.
        Err(_) => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn short_work_stays_and_long_work_goes() {
        let here = thread::current().id();
        assert_eq!(offload(LONG_BYTES - 1, || thread::current().id()).await, here);
        assert_ne!(offload(LONG_BYTES, || thread::current().id()).await, here);
    }
}
