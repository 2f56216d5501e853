//! Decides whether a data directory of etcd can be taken over: at the start, and for `etcd check-takeover`.

use std::os::unix::fs::MetadataExt as _;

use kvorum::node::etcd_hashes::{HashComparison, compare_hashes};
use kvorum::node::{StartError, takeover, with_liveness};
use kvorum_config::{Config, ETCD_MEMBER_DIR, etcd_data_dir};
use kvorum_etcd_snapshot::EtcdDir;

use crate::etcd_flags::Launch;

/// Admits etcd's data in `launch`, if there is any, and records its digest if it was just restored. The start of the node
/// checks the database.
///
/// # Errors
/// [`StartError::Takeover`] with all reasons against it.
pub(crate) fn admit(launch: &mut Launch) -> Result<(), StartError> {
    let Some(dir) = &launch.etcd_dir else { return Ok(()) };
    let mut refusals = refusals(launch, dir);
    if dir.is_running {
        refusals.push("an etcd is running on it; stop it with SIGTERM".to_owned());
    }
    if !refusals.is_empty() {
        return Err(StartError::Takeover(refusals));
    }
    if dir.is_restored {
        let digest = with_liveness(&launch.config, "reading the restored data", || dir.digest());
        let digest = digest.map_err(|error| {
            StartError::Takeover(vec![format!("{error}; restore the snapshot again, into a new directory")])
        })?;
        let cluster = launch.config.etcd.as_mut().and_then(|etcd| etcd.initial_cluster.as_mut());
        if let Some(position) = cluster.and_then(|cluster| cluster.etcd_data.as_mut()) {
            position.restored_digest = Some(digest);
        }
    }
    Ok(())
}

/// Runs all checks that need no write, and returns the report.
///
/// # Errors
/// A report of the refusals.
pub(crate) fn check(launch: &Launch) -> Result<String, String> {
    let path = etcd_data_dir(&launch.config.data_dir).display();
    let Some(dir) = &launch.etcd_dir else {
        return Err(format!(
            "{path} has no data of etcd that this user can read; pass etcd's flags and environment, and run as its user"
        ));
    };

    let mut refusals = refusals(launch, dir);
    if !dir.is_restored {
        refusals.extend(takeover::refusals(&launch.config, dir.is_running));
    }

    let mut lines = vec![format!(
        "{path}: member {:x} of cluster {:x}, at revision {}",
        dir.member_id, dir.cluster_id, dir.revision
    )];
    lines.extend(
        dir.members.iter().map(|it| format!("member: {:x} {} {}", it.id, it.name, it.peer_urls.join(","))),
    );
    lines.extend(launch.notes.iter().map(|note| format!("warning: {note}")));
    if launch.config.data_dir.is_relative() {
        lines.push(format!(
            "warning: the data directory {path} is relative; make --data-dir absolute, because Kvorum would start an empty cluster in another working directory, such as that of its image"
        ));
    }

    // A stopped member's WAL may have changes that its database lacks. A single member has no other copy of them.
    if !dir.is_running && dir.last_change > dir.applied_index {
        let advice = "start etcd, stop its clients, write one key, and stop it with SIGTERM";
        if dir.members.len() == 1 {
            refusals.push(format!("acknowledged writes may be only in the WAL; {advice}"));
        } else {
            lines.push(format!(
                "warning: the WAL goes beyond the database; if that is so on most members, {advice}"
            ));
        }
    }

    // Compare the members' data now, unless they were restored: then the takeover itself compares it.
    if dir.members.len() > 1 && !dir.is_restored {
        match compare_members(&launch.config, dir) {
            HashComparison::Equal { revision } => {
                lines.push(format!("All {} members have the same hash at revision {revision}.", dir.members.len()));
            }
            HashComparison::Different(refusal) => refusals.push(refusal),
            HashComparison::Ahead(positions) => lines.push(format!(
                "warning: {positions}. That is harmless if the others only lag, so run the check again. If it persists, a takeover could copy a state that only a minority has; replace the members that differ from the majority in etcd, whether they are ahead or behind"
            )),
            HashComparison::Incomplete(reason) => lines.push(format!(
                "warning: the members' data was not compared: {reason}. Run the check again, or compare the hashes from `etcdctl endpoint hashkv --cluster --rev REVISION`, with a recent revision such as {}",
                dir.revision
            )),
        }
    }

    lines.extend(refusals.iter().map(|refusal| format!("refusal: {refusal}")));
    if !refusals.is_empty() {
        return Err(lines.join("\n"));
    }
    lines.push("Nothing on this member prevents a takeover so far.".to_owned());
    lines.push(
        "Not checked: the other members' files, the clients' certificates, hard links, and how etcd will stop.\n"
            .to_owned(),
    );
    Ok(lines.join("\n"))
}

