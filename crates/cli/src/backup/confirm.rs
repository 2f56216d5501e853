//! `backup confirm`: selects the current timeline among archives with the same cluster ID, or lets a cluster whose
//! archive has vanished start a new one.

use std::path::PathBuf;

use clap::Args;
use kvorum_archive::Target;
use serde_json::json;

use super::BACKUP_ERROR;
use super::status::open;
use crate::args::OutputArgs;
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// Arguments of `backup confirm`.
#[derive(Debug, Args)]
pub struct ConfirmArgs {
    /// The archive to confirm, as named by `backup status`: a cluster ID, usually with a timeline suffix
    #[arg(value_name = "CLUSTER")]
    cluster: String,
    /// The archive location: a directory or `s3://BUCKET/PREFIX`
    #[arg(long, value_name = "TARGET")]
    from: String,
    /// The file with the archive's encryption key
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Let the cluster start a new archive in a directory that lacks its own, although it has others
    #[arg(long)]
    new: bool,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

pub(super) async fn confirm(args: &ConfirmArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let ConfirmArgs { cluster, from, key_file, .. } = args;
    let failed = |error| Failure::failed(BACKUP_ERROR, format!("{error}"));
    let target: Target = open(from, key_file.as_deref(), None)?;
    let clusters = target.clusters().await.map_err(failed)?;
    let archive = target.archive(cluster);
    let has_base = !archive.bases().await.map_err(failed)?.is_empty();

    // Among the archives of others, an unknown name is more likely a typo.
    let may_be_new = args.new || clusters.iter().all(|name| name == cluster);
    if !has_base && may_be_new && archive.has_valid_name() && target.directory().is_some() {
        archive.permit_new().await.map_err(failed)?;
        let text = format!("confirmed: cluster {cluster} may start a new archive in {from}");
        return io.done(&text, &json!({ "cluster_id": cluster, "others": [] }));
    }
    if !clusters.contains(cluster) {
        let message = format!("{from} has no archive of cluster {cluster}; it has: {}", clusters.join(", "));
        return Err(Failure::new(Exit::NotFound, BACKUP_ERROR, message).hint(
            "`kvorum backup status` shows the archive of the running cluster; --new lets it start one here",
        ));
    }

    let others = archive.confirm().await.map_err(failed)?;
    let text = if others.is_empty() {
        format!("{cluster} is the only archive with its cluster ID; nothing to confirm")
    } else {
        format!("confirmed {cluster}, which supersedes {}", others.join(", "))
    };
    io.done(&text, &json!({ "cluster_id": cluster, "others": others }))
}
