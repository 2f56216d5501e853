//! [`Caller`]: a client's identity and request settings, and every operation that it can request.
//!
//! An API server creates a caller from a request's credentials. Each operation describes itself as a `Request`, and
//! passes `authentication`, `authorization` and the [admission controller](crate::admission::controller), in that
//! order. [`Caller::write`] shows the steps of every write, and `Caller::begin_read` those of every read.

pub mod alarms;
pub mod history;
pub mod large_reads;
pub mod lease_details;
pub mod leases;
pub mod reads;
pub mod ttl_put;
pub mod txn;
pub mod usage;
pub mod users;
pub mod watches;

pub(super) mod apply_time;
mod authentication;
mod authorization;
mod backups;
mod cluster;
mod logout;
mod memory;
mod quotas;
mod read_index;
mod strangers;
mod undo;
mod writes;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kvorum_config::{Limits, RequestClass};
use kvorum_core::NodeId;
use kvorum_core::auth::Principal;
use kvorum_core::command::Idempotency;
use kvorum_core::error::Error;
use kvorum_core::memory_budget::{AtomicFlowKey, FlowKey};

use self::authentication::PresentedCredentials;
pub use self::backups::BackupPermit;
use super::Service;
use super::load::LoadSource;
use crate::admission::connections::PreAuthPermit;
use crate::admission::controller::{ConcurrencyPermit, Requester};
use crate::admission::request_tracker::TrackedRequest;
use crate::context::url;
use crate::deadline::Deadline;

/// How long a read may scan and wait for memory if its client has no deadline.
const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// How long it may do so at most, if the client allows that.
const MAX_READ_TIMEOUT: Duration = Duration::from_secs(600);

/// A client's identity and request settings. Clones act for the same client.
#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct Caller {
    pub(super) service: Arc<Service>,
    /// Its fair-share key.
    flow_key: AtomicFlowKey,
    /// Timeout of its requests.
    timeout: Duration,
    /// `None` if it presented no credentials, as is usual with authentication disabled.
    presented: Option<Arc<PresentedCredentials>>,
    /// The current request, if request tracking is enabled.
    tracked: Option<Arc<TrackedRequest>>,
    /// The request's pre-auth permit, if it arrived unauthenticated.
    preauth: Option<Arc<PreAuthPermit>>,
    /// Whether it connected over TLS.
    uses_tls: bool,
    /// Its source address, if it came over a network connection.
    client_addr: Option<SocketAddr>,
    /// Whether it is a [stranger](crate::admission::client_info::Client::is_stranger) without the cluster secret.
    is_stranger: bool,
    /// Whether it is restricted to reads, regardless of its user's permissions.
    read_only: bool,
    /// The client's own timeout, if it sent one.
    client_timeout: Option<Duration>,
    /// Whether it continues work that was already admitted, and is therefore exempt from load shedding.
    pub(super) is_exempt: bool,
    /// The idempotency key of its write, if the API server has set one with [`Self::with_idempotency`].
    idempotency: Option<Arc<Idempotency>>,
}

impl Caller {
    /// Shortens the request timeout to `timeout`. The client would never see a later response, and would be
    /// left unsure about a request that was definitely not executed.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout: timeout.min(self.service.node.request_timeout()), ..self }
    }

    /// Sets the time after which the client gives up, if it sent one. The API server cancels the request at
    /// that point, and a write that would take longer is rejected immediately.
    #[must_use]
    pub fn with_client_deadline(self, time: Option<Duration>) -> Self {
        Self { client_timeout: time, ..self }
    }

    /// Returns the request timeout.
    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the deadline for a request that starts now.
    pub(super) fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Extends a request's `deadline` to the client's own, for work whose duration depends on the data and on
    /// other requests, such as a scan. The request timeout is sized for consensus.
    fn read_deadline(&self, deadline: Deadline) -> Deadline {
        deadline.extended_to(self.client_timeout.unwrap_or(DEFAULT_READ_TIMEOUT).min(MAX_READ_TIMEOUT))
    }

    /// Returns how long the client will wait for a response.
    pub fn client_timeout(&self) -> Duration {
        self.client_timeout.map_or(self.timeout, |client_timeout| client_timeout.min(self.timeout))
    }

    /// Returns the fair-share key: the user once authenticated, else the source address.
    pub fn flow_key(&self) -> FlowKey {
        self.flow_key.get()
    }

    /// Charges what the request takes from now on to `principal`, if that is a user.
    fn charge_to(&self, principal: &Principal) {
        self.flow_key.set(self.flow_key().or_user(principal));
        if let (Some(preauth), Principal::User { .. }) = (&self.preauth, principal) {
            preauth.charge_to(self.flow_key());
        }
    }

    /// Identifies this caller, authorized as `principal`, to the admission controller.
    fn requester<'a>(&self, principal: &'a Principal) -> Requester<'a> {
        let from = self.client_addr.map(|from| from.ip());
        Requester { principal, from, flow_key: self.flow_key(), is_exempt: self.is_exempt }
    }

    /// Identifies this caller, authorized as `principal`, to the load tracker.
    fn load_source<'a>(&self, principal: Option<&'a Principal>) -> LoadSource<'a> {
        static ANONYMOUS: Principal = Principal::Anonymous;
        LoadSource::new(principal.unwrap_or(&ANONYMOUS), self.client_addr)
    }

    /// Acquires a concurrency permit in request class `class` on behalf of `principal`.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if no permit is available.
    fn admit(&self, class: RequestClass, principal: &Principal) -> Result<ConcurrencyPermit<'_>, Error> {
        self.service.admission.admit(class, self.requester(principal))
    }

    /// Attaches the pre-auth permit under which the request counts as unauthenticated until its credentials
    /// are verified.
    #[must_use]
    pub fn with_preauth(self, preauth: Option<Arc<PreAuthPermit>>) -> Self {
        Self { preauth, ..self }
    }

    /// Returns the ID of the node that serves the request.
    pub fn node_id(&self) -> NodeId {
        self.service.node.id()
    }

    /// Returns the peer URL of the member at `addr`.
    pub fn peer_url(&self, addr: &str) -> String {
        self.service.node.peer_url(addr)
    }

    /// Returns the client URL of the member at `addr`, with the scheme that this client used. During a
    /// migration to TLS, some members do not support it yet.
    pub fn client_url(&self, addr: &str) -> String {
        url(self.uses_tls, addr)
    }

    /// Returns the limits that requests must respect.
    pub fn limits(&self) -> &Limits {
        self.service.node.limits()
    }
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Caller").field("node", &self.node_id()).finish_non_exhaustive()
    }
}
