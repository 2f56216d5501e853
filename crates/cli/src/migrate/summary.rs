//! The summary of a cutover: what was copied, and everything that is not as it was in the old cluster.

use serde::Serialize;
use serde_json::json;

use super::auth::AuthSync;
use super::leases::Lease;
use super::verify::KeyCount;
use crate::output::{Object, escape, pluralize};

/// Maximum number of deleted keys that the text names.
const MAX_NAMED_KEYS: usize = 10;

/// What the verification of the leases has found in the new cluster.
#[derive(Serialize)]
pub(super) struct VerifiedLeases {
    /// Earlier revisions lack leases.
    pub(super) first_revision_with_leases: i64,
    /// The number of leases that were granted, and have expired since.
    pub(super) expired_leases: u64,
}

/// The result of a completed cutover. Its fields are those of the JSON output.
#[derive(Serialize)]
pub(super) struct Summary {
    cutover_revision: i64,
    /// The number of keys at that revision.
    keys: u64,
    leases: u64,
    /// The number of keys that got a new version and mod revision.
    leased_keys: u64,
    #[serde(flatten)]
    verified: VerifiedLeases,
    /// The keys that were deleted because their lease had ended.
    expired_keys: Vec<String>,
    #[serde(flatten)]
    auth: AuthSync,
}

impl Summary {
    pub(super) fn new(last: &KeyCount, leases: &[Lease], verified: VerifiedLeases, auth: AuthSync) -> Self {
        let (ended, granted): (Vec<_>, Vec<_>) = leases.iter().partition(|lease| lease.has_ended());
        let expired_keys = ended.iter().flat_map(|lease| &lease.keys).map(|leased| escape(&leased.key));
        Self {
            cutover_revision: last.revision,
            keys: last.keys,
            leases: granted.len() as u64,
            leased_keys: granted.iter().map(|lease| lease.keys.len() as u64).sum(),
            verified,
            expired_keys: expired_keys.collect(),
            auth,
        }
    }

    /// Formats the summary of a cutover to `endpoints`.
    pub(super) fn text(&self, endpoints: &[String], is_frozen: bool) -> String {
        let keys = pluralize(self.keys, "key");
        let leases = pluralize(self.leases, "lease");
        let mut lines = vec![
            format!("cut over at revision {}: {keys}, {leases}", self.cutover_revision),
            format!(
                "Point all clients to {}; the revisions that they have seen remain valid.",
                endpoints.join(",")
            ),
        ];
        if is_frozen {
            let rollback = "until the new one is written to, you can roll back with `etcdctl alarm disarm` on the old one";
            lines.push(format!("The old cluster now rejects writes; {rollback}."));
        }
        lines.extend(self.changes());
        lines.join("\n")
    }

    /// Returns the summary as JSON.
    pub(super) fn json(&self) -> Object {
        Object::new(json!(self)).with("changes", self.changes())
    }

    /// Describes what is not as it was in the old cluster.
    fn changes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.leased_keys > 0 {
            let keys = pluralize(self.leased_keys, "leased key");
            lines.push(format!(
                "Leases restart with their full TTL, and {keys} got a new version and mod revision."
            ));
        }
        if self.verified.expired_leases > 0 {
            let leases = pluralize(self.verified.expired_leases, "short lease");
            lines.push(format!(
                "{leases} expired in the new cluster during the cutover, with all attached keys."
            ));
        }
        if !self.expired_keys.is_empty() {
            let keys = pluralize(self.expired_keys.len() as u64, "key");
            let named: Vec<_> = self.expired_keys.iter().take(MAX_NAMED_KEYS).map(String::as_str).collect();
            let more = if self.expired_keys.len() > named.len() { ", …" } else { "" };
            lines.push(format!("Deleted {keys} whose lease had ended: {}{more}", named.join(", ")));
        }
        lines.push(format!(
            "The history and the backups from before revision {} have no leases: `kvorum undo` to such a \
             revision can restore a released lock, which then never expires.",
            self.verified.first_revision_with_leases
        ));

        if self.auth.users > 0 {
            lines.push(
                "Only the snapshot had passwords. Set those again that were added or changed since."
                    .to_owned(),
            );
        }
        lines.extend(self.auth.new_users_notice());
        if !self.auth.incomplete_roles.is_empty() {
            let roles = self.auth.incomplete_roles.iter().cloned().collect::<Vec<_>>().join(", ");
            lines
                .push(format!("These roles lack permissions that are not valid in the new cluster: {roles}"));
        }
        lines
    }
}
