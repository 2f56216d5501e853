//! Endpoint selection for connections: round-robin, or the leader only.

use std::time::{Duration, Instant};

use http::HeaderValue;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::connect::Connector;
use crate::exchange::{Failure, request_once};
use crate::plan::Plan;

/// Timeout for connecting, and for a server's status response.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader lookup is cached. Many connections fail at once when a leader dies, and one lookup
/// serves them all.
const LEADER_CACHE_TTL: Duration = Duration::from_millis(50);

#[derive(Debug, Deserialize)]
struct Status {
    role: String,
    term: u64,
}

/// The last known leader.
#[derive(Debug)]
struct KnownLeader {
    leader: Option<usize>,
    at: Instant,
}

/// The endpoints of a run, and the policy for choosing among them.
#[derive(Debug)]
pub(crate) struct Route {
    endpoints: Vec<String>,
    connector: Connector,
    token: Option<HeaderValue>,
    leader_only: bool,
    cached: Mutex<Option<KnownLeader>>,
}

impl Route {
    /// Creates the route for `plan`. Status requests carry `token`.
    pub(crate) fn new(plan: &Plan, token: Option<HeaderValue>) -> Self {
        let endpoints = plan.args.endpoints.clone();
        let connector = plan.connector.clone();
        Self { endpoints, connector, token, leader_only: plan.args.leader_only, cached: Mutex::new(None) }
    }

    /// Returns the `host:port` of endpoint `number`, wrapping around.
    pub(crate) fn endpoint(&self, number: usize) -> &str {
        number
            .checked_rem(self.endpoints.len())
            .and_then(|index| self.endpoints.get(index))
            .map_or("", String::as_str)
    }

    /// Returns the initial endpoint for connection `number`.
    pub(crate) async fn first(&self, number: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(number) } else { number }
    }

    /// Returns the endpoint to use after a transport failure at `current`.
    pub(crate) async fn after_failure(&self, current: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(current) } else { current.wrapping_add(1) }
    }

    /// Returns the endpoint to use after `current` rejected a request.
    pub(crate) async fn after_rejection(&self, current: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(current) } else { current }
    }

    /// Returns the endpoint that reports being the leader; if several do, the one with the highest term.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let mut cached = self.cached.lock().await;
        if let Some(known) = cached.as_ref()
            && known.at.elapsed() < LEADER_CACHE_TTL
        {
            return known.leader;
        }
        let mut leader: Option<(u64, usize)> = None;
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            match timeout(CONNECT_TIMEOUT, self.status(endpoint)).await {
                Ok(Ok(status)) if status.role == "leader" => {
                    leader = leader.max(Some((status.term, index)));
                }
                // Skip servers that are down or are not the leader.
                Ok(Ok(_) | Err(_)) | Err(_) => {}
            }
        }
        let leader = leader.map(|(_, index)| index);
        *cached = Some(KnownLeader { leader, at: Instant::now() });
        leader
    }

    async fn status(&self, endpoint: &str) -> Result<Status, Failure> {
        let body = request_once(&self.connector, endpoint, self.token.as_ref(), "/v1/status", None).await?;
        serde_json::from_slice(&body).map_err(|_| Failure::InvalidStatus)
    }
}
