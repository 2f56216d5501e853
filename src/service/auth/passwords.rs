//! Password authentication against this node's auth store.

use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};

use kvorum_core::auth::{AuthError, User};
use kvorum_core::error::Error;
use kvorum_core::overload_limit::LimitKind;
use tokio::sync::OnceCell;

use super::bcrypt_pool::{BcryptPool, JobKey};
use crate::admission::overload::OverloadReporter;
use crate::context::NodeContext;
use crate::service::JwtProvider;

/// Maximum password length; bcrypt ignores further bytes.
const MAX_PASSWORD_BYTES: usize = 72;
/// Maximum bcrypt cost accepted in a client-supplied hash. It takes a few seconds to verify.
const MAX_BCRYPT_COST: u32 = 16;

/// Verifies passwords, and holds the node's token issuers.
pub(in crate::service) struct PasswordAuthenticator {
    node: Arc<NodeContext>,
    bcrypt_pool: Arc<BcryptPool>,
    overload: OverloadReporter,
    /// Signs and verifies JWTs, if logins are configured to issue them.
    pub(in crate::service) jwt: Option<JwtProvider>,
    /// The token of the local operator.
    pub(in crate::service) operator_token: OnceLock<String>,
}

/// The tokens of identical logins that were verified together. Tokens thus cost bcrypt checks, which limits how many a
/// client can create.
#[derive(Default)]
pub(in crate::service) struct CheckTokens {
    /// The one for all logins that can share theirs.
    pub(in crate::service) shared: IssuedToken,
    /// The number of logins that have asked for their own.
    pub(in crate::service) own: AtomicUsize,
}

/// A token that is being issued.
#[derive(Default)]
pub(in crate::service) struct IssuedToken {
    /// The secret part. It survives a client that disconnects while the login is being replicated.
    pub(in crate::service) secret: OnceLock<String>,
    /// The full token, once the login is replicated.
    pub(in crate::service) full: OnceCell<String>,
}

impl PasswordAuthenticator {
    pub(in crate::service) fn new(
        node: &Arc<NodeContext>,
        jwt: Option<JwtProvider>,
        overload: OverloadReporter,
    ) -> Self {
        node.state_machine.tokens().set_ttl(node.config.security.auth_token_ttl);
        let bcrypt_pool = Arc::new(BcryptPool::new(node.config.security.bcrypt_cost, node.runtime.clone()));
        Self { node: Arc::clone(node), bcrypt_pool, overload, jwt, operator_token: OnceLock::new() }
    }

    /// Hashes a password for storage. An empty password gives an empty hash, which never verifies.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the password is too long, [`Error::Overloaded`] if the queue is full.
    pub(in crate::service) async fn hash_password(
        &self,
        password: String,
        from: Option<SocketAddr>,
    ) -> Result<String, Error> {
        if password.len() > MAX_PASSWORD_BYTES {
            return Err(Error::Invalid(format!(
                "password too long; the limit is {MAX_PASSWORD_BYTES} bytes"
            )));
        }
        if password.is_empty() {
            return Ok(String::new());
        }

        let cost = self.bcrypt_pool.cost;
        let job_key = JobKey::new(from, "", None);
        let hashed = self.bcrypt_pool.run(job_key, move || bcrypt::hash_with_result(password, cost)).await;
        let hashed = hashed.ok_or_else(|| self.overloaded())?;
        let parts = (*hashed).as_ref().map_err(|error| self.node.internal(format!("bcrypt: {error}")))?;
        // Use etcd's hash format, because a snapshot may be restored into etcd.
        Ok(parts.format_for_version(bcrypt::Version::TwoA))
    }

    /// Returns the overload error for a password check that found the queue full or timed out in it.
    pub(in crate::service) fn overloaded(&self) -> Error {
        self.overload.reject(LimitKind::PasswordChecks)
    }

    fn job_key(&self, name: &str, password: &str, user: Option<&User>, from: Option<SocketAddr>) -> JobKey {
        let hash = user.map_or("", |user| &user.hash);
        let old_hash = user.and_then(|user| user.old_password.as_ref()).map_or("", |old| &old.hash);
        JobKey::new(from, name, self.bcrypt_pool.tag(&[name, password, hash, old_hash]))
    }

