//! Cache of the archive's catalog, shared by all status requests.
//!
//! A refresh lists every object, which is slow and, in a bucket, costs money. So only one runs at a time, and
//! refreshes are rate-limited: the longer one takes, the longer the wait before the next.

use std::sync::Arc;
use std::time::Duration;

use kvorum_archive::{Archive, ArchiveError, Catalog, Target, TestRestoreRecord};
use kvorum_config::ArchiveConfig;
use tokio::sync::watch;
use tokio::time::Instant;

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
    /// The last completed test restore.
    pub(super) last_test_restore: Option<TestRestoreRecord>,
    /// Why part of the latest refresh failed. That part keeps its previous value.
    pub(super) failure: Option<String>,
}

/// Caches the latest listing of the archive.
#[derive(Debug, Default)]
pub(crate) struct CatalogCache {
    latest: watch::Sender<CacheState>,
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
                let refresh = tokio::time::timeout(REFRESH_TIMEOUT, Refresh::fetch(&source)).await;
                let timed_out = || {
                    format!("listing {} timed out after {REFRESH_TIMEOUT:?}", source.config.redacted_target())
                };
                cache.record(refresh.unwrap_or_else(|_| Refresh::failed(timed_out())));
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
    fn record(&self, Refresh { catalog, last_test_restore }: Refresh) {
        self.latest.send_modify(|latest| {
            let now = Instant::now();
            let took = latest.started.take().map_or(Duration::ZERO, |started| now.duration_since(started));
            // A failed refresh spent most of its time waiting, so its duration predicts nothing.
            let interval = if catalog.is_ok() {
                MIN_REFRESH_INTERVAL.max(took * REFRESH_INTERVAL_FACTOR)
            } else {
                MIN_REFRESH_INTERVAL
            };
            latest.ended = Some((now, interval));

            // A part that failed keeps its previous value.
            let listing = &mut latest.listing;
            listing.failure = None;
            match last_test_restore {
                Ok(last_test_restore) => listing.last_test_restore = last_test_restore,
                Err(failure) => listing.failure = Some(failure),
            }
            match catalog {
                Ok(catalog) => listing.catalog = Some(catalog),
                Err(failure) => listing.failure = Some(failure),
            }
        });
    }

    /// Records a test restore completed on this node.
    #[cfg(not(feature = "simulation"))]
    pub(super) fn record_test_restore(&self, check: TestRestoreRecord) {
        self.latest.send_modify(|latest| latest.listing.last_test_restore = Some(check));
    }
}

/// The result of a refresh. The parts fail separately: a corrupt segment can break the catalog while the test
/// restore result, which may report that corruption, is still readable.
struct Refresh {
    catalog: Result<Catalog, String>,
    last_test_restore: Result<Option<TestRestoreRecord>, String>,
}

impl Refresh {
    async fn fetch(source: &ArchiveLocation) -> Self {
        let text = |error: ArchiveError| error.to_string();
        match source.open().await {
            Ok(archive) => Self {
                catalog: archive.catalog().await.map_err(text),
                last_test_restore: archive.last_test_restore().await.map_err(text),
            },
            Err(error) => Self::failed(text(error)),
        }
    }

    fn failed(reason: String) -> Self {
        Self { catalog: Err(reason.clone()), last_test_restore: Err(reason) }
    }
}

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
        cache.record(Refresh { catalog: Ok(catalog.clone()), last_test_restore: Ok(None) });
        cache.record(Refresh::failed("the bucket is gone".to_owned()));
        // A slow failure must not lengthen the interval.
        cache
            .latest
            .send_modify(|latest| latest.started = Instant::now().checked_sub(3 * MIN_REFRESH_INTERVAL));
        cache.record(Refresh::failed("the bucket is gone".to_owned()));
        assert_eq!(cache.latest.borrow().ended.map(|(_, interval)| interval), Some(MIN_REFRESH_INTERVAL));
        let (source, runtime) = (source("/nowhere"), Handle::current());
        let listing = cache.get(&source, Duration::ZERO, Instant::now(), &runtime).await;
        assert_eq!(
            (listing.catalog, listing.failure.as_deref()),
            (Some(catalog), Some("the bucket is gone"))
        );
    }
}
