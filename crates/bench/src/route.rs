//! Which server a connection talks to: the endpoints in turn, or the leader only.

use std::time::{Duration, Instant};

use http::HeaderValue;
use serde::Deserialize;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::connect::Connector;
use crate::exchange::{Failure, ask_once};
use crate::plan::Plan;

/// How long a connection may take to be made, and a server to tell its role.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an answer about the leader holds: many connections fail at once
/// when a leader ends, and one question serves them all.
const LEADER_HOLDS: Duration = Duration::from_millis(50);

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

/// The endpoints of a run and the way to choose among them.
#[derive(Debug)]
pub(crate) struct Route {
    endpoints: Vec<String>,
    connector: Connector,
    token: Option<HeaderValue>,
    leader_only: bool,
    found: Mutex<Option<KnownLeader>>,
}

impl Route {
    /// The route of `plan`, whose user shows `token`.
    pub(crate) fn new(plan: &Plan, token: Option<HeaderValue>) -> Self {
        let (endpoints, connector) = (plan.args.endpoints.clone(), plan.connector.clone());
        Self { endpoints, connector, token, leader_only: plan.args.leader_only, found: Mutex::new(None) }
    }

    /// The `host:port` of an endpoint; numbers wrap around.
    pub(crate) fn endpoint(&self, number: usize) -> &str {
        number
            .checked_rem(self.endpoints.len())
            .and_then(|index| self.endpoints.get(index))
            .map_or("", String::as_str)
    }

    /// The endpoint at which the connection `number` begins.
    pub(crate) async fn first(&self, number: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(number) } else { number }
    }

    /// The endpoint at which a connection goes on whose server `current` broke off.
    pub(crate) async fn after_break(&self, current: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(current) } else { current.wrapping_add(1) }
    }

    /// The endpoint at which a connection goes on whose server `current` refused a
    /// request.
    pub(crate) async fn after_refusal(&self, current: usize) -> usize {
        if self.leader_only { self.leader().await.unwrap_or(current) } else { current }
    }

    /// The endpoint that says it leads, at the highest term if several do.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let mut found = self.found.lock().await;
        if let Some(known) = found.as_ref()
            && known.at.elapsed() < LEADER_HOLDS
        {
            return known.leader;
        }
        let mut leader: Option<(u64, usize)> = None;
        for (index, endpoint) in self.endpoints.iter().enumerate() {
            match timeout(CONNECT_TIMEOUT, self.status(endpoint)).await {
                Ok(Ok(status)) if status.role == "leader" => {
                    leader = leader.max(Some((status.term, index)));
                }
                // A server that is down or still a follower is no leader.
                Ok(Ok(_) | Err(_)) | Err(_) => {}
            }
        }
        let leader = leader.map(|(_, index)| index);
        *found = Some(KnownLeader { leader, at: Instant::now() });
        leader
    }

    async fn status(&self, endpoint: &str) -> Result<Status, Failure> {
        let body = ask_once(&self.connector, endpoint, self.token.as_ref(), "GET /v1/status", None).await?;
        serde_json::from_slice(&body).map_err(|_| Failure::NoStatus)
    }
}
