//! Locks and elections, using the key layout of etcd's recipes, so that they interoperate with `etcdctl lock`
//! and `etcdctl elect`.
//!
//! Each participant creates the key `NAME/` followed by its lease ID in hexadecimal, attached to that lease.
//! The key with the lowest create revision holds the lock, or leads. Every other participant waits for the
//! deletion of its predecessor, so one release wakes one waiter. Locks and elections differ only in the
//! value: a lock's is empty, and a leader's is the value that it announces.
//!
//! Invariant: an [`Ownership`] is returned only after a single read has shown that its key exists and has no
//! predecessor, or, with a [limit](LockOptions::limit), fewer than that, which all have the same limit.

mod hold;
mod key_watch;
mod queue;

use std::num::NonZeroU32;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use kvorum_api::ErrorCode;

pub use self::hold::HOLD_SUFFIX;
use self::queue::Queue;
use crate::error::protocol_error;
use crate::{
    Client, Compare, Error, Get, Item, ListOptions, Loss, LossCause, Operation, Put, Range, Relation,
    Session, SortBy, Target, Txn, WatchMessage, WatchOptions,
};

/// A held lock or a won election, valid until [`Session::ownership_lost`] returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ownership {
    /// The owner's key.
    pub key: Bytes,
    /// The key's create revision, which increases from one owner to the next. Use it as a fencing token, so
    /// that an owner that has lost the lock without noticing is rejected.
    pub revision: i64,
}

impl Ownership {
    /// Returns the condition that `key` was created together with this ownership. A later acquisition by the same
    /// session has the same keys, but a different create revision.
    fn has_created(&self, key: &[u8]) -> Compare {
        Compare::new(key, Relation::Equal, Target::CreateRevision(self.revision))
    }
}

/// Options of a place in the queue of a lock or election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockOptions {
    /// The value that observers see.
    pub value: Bytes,
    /// Also creates the key that [`Session::start_hold`] needs. Until [`Session::end_hold`] or the end of the hold
    /// deletes that key, the session must not join this queue again.
    pub reserves_hold: bool,
    /// How many participants may hold the lock at once, oldest first; one if `None`. All must agree on it.
    pub limit: Option<NonZeroU32>,
}

/// Returns the key prefix of a lock or election.
pub(crate) fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

