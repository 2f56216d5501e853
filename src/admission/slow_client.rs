//! The watch on clients that take no answers. A few of them could otherwise hold all that may be in flight.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::oneshot;

/// The bytes of a long answer that leave at a time, so that the others are still counted.
pub const SLICE: usize = 64 << 10;

/// How long a client may take for one slice.
pub const STALL: Duration = Duration::from_secs(30);

/// How far a client has come with the answers that wait for it.
#[derive(Debug, Default)]
pub struct Progress {
    /// Grows whenever it has taken something.
    pub steps: AtomicUsize,
    /// The answers that wait for it.
    pub waiting: AtomicUsize,
}

impl Progress {
    /// Waits until answers have waited for all of `patience`, and the client took nothing of them.
    pub async fn stalled(&self, patience: Duration) {
        let look = || (self.waiting.load(Ordering::Relaxed) > 0).then(|| self.steps.load(Ordering::Relaxed));
        let mut before = look();
        loop {
            tokio::time::sleep(patience).await;
            let now = look();
            if now.is_some() && now == before {
                return;
            }
            before = now;
        }
    }
}

/// Watches over one answer, until it is dropped.
#[derive(Debug)]
pub struct StallGuard {
    progress: Arc<Progress>,
    _watched: oneshot::Receiver<()>,
}

impl StallGuard {
    /// A guard, and the task that calls `cut` if the client takes no slice within `patience`. The front spawns
    /// the task on its own runtime.
    pub fn new(patience: Duration, cut: impl FnOnce()) -> (Self, impl Future<Output = ()>) {
        let progress = Arc::new(Progress { steps: AtomicUsize::new(0), waiting: AtomicUsize::new(1) });
        let (mut guarded, watched) = oneshot::channel();
        let guard = Self { progress: Arc::clone(&progress), _watched: watched };
        let watch = async move {
            tokio::select! {
                biased;
                () = guarded.closed() => {}
                () = progress.stalled(patience) => cut(),
            }
        };
        (guard, watch)
    }

    /// Notes that the client asks for the next slice.
    pub fn step(&self) {
        self.progress.steps.fetch_add(1, Ordering::Relaxed);
        self.progress.waiting.store(1, Ordering::Relaxed);
    }

    /// Notes that there is none yet, so that it is not the client who is waited for.
    pub fn pause(&self) {
        self.progress.waiting.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_is_cut_off_only_while_something_waits_for_it() {
        let soon = Duration::from_millis(1);
        let (done, of_done) = StallGuard::new(soon, || panic!("it had its answer"));
        drop(done);
        of_done.await;
        let (paused, of_paused) = StallGuard::new(soon, || panic!("there was nothing to take"));
        paused.pause();
        let mut was_cut = false;
        let (_stalled, of_stalled) = StallGuard::new(50 * soon, || was_cut = true);
        tokio::select! {
            () = of_paused => panic!("its guard is still there"),
            () = of_stalled => {}
        }
        assert!(was_cut);
    }
}
