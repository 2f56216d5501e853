//! Decides whether a data directory of etcd can be taken over: at the start, and for `etcd check-takeover`.

use std::os::unix::fs::MetadataExt as _;

use kvorum_config::{Config, ETCD_MEMBER_DIR, TlsIdentity, etcd_data_dir};
use kvorum_etcd_snapshot::EtcdDir;

use super::etcd_hashes::{HashComparison, compare_hashes};
use super::restored::{self, RestoredData};
use super::{Host, TakeoverError, prepare};

/// Admits etcd's data in `dir`, and records its digest in `config` if it was just restored. The start of the node checks any
/// other database. Creates nothing in a directory that it refuses.
///
/// # Errors
/// [`TakeoverError::Refused`] with all reasons against it.
pub fn admit(
    config: &mut Config,
    dir: &EtcdDir,
    forces_new_cluster: bool,
    host: &impl Host,
) -> Result<(), TakeoverError> {
    let mut refusals = refusals(config, dir, forces_new_cluster);
    if dir.is_running {
        refusals.push("an etcd is running on it; stop it with SIGTERM".to_owned());
    }
    if !refusals.is_empty() {
        return Err(TakeoverError::Refused(refusals));
    }
    if dir.is_restored {
        let read = || RestoredData::read(dir);
        let data = host.with_liveness(&without_new_certificates(config), "reading the restored data", read);
        let RestoredData { digest, omissions } =
            data.map_err(|reason| TakeoverError::Refused(vec![reason]))?;
        if let Some(omissions) = omissions
            && !config.allow_incomplete
        {
            return Err(TakeoverError::Refused(vec![restored::refusal(&omissions)]));
        }

        let cluster = config.etcd.as_mut().and_then(|etcd| etcd.initial_cluster.as_mut());
        if let Some(position) = cluster.and_then(|cluster| cluster.etcd_data.as_mut()) {
            position.restored_digest = Some(digest);
        }
    }
    Ok(())
}

/// Returns `config` without the self-signed certificates that serving probes would generate in a new data directory.
fn without_new_certificates(config: &Config) -> Config {
    let mut config = config.clone();
    let is_new = !config.data_dir.exists();
    for side in [&mut config.security.tls.clients, &mut config.security.tls.peers] {
        if is_new && side.identity == TlsIdentity::SelfSigned {
            side.identity = TlsIdentity::None;
        }
    }
    config
}

/// What the checks before a takeover have found.
#[derive(Debug, Default)]
pub struct Findings {
    /// What may prevent it, or make it lose data.
    pub warnings: Vec<String>,
    /// What prevents it, each with what to do.
    pub refusals: Vec<String>,
    /// The revision at which all members have the same hash, if they were compared and do.
    pub equal_at: Option<i64>,
}

/// Runs all checks of etcd's data in `dir` that need no write.
pub fn check(config: &Config, dir: &EtcdDir, forces_new_cluster: bool, host: &impl Host) -> Findings {
    let mut refusals = refusals(config, dir, forces_new_cluster);
    let mut warnings = Vec::new();
    if dir.is_restored {
        match RestoredData::read(dir).map(|data| data.omissions) {
            Ok(None) => {}
            Ok(Some(omissions)) if config.allow_incomplete => warnings.push(omissions),
            Ok(Some(omissions)) => refusals.push(restored::refusal(&omissions)),
            Err(reason) => refusals.push(reason),
        }
    } else {
        refusals.extend(prepare::inspect(config, host, dir.is_running).refusals);
    }

    let path = etcd_data_dir(&config.data_dir).display();
    if config.data_dir.is_relative() {
        warnings.push(format!(
            "the data directory {path} is relative; make --data-dir absolute, because Kvorum would start an empty cluster in another working directory, such as that of its image"
        ));
    }

    // A stopped member's WAL may have changes that its database lacks. A single member has no other copy of them.
    if !dir.is_running && dir.last_change > dir.applied_index {
        let advice = "start etcd, stop its clients, write one key, and stop it with SIGTERM";
        if dir.members.len() == 1 {
            refusals.push(format!("acknowledged writes may be only in the WAL; {advice}"));
        } else {
            warnings
                .push(format!("the WAL goes beyond the database; if that is so on most members, {advice}"));
        }
    }

    // Compare the members' data now, unless they were restored: then the takeover itself compares it.
    let mut equal_at = None;
    if dir.members.len() > 1 && !dir.is_restored {
        match compare_members(config, dir, host) {
            HashComparison::Equal { revision } => equal_at = Some(revision),
            HashComparison::Different(refusal) => refusals.push(refusal),
            HashComparison::Ahead(positions) => warnings.push(format!(
                "{positions}. That is harmless if the others only lag, so run the check again. If it persists, a takeover could copy a state that only a minority has; replace the members that differ from the majority in etcd, whether they are ahead or behind"
            )),
            HashComparison::Incomplete(reason) => warnings.push(format!(
                "the members' data was not compared: {reason}. Run the check again, or compare the hashes from `etcdctl endpoint hashkv --cluster --rev REVISION`, with a recent revision such as {}",
                dir.revision
            )),
        }
    }

    Findings { warnings, refusals, equal_at }
}

/// Compares the hashes of the members of `dir`, which must all run etcd.
fn compare_members(config: &Config, dir: &EtcdDir, host: &impl Host) -> HashComparison {
    let compare = async {
        match host.etcd_peer_client(config) {
            Ok(client) => compare_hashes(client, dir).await,
            Err(reason) => HashComparison::Incomplete(reason),
        }
    };
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(compare),
        Err(error) => HashComparison::Incomplete(format!("cannot start a runtime: {error}")),
    }
}

/// Returns what prevents a takeover in the options, the membership and the WAL, each with what to do.
fn refusals(config: &Config, dir: &EtcdDir, forces_new_cluster: bool) -> Vec<String> {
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
    refusals.extend(["snap", "wal"].into_iter().filter_map(|name| layout_refusal(config, name)));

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
    if config.etcd.as_ref().is_some_and(|etcd| etcd.has_bitnami_script) {
        refusals.push("ETCD_DAEMON_USER is set, and Bitnami's entry script deletes the data when etcd fails; run `etcd` directly, as packaging/bitnami/values.yaml does".to_owned());
    }
    if forces_new_cluster && dir.members.len() > 1 {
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