impl Session {
    /// Waits until the lock is free and acquires it.
    ///
    /// # Errors
    /// `LeaseLost` if the session expires or its key is deleted while waiting; `LimitMismatch` if the lock is
    /// in use with another [limit](LockOptions::limit).
    ///
    /// # Cancel safety
    /// If the future is dropped, as by a timeout, the key stays in the queue. It then **acquires the lock unnoticed**,
    /// and blocks all other clients until the session ends. So afterwards, either call [`Self::end`], or call
    /// [`Self::try_lock`], which leaves the queue or returns the ownership.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Ownership, Error> {
        self.elect(name, Bytes::new()).await
    }

    /// Acquires the lock if it is free. Otherwise leaves the queue and returns `None`.
    ///
    /// # Errors
    /// Same as [`Self::lock`].
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<Ownership>, Error> {
        let candidate = self.enqueue(name, Bytes::new()).await?;
        if candidate.first {
            return Ok(Some(candidate.held));
        }
        self.delete_own(&candidate.held, &candidate.held.key).await?;
        Ok(None)
    }

    /// Deletes `key` if it was created together with `held`.
    async fn delete_own(&self, held: &Ownership, key: &[u8]) -> Result<(), Error> {
        let delete = Txn::new().when(held.has_created(key)).then(Operation::delete(Range::key(key)));
        self.client().retryable_txn(&delete).await?;
        Ok(())
    }

    /// Campaigns and waits until the election is won. Observers see `value` as the leader's value.
    ///
    /// # Errors and cancel safety
    /// As for [`Self::lock`].
    pub async fn elect(&self, name: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Ownership, Error> {
        self.enqueue(name, value).await?.wait().await
    }

    /// Joins the queue of a lock (with an empty `value`) or an election, without waiting.
    ///
    /// # Errors and cancel safety
    /// As for [`Self::lock`].
    pub async fn enqueue(
        &self,
        name: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
    ) -> Result<Candidate<'_>, Error> {
        self.enqueue_with(name, LockOptions { value: value.into(), ..LockOptions::default() }).await
    }

    /// Joins the queue of a lock or an election with options, without waiting.
    ///
    /// # Errors and cancel safety
    /// As for [`Self::lock`].
    pub async fn enqueue_with(
        &self,
        name: impl AsRef<[u8]>,
        options: LockOptions,
    ) -> Result<Candidate<'_>, Error> {
        let LockOptions { value, reserves_hold, limit } = options;
        let queue = Queue::new(prefix(name.as_ref()), limit);
        let key = queue.key(self.lease());

        // One transaction creates this session's key and reads the head of the queue.
        let put =
            Put { key: key.clone(), value: Some(value.clone()), lease: Some(self.lease()), ..Put::default() };
        let first = Operation::Get(Get {
            range: queue.range(),
            limit: Some(1),
            sort_by: Some(SortBy::CreateRevision),
            keys_only: true,
            ..Get::default()
        });
        // If the key exists, this session has already enqueued: no other lease can have created it.
        let mut txn = Txn::new()
            .when(Compare::absent(&key))
            .then(Operation::Put(put.clone()))
            .then(first.clone())
            .otherwise(Operation::get(Range::Key(key.clone())))
            .otherwise(first);
        if reserves_hold {
            txn = txn.then(Operation::Put(Put { key: hold::key(&key), ..put }));
        }
        let client = self.client();
        let response = client.retryable_txn(&txn).await.map_err(|error| self.map_lease_error(error))?;

        // An existing key keeps its place in the queue, and only takes the new value.
        let endpoint = client.preferred_endpoint();
        let revision = if response.succeeded {
            response.revision
        } else {
            match response.items(0, endpoint)? {
                [own] if own.value.as_ref() == Some(&value) => own.create_revision,
                [own] => {
                    let set = Txn::new().when(Compare::exists(&key)).then(Operation::Put(Put {
                        key: key.clone(),
                        value: Some(value),
                        keep_lease: true,
                        ..Put::default()
                    }));
                    client.retryable_txn(&set).await.map_err(|error| self.map_lease_error(error))?;
                    own.create_revision
                }
                _ => return Err(protocol_error(endpoint, "an existing key could not be read")),
            }
        };

        let oldest = response.items(1, endpoint)?.first();
        self.admit(queue, Ownership { key, revision }, oldest, reserves_hold).await
    }

    /// Decides whether the new entry `held` owns the lock or waits, or removes it if it disagrees with `oldest`.
    async fn admit(
        &self,
        queue: Queue,
        held: Ownership,
        oldest: Option<&Item>,
        reserves_hold: bool,
    ) -> Result<Candidate<'_>, Error> {
        if let Some(oldest) = oldest
            && let Err(error) = queue.check_limit(&oldest.key)
        {
            self.delete_own(&held, &held.key).await?;
            if reserves_hold {
                self.end_hold(&held).await?;
            }
            return Err(error);
        }

        let is_oldest =
            oldest.is_some_and(|item| item.key == held.key || item.create_revision == held.revision);
        let first = is_oldest || (queue.is_shared() && queue.obstacle(self, &held).await?.is_none());
        Ok(Candidate { session: self, queue, held, first })
    }

    /// Waits until `held` is lost, because its key is deleted or the session's lease is lost. Run it beside the
    /// work that the lock protects, and stop that work when it returns.
    ///
    /// It watches the key for as long as it is polled. A watch that fails is retried, and is no loss.
    /// A user who may no longer read the key therefore keeps the lock, without noticing a deletion, for as long as it
    /// may renew. The key is watched on a majority of the endpoints, so that a frozen node delays nothing.
    ///
    /// # Cancel safety
    /// The future may be dropped and the method called again, which opens new watches.
    pub async fn ownership_lost(&self, held: &Ownership) -> Loss {
        tokio::select! {
            biased;
            loss = self.lease_lost() => loss,
            () = key_watch::wait_until_gone(self.client(), held) => Loss {
                cause: LossCause::KeyDeleted,
                message: format!("the key {:?} was deleted", String::from_utf8_lossy(&held.key)),
            },
        }
    }
}