    /// Looks up a recent successful check of these credentials from the address `from`. Returns the auth
    /// revision at which they were verified.
    pub(in crate::service) fn verify_cached(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Option<u64> {
        let auth_store = self.node.state_machine.auth_store();
        let at = self.bcrypt_pool.cached_revision(self.job_key(
            name,
            password,
            auth_store.user(name).ok(),
            from,
        ))?;
        Some(at).filter(|at| auth_store.is_login_valid(name, *at))
    }

    /// Verifies a user name and password, waiting without a timeout in the fair queue of the address `from`.
    /// Returns the auth revision at which the login counts as made, and the tokens of that check.
    ///
    /// # Errors
    /// [`AuthError::WrongPassword`] or [`AuthError::NoPassword`] if verification fails,
    /// [`Error::Overloaded`] if the queue is full.
    pub(in crate::service) async fn verify_password(
        &self,
        name: &str,
        password: &str,
        from: Option<SocketAddr>,
    ) -> Result<(u64, Arc<CheckTokens>), Error> {
        let auth_store = self.node.state_machine.auth_store_arc();
        let user = auth_store.user(name).ok();
        if user.is_some_and(|user| user.no_password) {
            return Err(AuthError::NoPassword.into());
        }

        // An unknown user gets an empty hash, which never verifies.
        let current = (user.map_or_default(|user| user.hash.clone()), auth_store.revision());
        let old = user
            .and_then(|user| user.old_password.as_ref())
            .map(|old| (old.hash.clone(), old.login_revision()));
        let job_key = self.job_key(name, password, user, from);
        drop(auth_store);

        let password: Vec<u8> = password.bytes().take(MAX_PASSWORD_BYTES).collect();
        let bcrypt_pool = Arc::clone(&self.bcrypt_pool);
        let work = move || {
            let mut passwords = std::iter::once(current).chain(old);
            let (_, at) = passwords.find(|(hash, _)| password_matches(&password, hash, bcrypt_pool.cost))?;
            // Cache it here too, for a client that has disconnected meanwhile and will retry.
            bcrypt_pool.cache_success(job_key, at);
            Some((at, Arc::<CheckTokens>::default()))
        };

        let result = self.bcrypt_pool.run(job_key, work).await.ok_or_else(|| self.overloaded())?;
        let (at, tokens) = Option::clone(&result).ok_or(AuthError::WrongPassword)?;
        self.bcrypt_pool.cache_success(job_key, at);
        Ok((at, tokens))
    }
}

/// Returns whether `password` matches `hash`. `cost` is this node's configured bcrypt cost.
fn password_matches(password: &[u8], hash: &str, cost: u32) -> bool {
    if hash.is_empty() {
        // Take as long for an unknown user as for an existing one, to prevent user enumeration.
        drop(bcrypt::hash(password, cost));
        return false;
    }
    // A client-supplied hash could take hours to verify.
    let cost_allowed =
        hash.parse::<bcrypt::HashParts>().is_ok_and(|it| it.get_cost() <= cost.max(MAX_BCRYPT_COST));
    cost_allowed && bcrypt::verify(password, hash).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kvorum_core::auth::{AuthChange, ROOT};
    use tokio::time::timeout;

    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::metrics::MetricsVisibility;
    use crate::service::{Caller, Credentials};

    fn node_with_root() -> Node {
        let node = Node::start_single_voter(NOWHERE, |config| {
            config.limits.request_timeout = Duration::from_secs(3_600);
        });
        node.run(node.anonymous().add_user(ROOT.to_owned(), Some("right".to_owned()))).unwrap();
        let grant = AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() };
        for change in [grant, AuthChange::Enable] {
            node.run(node.anonymous().change_auth(change)).unwrap();
        }
        node
    }

    fn scraper(node: &Node, password: &str) -> Caller {
        let login = Some((ROOT.to_owned(), password.to_owned()));
        node.replica.service.caller(Credentials { login, ..Credentials::default() })
    }

    #[test]
    fn scrape_waits_for_a_slow_password_check() {
        let node = node_with_root();
        let scraper = scraper(&node, "right");
        let release = node.replica.service.authenticator.bcrypt_pool.occupy();
        node.run(async {
            let mut scrape = Box::pin(scraper.metrics_visibility());
            timeout(Duration::from_secs(3), &mut scrape).await.expect_err("the scrape must wait");
            release();
            assert_ne!(scrape.await, MetricsVisibility::Public);
        });
    }

    #[test]
    fn scrape_needs_no_quorum() {
        let node = node_with_root();
        node.lose_quorum();
        for (password, is_public) in [("right", false), ("wrong", true)] {
            let scraper = scraper(&node, password);
            let visibility =
                node.run(async { timeout(Duration::from_secs(60), scraper.metrics_visibility()).await });
            assert_eq!(visibility.unwrap() == MetricsVisibility::Public, is_public, "{password}");
        }
    }
}
