//! Cache of the archive's catalog, shared by all status requests.
//!
//! A refresh lists every object, which is slow and, in a bucket, costs money. So only one runs at a time, and
//! refreshes are rate-limited: the longer one takes, the longer the wait before the next.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use kvorum_archive::{Archive, ArchiveError, Catalog, Target};
use kvorum_config::ArchiveConfig;
use tokio::sync::watch;
use tokio::time::Instant;

use super::archiver::progress::Progress;
use crate::tasks::{self, Handle};

/// Minimum interval between refreshes.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum interval after a successful refresh, as a multiple of its duration.
const REFRESH_INTERVAL_FACTOR: u32 = 20;
/// Timeout of one refresh.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(180);

/// The location of one cluster's archive.
#[derive(Debug, Clone)]
pub(super) struct ArchiveLocation {
    pub(super) config: ArchiveConfig,
    pub(super) cluster_id: String,
}

impl ArchiveLocation {
    /// Opens the archive with its own connections, because connections belong to the runtime that created
    /// them and are only as fast as it is. Never creates a missing directory, whose disk may be unmounted.
    ///
    /// # Errors
    /// [`ArchiveError`] if the target is invalid or missing.
    pub(super) async fn open(&self) -> Result<Archive, ArchiveError> {
        let Self { config, cluster_id } = self.clone();
        let location = config.redacted_target();
        // A network file system may hang, and the OS's CA certificates are read from files.
        let opening = tasks::spawn_blocking(move || {
            Target::normalize(&config.target)?;
            if !Target::is_target(&config.target) {
                let reason = "no such directory; is its disk mounted?".to_owned();
                return Err(ArchiveError::Location { location: config.redacted_target(), reason });
            }
            Target::open(&config.target, config.key).map(|target| target.archive(&cluster_id))
        });
        opening.await.unwrap_or_else(|error| {
            let reason = format!("the task opening it failed: {error}");
            Err(ArchiveError::Location { location, reason })
        })
    }
}

/// The archive's contents as last listed.
#[derive(Debug, Clone, Default)]
pub(super) struct Listing {
    /// `None` until the first successful refresh.
    pub(super) catalog: Option<Catalog>,
    /// Whether the inspection that came with it found damage.
    pub(super) is_damaged: bool,
    /// Why the latest refresh failed.
    pub(super) failure: Option<String>,
}

/// Caches the latest listing of the archive.
#[derive(Debug, Default)]
pub(crate) struct CatalogCache {
    latest: watch::Sender<CacheState>,
    /// Receives the inspection that is part of each refresh.
    progress: Arc<Progress>,
}

#[derive(Debug, Default)]
struct CacheState {
    listing: Listing,
    /// When the last refresh ended, and the minimum interval after it; `None` before the first.
    ended: Option<(Instant, Duration)>,
    /// When the refresh in progress started.
    started: Option<Instant>,
}

impl CatalogCache {
    pub(super) fn new(progress: Arc<Progress>) -> Self {
        Self { progress, ..Self::default() }
    }

    /// Makes a refresh due if the listing contradicts an inspection that began after it ended, `inspected` ago.
    pub(super) fn expire_if_contradicted(&self, is_damaged: bool, inspected: Duration) {
        self.latest.send_modify(|latest| {
            let is_contradicted = latest.listing.is_damaged != is_damaged;
            latest.ended.take_if(|(ended, _)| is_contradicted && ended.elapsed() > inspected);
        });
    }

    /// Returns the cached listing without refreshing it.
    pub(super) fn latest(&self) -> Listing {
        self.latest.borrow().listing.clone()
    }

    /// Returns the listing. Starts a refresh if the cached one is older than both `max_age` and the minimum
    /// interval, and waits for any refresh in progress until `deadline`.
    pub(super) async fn get(
        self: &Arc<Self>,
        source: &ArchiveLocation,
        max_age: Duration,
        deadline: Instant,
        runtime: &Handle,
    ) -> Listing {
        // Claim the refresh atomically, so that concurrent callers share one.
        let now = Instant::now();
        let should_start = self.latest.send_if_modified(|latest| {
            let is_fresh =
                latest.ended.is_some_and(|(ended, interval)| ended.elapsed() < max_age.max(interval));
            let should_start = !is_fresh && latest.started.is_none();
            if should_start {
                latest.started = Some(now);
            }
            should_start
        });

        if should_start {
            let cache = Arc::clone(self);
            let source = source.clone();
            // Detach it so that it completes even if the caller leaves; otherwise the next caller would start
            // over.
            runtime.spawn(async move {
                // A refresh that never ended would block all later ones.
                let panicked = |_| Err("listing the archive panicked; see the node's log".to_owned());
                let fetch = AssertUnwindSafe(cache.fetch(&source))
                    .catch_unwind()
                    .map(|it| it.unwrap_or_else(panicked));
                let refresh = tokio::time::timeout(REFRESH_TIMEOUT, fetch).await;
                let timed_out = || {
                    format!("listing {} timed out after {REFRESH_TIMEOUT:?}", source.config.redacted_target())
                };
                cache.record(refresh.unwrap_or_else(|_| Err(timed_out())));
            });
        }

        self.wait(deadline).await;
        self.latest()
    }

