//! One test restore, on a thread that yields to all others.
//!
//! The thread has a runtime and connections of its own, so that nobody waits for a slow one. It works a
//! third of the time, with small caches, and gives up when the disk runs short or the node stops. Its folder
//! goes in any case; one that a crash has left goes at the next start.

use std::fmt::Display;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::thread;
use std::time::{Duration, Instant};

use kvorum_archive::{Archive, ArchiveError};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::backups::catalog_cache::Site;
use crate::backups::revision_times::unix_ms;
use crate::deadline::millis;
use crate::error::StorageError;
use crate::mvcc::{EngineOptions, Meter, Store};
use crate::store::apply::{stored_rules, with_rules};
use crate::store::data_dir::{create_dir, forget_test_restore, test_restore};
use crate::store::recovery::force_new_cluster::{count_keys, place_of_store};
use crate::store::replay::{ReplayError, Replayed, Until, replay};
use crate::store::{Level, Space};

/// Small beside those of the node itself.
const OPTIONS: EngineOptions = EngineOptions::of(16 << 20, 16 << 20);
/// The lowest priority that there is.
const NICENESS: i32 = 19;
/// How long it works at a time.
const SPELL: Duration = Duration::from_millis(100);
/// How many times as long it then rests.
const REST: u32 = 2;
/// The longest rest, during which connections last.
const LONGEST_REST: Duration = Duration::from_secs(5);
/// The rest between two pieces of a count, which take a few milliseconds each.
const COUNT_REST: Duration = Duration::from_millis(5);
/// How often it is begun where the target does not answer, which says nothing of what is there.
const ATTEMPTS: u32 = 3;
/// The pause before the next attempt.
const RETRY: Duration = Duration::from_secs(60);
/// The time between two looks at the disk.
const LOOK: Duration = Duration::from_secs(1);

/// A restore that is to be made.
#[derive(Clone)]
pub(super) struct Trial {
    pub(super) site: Site,
    /// The data folder, on whose disk it is made.
    pub(super) folder: PathBuf,
    pub(super) space: Arc<Space>,
}

/// A state that was restored and read.
#[derive(Debug)]
pub(super) struct Proven {
    pub(super) replayed: Replayed,
    pub(super) keys: u64,
}

type Outcome = Result<Proven, String>;

impl Trial {
    /// Makes it, and removes it again.
    ///
    /// # Errors
    /// Why it can't be restored, with the object that is to blame.
    ///
    /// # Cancel safety
    /// When dropped, the thread ends soon and removes what it has made.
    pub(super) async fn carry_out(self) -> Outcome {
        let (answer, outcome) = oneshot::channel();
        let thread = thread::Builder::new().name("kvorum-check".to_owned());
        thread
            .spawn(move || self.run(answer))
            .map_err(|error| format!("the system gives no thread for it: {error}"))?;
        let panicked = |_| Err("its thread has panicked; the log of the node says why".to_owned());
        outcome.await.unwrap_or_else(panicked)
    }

    fn run(self, mut answer: oneshot::Sender<Outcome>) {
        // For this thread and those that it starts, on Linux. RocksDB's own began with the node's databases.
        // If it is refused, the rests alone spare the others.
        let _ = rustix::process::nice(NICENESS);
        let outcome = self.prove(&mut answer);
        // Nobody hears it when the node stops.
        let _ = answer.send(outcome);
    }

    fn prove(&self, answer: &mut oneshot::Sender<Outcome>) -> Outcome {
        let scratch = Scratch(&self.folder);
        let store = scratch.make().map_err(text)?;
        let runtime = Builder::new_current_thread().enable_all().build().map_err(text)?;
        let replayed = runtime.block_on(async {
            tokio::select! {
                replayed = rested(self.replay(&scratch, &store)) => replayed,
                () = self.runs_short() => Err("the disk is nearly full; make room there".to_owned()),
                () = answer.closed() => Err("the node stops".to_owned()),
            }
        })?;
        // It waits for what still works in the folder.
        drop(runtime);
        let may_go_on = || {
            thread::sleep(COUNT_REST);
            !answer.is_closed()
        };
        let keys = count(&store, &replayed, &may_go_on)?;
        Ok(Proven { replayed, keys })
    }

