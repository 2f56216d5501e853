//! Looks at the archive, shared by all who want to know what it holds.
//!
//! A look lists every object there, which takes its time, and money where they lie in a bucket. So there is
//! one at a time, whoever asks. The next one comes only after a while, which is longer if they take long.

use std::sync::Arc;
use std::time::Duration;

use kvorum_archive::{Archive, ArchiveError, Check, Survey, Target};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::ArchiveConfig;
use crate::tasks::{self, Handle};

/// The time from one look to the next at least.
const PAUSE: Duration = Duration::from_secs(10);
/// The same, as a multiple of the time that a look has taken which has seen everything.
const PAUSE_SHARE: u32 = 20;
/// How long one may take.
const PATIENCE: Duration = Duration::from_secs(180);

/// The archive of one cluster.
#[derive(Debug, Clone)]
pub(super) struct Site {
    pub(super) config: ArchiveConfig,
    pub(super) cluster_id: String,
}

impl Site {
    /// Opens it with connections of its own: they belong to the runtime that has made them, and are as slow
    /// as that. It never creates a missing directory, whose disk may be unmounted.
    ///
    /// # Errors
    /// When there can be no such target, or it is missing.
    pub(super) async fn open(&self) -> Result<Archive, ArchiveError> {
        let Self { config, cluster_id } = self.clone();
        let location = config.redacted_target();
        // A folder on another machine may not answer, and the system's authorities are read from files.
        let opening = tasks::spawn_blocking(move || {
            Target::normalize(&config.target)?;
            if !Target::is_target(&config.target) {
                let reason = "there is no such folder; is its disk mounted?".to_owned();
                return Err(ArchiveError::Location { location: config.redacted_target(), reason });
            }
            Target::open(&config.target, config.key).map(|target| target.archive(&cluster_id))
        });
        opening.await.unwrap_or_else(|error| {
            let reason = format!("opening it broke off: {error}");
            Err(ArchiveError::Location { location, reason })
        })
    }
}

/// The contents of the archive, as looks have found them.
#[derive(Debug, Clone, Default)]
pub(super) struct Listing {
    /// `None` until there was one.
    pub(super) survey: Option<Survey>,
    /// The last test restore that has ended.
    pub(super) last_test_restore: Option<Check>,
    /// Why a part of the latest look failed. Its place is taken by the same part of an earlier one.
    pub(super) failure: Option<String>,
}

/// The latest look; shared by all who ask.
#[derive(Debug, Default)]
pub(crate) struct Surveys {
    latest: watch::Sender<Latest>,
}

#[derive(Debug, Default)]
struct Latest {
    found: Listing,
    /// When it ended, and the pause that is due after it; `None` before the first one.
    ended: Option<(Instant, Duration)>,
    /// When the one that is under way began.
    begun: Option<Instant>,
}

impl Surveys {
    /// The findings of the latest look, without another one.
    pub(super) fn latest(&self) -> Listing {
        self.latest.borrow().found.clone()
    }

    /// The findings of the latest look; if that is older than `oldest` and its pause is over, of the next
    /// one, which is waited for until `deadline`.
    pub(super) async fn look(
        self: &Arc<Self>,
        site: &Site,
        oldest: Duration,
        deadline: Instant,
        runtime: &Handle,
    ) -> Listing {
        let now = Instant::now();
        let begins = self.latest.send_if_modified(|latest| {
            let is_fresh = latest.ended.is_some_and(|(ended, pause)| ended.elapsed() < oldest.max(pause));
            let begins = !is_fresh && latest.begun.is_none();
            if begins {
                latest.begun = Some(now);
            }
            begins
        });
        if begins {
            let (surveys, site) = (Arc::clone(self), site.clone());
            // By itself, so that it ends also if nobody waits for it any more: the next one would begin anew.
            runtime.spawn(async move {
                let seen = tokio::time::timeout(PATIENCE, Seen::of(&site)).await;
                let silent =
                    || format!("{} was not listed within {PATIENCE:?}", site.config.redacted_target());
                surveys.note(seen.unwrap_or_else(|_| Seen::nothing(silent())));
            });
        }
        self.wait(deadline).await;
        self.latest()
    }

