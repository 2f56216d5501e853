//! Recognizes the keys of Kubernetes, each of which needs a revision of its own when many are changed.
//!
//! Kubernetes assumes one object per revision. When kube-apiserver ends a slow watch, the informer resumes after the
//! revision of its last event, and so misses the rest of that revision without noticing. Other keys need no such care.

/// kube-apiserver's default `--etcd-prefix`.
pub const REGISTRY: &str = "/registry/";
/// kube-apiserver starts any other prefix with this too.
pub const ROOT: &str = "/";
/// The key that kube-apiserver writes at each compaction, whatever its prefix is.
const COMPACTION_KEY: &str = "compact_rev_key";

/// Returns the prefix of the keys that may belong to Kubernetes. `has_keys` returns whether the user can see a key
/// with a prefix.
///
/// # Errors
/// Those of `has_keys`.
pub async fn prefix<E>(has_keys: impl AsyncFn(&'static str) -> Result<bool, E>) -> Result<&'static str, E> {
    let has_other_prefix = has_keys(COMPACTION_KEY).await? && !has_keys(REGISTRY).await?;
    Ok(if has_other_prefix { ROOT } else { REGISTRY })
}
