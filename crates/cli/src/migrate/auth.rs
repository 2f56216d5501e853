//! Migrates the changes to users, passwords and roles since the snapshot, at the cutover.
//!
//! Alarms do not block such changes. They are therefore copied before the freeze, and compared during it.
//!
//! A password change ends the user's logins, and the command knows only the hash of the new password. The
//! password of its own user in the new cluster is therefore set by its very last request.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_etcd_proto::etcdserverpb as pb;
use serde::Serialize;
use tonic::{Code, Status};

use super::auth_steps::{AuthState, Step, User, apply_step, steps};
use super::endpoint::{MIGRATION, Side, is_login_rejected};
use super::passwords::{PasswordReader, Passwords, auth_revision};
use crate::auth::ROOT;
use crate::credential_args::{Credentials, Password};
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// What was copied, and what the copy lacks. Its fields are part of the JSON summary.
#[derive(Default, Clone, Serialize)]
pub(super) struct AuthReport {
    /// The users whose password this run has set in the new cluster.
    copied_passwords: BTreeSet<String>,
    /// The roles with permissions that were not copied.
    pub(super) incomplete_roles: BTreeSet<String>,
}

impl AuthReport {
    /// Returns the line that names the users whose password this run has set, if there are any.
    pub(super) fn copied_passwords_notice(&self) -> Option<String> {
        let names = list(self.copied_passwords.iter())?;
        Some(format!("Copied the passwords of these users to the new cluster: {names}"))
    }
}

/// Copies users, passwords and roles.
#[derive(Default)]
pub(super) struct AuthSync {
    pub(super) report: AuthReport,
    old_passwords: PasswordReader,
    new_passwords: PasswordReader,
    /// The passwords that are left for [`Self::finish`].
    deferred: Passwords,
}

impl AuthSync {
    /// Makes the new cluster's users, passwords and roles match the old one's.
    ///
    /// # Errors
    /// A [`Failure`] if authentication is enabled in only one cluster, the new one cannot take a password, or a
    /// request fails.
    pub(super) async fn sync(&mut self, old: &Side, new: &Side, io: &mut Io<'_>) -> Result<(), Failure> {
        let steps = self.compare(old, new, io).await?;
        if steps.is_empty() {
            return Ok(());
        }
        self.apply(steps, new).await?;

        // The steps have changed the auth revision. Download the snapshot now, and not during the freeze.
        self.new_passwords.read(new, io).await.map(drop)
    }

