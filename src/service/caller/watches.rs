//! The watchers of a caller: each begins only if it is allowed, and ends when it is not any more.
//!
//! Rights are looked at anew whenever the rules have changed. A change takes effect before all
//! changes of keys that follow it in the log, so that nothing of what was written after a right was
//! taken away is told by it.

use std::collections::HashMap;

use tokio::sync::watch;

use super::Caller;
use crate::auth::{AccessRefusal, Author};
use crate::config::CallKind;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::limit::Bound;
use crate::watch::{ALL_WATCHERS, CancelReason, WatchMessage, WatchRefusal, WatchRequest, WatchSession};

/// Why a watcher was not created.
#[derive(Debug, Clone, thiserror::Error)]
pub enum NotWatched {
    /// The hub has no place for it.
    #[error(transparent)]
    Refused(#[from] WatchRefusal),
    /// It is not allowed, or that can't be found out.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// The watchers of one stream or connection. Dropping it ends them.
#[derive(Debug)]
pub struct Watches {
    caller: Caller,
    session: WatchSession,
    /// The user that running watchers are authorized as. They outlive the token that created them.
    author: Option<Author>,
    /// Told when the rules have changed.
    rules: watch::Receiver<u64>,
    /// Watchers that are not allowed any more, and of which that is still to be told.
    forbidden: HashMap<i64, AccessRefusal>,
}

impl Caller {
    /// A stream of watchers, of which there are none yet.
    pub fn watches(&self) -> Watches {
        let service = &self.service;
        Watches {
            caller: self.clone(),
            session: service.watch.session(),
            author: None,
            rules: service.node.store.watch_rules(),
            forbidden: HashMap::new(),
        }
    }
}

impl Watches {
    /// The same session, with messages that take no further revision after `bytes`.
    #[must_use]
    pub fn with_messages_of(self, bytes: usize) -> Self {
        Self { session: self.session.with_messages_of(bytes), ..self }
    }

    /// Creates a watcher; see [`WatchSession::create`]. Checks the caller's credentials each time, so
    /// that an open stream does not extend the life of a token.
    ///
    /// # Errors
    /// When it is not allowed, there is no place for it, or as [`Self::ensure_caught_up`].
    pub async fn create(&mut self, request: WatchRequest) -> Result<i64, NotWatched> {
        self.ensure_caught_up().await?;
        // Before the new watcher is authorized: a later change of permissions must apply to it too.
        self.keep_rules();
        let author = self.caller.begin_watch(&request.keys).await?;
        let _place = self.caller.enter(CallKind::Watches, &author)?;
        // While authentication is off every caller is anonymous, which must not replace a known user.
        if self.author.is_none() || !matches!(author, Author::Anonymous) {
            self.author = Some(author);
        }
        let created = self.session.create(request);
        if let Err(WatchRefusal::TooMany { .. }) = created {
            self.caller.service.gate.refusals.count(Bound::Streams, None);
        }
        Ok(created?)
    }

    /// Checks that this node can serve new watchers. One that is being refilled would replay old events as
    /// new ones, and authorize them by old permissions.
    ///
    /// # Errors
    /// [`Error::Unavailable`] while the node is empty or being refilled.
    pub async fn ensure_caught_up(&self) -> Result<(), Error> {
        self.caller.service.consensus.wait_caught_up(self.caller.deadline()).await
    }

    fn why_forbidden(&self, keys: &KeyRange) -> Option<AccessRefusal> {
        let author = self.author.as_ref()?;
        self.caller.service.node.store.rules().judge_reading(author, keys)
    }

    /// Ends a watcher; see [`WatchSession::cancel`].
    pub fn cancel(&mut self, id: i64) -> bool {
        // Messages that wait for a watcher are still told after its end, and only if they may be.
        self.keep_rules();
        self.session.cancel(id)
    }

    /// Asks for progress; see [`WatchSession::request_progress`].
    pub fn request_progress(&mut self) {
        self.session.request_progress();
    }

    /// The next message, when there is one.
    ///
    /// # Cancel safety
    /// May be dropped and called again; no message is lost.
    pub async fn next(&mut self) -> WatchMessage {
        loop {
            if let Some(message) = self.try_next() {
                return message;
            }
            // An error would mean that the store is gone, and the hub has said so by then.
            tokio::select! {
                biased;
                () = self.session.filled() => {}
                _ = self.rules.changed() => self.end_forbidden(),
            }
        }
    }

    /// The next message if one waits.
    pub fn try_next(&mut self) -> Option<WatchMessage> {
        loop {
            let message = self.session.try_next()?;
            // After it was taken: the rules that it must keep are known by now.
            self.keep_rules();
            if let Some(message) = self.allowed(message) {
                return Some(message);
            }
        }
    }

    /// Looks at the rules if they have changed.
    fn keep_rules(&mut self) {
        if self.rules.has_changed().unwrap_or(false) {
            self.rules.mark_unchanged();
            self.end_forbidden();
        }
    }

    /// Ends all watchers that are not allowed any more.
    fn end_forbidden(&mut self) {
        let ended = self.session.watched().filter_map(|(id, keys)| Some((id, self.why_forbidden(keys)?)));
        let ended: Vec<_> = ended.collect();
        for (id, refusal) in ended {
            self.session.revoke(id);
            self.forbidden.insert(id, refusal);
        }
    }

    /// The message as it may be told, if it may be.
    fn allowed(&mut self, message: WatchMessage) -> Option<WatchMessage> {
        if self.forbidden.is_empty() {
            return Some(message);
        }
        match message {
            // It would be a resume point beyond the events that are withheld from a revoked watcher.
            WatchMessage::Progress { id: ALL_WATCHERS, .. } => {
                self.session.request_progress();
                None
            }
            WatchMessage::Events { id, .. } | WatchMessage::Progress { id, .. }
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
            | WatchMessage::Progress { .. }
            | WatchMessage::Closed) => Some(message),
        }
    }
}
