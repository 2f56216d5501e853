//! Creates the initial `root` user, so that a cluster with `initial_root_password_hash` starts with
//! authentication enabled.
//!
//! A new cluster has no users, and creating one takes a leader and four log entries. Until this node has
//! applied them, it serves only clients that present the cluster secret, so it is never unsecured. The option
//! has no effect once authentication has been enabled, even if it was disabled later, unless this
//! node has since restored or recovered the cluster.
//!
//! Bitnami's `ETCD_ROOT_PASSWORD` has the same effect, but only on an empty cluster, whose clients it cannot lock out.
//! A member with an empty data directory learns whether its cluster is empty by catching up.

use std::sync::Weak;
use std::time::Duration;

use kvorum_core::auth::{AuthChange, AuthStore, ROOT};
use kvorum_core::command::{Command, Write};
use kvorum_core::error::Error;

use crate::consensus::consistency::Consistency;
use crate::service::Service;

/// Backoff after a failed attempt.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

/// Creates `root` and enables authentication, unless that has been done. Exits afterwards, or when the node
/// shuts down.
pub(in crate::service) async fn run(service: Weak<Service>) {
    while let Some(service) = service.upgrade().filter(|service| service.node.awaits_root()) {
        if let Err(error) = service.propose_initial_root_step().await {
            tracing::debug!(%error, "authentication is not enabled yet; retrying");
            drop(service);
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    if let Some(service) = service.upgrade()
        && service.node.state_machine.auth_store().was_never_enabled()
    {
        tracing::warn!(
            code = "config_warning",
            detail = "ETCD_ROOT_PASSWORD has no effect: the cluster is not empty; run `etcdctl user add root` and `etcdctl auth enable`",
            "configuration warning"
        );
    }
}

impl Service {
    /// Proposes the next step. All members may do so concurrently. The steps have no principal, so apply
    /// rejects them once authentication is enabled: a delayed step cannot reset the password of `root`.
    async fn propose_initial_root_step(&self) -> Result<(), Error> {
        if !self.consensus.has_leader() {
            return Err(Error::unavailable("no leader"));
        }

        // Catch up first, because another member may have completed the steps.
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        if !self.node.awaits_root() {
            return Ok(());
        }

        self.ensure_peer_key(self.node.request_timeout()).await?;
        let auth_store = self.node.state_machine.auth_store_arc();
        let Some(hash) = self.initial_root_hash(&auth_store).await? else { return Ok(()) };
        let step = next_step(&auth_store, &hash);
        let is_last = step == AuthChange::Enable;
        self.write(&Command::new(Write::Auth(step)), self.node.deadline()).await?;
        if is_last {
            tracing::info!("authentication enabled with the initial root password");
        }
        Ok(())
    }

    /// Returns the password hash that `root` is to have, if a password is configured.
    async fn initial_root_hash(&self, auth_store: &AuthStore) -> Result<Option<String>, Error> {
        let Some(password) = self.node.empty_cluster_password() else {
            let hash = self.node.config.security.initial_root_password_hash.as_ref();
            return Ok(hash.map(|hash| hash.expose().to_owned()));
        };

        // Each member's hash has its own salt, so the first one stays. Otherwise they would keep replacing it.
        if let Ok(root) = auth_store.user(ROOT) {
            return Ok(Some(root.hash.clone()));
        }
        self.authenticator.hash_password(password.to_owned(), None).await.map(Some)
    }
}

fn next_step(auth_store: &AuthStore, hash: &str) -> AuthChange {
    let name = ROOT.to_owned();
    let hash = hash.to_owned();
    match auth_store.user(ROOT) {
        Err(_) => AuthChange::AddUser { name, hash, no_password: false },
        // Restored data may already contain a `root` user.
        Ok(root) if root.no_password => AuthChange::DeleteUser { name },
        Ok(root) if root.hash != hash => AuthChange::SetPassword { name, hash },
        Ok(root) if !root.roles.contains(ROOT) => AuthChange::GrantRole { user: name, role: ROOT.to_owned() },
        Ok(_) => AuthChange::Enable,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kvorum_config::{EtcdNode, Secret};
    use kvorum_core::auth::AuthError;

    use super::*;
    use crate::admission::client_info::Client;
    use crate::admission::connections::Authenticator;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::Credentials;

    #[test]
    fn initial_root_secures_cluster_until_auth_is_disabled() {
        let hash = Secret::from(bcrypt::hash("first", 4).unwrap());
        let node =
            Node::start(NOWHERE, |config| config.security.initial_root_password_hash = Some(hash.clone()));
        let service = &node.replica.service;
        let put = |caller: &crate::service::Caller| node.run(caller.write(Command::put("k", "v"))).map(drop);
        let early = put(&node.anonymous()).unwrap_err();
        assert!(matches!(early, Error::Unavailable { has_no_cluster: true, .. }), "{early}");
        assert!(node.run(node.anonymous().may_view_status()).is_err());
        let junk = Authenticator::authenticate_cached(Arc::clone(service), Some("junk"), &Client::default());
        assert!(
            Authenticator::auth_enabled(&**service) && junk.is_none(),
            "its requests use the pre-auth pool"
        );
        assert!(node.run(node.anonymous().ensure_authenticated()).is_err());
        service.consensus.set_bootstrap_blocker(Some("waiting for 10.0.0.2".to_owned()));
        let stamped =
            node.anonymous().stamped_idempotency(Some(b"k"), Some(b"0000000000000001-1")).unwrap_err();
        assert!(
            matches!(stamped, Error::Unavailable { .. }) && !stamped.to_string().contains("10.0.0.2"),
            "{stamped}"
        );
        service.consensus.set_bootstrap_blocker(None);

        node.run(node.replica.members.bootstrap.init(Vec::new())).unwrap();
        let error = put(&node.anonymous()).unwrap_err();
        assert!(matches!(error, Error::Auth(AuthError::Anonymous)), "{error}");
        let login = Some((ROOT.to_owned(), "first".to_owned()));
        let root = service.caller(Credentials { login, ..Credentials::default() });
        put(&root).unwrap();

        node.run(root.change_auth(AuthChange::Disable)).unwrap();
        assert!(!service.node.awaits_root());
        put(&node.anonymous()).unwrap();
    }

    #[test]
    fn empty_cluster_password_resumes_its_own_steps_and_no_others() {
        let node = Node::start(NOWHERE, |config| {
            let root_password = Some(Secret::from("first".to_owned()));
            config.etcd = Some(EtcdNode { root_password, ..EtcdNode::default() });
        });
        let awaits_root = |auth_store: &AuthStore| node.replica.service.node.awaits_root_at(auth_store);
        let changed =
            |auth_store: &AuthStore, change: AuthChange| auth_store.with_change(&change).unwrap().unwrap();

        let mut auth_store = AuthStore::default();
        while !auth_store.is_enabled() {
            assert!(awaits_root(&auth_store));
            let with_role = changed(&auth_store, AuthChange::AddRole { name: "app".to_owned() });
            let without_role = changed(&with_role, AuthChange::DeleteRole { name: "app".to_owned() });
            assert!(!awaits_root(&with_role) && !awaits_root(&without_role));
            auth_store = changed(&auth_store, next_step(&auth_store, "hash"));
        }
        assert!(!awaits_root(&auth_store) && !awaits_root(&changed(&auth_store, AuthChange::Disable)));
    }

    #[test]
    fn existing_root_gets_initial_password() {
        for (hash, no_password) in [("older", false), ("", true)] {
            let add_root = AuthChange::AddUser { name: ROOT.to_owned(), hash: hash.to_owned(), no_password };
            let mut auth_store = AuthStore::default().with_change(&add_root).unwrap().unwrap();
            while !auth_store.is_enabled() {
                auth_store = auth_store.with_change(&next_step(&auth_store, "given")).unwrap().unwrap();
            }
            let root = auth_store.user(ROOT).unwrap();
            assert!(root.has_password() && root.hash == "given");
        }
    }
}