    async fn replay(&self, scratch: &Scratch<'_>, store: &Path) -> Result<Replayed, String> {
        let mut attempt = 1;
        loop {
            let archive = self.site.open().await.map_err(text)?;
            let outcome = match self.trace(&archive).await {
                Ok(()) => replay(&archive, Until::Newest, store, &OPTIONS).await,
                Err(error) => Err(error.into()),
            };
            match outcome {
                Err(ReplayError::Archive(error @ ArchiveError::Store { .. })) if attempt < ATTEMPTS => {
                    tracing::info!(%error, "a test restore starts over");
                }
                outcome => return outcome.map_err(text),
            }
            attempt += 1;
            tokio::time::sleep(RETRY).await;
            scratch.make().map_err(text)?;
        }
    }

    /// Looks whether the log has a hole. The restore needs what is behind the last copy of the state, and an
    /// operator may want what is before: all that has come since the last test is looked at.
    async fn trace(&self, archive: &Archive) -> Result<(), ArchiveError> {
        let since = unix_ms().saturating_sub(millis(self.site.config.check_interval).saturating_mul(2));
        let bases = archive.own_bases().await?;
        let from = bases.iter().rfind(|base| base.begin.time_ms <= since).or(bases.first());
        match from {
            Some(from) => archive.trace(&from.begin).await,
            None => Ok(()),
        }
    }

    /// Waits until the disk has no room to spare.
    async fn runs_short(&self) {
        while self.space.level() == Level::Ample {
            tokio::time::sleep(LOOK).await;
        }
    }
}

fn text(error: impl Display) -> String {
    error.to_string()
}

/// Does `work` a part of the time. Pieces that are under way on other threads end meanwhile, and no new ones
/// begin.
async fn rested<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let begun = Instant::now();
        let spell = poll_fn(|cx| match work.as_mut().poll(cx) {
            Poll::Ready(done) => Poll::Ready(Some(done)),
            Poll::Pending if begun.elapsed() >= SPELL => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        if let Some(done) = spell.await {
            return done;
        }
        tokio::time::sleep((REST * begun.elapsed()).min(LONGEST_REST)).await;
    }
}

/// Opens the restored state as a node would, and compares its hash once more. Then it reads everything,
/// computes the hash of each change anew, and counts the keys.
fn count(place: &Path, replayed: &Replayed, may_go_on: &dyn Fn() -> bool) -> Result<u64, String> {
    let store = Store::open_read_only(place, &OPTIONS).map_err(text)?;
    let rules = stored_rules(&store).map_err(text)?;
    let (revision, hash) = with_rules(store.state_hash(), rules.hash());
    let Replayed { revision: wanted, state_hash, .. } = replayed;
    if (revision, hash) != (*wanted, *state_hash) {
        return Err(format!(
            "the restored state on disk, of revision {revision}, is not the one of revision {wanted} that \
             was written; check the disk of this node"
        ));
    }
    store.prove_within(&Meter::asking(may_go_on)).map_err(text)?;
    count_keys(&store, &Meter::asking(may_go_on)).map_err(text)
}

/// The folder of a test restore in a data folder, which goes when this is dropped.
struct Scratch<'a>(&'a Path);

impl Scratch<'_> {
    /// Makes it anew; answers the empty folder of the store to be.
    fn make(&self) -> Result<PathBuf, StorageError> {
        forget_test_restore(self.0)?;
        let store = place_of_store(&test_restore(self.0));
        create_dir(&store)?;
        Ok(store)
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        if let Err(error) = forget_test_restore(self.0) {
            tracing::warn!(%error, "a test restore is not removed; it is retried before the next one");
        }
    }
}
