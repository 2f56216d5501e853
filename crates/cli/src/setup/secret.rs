//! Checks that `admin/secret` is still the cluster's secret, before a node's directory gets a copy.
//!
//! A rotation changes the files on the machines, so any copy here may be stale, and no file says which is newer.
//! Only a running node or a difference between the copies stops `setup`; silence does not (I16).
//!
//! The nodes cannot confirm the secret if none responds, they require client certificates, or authentication is
//! disabled. Unless the directories differ, that is only a warning.

use std::path::Path;

use super::plan::{ADMIN, ClusterRecord};
use super::probe::Verdict;
use super::{ERROR_CODE, read};
use crate::failure::Failure;

/// A node's directory whose secret file differs from `admin/secret`.
struct OtherCopy<'a> {
    node: &'a str,
    secrets: Vec<String>,
    /// Whether this run would overwrite it.
    is_overwritten: bool,
}

/// Checks the secret for a run on `plan`, whose first `existing_count` nodes are from earlier runs. `ask` returns
/// the verdicts of some endpoints on a secret. Returns a warning, if there is one, and changes no file.
///
/// # Errors
/// A [`Failure`] if the run would hand out a secret that is, or may be, retired.
pub(super) async fn check(
    plan: &ClusterRecord,
    existing_count: usize,
    out: &Path,
    ask: impl AsyncFn(&[String], &Path, &str) -> Vec<Verdict>,
) -> Result<Option<String>, Failure> {
    let admin_file = out.join(ADMIN).join("secret");
    let file = admin_file.display();
    let remedy = format!(
        "copy the current secret (/etc/kvorum/secret on a node) to {file} and to each node's directory in {}",
        out.display()
    );
    let refusal = |problem: String| {
        let hint = format!("{remedy}, and run this command again");
        Failure::failed(ERROR_CODE, format!("{problem}; nothing was changed")).hint(hint)
    };

    // A run that hands out no secret, such as a renewal of certificates, is never held up.
    let gets_secret = |id: usize, name: &str| super::needs_directory(id, existing_count, &out.join(name));
    let hands_out = plan.members().any(|(id, node)| gets_secret(id, &node.name));
    if !hands_out && !admin_file.exists() {
        return Ok(None);
    }
    let secrets = read_secrets(&admin_file)?;
    let mut others = Vec::new();
    for (id, node) in plan.members() {
        let path = out.join(&node.name).join("secret");
        if !path.exists() {
            continue;
        }
        let found = read_secrets(&path)?;
        if found != secrets {
            let is_overwritten = gets_secret(id, &node.name);
            others.push(OtherCopy { node: &node.name, secrets: found, is_overwritten });
        }
    }
    let names: Vec<_> = others.iter().map(|other| other.node).collect();
    let difference = format!("the cluster secret of {} differs from {file}", names.join(", "));
    let difference_warning = (!others.is_empty()).then(|| format!("{difference}; {remedy}"));
    if !hands_out {
        return Ok(difference_warning);
    }

    // The second line of a file is the next secret, which the nodes need not know yet. They must accept the first.
    let Some(current) = secrets.first() else { return Err(refusal(format!("{file} is empty"))) };
    let existing = plan.members().filter(|(id, _)| *id <= existing_count);
    let endpoints: Vec<_> = existing.map(|(_, node)| plan.endpoint(node)).collect();
    let ca = out.join(ADMIN).join("ca.crt");
    let verdicts = ask(&endpoints, &ca, current).await;
    if let Some((endpoint, _)) = endpoints.iter().zip(&verdicts).find(|(_, it)| **it == Verdict::Rejected) {
        return Err(refusal(format!(
            "the node at {endpoint} rejects the cluster secret in {file}, so a new node could not join"
        )));
    }
    let is_confirmed = verdicts.contains(&Verdict::Accepted);
    if !is_confirmed && others.is_empty() {
        return Ok(Some(format!(
            "no node has confirmed the cluster secret in {file}; if it has been rotated, {remedy}"
        )));
    }

    // Another copy may be the newer one, unless the cluster accepts ours and has no use for that one.
    if !is_confirmed || others.iter().any(|other| other.is_overwritten) {
        return Err(refusal(difference));
    }
    let mut extra: Vec<_> = others.iter().flat_map(|other| &other.secrets).collect();
    extra.retain(|secret| !secrets.contains(secret));
    extra.sort();
    extra.dedup();
    for secret in extra {
        if ask(&endpoints, &ca, secret).await.contains(&Verdict::Accepted) {
            return Err(refusal(format!("{difference}, and the cluster accepts both, as during a rotation")));
        }
    }
    Ok(difference_warning)
}

/// Returns the secrets in a file: one, or two during a rotation.
fn read_secrets(path: &Path) -> Result<Vec<String>, Failure> {
    Ok(read(path)?.split_ascii_whitespace().map(str::to_owned).collect())
}
