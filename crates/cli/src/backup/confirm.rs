//! `backup confirm`: says which of several clusters with one id is meant.

use std::path::PathBuf;

use clap::Args;
use kvorum_archive::Target;
use serde_json::json;

use super::UNUSABLE;
use super::status::open;
use crate::args::OutputArgs;
use crate::failure::{Exit, Failure};
use crate::output::Io;

/// Arguments of `backup confirm`.
#[derive(Debug, Args)]
pub struct ConfirmArgs {
    /// The archive of the right one, as `backup status` calls it: an id, mostly with a dash and more digits
    #[arg(value_name = "CLUSTER")]
    cluster: String,
    /// The target: a folder or `s3://BUCKET/PREFIX`
    #[arg(long, value_name = "TARGET")]
    from: String,
    /// The file with the key with which the archive is sealed
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

pub(super) async fn confirm(args: &ConfirmArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let ConfirmArgs { cluster, from, key_file, .. } = args;
    let failed = |error| Failure::failed(UNUSABLE, format!("{error}"));
    let target: Target = open(from, key_file.as_deref(), None)?;
    let clusters = target.clusters().await.map_err(failed)?;
    if !clusters.contains(cluster) {
        let message = format!("{from} has no archive of cluster {cluster}, but of {}", clusters.join(", "));
        return Err(Failure::new(Exit::NotFound, UNUSABLE, message)
            .hint("`kvorum backup status` names that of the running cluster"));
    }
    let others = target.archive(cluster).confirm().await.map_err(failed)?;
    let text = if others.is_empty() {
        format!("{cluster} is the only one with its id, and there is nothing to confirm")
    } else {
        format!("{cluster} is the right one, and {} no longer in question", others.join(", "))
    };
    io.done(&text, &json!({ "cluster_id": cluster, "others": others }))
}
