//! Whether a name and a password belong together, by the rules that this node knows.

use std::sync::{Arc, OnceLock};

use super::SignedTokens;
use super::passwords::Passwords;
use crate::access::AccessRefusal;
use crate::deadline::Deadline;
use crate::edge::bound::Bound;
use crate::edge::refusals::Refusals;
use crate::error::Error;
use crate::local::LocalNode;

/// Longest password: bcrypt looks at no further byte.
const MAX_PASSWORD_BYTES: usize = 72;
/// The highest cost of a hash that a client made: some seconds of work.
const BEARABLE_COST: u32 = 16;

/// The means by which callers prove who they are.
pub(super) struct Logins {
    node: Arc<LocalNode>,
    passwords: Passwords,
    refusals: Refusals,
    /// Signs and knows tokens that say themselves whose they are, if logins are to give these.
    pub(super) signed_tokens: Option<SignedTokens>,
    /// The token of the operator of this node's machine.
    pub(super) operator_token: OnceLock<String>,
}

impl Logins {
    pub(super) fn new(
        node: &Arc<LocalNode>,
        signed_tokens: Option<SignedTokens>,
        refusals: Refusals,
    ) -> Self {
        node.store.tokens().set_ttl(node.config.security.auth_token_ttl);
        let passwords = Passwords::new(node.config.security.bcrypt_cost);
        Self { node: Arc::clone(node), passwords, refusals, signed_tokens, operator_token: OnceLock::new() }
    }

    /// The hash of a password that is to be stored; empty for an empty one, which lets nobody in.
    ///
    /// # Errors
    /// [`Error::Invalid`] when it is too long, [`Error::Overloaded`] when too many wait.
    pub(super) async fn hash_password(&self, password: String) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::Invalid(format!("a password has at most {MAX_PASSWORD_BYTES} bytes")));
        }
        if password.is_empty() {
            return Ok(String::new());
        }
        let passwords = &self.passwords;
        let cost = passwords.cost;
        let hashed = passwords.run(move || bcrypt::hash_with_result(password, cost)).await;
        let parts = hashed.ok_or_else(|| self.refusals.by(Bound::Logins))?;
        let parts = parts
            .map_err(|error| Error::Internal { node: self.node.id(), reason: format!("bcrypt: {error}") })?;
        // As etcd writes it, which a snapshot may be restored by.
        Ok(parts.format_for_version(bcrypt::Version::TwoA))
    }

    /// The revision of the rules by which name and password belong together, as was found out lately.
    pub(super) fn recall_password(&self, name: &str, password: &str) -> Option<u64> {
        let passwords = &self.passwords;
        let at = passwords.recall(&passwords.tag(name, password)?)?;
        Some(at).filter(|at| self.node.store.rules().recognizes(name, *at))
    }

    /// Finds out whether name and password belong together; answers the revision of the rules by
    /// which they do.
    ///
    /// # Errors
    /// [`AccessRefusal::WrongPassword`] or [`AccessRefusal::NoPassword`] if not,
    /// [`Error::Overloaded`] when too many wait for that until the deadline.
    pub(super) async fn verify_password(
        &self,
        name: &str,
        password: &str,
        deadline: Deadline,
    ) -> Result<u64, Error> {
        let passwords = &self.passwords;
        let tag = passwords.tag(name, password);
        let rules = self.node.store.rules_now();
        let user = rules.user(name).ok();
        if user.is_some_and(|user| user.no_password) {
            return Err(AccessRefusal::NoPassword.into());
        }
        let hash = user.map(|user| user.hash.clone()).unwrap_or_default();
        let (password, cost) = (password.to_owned(), passwords.cost);
        let work = move || {
            if hash.is_empty() {
                // A name that nobody has takes as long as one that somebody has.
                drop(bcrypt::hash(password, cost));
                return false;
            }
            // One that somebody else made may take hours.
            let is_bearable =
                hash.parse::<bcrypt::HashParts>().is_ok_and(|it| it.get_cost() <= cost.max(BEARABLE_COST));
            is_bearable && bcrypt::verify(password, &hash).unwrap_or(false)
        };
        let verified = tokio::time::timeout_at(deadline.at, passwords.run(work)).await.ok().flatten();
        let is_right = verified.ok_or_else(|| self.refusals.by(Bound::Logins))?;
        if !is_right {
            return Err(AccessRefusal::WrongPassword.into());
        }
        if let Some(tag) = tag {
            passwords.remember(tag, rules.revision());
        }
        Ok(rules.revision())
    }
}
