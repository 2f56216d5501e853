//! Leases as callers use them: grant, revoke, renew, and what is known of them.
//!
//! Granting and revoking are writes like any other. Questions are answered from this node's mirror of the
//! leases, after the read index was confirmed.
//!
//! A renewal is judged here alone, each time: those of many callers share one command, which has no author.
//! It is answered when this node has applied it, so that the next one meets all rules and keys that came
//! before.

use std::time::{Duration, Instant as StdInstant};

use bytes::Bytes;
use tokio::time::Instant;

use super::Caller;
use crate::auth::{AccessRefusal, Request};
use crate::command::{Command, OutcomeResult, Write};
use crate::config::CallKind;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::keyspace::KeyRange;
use crate::leases::renewals::LeaseRenewed;
use crate::memory_budget::AnswerBytes;
use crate::mvcc::{Meter, ReadError, Room, Store};
use crate::store::MAX_ANSWER_BYTES;

/// Longest time to live that can be asked for, in seconds.
pub const MAX_LEASE_TTL: i64 = 9_000_000_000;
/// How often another id is drawn when the one that was drawn is in use.
const ID_DRAWS: usize = 8;
/// How long a caller may wait for the end of a lease with very many keys.
const LONGEST_REVOCATION: Duration = Duration::from_secs(60);
/// How often it is asked for meanwhile, which tells whether there still is a leader.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// Attached keys that are read at once.
const KEYS_PAGE: usize = 1_000;

/// A lease that was granted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseGranted {
    /// The store's revision.
    pub revision: i64,
    /// The lease's id.
    pub id: i64,
    /// Its time to live in seconds, which may be more than was asked for.
    pub ttl: i64,
}

/// The state of a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The store's revision.
    pub revision: i64,
    /// The lease's id.
    pub id: i64,
    /// Seconds that it will live on at least; -1 if it is gone.
    pub ttl: i64,
    /// Its whole time to live in seconds; zero if it is gone.
    pub granted_ttl: i64,
    /// The keys that are attached to it, in order, if they were asked for.
    pub keys: Vec<Bytes>,
    /// The bytes that they count among all that is in flight.
    pub counted: AnswerBytes,
}

impl Caller {
    /// Grants a lease under `id`, or under one that is chosen if that is zero.
    ///
    /// # Errors
    /// [`Error::LeaseExists`], [`Error::LeaseTtlTooLarge`], and as [`Self::write`].
    pub async fn lease_grant(&self, id: i64, ttl: i64) -> Result<LeaseGranted, Error> {
        if ttl > MAX_LEASE_TTL {
            // A stranger is told that it is one, and nothing else.
            self.ask(Request::Look).await?;
            return Err(Error::LeaseTtlTooLarge { ttl, limit: MAX_LEASE_TTL });
        }
        // Lists of leases begin after it.
        if id == i64::MIN {
            return Err(Error::Invalid(format!("{id} can't be the id of a lease")));
        }
        if id != 0 {
            return self.grant(id, ttl).await;
        }
        let mut taken = 0;
        for _ in 0..ID_DRAWS {
            match self.grant(self.draw_lease_id()?, ttl).await {
                Err(Error::LeaseExists { id }) => taken = id,
                granted => return granted,
            }
        }
        Err(Error::LeaseExists { id: taken })
    }

    /// An id for a new lease, drawn by chance among those that this node knows no lease by.
    ///
    /// # Errors
    /// When the system has no random number.
    pub fn draw_lease_id(&self) -> Result<i64, Error> {
        loop {
            let id = random_lease_id().map_err(|reason| Error::Internal { node: self.node_id(), reason })?;
            if self.service.node.store.leases().get(id).is_none() {
                return Ok(id);
            }
        }
    }

    async fn grant(&self, id: i64, ttl: i64) -> Result<LeaseGranted, Error> {
        let outcome = self.write(Command::of(Write::LeaseGrant { id, ttl })).await?;
        let OutcomeResult::LeaseGranted { id, ttl } = outcome.result else {
            return Err(self.service.node.unexpected("the grant of a lease"));
        };
        Ok(LeaseGranted { revision: outcome.revision, id, ttl })
    }

