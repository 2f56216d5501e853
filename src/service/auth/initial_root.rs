//! The first user: a node with `initial_root_password_hash` has its cluster begin with authentication on.
//!
//! A new cluster has no users, and making one takes a leader and four log entries. Until these are applied
//! here, the node serves only those who show the cluster's secret, so there is no moment at which it is open.
//! The option does nothing once authentication has been on, also if it was disabled since.

use std::sync::Weak;
use std::time::Duration;

use crate::auth::{AccessChange, ROOT, Rules};
use crate::command::{Command, Write};
use crate::consensus::consistency::Consistency;
use crate::error::Error;
use crate::service::Service;

/// Pause after an attempt that has failed.
const PAUSE: Duration = Duration::from_millis(200);

/// Makes `root` and enables authentication, unless that has happened. Ends then, or when the node has gone.
pub(in crate::service) async fn run(service: Weak<Service>) {
    while let Some(service) = service.upgrade().filter(|service| service.node.awaits_root()) {
        if let Err(error) = service.take_step_to_root().await {
            tracing::debug!(%error, "authentication is not enabled yet; retrying");
            drop(service);
            tokio::time::sleep(PAUSE).await;
        }
    }
}

impl Service {
    /// All members may do this at once. Each step has no author, so it is refused where it is applied if
    /// authentication is on by then: a late one can't set the password of `root` back.
    async fn take_step_to_root(&self) -> Result<(), Error> {
        if !self.consensus.has_leader() {
            return Err(Error::unavailable("no leader"));
        }
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        let hash = self.node.config.security.initial_root_password_hash.as_ref();
        let Some(hash) = hash.filter(|_| self.node.awaits_root()) else { return Ok(()) };
        self.share_members_key(self.node.patience()).await?;
        let step = next_step(&self.node.store.rules_now(), hash.expose());
        let is_last = step == AccessChange::Enable;
        self.write(&Command::of(Write::Access(step)), self.node.deadline()).await?;
        if is_last {
            tracing::info!(
                "authentication is enabled, and root has the password of initial_root_password_hash"
            );
        }
        Ok(())
    }
}

fn next_step(rules: &Rules, hash: &str) -> AccessChange {
    let (name, hash) = (ROOT.to_owned(), hash.to_owned());
    match rules.user(ROOT) {
        Err(_) => AccessChange::AddUser { name, hash, no_password: false },
        // Restored data may bring one along.
        Ok(root) if root.no_password => AccessChange::DeleteUser { name },
        Ok(root) if root.hash != hash => AccessChange::SetPassword { name, hash },
        Ok(root) if !root.roles.contains(ROOT) => {
            AccessChange::GrantRole { user: name, role: ROOT.to_owned() }
        }
        Ok(_) => AccessChange::Enable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::AccessRefusal;
    use crate::config::Secret;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::Credentials;

    #[test]
    fn a_cluster_that_begins_with_root_is_never_open_and_stays_as_its_operator_leaves_it() {
        let hash = Secret::from(bcrypt::hash("first", 4).unwrap());
        let node =
            Node::start(NOWHERE, |config| config.security.initial_root_password_hash = Some(hash.clone()));
        let service = &node.replica.service;
        let put = |caller: &crate::service::Caller| node.run(caller.write(Command::put("k", "v"))).map(drop);
        let early = put(&node.anyone()).unwrap_err();
        assert!(matches!(early, Error::Unavailable { has_no_cluster: true, .. }), "{early}");
        assert!(node.run(node.anyone().may_look()).is_err());

        node.run(node.replica.members.init(Vec::new())).unwrap();
        let refused = put(&node.anyone()).unwrap_err();
        assert!(matches!(refused, Error::Access(AccessRefusal::Anonymous)), "{refused}");
        let login = Some((ROOT.to_owned(), "first".to_owned()));
        let root = service.caller(Credentials { login, ..Credentials::default() });
        put(&root).unwrap();

        node.run(root.change_access(AccessChange::Disable)).unwrap();
        assert!(!service.node.awaits_root());
        put(&node.anyone()).unwrap();
    }

    #[test]
    fn a_root_that_is_there_already_gets_the_password_too() {
        for (hash, no_password) in [("older", false), ("", true)] {
            let there = AccessChange::AddUser { name: ROOT.to_owned(), hash: hash.to_owned(), no_password };
            let mut rules = Rules::default().changed(&there).unwrap().unwrap();
            while !rules.is_enabled() {
                rules = rules.changed(&next_step(&rules, "given")).unwrap().unwrap();
            }
            let root = rules.user(ROOT).unwrap();
            assert!(root.has_password() && root.hash == "given");
        }
    }
}
