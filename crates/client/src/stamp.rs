//! Keeps a late duplicate of a write from executing, with an idempotency key and a stamp.
//!
//! The cluster remembers a key for a limited time. The *stamp* is an opaque token that a node issues before
//! the first attempt, and lets the cluster reject an attempt that arrives after that time. The client may
//! replace the stamp only as long as every attempt is known not to have executed. Without a stamp it does not
//! retry after an ambiguous attempt.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kvorum_api::{ErrorCode, StampResponse};
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};

use crate::endpoint::Endpoint;
use crate::request::{ApiRequest, Attempt, FromResponse, Reply};
use crate::{Client, Error};

/// Carries the stamp in a request, and a newer one in its response.
pub(crate) const STAMP: HeaderName = HeaderName::from_static("x-kvorum-stamp");
/// How long a stamp is used for new writes. Safety does not depend on it: an old stamp is only more likely to
/// turn a lost response into an unknown outcome.
const MAX_AGE: Duration = Duration::from_secs(30);

/// The most recent stamp and when it was received. Shared by the client's clones.
#[derive(Debug, Clone, Default)]
pub(crate) struct StampCache(Arc<Mutex<Option<(HeaderValue, Instant)>>>);

impl StampCache {
    /// Caches the stamp from a successful response's headers, if there is one.
    pub(crate) fn update_from(&self, headers: &HeaderMap) {
        if let Some(stamp) = headers.get(STAMP) {
            self.set(Some(stamp.clone()));
        }
    }

    fn set(&self, stamp: Option<HeaderValue>) {
        *self.lock() = stamp.map(|stamp| (stamp, Instant::now()));
    }

    fn get(&self, now: Instant) -> Option<HeaderValue> {
        let cached = self.lock();
        let (stamp, received) = cached.as_ref()?;
        (now.saturating_duration_since(*received) < MAX_AGE).then(|| stamp.clone())
    }

    fn lock(&self) -> MutexGuard<'_, Option<(HeaderValue, Instant)>> {
        // The value is only ever replaced whole, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Client {
    /// Stamps a keyed write and sends it to `endpoint`, again with a new stamp if the first is stale. No
    /// earlier attempt of the write may be ambiguous. `limit` returns the timeout for a request that starts
    /// now.
    pub(crate) async fn stamp_and_attempt<T: FromResponse>(
        &self,
        request: &mut ApiRequest,
        endpoint: &Endpoint,
        limit: impl Fn(&ApiRequest) -> Duration,
    ) -> Attempt<T> {
        // The first attempt uses the cached stamp, if there is one. The second always requests a new one.
        for cached in [self.stamps.get(Instant::now()), None] {
            let stamp = match cached {
                Some(stamp) => Some(stamp),
                None => match self.request_stamp(endpoint, &limit).await {
                    Ok(stamp) => stamp,
                    Err((error, retry_after)) => return Attempt::Rejected { error, retry_after },
                },
            };

            request.set_stamp(stamp);
            match self.attempt(request, endpoint, limit(request)).await {
                Attempt::Final(error) if error.code() == ErrorCode::StaleStamp => self.stamps.set(None),
                attempt @ (Attempt::Done(_)
                | Attempt::Final(_)
                | Attempt::Rejected { .. }
                | Attempt::Ambiguous { .. }) => return attempt,
            }
        }

        let message = format!(
            "{} rejected a new stamp as stale, and the write was not executed; check that \
             idempotency_ttl is longer than a write takes",
            endpoint.authority()
        );
        Attempt::Rejected { error: Error::unavailable(message), retry_after: None }
    }

    /// Asks `endpoint` for a stamp; `None` if it rejects the request or its response has none.
    ///
    /// # Errors
    /// The [`Error`] that keeps the node from serving now, with its `Retry-After`. The write has not been
    /// sent.
    async fn request_stamp(
        &self,
        endpoint: &Endpoint,
        limit: impl Fn(&ApiRequest) -> Duration,
    ) -> Result<Option<HeaderValue>, (Error, Option<Duration>)> {
        let request = ApiRequest::read("/v1/stamp");
        let stamp = match self.attempt::<Reply>(&request, endpoint, limit(&request)).await {
            Attempt::Done(reply) => reply.json::<StampResponse>().ok().map(|body| body.stamp),
            // If the node rejects this client altogether, the write gets the more useful error.
            Attempt::Final(_) => None,
            // To the caller of a write, a timeout would mean that the operation is still running.
            Attempt::Ambiguous { error: Error::Timeout { message, .. }, retry_after } => {
                return Err((Error::unavailable(message), retry_after));
            }
            Attempt::Rejected { error, retry_after } | Attempt::Ambiguous { error, retry_after } => {
                return Err((error, retry_after));
            }
        };
        let stamp = stamp.and_then(|stamp| HeaderValue::try_from(stamp).ok());
        self.stamps.set(stamp.clone());
        Ok(stamp)
    }
}

#[cfg(test)]
mod tests;