    /// Ends a lease and removes the keys that are attached to it; answers the
    /// store's revision after it.
    ///
    /// # Errors
    /// [`Error::LeaseNotFound`], [`Error::StillRunning`] when it has ended and its
    /// many keys are still being removed, and as [`Self::write`].
    pub async fn lease_revoke(&self, id: i64) -> Result<i64, Error> {
        let deadline = Instant::now() + LONGEST_REVOCATION;
        let mut ended = None;
        loop {
            match self.write(Command::of(Write::LeaseRevoke { id })).await {
                Ok(outcome) => {
                    let OutcomeResult::LeaseRevoked { more } = outcome.result else {
                        return Err(self.service.node.unexpected("the end of a lease"));
                    };
                    if !more {
                        return Ok(outcome.revision);
                    }
                    if self.idempotency.is_some() {
                        return self.wait_until_revoked(id, outcome.revision, deadline).await;
                    }
                    ended = Some(outcome.revision);
                }
                // Ending it goes on with the leader's ticks, which may come first.
                Err(Error::LeaseNotFound { id }) => match ended {
                    Some(revision) => return Ok(self.service.node.revision().max(revision)),
                    None => return Err(Error::LeaseNotFound { id }),
                },
                Err(error) => return Err(error),
            }
            // The leader goes on with it, no faster than others' writes allow.
            let store = &self.service.node.store;
            let mut applied = store.watch_applied();
            let gone = applied.wait_for(|_| store.leases().get(id).is_none());
            let _ = tokio::time::timeout(ASK_AGAIN, gone).await;
            if Instant::now() >= deadline {
                return Err(still_revoking(id));
            }
        }
    }

    /// Waits until the leader has removed the remaining keys of a lease that was revoked at `revision`.
    ///
    /// It proposes nothing: `revision` may be the remembered outcome of a late duplicate, and a second
    /// revocation could hit a new lease with the same id.
    async fn wait_until_revoked(&self, id: i64, revision: i64, deadline: Instant) -> Result<i64, Error> {
        let node = &self.service.node;
        let mut applied = node.store.watch_applied();
        let gone = applied.wait_for(|_| node.store.leases().get(id).is_none_or(|lease| !lease.ending));
        match tokio::time::timeout_at(deadline, gone).await {
            Ok(Ok(_)) => Ok(node.revision().max(revision)),
            Ok(Err(_)) | Err(_) => Err(still_revoking(id)),
        }
    }

