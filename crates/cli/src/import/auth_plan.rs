//! Decides what becomes of a snapshot's users and roles, before the import writes anything.
//!
//! Invariant: keys that authentication protected in etcd are written only to a cluster that has authentication
//! enabled, unless the user passes `--keys-only` (I16).

use kvorum_client::{Client, Error};
use kvorum_etcd_snapshot::Auth;

use super::temporary_user;
use crate::auth::ROOT;
use crate::failure::Failure;
use crate::role::MONITORING;

/// Error code of an import that would leave protected keys open.
const ERROR_CODE: &str = "import_unprotected";

/// When the snapshot's users and roles are imported.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AuthPlan {
    /// Never, and neither are its alarms. `exposes_keys` says whether its keys lose their protection.
    KeysOnly { exposes_keys: bool },
    /// Never, because it has none.
    Nothing,
    /// Never, because the cluster has the user or role `other`, and unrelated permissions must not be mixed.
    KeepOwn { other: String },
    /// After the keys, which need no protection or already have it.
    AfterKeys,
    /// Before the keys, and then authentication is enabled.
    BeforeKeys,
}

/// Returns the plan for a snapshot with `auth`. It only reads from the cluster.
///
/// # Errors
/// A [`Failure`] if the snapshot's keys cannot be protected, or the caller may not list the users.
pub(super) async fn decide(client: &Client, auth: &Auth, keys_only: bool) -> Result<AuthPlan, Failure> {
    if keys_only {
        let exposes_keys = auth.enabled && !client.auth_status().await?.enabled;
        return Ok(AuthPlan::KeysOnly { exposes_keys });
    }
    if !auth.enabled && auth.users.is_empty() && auth.roles.is_empty() {
        return Ok(AuthPlan::Nothing);
    }

    // The listing is linearizable, so the status that follows it is not stale.
    let other = unrelated_name(client, auth).await.map_err(|error| {
        let is_denied = matches!(error, Error::PermissionDenied { .. });
        let hint =
            "the snapshot has users or roles: import it as a user with the root role, or add --keys-only";
        Failure::from_client_error(error, is_denied.then_some(hint)).with_context("nothing was imported")
    })?;
    let needs_protection = auth.enabled && !client.auth_status().await?.enabled;
    if !needs_protection {
        return Ok(other.map_or(AuthPlan::AfterKeys, |other| AuthPlan::KeepOwn { other }));
    }

    if let Some(other) = other {
        let obstacle = format!("the cluster has the user or role {other:?}, which is not in the snapshot");
        return Err(refusal(&obstacle, "delete the users and roles that the snapshot lacks"));
    }

    // Authentication cannot be enabled without an administrator. An existing root is left unchanged.
    if client.users().await?.iter().any(|user| user == ROOT) {
        if !client.user_roles(ROOT).await?.iter().any(|role| role == ROOT) {
            return Err(refusal(
                "the cluster's user root lacks the root role",
                "run `kvorum user delete root`",
            ));
        }
    } else if !auth.users.iter().any(|user| user.name == ROOT && user.roles.iter().any(|role| role == ROOT)) {
        return Err(refusal("the snapshot has no user root with the root role", "use another snapshot"));
    }
    Ok(AuthPlan::BeforeKeys)
}

/// Returns a user or role of the cluster that is not in `auth`, if there is one.
pub(super) async fn unrelated_name(client: &Client, auth: &Auth) -> Result<Option<String>, Error> {
    let mut users = client.users().await?;
    users.retain(|name| !temporary_user::is_temporary(name));
    let mut roles = client.roles().await?;
    roles.retain(|name| name != MONITORING);

    let other_user = users.iter().find(|name| auth.users.iter().all(|user| user.name != name.as_bytes()));
    let other_role = roles.iter().find(|name| auth.roles.iter().all(|role| role.name != name.as_bytes()));
    Ok(other_user.or(other_role).cloned())
}

fn refusal(obstacle: &str, remedy: &str) -> Failure {
    let message = format!(
        "nothing was imported, because any client could read the keys: authentication is enabled in the \
         snapshot, and the import cannot enable it here, as {obstacle}"
    );
    Failure::failed(ERROR_CODE, message).hint(format!(
        "run `kvorum auth enable` first, or {remedy}; --keys-only imports the keys without protection"
    ))
}
