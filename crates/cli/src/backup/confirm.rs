//! `backup confirm`: selects the current timeline among archives with the same cluster ID.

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
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

pub(super) async fn confirm(args: &ConfirmArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let ConfirmArgs { cluster, from, key_file, .. } = args;
    let failed = |error| Failure::failed(BACKUP_ERROR, format!("{error}"));
    let target: Target = open(from, key_file.as_deref(), None)?;
    let clusters = target.clusters().await.map_err(failed)?;
    if !clusters.contains(cluster) {
        let message = format!("{from} has no archive of cluster {cluster}; it has: {}", clusters.join(", "));
        return Err(Failure::new(Exit::NotFound, BACKUP_ERROR, message)
            .hint("`kvorum backup status` shows the archive of the running cluster"));
    }
    let others = target.archive(cluster).confirm().await.map_err(failed)?;
    let text = if others.is_empty() {
        format!("{cluster} is the only archive with its cluster ID; nothing to confirm")
    } else {
        format!("confirmed {cluster}, which supersedes {}", others.join(", "))
    };
    io.done(&text, &json!({ "cluster_id": cluster, "others": others }))
}
