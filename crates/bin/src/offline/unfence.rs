//! `kvorum unfence`: lets a member of a replaced cluster start again.

use std::path::PathBuf;

use kvorum::recovery::RecoveryError;
use kvorum::store::data_dir::DataDir;
use kvorum_cli::OutputArgs;
use kvorum_config::locate_data_dir;
use serde_json::json;

use super::report::Report;

/// Text at the end of the command's help.
pub(crate) const HELP: &str = "Examples:
  kvorum unfence --data-dir /var/lib/kvorum

A node is fenced when it finds that another member was recovered into a new cluster. To keep the
old cluster instead, stop the new one, whose writes are then lost, and run this on each fenced
node. That cluster cannot fence the node again.

Exit codes:
  0  success, also if the node was not fenced
  1  failure
  2  invalid command line
";

/// Arguments of `unfence`.
#[derive(Debug, clap::Args)]
pub(crate) struct UnfenceArgs {
    /// Data directory of the fenced node
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    pub(super) output: OutputArgs,
}

pub(super) fn unfence(args: &UnfenceArgs) -> Result<Report, RecoveryError> {
    let data = DataDir::open_stopped(&locate_data_dir(&args.data_dir))?;
    let node = data.node_id();
    let lifted = data.lift_fence()?;
    let lines = match &lifted {
        Some(fence) => vec![
            format!("node {node} is no longer fenced"),
            format!(
                "Node {} at {} and the rest of cluster {} must stay stopped, or clients will see both clusters.",
                fence.node_id, fence.addr, fence.cluster_id
            ),
        ],
        None => vec![format!("node {node} is not fenced")],
    };
    Ok(Report { lines, json: json!({ "node_id": node, "lifted": lifted }) })
}
