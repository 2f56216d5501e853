//! The summary of a cutover: what was copied, and everything that is not as it was in the old cluster.

use serde::Serialize;
use serde_json::json;

use super::auth::AuthReport;
use super::leases::Lease;
use super::renewals::Renewals;
use super::verify::KeyCount;
use super::write_freeze::DISARM;
use super::{END_RENEWALS, MigrateArgs};
use crate::output::{Object, escape, escape_controls, pluralize};

/// Maximum number of deleted keys that the text names.
const MAX_NAMED_KEYS: usize = 10;

/// Why the order of [`switch_order`] matters. No alarm blocks a lease renewal, in etcd or in Kvorum.
pub(super) const STILL_RENEWS: &str = "The old cluster still renews leases. If they are not renewed in the new one too, a lock can have a holder in each.";

/// Returns the steps that move all clients to `endpoints` without giving a lock to two holders.
pub(super) fn switch_order(endpoints: &[String]) -> [String; 3] {
    [
        "Stop all members of the old cluster, before any client switches.".to_owned(),
        format!(
            "Switch the clients that hold locks, such as Patroni's primary, to {}. If a lock's TTL has passed since \
             that stop, stop all of them before you switch any. If you do not know them, wait instead \
             for the longest TTL of a lock, and five seconds more, from that stop.",
            endpoints.join(",")
        ),
        "Then switch the other clients. The revisions that they have seen remain valid.".to_owned(),
    ]
}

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
    /// The longest TTL of those leases, in seconds, or 0 if there are none.
    longest_ttl_seconds: i64,
    /// The number of keys that got a new version and mod revision.
    leased_keys: u64,
    #[serde(flatten)]
    verified: VerifiedLeases,
    /// The keys that were deleted because their lease had ended.
    expired_keys: Vec<String>,
    #[serde(flatten)]
    auth: AuthReport,
    /// `None` if there are no leases to renew.
    renewals: Option<Renewals>,
}

impl Summary {
    pub(super) fn new(
        last: &KeyCount,
        leases: &[Lease],
        verified: VerifiedLeases,
        auth: AuthReport,
        renewals: Option<Renewals>,
    ) -> Self {
        let (ended, granted): (Vec<_>, Vec<_>) = leases.iter().partition(|lease| lease.has_ended());
        let expired_keys = ended.iter().flat_map(|lease| &lease.keys).map(|leased| escape(&leased.key));
        Self {
            cutover_revision: last.revision,
            keys: last.keys,
            leases: granted.len() as u64,
            longest_ttl_seconds: granted.iter().filter_map(|lease| lease.ttl()).max().unwrap_or(0),
            leased_keys: granted.iter().map(|lease| lease.keys.len() as u64).sum(),
            verified,
            expired_keys: expired_keys.collect(),
            auth,
            renewals,
        }
    }

    /// Formats the summary.
    pub(super) fn text(&self, args: &MigrateArgs) -> String {
        let keys = pluralize(self.keys, "key");
        let leases = pluralize(self.leases, "lease");
        let mut lines = vec![format!("cut over at revision {}: {keys}, {leases}", self.cutover_revision)];
        lines.extend(self.changes().iter().map(|line| escape_controls(line).into_owned()));
        lines.extend(self.renewals.as_ref().map(Renewals::notice));

        // What the operator must do comes last, where it is seen.
        lines.push(format!("\n{STILL_RENEWS} Keep this order:"));
        let steps = switch_order(&args.to).into_iter().zip(1..);
        lines.extend(steps.map(|(step, number)| format!("  {number}. {step}")));
        if self.leases > 0 {
            lines.push(format!("No lease has a TTL of more than {} s.", self.longest_ttl_seconds));
        }
        lines.push(rollback(args));
        lines.join("\n")
    }

    /// Returns the summary as JSON.
    pub(super) fn json(&self, args: &MigrateArgs) -> Object {
        Object::new(json!(self))
            .with("changes", self.changes())
            .with("warning", STILL_RENEWS)
            .with("next_steps", switch_order(&args.to))
            .with("rollback", rollback(args))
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
            "The history and the backups from before revision {} lack the original leases: restoring \
             such a backup brings back locks that nobody holds.",
            self.verified.first_revision_with_leases
        ));

        lines.extend(self.auth.copied_passwords_notice());
        if !self.auth.incomplete_roles.is_empty() {
            let roles = self.auth.incomplete_roles.iter().cloned().collect::<Vec<_>>().join(", ");
            lines
                .push(format!("These roles lack permissions that are not valid in the new cluster: {roles}"));
        }
        lines
    }
}

/// Describes how to return to the old cluster.
fn rollback(args: &MigrateArgs) -> String {
    let reopen = if args.no_alarms {
        "let the other clients use it".to_owned()
    } else {
        format!("unfreeze it with {DISARM}")
    };
    format!(
        "Until a client writes to the new cluster, you can roll back: stop the new cluster, {END_RENEWALS}, \
         start the old one, switch the holders of locks back or wait as in step 2, and only then {reopen}."
    )
}