    /// Checks that both clusters have the same users, passwords and roles. If not, syncs once more and checks
    /// again.
    ///
    /// # Errors
    /// Same as [`Self::sync`]. Also a [`Failure`] if they still differ.
    pub(super) async fn verify(&mut self, old: &Side, new: &Side, io: &mut Io<'_>) -> Result<(), Failure> {
        let steps = self.compare(old, new, io).await?;
        if steps.is_empty() {
            return Ok(());
        }
        self.apply(steps, new).await?;

        let steps = self.compare(old, new, io).await?;
        let Some(first) = steps.first() else { return Ok(()) };
        let message = format!(
            "users and roles still differ after they were copied again, first at {}",
            first.subject()
        );
        Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
            .hint("stop whatever changes them in either cluster, and run this again"))
    }

    /// Sets the passwords whose change may end the command's own login. No request to `new` may follow.
    ///
    /// # Errors
    /// A [`Failure`] if a request fails.
    pub(super) async fn finish(&mut self, new: &Side) -> Result<(), Failure> {
        for (user, password) in self.deferred.clone() {
            // If the response is lost, the retry logs in with the password that has just been replaced.
            if let Err(status) = apply_step(new, Step::SetPassword { user: user.clone(), password }).await
                && !is_login_rejected(&status)
            {
                return Err(new.failure(&status).with_context(&format!("while copying user {user}")));
            }
            self.deferred.remove(&user);
            self.report.copied_passwords.insert(user);
        }
        Ok(())
    }

    /// Returns the credentials that `new` will need after [`Self::finish`], if the current ones may then fail.
    ///
    /// # Errors
    /// A [`Failure`] if the command knows no such password, or a request fails.
    pub(super) async fn later_credentials(
        &self,
        old: &Side,
        new: &Side,
    ) -> Result<Option<Credentials>, Failure> {
        let will_match = |name: &str, password: &Password| {
            let hash = self.deferred.get(name).map(|deferred| String::from_utf8_lossy(&deferred.hash));
            hash.is_some_and(|hash| bcrypt::verify(password.text(), &hash).unwrap_or(false))
        };
        let Some(names) = list(self.deferred.keys()) else { return Ok(None) };
        let will_work =
            matches!(new.credentials(), Credentials::User { name, password } if will_match(name, password));
        if will_work || !is_enabled(new).await.map_err(|status| new.failure(&status))? {
            return Ok(None);
        }

        // The old cluster's password goes to the new one only if it is about to be that user's there too.
        match (old.credentials(), new.credentials()) {
            (Credentials::User { password, .. }, Credentials::User { name, .. })
                if will_match(name, password) =>
            {
                return Ok(Some(Credentials::User { name: name.clone(), password: password.clone() }));
            }
            (login @ Credentials::User { .. }, Credentials::Token(_)) => return Ok(Some(login.clone())),
            _ => {}
        }
        let message = format!(
            "the cutover would replace the password of {names} in the new cluster, and might then renew no leases there"
        );
        Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(
            "give that user its current password in the new cluster with `etcdctl user passwd`, and run this again \
             with that password in --user",
        ))
    }

    /// Returns the warning that names the users whose password [`Self::finish`] has not set, if there are any.
    pub(super) fn outdated_passwords_warning(&self) -> Option<String> {
        let names = list(self.deferred.keys())?;
        Some(format!(
            "warning: these users may still have an outdated password in the new cluster, until you set it \
             with `etcdctl user passwd`: {names}"
        ))
    }

    /// Returns the steps that would make the new cluster match the old one, except for the deferred ones.
    async fn compare(&mut self, old: &Side, new: &Side, io: &mut Io<'_>) -> Result<Vec<Step>, Failure> {
        ensure_same_setting(old, new).await?;
        // Reading can take long. The old cluster comes last, because it is the one that keeps changing.
        let found = read(new, &mut self.new_passwords, io).await?;
        let wanted = read(old, &mut self.old_passwords, io).await?;
        self.report.copied_passwords.retain(|user| wanted.users.contains_key(user));
        self.report.incomplete_roles.clone_from(&wanted.incomplete_roles);

        let mut steps = steps(&wanted, &found);
        ensure_hashes_accepted(new, &steps).await?;

        self.deferred.clear();
        steps.retain(|step| {
            let Step::SetPassword { user, password } = step else { return true };
            let is_deferred =
                found.users.get(user).is_some_and(|found| may_be_logged_in_as(new, user, found));
            if is_deferred {
                self.deferred.insert(user.clone(), password.clone());
            }
            !is_deferred
        });
        Ok(steps)
    }

    async fn apply(&mut self, steps: Vec<Step>, new: &Side) -> Result<(), Failure> {
        for step in steps {
            let password_of =
                if let Step::SetPassword { user, .. } = &step { Some(user.clone()) } else { None };
            let context = format!("while copying {}", step.subject());
            let error_if_done = step.error_if_done();
            if let Err(status) = apply_step(new, step).await
                && error_if_done != Some(status.message())
            {
                return Err(new.failure(&status).with_context(&context));
            }
            self.report.copied_passwords.extend(password_of);
        }
        Ok(())
    }
}

/// Joins `names` with commas. Returns `None` if there are none.
fn list<'a>(names: impl Iterator<Item = &'a String>) -> Option<String> {
    let names: Vec<_> = names.map(String::as_str).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Returns whether the command's login to `side` may depend on the password of its user `name`.
fn may_be_logged_in_as(side: &Side, name: &str, user: &User) -> bool {
    if user.password.hash.is_empty() {
        return false;
    }
    match side.credentials() {
        Credentials::Anonymous => false,
        Credentials::User { name: own, .. } => own == name,
        // A token does not name its user, who must have this role.
        Credentials::Token(_) => user.roles.contains(ROOT),
    }
}

/// Checks that the new cluster accepts the password hashes in `steps`. etcd 3.4 would ignore a hash, and let
/// anyone log in with the empty password.
async fn ensure_hashes_accepted(new: &Side, steps: &[Step]) -> Result<(), Failure> {
    let users = steps
        .iter()
        .filter_map(|step| if let Step::SetPassword { user, .. } = step { Some(user) } else { None });
    let Some(names) = list(users) else { return Ok(()) };

    // etcd 3.5 introduced both `hashedPassword` and `AuthStatus`.
    if auth_revision(new).await.map_err(|status| new.failure(&status))?.is_some() {
        return Ok(());
    }
    let message = format!(
        "the new cluster is etcd 3.4, to which the passwords of these users cannot be copied: {names}"
    );
    Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(
        "upgrade it to etcd 3.5 or later; or start again from a new snapshot, and set no password until the cutover",
    ))
}

