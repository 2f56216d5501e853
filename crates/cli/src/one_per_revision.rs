//! Decides whether a command that changes many keys gives each its own revision.
//!
//! Kubernetes assumes one object per revision. When kube-apiserver ends a slow watch, the informer resumes after the
//! revision of its last event, and so misses the rest of that revision without noticing.

use kvorum_client::{Client, Error, ListOptions, Range};

/// kube-apiserver's default `--etcd-prefix`.
const REGISTRY: &str = "/registry/";
/// The key that kube-apiserver writes at each compaction, whatever its prefix is.
const COMPACTION_KEY: &str = "compact_rev_key";

/// What a command prints before it changes one key per revision.
pub(crate) const NOTICE: &str =
    "not atomic: each key gets its own revision, as Kubernetes requires (see --one-per-revision)";

/// Returns whether `key` is under Kubernetes' default prefix.
pub(crate) fn is_kubernetes_key(key: &[u8]) -> bool {
    key.starts_with(REGISTRY.as_bytes())
}

/// The option that overrides the decision.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct OnePerRevision {
    /// Change one key per revision, which is slower and not atomic [default: only if the store serves Kubernetes]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    one_per_revision: Option<bool>,
}

impl OnePerRevision {
    /// Returns whether each changed key gets its own revision. `has_kubernetes_key` says whether one of
    /// them is known to be Kubernetes', which decides even if those are all deleted, or hidden from this user.
    ///
    /// # Errors
    /// Any [`Error`] of a read, except [`Error::PermissionDenied`].
    pub(crate) async fn resolve(self, client: &Client, has_kubernetes_key: bool) -> Result<bool, Error> {
        if let Some(choice) = self.one_per_revision.or(has_kubernetes_key.then_some(true)) {
            return Ok(choice);
        }
        for prefix in [COMPACTION_KEY, REGISTRY] {
            let range = Range::Prefix(prefix.into());
            let options = ListOptions { range, limit: Some(1), keys_only: true, ..ListOptions::default() };
            match client.list(&options, None).await {
                Ok(page) if !page.items.is_empty() => return Ok(true),
                Ok(_) | Err(Error::PermissionDenied { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}