    /// Starts the time to live of a lease anew, for a caller who may write all of its keys.
    ///
    /// # Errors
    /// [`Error::Overloaded`] when too many wait for it, and as [`Self::write`],
    /// but for an unknown outcome: renewing again does no harm, so it was tried
    /// again until time was up.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseRenewed, Error> {
        self.begin(Request::Renew(&[id])).await?;
        self.service.leases.renew(id).await
    }

    /// Starts the time to live of each of `ids` anew, and answers for each in its order.
    ///
    /// Waits where [`Self::lease_keep_alive`] finds too many that wait; its other errors are the
    /// same. The first lease that is not allowed is refused with all that follow it.
    pub async fn lease_keep_all_alive(&self, ids: &[i64]) -> Vec<Result<LeaseRenewed, Error>> {
        let leases = &self.service.leases;
        let Err(error) = self.begin(Request::Renew(ids)).await else { return leases.renew_all(ids).await };
        let mut allowed = Vec::new();
        if matches!(error, Error::Access(AccessRefusal::Denied)) {
            for id in ids {
                if self.ask(Request::Renew(&[*id])).await.is_err() {
                    break;
                }
                allowed.push(*id);
            }
        }
        let mut renewed = leases.renew_all(&allowed).await;
        renewed.resize(ids.len(), Err(error));
        renewed
    }

    /// Tells what is known of a lease, with its keys if `keys` is set.
    ///
    /// # Errors
    /// [`Error::AnswerTooLarge`] for more keys than an answer may hold, and when
    /// no leader confirms in time.
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        keys: bool,
        consistency: Consistency,
    ) -> Result<LeaseStatus, Error> {
        let deadline = self.after_password(self.deadline()).await?;
        let request = if keys { Request::LeaseKeys(id) } else { Request::Look };
        self.look(request, consistency, deadline).await?;
        let service = &self.service;
        let known = service.node.store.leases().remaining(id, StdInstant::now());
        let revision = service.node.revision();
        let Some((lease, ttl)) = known else {
            let (keys, counted) = Default::default();
            return Ok(LeaseStatus { revision, id, ttl: -1, granted_ttl: 0, keys, counted });
        };
        let (keys, counted) = if keys {
            let read = move |store: &Store, room: &mut Room, meter: &Meter<'_>| {
                attached_keys(store, id, room, meter)
            };
            let (keys, room) = self.read_into_room(deadline, false, MAX_ANSWER_BYTES, read).await?;
            // They may have become more than may be told.
            self.ask_until(deadline, request).await?;
            (keys.ok_or_else(|| self.no_room(&room))?, room.into_counted())
        } else {
            Default::default()
        };
        Ok(LeaseStatus { revision, id, ttl, granted_ttl: lease.ttl, keys, counted })
    }

    /// The store's revision and the ids of all living leases, the next to expire
    /// first.
    ///
    /// # Errors
    /// [`AccessRefusal::Denied`] unless the caller may read all keys of all of them, and when no leader
    /// confirms in time.
    pub async fn leases(&self, consistency: Consistency) -> Result<(i64, Vec<i64>), Error> {
        self.look(Request::Look, consistency, self.deadline()).await?;
        let author = self.ask(Request::Look).await?;
        let node = &self.service.node;
        let (rules, ids) = (node.store.rules_now(), node.store.leases().ids());
        if rules.judge_reading(&author, &KeyRange::all()).is_some() {
            // A few looks at the disk for each lease are as much work as a range is.
            let _place = self.enter(CallKind::Ranges, &author)?;
            let ids = ids.clone();
            let judge = move |store: &Store, meter: &Meter<'_>| {
                let mut attached = |lease, from: &Bytes| -> Result<_, ReadError> {
                    meter.count(from.len())?;
                    Ok(store.first_lease_key(lease, from)?)
                };
                let judge =
                    |id: &i64| rules.judge(&author, Request::LeaseKeys(*id), &mut attached).transpose();
                ids.iter().find_map(judge).transpose()
            };
            if let Some(refusal) = node.scan(self.holder(), self.deadline(), judge).await? {
                return Err(refusal.into());
            }
        }
        Ok((node.revision(), ids))
    }
}

fn still_revoking(id: i64) -> Error {
    Error::StillRunning(format!(
        "lease {id} has ended; its keys are still being removed, which goes on by itself"
    ))
}

/// All keys attached to a lease; `None` if there is not enough room for them.
fn attached_keys(
    store: &Store,
    id: i64,
    room: &mut Room,
    meter: &Meter<'_>,
) -> Result<Option<Vec<Bytes>>, ReadError> {
    let mut keys: Vec<Bytes> = Vec::new();
    loop {
        let page = store.lease_keys(id, keys.last().map(Bytes::as_ref), KEYS_PAGE)?;
        if page.is_empty() {
            return Ok(Some(keys));
        }
        page.iter().try_for_each(|key| meter.count(key.len()))?;
        // A key costs what holds it too.
        if !room.take_bytes(page.iter().map(|key| key.len() + size_of::<Bytes>()).sum()) {
            return Ok(None);
        }
        keys.extend(page);
    }
}

/// A positive number that is hardly ever in use. Of 53 bits, because readers of
/// JSON that take every number for a floating-point one keep those exact; the
/// highest is set, so that ids, and the keys of locks that end with them, are of one
/// length and sort alike.
fn random_lease_id() -> Result<i64, String> {
    let random = getrandom::u64().map_err(|error| format!("no random number for a lease's id: {error}"))?;
    Ok(i64::try_from(random >> 12 | 1 << 52).expect("53 bits are no negative number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drawn_ids_are_positive_and_exact_as_floating_point_numbers() {
        for _ in 0..1_000 {
            let id = random_lease_id().unwrap();
            assert!((1 << 52..1 << 53).contains(&id), "{id}");
        }
    }
}
