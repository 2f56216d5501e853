//! Authorization of watchers: each is checked at creation and canceled when its permission is revoked.
//!
//! Permissions are rechecked whenever the auth store changes. An auth change takes effect before the key
//! changes that follow it in the log, so a watcher never receives an event written after its permission was
//! revoked.

use std::collections::HashMap;

use kvorum_config::RequestClass;
use kvorum_core::auth::{AuthError, Principal, Request};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::watch;

use super::Caller;
use crate::service::load::CountedWatch;
use crate::store::auth_tokens::TokenHold;
use crate::watch::{
    ALL_WATCHERS, CancelReason, CreateWatchError, WatchEvent, WatchMessage, WatchRequest, WatchSession,
};

/// Why a watcher could not be created.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WatchCallError {
    /// The hub rejected it.
    #[error(transparent)]
    Rejected(#[from] CreateWatchError),
    /// Permission was denied or could not be checked.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The watchers of one stream or connection. Dropping it cancels them.
#[derive(Debug)]
pub struct Watches {
    caller: Caller,
    session: WatchSession,
    /// The user that running watchers are authorized as. They outlive the token that created them.
    principal: Option<Principal>,
    /// Notified when the auth store changes.
    auth_changes: watch::Receiver<u64>,
    /// Revoked watchers whose cancellation has not been delivered yet.
    forbidden: HashMap<i64, AuthError>,
    token_hold: Option<TokenHold>,
    /// The running watchers, as they count towards the node's load.
    counted: HashMap<i64, CountedWatch>,
}

impl Caller {
    /// Opens a watch stream with no watchers.
    pub fn watches(&self) -> Watches {
        let service = &self.service;
        Watches {
            caller: self.clone(),
            session: service.watch.session(),
            principal: None,
            auth_changes: service.node.state_machine.watch_auth_store(),
            forbidden: HashMap::new(),
            token_hold: None,
            counted: HashMap::new(),
        }
    }
}

impl Watches {
    /// Sets the message size in `bytes` after which no further revision is added to a message.
    #[must_use]
    pub fn with_message_bytes(self, bytes: usize) -> Self {
        Self { session: self.session.with_message_bytes(bytes), ..self }
    }

    /// Keeps the caller's token, which must have been verified, in use while this stream is open. It is for clients that
    /// resume with the same token, whereas etcd's log in again.
    pub fn keep_token_alive(&mut self) {
        self.token_hold = self.caller.hold_token();
    }

    /// Creates a watcher; see [`WatchSession::create`]. Checks the caller's credentials each time, so
    /// that an open stream does not extend the life of a token.
    ///
    /// # Errors
    /// [`WatchCallError::Rejected`] if the hub rejects the watcher, [`WatchCallError::Failed`] if permission is denied
    /// or [`Self::ensure_caught_up`] fails.
    pub async fn create(&mut self, request: WatchRequest) -> Result<i64, WatchCallError> {
        self.ensure_caught_up().await?;
        if request.from.is_none() {
            // Or else a write that another node has just acknowledged would be reported as new.
            self.caller.service.consensus.apply_deferred_commits().await;
        }

        // Refresh before authorizing the new watcher, so that any later permission change applies to it too.
        self.reauthorize_if_changed();
        let principal = self.caller.authorize_watch(&request.keys).await?;
        let _permit = self.caller.admit(RequestClass::Watches, &principal)?;
        let source = self.caller.load_source(Some(&principal)).stream(Request::Read(&request.keys));
        // While authentication is off every caller is anonymous, which must not replace a known user.
        if self.principal.is_none() || !matches!(principal, Principal::Anonymous) {
            self.principal = Some(principal);
        }
        self.session.charge_to(self.caller.flow_key());

        let created = self.session.create(request);
        if let Err(CreateWatchError::TooMany { .. } | CreateWatchError::KeysTooLarge) = created {
            self.caller.service.admission.overload.record(LimitKind::Streams, None);
        }

        let id = created?;
        self.counted.insert(id, self.caller.service.stats.load.count_watch(source));
        Ok(id)
    }

    /// Checks that this node can serve new watchers. One that is being refilled would replay old events as
    /// new ones, and authorize them by old permissions.
    ///
    /// # Errors
    /// [`Error::Unavailable`] while the node is empty or being refilled.
    pub async fn ensure_caught_up(&self) -> Result<(), Error> {
        self.caller.service.consensus.wait_caught_up(self.caller.deadline()).await
    }

    fn check_permission(&self, keys: &KeyRange) -> Option<AuthError> {
        let principal = self.principal.as_ref()?;
        self.caller.service.node.state_machine.auth_store().authorize_read(principal, keys)
    }

    /// Cancels a watcher; see [`WatchSession::cancel`].
    pub fn cancel(&mut self, id: i64) -> bool {
        // Messages already queued for the watcher are still delivered after the cancellation, so they must be
        // authorized.
        self.reauthorize_if_changed();
        self.counted.remove(&id);
        self.session.cancel(id)
    }

    /// Requests a progress notification; see [`WatchSession::request_progress`].
    pub fn request_progress(&mut self) {
        self.session.request_progress();
    }

    /// Waits for the next message.
    ///
    /// # Cancel safety
    /// Cancel safe: no message is lost if the future is dropped.
    pub async fn next(&mut self) -> WatchMessage {
        loop {
            if let Some(message) = self.try_next() {
                return message;
            }
            // `changed` only fails if the store is gone, which the hub has reported by then.
            tokio::select! {
                biased;
                () = self.session.readable() => {}
                _ = self.auth_changes.changed() => self.revoke_forbidden(),
            }
        }
    }

    /// Returns the next message if one is queued.
    pub fn try_next(&mut self) -> Option<WatchMessage> {
        loop {
            let mut message = self.session.try_next()?;
            if let (WatchMessage::LargeRevision { events, .. }, Some(principal)) =
                (&mut message, &self.principal)
            {
                let store = self.caller.service.node.state_machine.clone();
                let principal = principal.clone();
                events.authorize_with(move |keys| store.auth_store().authorize_read(&principal, keys));
            }

            // Check after dequeuing: every auth change that precedes the message is visible by now.
            self.reauthorize_if_changed();
            if let Some(message) = self.filter_message(message) {
                self.count_load(&message);
                return Some(message);
            }
        }
    }

    /// Counts the bytes of events, and stops counting a watcher that the server has canceled.
    fn count_load(&mut self, message: &WatchMessage) {
        if let WatchMessage::Events { id, events, .. } = message
            && let Some(counted) = self.counted.get(id)
        {
            let bytes = events.iter().map(WatchEvent::bytes).sum();
            self.caller.service.stats.load.count_streamed(&counted.source, bytes);
        }

        // The client may have reused the ID since.
        if let WatchMessage::Canceled { id, .. } = message
            && !self.session.has_watcher(*id)
        {
            self.counted.remove(id);
        }
    }

    /// Reauthorizes the watchers if the auth store has changed.
    fn reauthorize_if_changed(&mut self) {
        if self.auth_changes.has_changed().unwrap_or(false) {
            self.auth_changes.mark_unchanged();
            self.revoke_forbidden();
        }
    }

    /// Cancels all watchers that have lost their permission.
    fn revoke_forbidden(&mut self) {
        let revoked =
            self.session.watched().filter_map(|(id, keys)| Some((id, self.check_permission(keys)?)));
        let revoked: Vec<_> = revoked.collect();
        for (id, denial) in revoked {
            self.session.revoke(id);
            self.forbidden.insert(id, denial);
        }
    }

    /// Filters out the messages of revoked watchers, and sets the reason of their cancellation.
    fn filter_message(&mut self, message: WatchMessage) -> Option<WatchMessage> {
        if self.forbidden.is_empty() {
            return Some(message);
        }
        match message {
            // It would be a resume point beyond the events that are withheld from a revoked watcher.
            WatchMessage::Progress { id: ALL_WATCHERS, .. } => {
                self.session.request_progress();
                None
            }
            WatchMessage::Events { id, .. }
            | WatchMessage::LargeRevision { id, .. }
            | WatchMessage::Progress { id, .. }
                if self.forbidden.contains_key(&id) =>
            {
                None
            }
            WatchMessage::Canceled { id, revision, reason } => {
                let forbidden = self.forbidden.remove(&id).map(CancelReason::Forbidden);
                Some(WatchMessage::Canceled { id, revision, reason: forbidden.unwrap_or(reason) })
            }
            message @ (WatchMessage::Created { .. }
            | WatchMessage::Events { .. }
            | WatchMessage::LargeRevision { .. }
            | WatchMessage::Progress { .. }
            | WatchMessage::Closed) => Some(message),
        }
    }
}
