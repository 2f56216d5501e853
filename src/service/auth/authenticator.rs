//! Whether a name and a password belong together, by the rules that this node knows.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use tokio::sync::OnceCell;

use super::bcrypt_pool::{Passwords, Ticket};
use crate::admission::overload::Refusals;
use crate::auth::AccessRefusal;
use crate::context::LocalNode;
use crate::error::Error;
use crate::limit::Bound;
use crate::service::SignedTokens;

/// Longest password: bcrypt looks at no further byte.
const MAX_PASSWORD_BYTES: usize = 72;
/// The highest cost of a hash that a client made: some seconds of work.
const BEARABLE_COST: u32 = 16;

/// The means by which callers prove who they are.
pub(in crate::service) struct Logins {
    node: Arc<LocalNode>,
    passwords: Arc<Passwords>,
    refusals: Refusals,
    /// Signs and knows tokens that say themselves whose they are, if logins are to give these.
    pub(in crate::service) signed_tokens: Option<SignedTokens>,
    /// The token of the operator of this node's machine.
    pub(in crate::service) operator_token: OnceLock<String>,
}

/// The one token that all get whose equal logins were checked together. So each token costs the work of a
/// check, which bounds how many somebody can make.
#[derive(Default)]
pub(in crate::service) struct SharedToken {
    /// Its secret part, which stays when a caller goes away while the members are told of it.
    pub(in crate::service) letters: OnceLock<String>,
    /// All of it, once the members know it.
    pub(in crate::service) whole: OnceCell<String>,
}

impl Logins {
    pub(in crate::service) fn new(
        node: &Arc<LocalNode>,
        signed_tokens: Option<SignedTokens>,
        refusals: Refusals,
    ) -> Self {
        node.store.tokens().set_ttl(node.config.security.auth_token_ttl);
        let passwords = Arc::new(Passwords::new(node.config.security.bcrypt_cost, node.runtime.clone()));
        Self { node: Arc::clone(node), passwords, refusals, signed_tokens, operator_token: OnceLock::new() }
    }

    /// The hash of a password that is to be stored; empty for an empty one, which lets nobody in.
    ///
    /// # Errors
    /// [`Error::Invalid`] when it is too long, [`Error::Overloaded`] when too many wait.
    pub(in crate::service) async fn hash_password(
        &self,
        password: String,
        from: Option<SocketAddr>,
    ) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::Invalid(format!("a password has at most {MAX_PASSWORD_BYTES} bytes")));
        }
        if password.is_empty() {
            return Ok(String::new());
        }
        let cost = self.passwords.cost;
        let ticket = Ticket::of(from, "", None);
        let hashed = self.passwords.run(ticket, move || bcrypt::hash_with_result(password, cost)).await;
        let hashed = hashed.ok_or_else(|| self.too_many())?;
        let parts = (*hashed).as_ref().map_err(|error| self.node.internal(format!("bcrypt: {error}")))?;
        // As etcd writes it, which a snapshot may be restored by.
        Ok(parts.format_for_version(bcrypt::Version::TwoA))
    }

    /// The refusal of a password that has found no place in the line, or not the time for its turn.
    pub(in crate::service) fn too_many(&self) -> Error {
        self.refusals.by(Bound::Logins)
    }

    fn ticket(&self, name: &str, password: &str, hash: &str, from: Option<SocketAddr>) -> Ticket {
        Ticket::of(from, name, self.passwords.tag(name, password, hash))
    }

    /// The revision of the rules by which name and password belong together, as was found out lately for the
    /// address `from`.
    pub(in crate::service) fn recall_password(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Option<u64> {
        let rules = self.node.store.rules();
        let hash = rules.user(name).map_or("", |user| &user.hash);
        let at = self.passwords.recall(self.ticket(name, password, hash, from))?;
        Some(at).filter(|at| rules.recognizes(name, *at))
    }

    /// Finds out whether name and password belong together, however long the turn of the address `from` takes
    /// to come. Answers the revision of the rules by which they do, and the place for a token.
    ///
    /// # Errors
    /// [`AccessRefusal::WrongPassword`] or [`AccessRefusal::NoPassword`] if not,
    /// [`Error::Overloaded`] when too many wait.
    pub(in crate::service) async fn verify_password(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<(u64, Arc<SharedToken>), Error> {
        let (at, hash) = {
            let rules = self.node.store.rules();
            let user = rules.user(name).ok();
            if user.is_some_and(|user| user.no_password) {
                return Err(AccessRefusal::NoPassword.into());
            }
            (rules.revision(), user.map(|user| user.hash.clone()).unwrap_or_default())
        };
        let ticket = self.ticket(name, password, &hash, from);
        let password: Vec<u8> = password.bytes().take(MAX_PASSWORD_BYTES).collect();
        let passwords = Arc::clone(&self.passwords);
        let work = move || {
            is_right(&password, &hash, passwords.cost).then(|| {
                // Here too, for a caller who has given up meanwhile and comes again.
                passwords.remember(ticket, at);
                Arc::<SharedToken>::default()
            })
        };
        let found = self.passwords.run(ticket, work).await.ok_or_else(|| self.too_many())?;
        let token = Option::clone(&found).ok_or(AccessRefusal::WrongPassword)?;
        self.passwords.remember(ticket, at);
        Ok((at, token))
    }
}

/// Whether `hash` is that of the password. `cost` is that of the hashes which this node makes.
fn is_right(password: &[u8], hash: &str, cost: u32) -> bool {
    if hash.is_empty() {
        // A name that nobody has takes as long as one that somebody has.
        drop(bcrypt::hash(password, cost));
        return false;
    }
    // One that somebody else made may take hours.
    let is_bearable =
        hash.parse::<bcrypt::HashParts>().is_ok_and(|it| it.get_cost() <= cost.max(BEARABLE_COST));
    is_bearable && bcrypt::verify(password, hash).unwrap_or(false)
}
