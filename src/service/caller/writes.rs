//! Writes of a caller: checked, judged and let in.

use std::sync::Arc;

use bytes::Bytes;

use super::Caller;
use crate::admission::controller::CallPermit;
use crate::auth::{AccessRefusal, Author, Request};
use crate::command::{AlarmKind, Command, Idempotency, Outcome, Subject};
use crate::config::CallKind;
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::service::probes::no_leader;
use crate::service::validate::{check_key, check_value};

/// Longest idempotency token in bytes.
const MAX_TOKEN_BYTES: usize = 256;

impl Caller {
    /// Makes a client's token part of a command.
    ///
    /// It gets its time from the leader that proposes the command.
    ///
    /// # Errors
    /// [`Error::Invalid`] when the token is empty or too long.
    pub fn idempotency(&self, token: Bytes) -> Result<Idempotency, Error> {
        if token.is_empty() || token.len() > MAX_TOKEN_BYTES {
            return Err(Error::Invalid(format!(
                "the Idempotency-Key is {} bytes long; it must have 1 to {MAX_TOKEN_BYTES}",
                token.len()
            )));
        }
        let ttl =
            u64::try_from(self.service.node.config.serving.idempotency_ttl.as_millis()).unwrap_or(u64::MAX);
        Ok(Idempotency { key: token, proposed_at_ms: 0, expires_at_ms: ttl, stamp: None })
    }

    /// Parses the idempotency key and the stamp of a request, of which either may be absent.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a malformed key or stamp, or a stamp without a key. [`Error::StaleStamp`] for a
    /// stamp of another cluster, and [`Error::Unavailable`] for any stamp while this node has no cluster.
    pub fn stamped_idempotency(
        &self,
        key: Option<&[u8]>,
        stamp: Option<&[u8]>,
    ) -> Result<Option<Idempotency>, Error> {
        let Some(key) = key else {
            let message = "X-Kvorum-Stamp has no effect without an Idempotency-Key; send both";
            return stamp.map_or(Ok(None), |_| Err(Error::Invalid(message.to_owned())));
        };
        let idempotency = self.idempotency(Bytes::copy_from_slice(key))?;
        let stamp = stamp.map(|stamp| self.service.parse_stamp(stamp)).transpose()?;
        Ok(Some(Idempotency { stamp, ..idempotency }))
    }

    /// Returns a stamp. It needs no permission.
    ///
    /// # Errors
    /// [`Error::Unavailable`] or [`Error::ReadTimeout`] if this node has none and reaches no leader.
    pub async fn stamp(&self) -> Result<String, Error> {
        if let Some(stamp) = self.service.stamp() {
            return Ok(stamp);
        }
        let deadline = self.deadline();
        self.await_root(deadline).await?;
        self.catch_up(Consistency::Linearizable, deadline).await?;
        self.service.stamp().ok_or_else(no_leader)
    }

    /// Returns the log index of a stamp issued now, for writes that the node itself retries.
    pub fn stamp_index(&self) -> u64 {
        self.service.stamp_index()
    }

    /// Returns the same caller, whose write carries `idempotency`. Use it for one request, and only for one
    /// that proposes the same command on each attempt.
    #[must_use]
    pub fn once(&self, idempotency: Option<Idempotency>) -> Self {
        Self { idempotency: idempotency.map(Arc::new), ..self.clone() }
    }

    /// Commits and applies `command` and returns what it did.
    ///
    /// # Errors
    /// When that is not allowed, a limit is exceeded, the condition does not hold, or the
    /// cluster can't carry it out. [`Error::Unknown`] alone means that it may still
    /// happen; with any other error it certainly does not.
    pub async fn write(&self, mut command: Command) -> Result<Outcome, Error> {
        if let Some(idempotency) = &self.idempotency {
            command.idempotency.get_or_insert_with(|| Idempotency::clone(idempotency));
        }
        // All others are checked by the calls that make them.
        if let Subject::Key { key, value_bytes, .. } = command.write.traits().subject {
            check_key(key, self.limits())?;
            check_value(value_bytes, self.limits())?;
        }
        let author = self.begin_write(&command).await?;
        let command = command.by(author.clone());
        let _timed = self.service.stats.slow.time(Request::Write(&command), self.from);
        let entered = self.enter_write(&command, &author);
        let _place = entered.inspect_err(|refusal| self.service.stats.refuse_write(refusal))?;
        self.service.stats.heat.note(Request::Write(&command));
        match self.service.write(&command, self.deadline()).await {
            // This node did not know yet that callers are asked who they are.
            Err(Error::Access(AccessRefusal::Anonymous))
                if author == Author::Anonymous && self.has_shown_something() =>
            {
                self.service.consensus.wait_for(Consistency::Linearizable, self.deadline()).await?;
                let author = self.begin_write(&command).await?;
                self.service.write(&command.clone().by(author), self.deadline()).await
            }
            written => written,
        }
    }

    /// A place for a write, unless it would be answered too late. Writes that give room back while there
    /// is none never want for one.
    fn enter_write(&self, command: &Command, author: &Author) -> Result<CallPermit<'_>, Error> {
        let calls = command.write.traits().calls;
        if calls != CallKind::Writes || self.goes_on {
            return self.enter(calls, author);
        }
        // One whose caller has no patience for all those before it would only end with an unknown fate, and
        // hold up the others.
        let entered = match self.service.consensus.expected_wait() {
            Some(expected) if expected > self.stays() => {
                Err(self.service.gate.too_late(expected, self.stays()))
            }
            Some(_) | None => self.enter(CallKind::Writes, author),
        };
        let store = &self.service.node.store;
        if entered.is_err()
            && !command.write.may_add()
            && store.store().alarm_of(AlarmKind::NoSpace).is_some()
        {
            return self.enter(CallKind::Administration, author);
        }
        entered
    }
}