/// Compares the hashes of the members of `dir`, which must all run etcd.
fn compare_members(config: &Config, dir: &EtcdDir) -> HashComparison {
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(compare_hashes(config, dir)),
        Err(error) => HashComparison::Incomplete(format!("cannot start a runtime: {error}")),
    }
}

/// Returns what prevents a takeover in the options, the membership and the WAL, each with what to do.
fn refusals(launch: &Launch, dir: &EtcdDir) -> Vec<String> {
    let learners = dir.members.iter().filter(|member| member.is_learner);
    let mut refusals: Vec<_> = learners
        .map(|it| {
            format!(
                "member {:x} at {} is a learner; promote or remove it in etcd, or if that is done, run etcd once with --snapshot-count=1",
                it.id,
                it.peer_urls.join(",")
            )
        })
        .collect();
    if dir.has_v2_keys {
        refusals.push("it has v2 keys, and Kvorum has no v2 API; delete them and their directories, and run etcd once with --snapshot-count=1 so that its files forget them".to_owned());
    }
    refusals.extend(["snap", "wal"].into_iter().filter_map(|name| layout_refusal(&launch.config, name)));

    // A restored directory is a copy, and has no cluster to break away from.
    if dir.is_restored {
        return refusals;
    }

    // A member publishes its name when it first starts. Until then it counts towards the quorum, but passes health checks.
    for member in dir.members.iter().filter(|it| it.name.is_empty() && !it.is_learner) {
        refusals.push(format!(
            "member {:x} at {} was added and has never started; start or remove it in etcd",
            member.id,
            member.peer_urls.join(",")
        ));
    }
    if launch.config.etcd.as_ref().is_some_and(|etcd| etcd.has_bitnami_script) {
        refusals.push("ETCD_DAEMON_USER is set, and Bitnami's entry script deletes the data when etcd fails; run `etcd` directly, as packaging/bitnami/values.yaml does".to_owned());
    }
    if launch.forces_new_cluster && dir.members.len() > 1 {
        refusals.push("--force-new-cluster would abandon the other members and their writes; remove it, or run etcd with it first".to_owned());
    }
    refusals
}

/// Returns why etcd's directory `member/name` could not be moved aside at the end of the takeover, if there is a reason.
fn layout_refusal(config: &Config, name: &str) -> Option<String> {
    let member = etcd_data_dir(&config.data_dir).join(ETCD_MEMBER_DIR).canonicalize().ok()?;
    let dir = member.join(name);
    if dir.symlink_metadata().ok()?.dev() != member.metadata().ok()?.dev() {
        return Some(format!(
            "{} is a mount point; mount that disk elsewhere, and use a symbolic link or --wal-dir",
            dir.display()
        ));
    }
    // Kvorum's own log would move along.
    let wal_dir = config.etcd.as_ref()?.wal_dir.as_ref()?.canonicalize().ok()?;
    if !wal_dir.starts_with(&dir) {
        return None;
    }
    Some(format!(
        "--wal-dir leads into {}; move the WAL elsewhere, or remove the flag if that is the default",
        dir.display()
    ))
}
