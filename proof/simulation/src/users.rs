//! The users of a run whose nodes require a login.

use std::rc::Rc;
use std::time::Duration;

use kvorum::auth::{AccessChange, AccessRefusal, Grant, ROOT, Right};
use kvorum::error::Error;
use kvorum::keyspace::KeyRange;
use kvorum_torture::history::keys;
use tokio::time::{sleep, timeout};

use crate::cluster::Cluster;
use crate::trace;

/// Somebody who calls nodes. The password of a user is its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    /// May do everything.
    Operator,
    /// May read and write all keys that clients work on.
    Worker,
    /// May read and write what it is allowed to at times.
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

/// The role of the workers.
const WORK: &str = "work";

/// Adds the users, and lets nodes require a login; false if they don't.
pub(crate) async fn introduce(cluster: &Rc<Cluster>) -> bool {
    let worker = User::Worker.name().to_owned();
    let mut changes = vec![
        AccessChange::GrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() },
        AccessChange::AddRole { name: WORK.to_owned() },
        AccessChange::GrantRole { user: worker, role: WORK.to_owned() },
    ];
    for prefix in [keys::REGISTER, keys::SEED, keys::LIST, keys::COUNTER, keys::BANK, keys::LOCK] {
        let grant = Grant { keys: KeyRange::prefix(prefix), permission: Right::ReadWrite };
        changes.push(AccessChange::GrantKeys { role: WORK.to_owned(), grant });
    }
    changes.push(AccessChange::Enable);
    for _ in 0..20 {
        let Some((scope, service)) = cluster.service(1) else { return false };
        let operator = service.caller(cluster.operator());
        let changes = changes.clone();
        let introducing = scope.handle().spawn(async move {
            for user in [User::Operator, User::Worker, User::Guest] {
                let name = user.name().to_owned();
                match operator.add_user(name.clone(), Some(name)).await {
                    Ok(()) | Err(Error::Access(AccessRefusal::UserExists)) => {}
                    Err(error) => return Err(error),
                }
            }
            for change in changes {
                match operator.change_access(change).await {
                    Ok(()) | Err(Error::Access(AccessRefusal::RoleExists)) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        });
        match timeout(Duration::from_secs(30), introducing).await {
            Ok(Ok(Ok(()))) => return true,
            told => trace::note(|| format!("introducing users: {told:?}")),
        }
        sleep(Duration::from_millis(200)).await;
    }
    false
}