    /// Waits for the look that is under way.
    async fn wait(&self, deadline: Instant) {
        let mut latest = self.latest.subscribe();
        let ended = latest.wait_for(|latest| latest.begun.is_none());
        // The findings from before do as well.
        let _ = tokio::time::timeout_at(deadline, ended).await;
    }

    /// Takes note of the outcome of a look.
    fn note(&self, Seen { survey, last_test_restore }: Seen) {
        self.latest.send_modify(|latest| {
            let now = Instant::now();
            let took = latest.begun.take().map_or(Duration::ZERO, |begun| now.duration_since(begun));
            // One that has failed says nothing of the next one: its time was mostly spent on waiting.
            let pause = if survey.is_ok() { PAUSE.max(took * PAUSE_SHARE) } else { PAUSE };
            latest.ended = Some((now, pause));
            let found = &mut latest.found;
            found.failure = None;
            match last_test_restore {
                Ok(last_test_restore) => found.last_test_restore = last_test_restore,
                Err(failure) => found.failure = Some(failure),
            }
            match survey {
                Ok(survey) => found.survey = Some(survey),
                Err(failure) => found.failure = Some(failure),
            }
        });
    }

    /// Takes note of a test restore that has ended here.
    #[cfg(not(feature = "simulation"))]
    pub(super) fn note_check(&self, check: Check) {
        self.latest.send_modify(|latest| latest.found.last_test_restore = Some(check));
    }
}

/// The outcome of a look. A damaged segment spoils the one part, and the other may tell of it.
struct Seen {
    survey: Result<Survey, String>,
    last_test_restore: Result<Option<Check>, String>,
}

impl Seen {
    async fn of(site: &Site) -> Self {
        let text = |error: ArchiveError| error.to_string();
        match site.open().await {
            Ok(archive) => Self {
                survey: archive.survey().await.map_err(text),
                last_test_restore: archive.last_check().await.map_err(text),
            },
            Err(error) => Self::nothing(text(error)),
        }
    }

    fn nothing(reason: String) -> Self {
        Self { survey: Err(reason.clone()), last_test_restore: Err(reason) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn site(target: &str) -> Site {
        let config = ArchiveConfig {
            target: target.to_owned(),
            interval: Duration::from_secs(5),
            keep: Duration::from_secs(86_400),
            check_interval: Duration::from_secs(86_400),
            key_file: None,
            key: None,
        };
        Site { config, cluster_id: "00000000000000ab".to_owned() }
    }

    #[tokio::test]
    async fn many_who_ask_at_once_and_soon_after_share_one_look() {
        let folder = tempfile::tempdir().unwrap();
        let (surveys, site) = (Arc::new(Surveys::default()), site(folder.path().to_str().unwrap()));
        let (runtime, deadline) = (Handle::current(), Instant::now() + Duration::from_secs(60));
        let ask = || surveys.look(&site, Duration::ZERO, deadline, &runtime);
        let found = futures_util::future::join_all((0..50).map(|_| ask())).await;
        assert!(found.iter().all(|found| found.survey.as_ref().is_some_and(|survey| survey.bases == 0)));
        let ended = surveys.latest.borrow().ended;
        // Nothing tells it from the answer of another look but the time.
        ask().await;
        assert_eq!(surveys.latest.borrow().ended, ended);
    }

    #[tokio::test]
    async fn a_failed_look_keeps_what_was_known_and_is_repeated_only_after_a_while() {
        let surveys = Arc::new(Surveys::default());
        let survey = Survey { windows: Vec::new(), bases: 3, segments: 7, bytes: 70 };
        surveys.note(Seen { survey: Ok(survey.clone()), last_test_restore: Ok(None) });
        surveys.note(Seen::nothing("the bucket is gone".to_owned()));
        // It was waited for in vain, and the next one may be quick.
        surveys.latest.send_modify(|latest| latest.begun = Instant::now().checked_sub(3 * PAUSE));
        surveys.note(Seen::nothing("the bucket is gone".to_owned()));
        assert_eq!(surveys.latest.borrow().ended.map(|(_, pause)| pause), Some(PAUSE));
        let (site, runtime) = (site("/nowhere"), Handle::current());
        let found = surveys.look(&site, Duration::ZERO, Instant::now(), &runtime).await;
        assert_eq!((found.survey, found.failure.as_deref()), (Some(survey), Some("the bucket is gone")));
    }
}
