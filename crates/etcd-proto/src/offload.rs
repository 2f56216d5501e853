//! Work on large messages, beside the threads that serve.
//!
//! To write 40 MB as JSON takes a thread for a good part of a second, during which it serves
//! nobody else. Such work goes to threads that may block, as much at a time as there are
//! processors: more would take no less time, and memory besides.

use std::sync::{Arc, LazyLock};
use std::thread::available_parallelism;

use tokio::sync::Semaphore;
use tonic::Status;

/// From this size on, work on a message is done aside: smaller ones take less than a millisecond.
pub const LARGE_BYTES: usize = 256 << 10;

/// Says of an answer, as its extension, that it is large, for the lack of a cheaper way to know.
#[derive(Debug, Clone, Copy)]
pub struct Large;

static PLACES: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new(available_parallelism().map_or(1, usize::from))));

/// Does `work` on a message of `size` bytes, aside if that is large.
///
/// # Errors
/// `Unavailable` when the node stops meanwhile.
pub async fn aside<T: Send + 'static>(
    size: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    if size < LARGE_BYTES {
        return Ok(work());
    }
    let stopped = || Status::unavailable("etcdserver: server stopped");
    let place = Arc::clone(&PLACES).acquire_owned().await.map_err(|_| stopped())?;
    let done = tokio::task::spawn_blocking(move || {
        // Until it is done, also when nobody waits for it any more.
        let _place = place;
        work()
    });
    done.await.map_err(|error| if error.is_panic() { Status::internal(error.to_string()) } else { stopped() })
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn only_what_is_large_leaves_the_thread() {
        let here = thread::current().id();
        let at = || thread::current().id();
        assert_eq!(aside(LARGE_BYTES - 1, at).await.unwrap(), here);
        assert_ne!(aside(LARGE_BYTES, at).await.unwrap(), here);
        assert_eq!(
            aside(LARGE_BYTES, || panic!("oh")).await.map(|(): ()| ()).unwrap_err().code(),
            tonic::Code::Internal
        );
    }
}
