//! `etcd check-takeover`: reports whether a data directory of etcd can be taken over.

use kvorum::node::Startup;
use kvorum::takeover::{self, Findings};
use kvorum_config::etcd_data_dir;
use kvorum_units::escape_controls;

use crate::etcd_flags::Launch;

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

    let Findings { warnings, refusals, equal_at } =
        takeover::check(&launch.config, dir, launch.forces_new_cluster, &Startup);

    let mut lines = vec![format!(
        "{path}: member {:x} of cluster {:x}, at revision {}",
        dir.member_id, dir.cluster_id, dir.revision
    )];
    lines.extend(
        dir.members.iter().map(|it| format!("member: {:x} {} {}", it.id, it.name, it.peer_urls.join(","))),
    );
    lines.extend(launch.notes.iter().chain(&warnings).map(|note| format!("warning: {note}")));
    if let Some(revision) = equal_at {
        lines.push(format!("All {} members have the same hash at revision {revision}.", dir.members.len()));
    }

    lines.extend(refusals.iter().map(|refusal| format!("refusal: {refusal}")));
    if !refusals.is_empty() {
        return Err(text(&lines));
    }
    lines.push("Nothing on this member prevents a takeover so far.".to_owned());
    lines.push(
        "Not checked: the other members' files, the clients' certificates, hard links, and how etcd will stop."
            .to_owned(),
    );
    Ok(text(&lines) + "\n")
}

/// Joins `lines`, whose names may contain control characters.
fn text(lines: &[String]) -> String {
    lines.iter().map(|line| escape_controls(line)).collect::<Vec<_>>().join("\n")
}