    /// Waits for the refresh in progress, if any.
    async fn wait(&self, deadline: Instant) {
        let mut latest = self.latest.subscribe();
        let ended = latest.wait_for(|latest| latest.started.is_none());
        // On timeout, the previous listing will do.
        let _ = tokio::time::timeout_at(deadline, ended).await;
    }

    /// Records the result of a refresh.
    fn record(&self, refresh: Refresh) {
        self.latest.send_modify(|latest| {
            let now = Instant::now();
            let took = latest.started.take().map_or(Duration::ZERO, |started| now.duration_since(started));
            // A failed refresh spent most of its time waiting, so its duration predicts nothing.
            let interval = if refresh.is_ok() {
                MIN_REFRESH_INTERVAL.max(took * REFRESH_INTERVAL_FACTOR)
            } else {
                MIN_REFRESH_INTERVAL
            };
            latest.ended = Some((now, interval));

            match refresh {
                Ok((catalog, is_damaged)) => {
                    latest.listing = Listing { catalog: Some(catalog), is_damaged, failure: None };
                }
                Err(failure) => latest.listing.failure = Some(failure),
            }
        });
    }

    async fn fetch(&self, source: &ArchiveLocation) -> Refresh {
        let text = |error: ArchiveError| error.to_string();
        let archive = source.open().await.map_err(text)?;
        // The inspection comes first, because the catalog heeds what it finds.
        let inspection = self.progress.inspect(&archive).await.map_err(text)?;
        Ok((archive.catalog().await.map_err(text)?, inspection.damage.is_some()))
    }
}

/// The catalog and whether the archive is damaged, or why it cannot be listed.
type Refresh = Result<(Catalog, bool), String>;

#[cfg(test)]
mod tests {
    use super::*;

    fn source(target: &str) -> ArchiveLocation {
        let config = ArchiveConfig {
            target: target.to_owned(),
            interval: Duration::from_secs(5),
            retention: Duration::from_secs(86_400),
            check_interval: Duration::from_secs(86_400),
            key_file: None,
            key: None,
        };
        ArchiveLocation { config, cluster_id: "00000000000000ab".to_owned() }
    }

    #[tokio::test]
    async fn concurrent_and_repeated_requests_share_one_refresh() {
        let dir = tempfile::tempdir().unwrap();
        let (cache, source) = (Arc::new(CatalogCache::default()), source(dir.path().to_str().unwrap()));
        let (runtime, deadline) = (Handle::current(), Instant::now() + Duration::from_secs(60));
        let request = || cache.get(&source, Duration::ZERO, deadline, &runtime);
        let listing = futures_util::future::join_all((0..50).map(|_| request())).await;
        assert!(
            listing.iter().all(|listing| listing.catalog.as_ref().is_some_and(|catalog| catalog.bases == 0))
        );
        let ended = cache.latest.borrow().ended;
        // Only the timestamp shows whether another refresh ran.
        request().await;
        assert_eq!(cache.latest.borrow().ended, ended);
    }

    #[tokio::test]
    async fn failed_refresh_keeps_listing_and_is_rate_limited() {
        let cache = Arc::new(CatalogCache::default());
        let catalog = Catalog { windows: Vec::new(), bases: 3, segments: 7, bytes: 70 };
        cache.record(Ok((catalog.clone(), false)));
        cache.record(Err("the bucket is gone".to_owned()));
        // A slow failure must not lengthen the interval.
        cache
            .latest
            .send_modify(|latest| latest.started = Instant::now().checked_sub(3 * MIN_REFRESH_INTERVAL));
        cache.record(Err("the bucket is gone".to_owned()));
        assert_eq!(cache.latest.borrow().ended.map(|(_, interval)| interval), Some(MIN_REFRESH_INTERVAL));
        let (source, runtime) = (source("/nowhere"), Handle::current());
        let listing = cache.get(&source, Duration::ZERO, Instant::now(), &runtime).await;
        assert_eq!(
            (listing.catalog, listing.failure.as_deref()),
            (Some(catalog), Some("the bucket is gone"))
        );
    }
}