/// Checks that authentication is enabled in both clusters or in neither. The migration does not change that
/// itself, because it may not have the password of `root`.
async fn ensure_same_setting(old: &Side, new: &Side) -> Result<(), Failure> {
    let in_old = is_enabled(old).await.map_err(|status| old.failure(&status))?;
    let in_new = is_enabled(new).await.map_err(|status| new.failure(&status))?;
    let (message, hint) = match (in_old, in_new) {
        (true, true) | (false, false) => return Ok(()),
        (true, false) => (
            "authentication is enabled in the old cluster, but not in the new one",
            "enable it there with `kvorum auth enable` or `etcdctl auth enable`, and run this again with --user \
             root; or start again from a new snapshot",
        ),
        (false, true) => (
            "authentication is enabled in the new cluster, but not in the old one",
            "disable it there with `etcdctl auth disable`, or enable it in the old one, and run this again",
        ),
    };
    Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(hint))
}

/// Returns whether authentication is enabled.
async fn is_enabled(side: &Side) -> Result<bool, Status> {
    match side.auth_status(pb::AuthStatusRequest {}).await {
        Ok(response) => return Ok(response.enabled),
        Err(status) if status.code() == Code::Unimplemented => {}
        Err(status) => return Err(status),
    }

    // etcd 3.4 has no `AuthStatus`. It rejects a login without a name either way, but for different reasons.
    match side.authenticate(pb::AuthenticateRequest::default()).await {
        Err(status) if status.code() == Code::FailedPrecondition => Ok(false),
        Err(status) if status.code() != Code::InvalidArgument => Err(status),
        Ok(_) | Err(_) => Ok(true),
    }
}

/// Reads the users, passwords and roles of a cluster. This takes many requests, and so is not atomic.
async fn read(side: &Side, passwords: &mut PasswordReader, io: &mut Io<'_>) -> Result<AuthState, Failure> {
    let users = read_users(side).await.map_err(|status| side.failure(&status))?;
    let mut state = read_roles(side).await.map_err(|status| side.failure(&status))?;
    let mut passwords = passwords.read(side, io).await?;
    for (name, roles) in users {
        // The user may have been deleted after it was listed.
        let Some(password) = passwords.remove(&name) else { continue };
        state.users.insert(name, User { roles, password });
    }
    Ok(state)
}

/// Returns the roles of each user.
async fn read_users(side: &Side) -> Result<BTreeMap<String, BTreeSet<String>>, Status> {
    let mut users = BTreeMap::new();
    for name in side.user_list(pb::AuthUserListRequest {}).await?.users {
        let response = side.user_get(pb::AuthUserGetRequest { name: name.clone() }).await;
        let Some(user) = unless_deleted(response)? else { continue };
        users.insert(name, user.roles.into_iter().collect());
    }
    Ok(users)
}

/// Returns a state with the roles of a cluster, and no users.
async fn read_roles(side: &Side) -> Result<AuthState, Status> {
    let mut state = AuthState::default();
    for name in side.role_list(pb::AuthRoleListRequest {}).await?.roles {
        let response = side.role_get(pb::AuthRoleGetRequest { role: name.clone() }).await;
        let Some(role) = unless_deleted(response)? else { continue };
        state.add_role(name, role.perm);
    }
    Ok(state)
}

/// Returns `None` for a user or role that was deleted after it was listed.
fn unless_deleted<T>(response: Result<T, Status>) -> Result<Option<T>, Status> {
    match response {
        Ok(found) => Ok(Some(found)),
        Err(status) if status.code() == Code::FailedPrecondition => Ok(None),
        Err(status) => Err(status),
    }
}
