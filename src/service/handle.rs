//! The cheap clone that the fronts hold, and the parts behind it.

use super::upkeep::Upkeep;

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;

use super::application::Application;
use super::backups::Backups;
use super::consensus::Consensus;
use super::counters::RequestCounters;
use super::heat::Heat;
use super::introduction::{Greeting, Introduction};
use super::leases::Leases;
use super::load::Load;
use super::local::LocalNode;
use super::members::Members;
use super::passwords::Passwords;
use super::readiness::Contact;
use super::signed_tokens::SignedTokens;
use crate::NodeId;
use crate::command::{Alarm, Idempotency};
use crate::config::Limits;
use crate::error::Error;
use crate::inflight::InflightBytes;
use crate::metrics::Figures;
use crate::openraft_network::forward::{
    ForwardRequest, ForwardResponse, ManageError, ManageRequest, ManageResponse,
};
use crate::openraft_network::inbound::Sender;
use crate::visits::Visits;
use crate::watch::WatchHub;

/// Longest idempotency token in bytes.
const MAX_TOKEN_BYTES: usize = 256;

/// The node's service.
pub struct Service {
    pub(super) node: Arc<LocalNode>,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) members: Arc<Members>,
    /// Signs and knows tokens that say themselves whose they are, if logins are to give these.
    pub(super) signed_tokens: Option<SignedTokens>,
    /// Users' limits and the access log, if there are any.
    pub(super) visits: Option<Visits>,
    pub(super) inflight: Arc<InflightBytes>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) upkeep: Arc<Upkeep>,
    pub(super) leases: Arc<Leases>,
    pub(super) watch: WatchHub,
    /// The load that callers bring.
    pub(super) load: Load,
    /// The keys that it is for.
    pub(super) heat: Heat,
    pub(super) passwords: Passwords,
    /// The token of whoever operates this node's machine.
    pub(super) operator_token: OnceLock<String>,
    pub(super) counters: Arc<RequestCounters>,
    pub(super) started: Instant,
    /// Figures of what lies above the service.
    pub(super) more_figures: OnceLock<MoreFigures>,
    /// Tells the days until a certificate of the node ends.
    pub(super) certificate_days: OnceLock<CertificateDays>,
}

/// Adds figures to those of the service.
pub(super) type MoreFigures = Box<dyn Fn(&mut Figures) + Send + Sync>;

/// The days until the first certificate of this node ends.
pub(super) type CertificateDays = Box<dyn Fn() -> i64 + Send + Sync>;

impl Service {
    /// This node's id.
    pub fn node_id(&self) -> NodeId {
        self.node.id()
    }

    /// Lets whoever has `token` do everything on this node; the first call counts.
    pub fn trust_operator(&self, token: String) {
        // Once for a node, at its start.
        let _ = self.operator_token.set(token);
    }

    /// Begins the visits of clients' requests, where users have limits or an access log is kept.
    pub fn visits(&self) -> Option<&Visits> {
        self.visits.as_ref()
    }

    /// Shows what `figures` adds among this node's metrics; the first call counts.
    pub fn show_figures(&self, figures: impl Fn(&mut Figures) + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.more_figures.set(Box::new(figures));
    }

    /// Shows in the node's status for how many `days` its certificates are still valid; the first call
    /// counts.
    pub fn show_certificates(&self, days: impl Fn() -> i64 + Send + Sync + 'static) {
        // Once for a node, at its start.
        let _ = self.certificate_days.set(Box::new(days));
    }

    /// Ends all watches, and tells their clients that this node stops.
    ///
    /// # Cancel safety
    /// They are ended by the first poll; only the waiting for the last ones is lost.
    pub async fn end_watches(&self) {
        self.watch.stop().await;
    }

    /// Makes a client's token part of a command.
    ///
    /// It gets its time from the leader that proposes the command.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the token is empty or too long.
    pub(super) fn idempotency(&self, token: Bytes) -> Result<Idempotency, Error> {
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            return Err(Error::Invalid(format!(
                "the Idempotency-Key is {} bytes long; it must have 1 to {MAX_TOKEN_BYTES}",
                token.len()
            )));
        }
        let ttl = u64::try_from(self.node.config.idempotency_ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(Idempotency { token, proposed_at_ms: 0, expires_at_ms: ttl })
    }

    /// The cluster that this node belongs to, 16 hexadecimal digits.
    pub fn cluster_id(&self) -> Option<String> {
        self.node.cluster_id()
    }

    /// The revision of this node's data.
    pub fn revision(&self) -> i64 {
        self.node.revision()
    }

    /// Sizes that requests must keep.
    pub fn limits(&self) -> &Limits {
        self.node.limits()
    }

    /// The raised alarms that this node knows of.
    pub fn known_alarms(&self) -> Vec<Alarm> {
        self.node.known_alarms()
    }

    /// Whether this node can read its data at all.
    ///
    /// # Errors
    /// Its trouble with its storage.
    pub fn can_read(&self) -> Result<(), Error> {
        self.node.can_read()
    }

    /// True if this node leads, as far as it knows without asking anyone.
    pub fn is_leader(&self) -> bool {
        self.consensus.is_leader()
    }

    /// True if this node is a member without a vote.
    pub fn is_learner(&self) -> bool {
        self.consensus.is_learner()
    }

    /// Whether a leader is confirmed, as far as this node knows.
    pub fn has_leader(&self) -> bool {
        self.consensus.has_leader()
    }

    /// Returns if the node is ready, which is to say that it would answer a linearizable read now.
    ///
    /// # Errors
    /// [`Error::Unavailable`] with the reason when it would not.
    pub async fn ready(&self) -> Result<(), Error> {
        self.consensus.ready().await
    }

    /// Waits until this node's contact to its cluster has been as bad as `limit` for some time.
    pub fn lost(&self, limit: Contact) -> impl Future<Output = ()> + Send + use<> {
        self.consensus.lost(limit)
    }

    /// Carries out what a peer forwarded. Never forwards again.
    pub async fn handle_forwarded(&self, sender: Sender, request: ForwardRequest) -> ForwardResponse {
        self.consensus.handle_forwarded(sender, request).await
    }

    /// The URLs at which clients reach the members over HTTP, as far as this node knows them.
    pub fn http_urls(&self) -> Vec<String> {
        self.members.http_urls()
    }

    /// Accepts an invitation, if `greeting` has one, and says who this node is.
    pub async fn introduce(&self, greeting: Greeting) -> Result<Introduction, Error> {
        self.members.introduce(greeting).await
    }

    /// Has the leader take a node in that asks for it.
    pub async fn take_in(&self, application: Application) -> ManageResponse {
        self.members.take_in(application).await
    }

    /// Carries out a management call that a peer forwarded. Never forwards again.
    pub async fn handle_management(&self, request: ManageRequest) -> ManageResponse {
        let done = if let ManageRequest::Fingerprint { at } = request {
            Ok(ManageResponse::Fingerprint(self.upkeep.integrity.fingerprint(at).await))
        } else if let ManageRequest::SendState { to, past } = request {
            self.upkeep.integrity.send_state(to, past).await.map(|()| ManageResponse::Done)
        } else {
            self.members.manage_here(request, self.node.patience()).await
        };
        done.unwrap_or_else(|error| ManageResponse::Failed(ManageError::from_error(self.node.id(), error)))
    }

    /// The bytes of the state that count against `quota_bytes`, and how many that are; `None` without it.
    pub fn state_quota(&self) -> Option<(u64, u64)> {
        self.upkeep.allowance.read()
    }
}