/// A position in the queue of a lock or election. It lasts until the session ends.
#[derive(Debug)]
pub struct Candidate<'a> {
    session: &'a Session,
    queue: Queue,
    held: Ownership,
    first: bool,
}

impl Candidate<'_> {
    /// Returns whether it had fewer predecessors than the limit, and so already owns the lock.
    pub fn is_first(&self) -> bool {
        self.first
    }

    /// Waits until it owns the lock.
    ///
    /// # Errors and cancel safety
    /// As for [`Session::lock`].
    pub async fn wait(self) -> Result<Ownership, Error> {
        if self.first {
            return Ok(self.held);
        }
        tokio::select! {
            biased;
            error = self.session.lost() => Err(error),
            held = self.queue.wait_for_turn(self.session, self.held) => held,
        }
    }
}

impl Client {
    /// Observes an election without campaigning.
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observer {
        Observer {
            client: self.clone(),
            prefix: prefix(name.as_ref()),
            candidate_watch: None,
            reported: Reported::NotYet,
        }
    }
}

/// Reports the current leader of an election and each later change.
#[derive(Debug)]
pub struct Observer {
    client: Client,
    prefix: Bytes,
    candidate_watch: Option<CandidateWatch>,
    reported: Reported,
}

/// The state last reported to the caller.
#[derive(Debug, PartialEq, Eq)]
enum Reported {
    NotYet,
    NoLeader,
    Leader(Leader),
}

/// The candidates, and the watch that keeps them up to date.
#[derive(Debug)]
struct CandidateWatch {
    candidates: Vec<Item>,
    watch: crate::Watch,
}

/// The leader of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The leader's key.
    pub key: Bytes,
    /// The value that the leader announces.
    pub value: Bytes,
    /// The revision at which it became a candidate, as in [`Ownership::revision`].
    pub revision: i64,
}

impl Observer {
    /// Returns the current leader on the first call, and then waits for each change. `None` means that there
    /// is no leader.
    ///
    /// # Errors
    /// Same as [`crate::Watch::message`], except that after a compaction it resumes from the current state.
    ///
    /// # Cancel safety
    /// This method is cancel safe.
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            if let Some(candidate_watch) = &self.candidate_watch {
                let leader = candidate_watch.leader();
                let reported = leader.clone().map_or(Reported::NoLeader, Reported::Leader);
                if self.reported != reported {
                    self.reported = reported;
                    return Ok(leader);
                }
            }
            self.refresh().await?;
        }
    }

    /// Applies the next change, or loads all candidates if there is no watch yet.
    async fn refresh(&mut self) -> Result<(), Error> {
        let Some(candidate_watch) = &mut self.candidate_watch else {
            let range = Range::Prefix(self.prefix.clone());
            let mut scan = self.client.scan(ListOptions { range: range.clone(), ..ListOptions::default() });
            let mut candidates = Vec::new();
            while let Some(item) = scan.try_next().await? {
                candidates.push(item);
            }
            // Watch from just after the scan's revision, so that no change is missed.
            let from_revision = scan.revision().map(|revision| revision + 1);
            let watch = self.client.watch(WatchOptions { range, from_revision, ..WatchOptions::default() });
            self.candidate_watch = Some(CandidateWatch { candidates, watch });
            return Ok(());
        };

        match candidate_watch.watch.message().await {
            Ok(WatchMessage::Change { events, .. }) => {
                for event in events {
                    candidate_watch.candidates.retain(|item| item.key != event.key());
                    if let crate::Event::Put { item, .. } = event {
                        candidate_watch.candidates.push(item);
                    }
                }
                Ok(())
            }
            Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => Ok(()),
            // The missed changes are gone, so the next call loads all candidates again.
            Err(error) if error.code() == ErrorCode::Compacted => {
                self.candidate_watch = None;
                Ok(())
            }
            Err(error) => Err(error),
        }
    }
}

impl CandidateWatch {
    fn leader(&self) -> Option<Leader> {
        let first = self.candidates.iter().min_by_key(|item| item.create_revision)?;
        Some(Leader {
            key: first.key.clone(),
            value: first.value.clone().unwrap_or_default(),
            revision: first.create_revision,
        })
    }
}

#[cfg(test)]
mod tests;
