//! Users for runs with authentication enabled.

use std::rc::Rc;
use std::time::Duration;

use kvorum_core::auth::{AuthChange, AuthError, Permission, PermissionType, ROOT};
use kvorum_core::error::Error;
use kvorum_core::keyspace::KeyRange;
use kvorum_torture::history::keys;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::trace;

/// The identity of a client. Each user's password is its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    /// Has all permissions.
    Operator,
    /// May read and write all workload keys.
    Worker,
    /// Has permissions that are granted and revoked during the run.
    Guest,
}

impl User {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Operator => ROOT,
            Self::Worker => "worker",
            Self::Guest => "guest",
        }
    }
}

/// The workers' role.
const WORKER_ROLE: &str = "work";

/// Adds the users and enables authentication. Returns whether that succeeded.
pub(crate) async fn set_up_auth(cluster: &Rc<Cluster>) -> bool {
    let worker = User::Worker.name().to_owned();
    let mut changes = vec![
        AuthChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
        AuthChange::AddRole { name: WORKER_ROLE.to_owned() },
        AuthChange::GrantRole { user: worker, role: WORKER_ROLE.to_owned() },
    ];
    for prefix in [keys::REGISTER, keys::BASE, keys::LIST, keys::COUNTER, keys::BANK, keys::LOCK] {
        let grant = Permission { keys: KeyRange::prefix(prefix), permission: PermissionType::ReadWrite };
        changes.push(AuthChange::GrantKeys { role: WORKER_ROLE.to_owned(), grant });
    }
    changes.push(AuthChange::Enable);
    for _ in 0..20 {
        let Some((scope, service)) = cluster.service(1) else { return false };
        let operator = service.caller(cluster.operator());
        let changes = changes.clone();
        let task = scope.handle().spawn(async move {
            for user in [User::Operator, User::Worker, User::Guest] {
                let name = user.name().to_owned();
                match operator.add_user(name.clone(), Some(name)).await {
                    Ok(()) | Err(Error::Auth(AuthError::UserExists)) => {}
                    Err(error) => return Err(error),
                }
            }
            for change in changes {
                match operator.change_auth(change).await {
                    Ok(()) | Err(Error::Auth(AuthError::RoleExists)) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        });
        match timeout(Duration::from_secs(30), task).await {
            Ok(Ok(Ok(()))) => return true,
            result => trace::record(|| format!("auth setup: {result:?}")),
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}
