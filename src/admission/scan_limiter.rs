//! Places for reads that may scan: few at once, for they hold memory and share a disk.
//!
//! How long a scan is shows only as it goes. Each begins in a place for short ones, of which
//! there are many; one that has looked at many thousand keys goes on in a place for long ones.
//! If none of these is free, it ends, and begins anew once one is. So whoever lists a few keys,
//! as a lock does, waits for short scans alone, however many count everything. Callers take turns,
//! so that somebody who lists everything in a loop holds up nobody else's lists for long.
//!
//! A scan that nobody waits for any more ends within a few thousand keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::task::JoinError;

use crate::admission::controller::{Line, Turn};
use crate::memory_budget::Holder;
use crate::mvcc::{Meter, ReadError};
use crate::tasks::Handle;

/// Scans at once that are short so far.
const SHORT_AT_ONCE: usize = 16;
/// Scans at once that are long: no more than leave short ones a part of the processors.
const LONG_AT_ONCE: usize = 4;
/// How often a short scan is asked whether it may go on, every few thousand keys, before it is
/// a long one.
const QUESTIONS_OF_SHORT: u32 = 3;

/// All places.
pub(crate) struct Scans {
    short: Arc<Line>,
    long: Arc<Line>,
}

impl Default for Scans {
    fn default() -> Self {
        Self { short: Line::new(SHORT_AT_ONCE), long: Line::new(LONG_AT_ONCE) }
    }
}

impl Scans {
    /// Runs `read` for `caller` on a thread that may block, twice if it is long and has to wait for that.
    ///
    /// # Errors
    /// When it panicked.
    ///
    /// # Cancel safety
    /// When dropped, the read ends soon and gives its place back.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        runtime: &Handle,
        caller: Holder,
        read: Arc<impl Fn(&Meter<'_>) -> Result<T, ReadError> + Send + Sync + 'static>,
    ) -> Result<Result<T, ReadError>, JoinError> {
        let place = ScanPermit::of(self.short.take(caller).await, Some(Arc::clone(&self.long)));
        let found = run_in(place, runtime, Arc::clone(&read)).await;
        if !matches!(found, Ok(Err(ReadError::Stopped))) {
            return found;
        }
        run_in(ScanPermit::of(self.long.take(caller).await, None), runtime, read).await
    }
}

/// The place in which a scan runs.
struct ScanPermit {
    held: Turn,
    /// The places for long ones, if this is none and the scan has to move there later.
    wanted: Option<Arc<Line>>,
    questions: u32,
}

impl ScanPermit {
    fn of(held: Turn, wanted: Option<Arc<Line>>) -> Self {
        Self { held, wanted, questions: 0 }
    }

    /// Answers whether the scan may go on here, or in a place that it gets now.
    fn may_go_on(&mut self) -> bool {
        self.questions = self.questions.saturating_add(1);
        let Some(long) = self.wanted.as_ref().filter(|_| self.questions > QUESTIONS_OF_SHORT) else {
            return true;
        };
        let Some(taken) = long.try_take() else { return false };
        (self.held, self.wanted) = (taken, None);
        true
    }
}

async fn run_in<T: Send + 'static>(
    place: ScanPermit,
    runtime: &Handle,
    read: Arc<impl Fn(&Meter<'_>) -> Result<T, ReadError> + Send + Sync + 'static>,
) -> Result<Result<T, ReadError>, JoinError> {
    let abandoned = Arc::new(AtomicBool::new(false));
    let _abandon = Abandon(Arc::clone(&abandoned));
    let scan = move || {
        // Kept until the scan has ended, also when nobody waits for it any more.
        let place = Mutex::new(place);
        read(&Meter::asking(&|| !abandoned.load(Ordering::Relaxed) && place.lock().may_go_on()))
    };
    runtime.spawn_blocking(scan).await
}

/// Tells a scan that nobody waits for it any more.
struct Abandon(Arc<AtomicBool>);

impl Drop for Abandon {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    /// A scan that goes on until it is told to end; says that it is long, and that it ended.
    fn endless(
        said: &mpsc::SyncSender<&'static str>,
    ) -> Arc<impl Fn(&Meter<'_>) -> Result<(), ReadError> + Send + Sync + use<>> {
        let said = Mutex::new(said.clone());
        Arc::new(move |meter: &Meter<'_>| {
            let mut keys = 0;
            loop {
                if let Err(error) = meter.count(0) {
                    let _ = said.lock().send("ended");
                    return Err(error);
                }
                keys += 1;
                if keys == 100_000 {
                    let _ = said.lock().send("long");
                }
            }
        })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn long_scans_keep_no_short_one_waiting_and_end_when_nobody_waits_for_them() {
        let scans = Arc::new(Scans::default());
        let runtime = Handle::current();
        let (said, heard) = mpsc::sync_channel(16 * SHORT_AT_ONCE);
        let running: Vec<_> = (0..3 * SHORT_AT_ONCE)
            .map(|_| {
                let (scans, read) = (Arc::clone(&scans), endless(&said));
                tokio::spawn(async move { scans.run(&Handle::current(), Holder::default(), read).await })
            })
            .collect();
        // Scans that found no place for long ones have ended and wait; the others go on.
        let mut news = Vec::new();
        while news.len() < 3 * SHORT_AT_ONCE {
            news.push(heard.recv_timeout(Duration::from_secs(60)).unwrap());
        }
        assert_eq!(news.iter().filter(|news| **news == "long").count(), LONG_AT_ONCE);
        for _ in 0..SHORT_AT_ONCE {
            let few = Arc::new(|meter: &Meter<'_>| (0..1_000).try_for_each(|_| meter.count(100)));
            scans.run(&runtime, Holder::default(), few).await.unwrap().unwrap();
        }
        for task in &running {
            task.abort();
        }
        for task in running {
            assert!(task.await.unwrap_err().is_cancelled());
        }
        // All places are free again.
        for (line, places) in [(&scans.long, LONG_AT_ONCE), (&scans.short, SHORT_AT_ONCE)] {
            let mut taken = Vec::new();
            while taken.len() < places {
                taken.push(line.take(Holder::default()).await);
            }
        }
    }
}
