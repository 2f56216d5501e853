//! Keeps `kvorum recover` from replacing a cluster that is still running.

use std::path::Path;
use std::sync::Arc;

use clap::{Args as _, FromArgMatches as _};
use kvorum::node::running_quorum::{RunningQuorum, running_quorum};
use kvorum::store::data_dir::DataDir;
use kvorum::store::repair::inspect::DataDirReport;
use kvorum_config::{Config, ServeArgs};

use super::report::Failure;

fn invalid(error: &dyn std::fmt::Display) -> Failure {
    Failure::new("invalid_input", format!("cannot contact the other members: {error}"))
        .hint("correct --config and the KVORUM_ variables, or add --force to skip this check")
}

/// Loads the configuration of the node in `data` from `file` and the environment, as the node does.
pub(super) fn node_config(data: &DataDir, file: Option<&Path>) -> Result<Config, Failure> {
    let matches = ServeArgs::augment_args(clap::Command::new("kvorum")).try_get_matches_from(["kvorum"]);
    let mut args =
        matches.and_then(|it| ServeArgs::from_arg_matches(&it)).map_err(|error| invalid(&error))?;
    args.config = file.map(Path::to_owned).or(args.config);
    args.options.id = Some(data.node_id());
    args.options.data_dir = Some(data.root().to_owned());
    Config::load(args).map_err(|error| invalid(&error))
}

/// Returns the reason not to recover `data`, if a quorum of its cluster responds to the credentials in `config`.
pub(super) fn objection(
    data: &Arc<DataDir>,
    report: &DataDirReport,
    config: &Config,
) -> Result<Option<Failure>, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| invalid(&error))?;
    let found = runtime.block_on(running_quorum(config, data, report.membership()));
    // Do not wait for a name lookup that hangs.
    runtime.shutdown_background();
    let Some(RunningQuorum { voters, is_certain }) = found.map_err(|error| invalid(&error))? else {
        return Ok(None);
    };

    let voters = voters.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let (message, hint) = if is_certain {
        (
            format!("the cluster still has a quorum: the voters {voters} are running"),
            "start this node or replace it instead. To replace the cluster anyway, or to recover a copy for use at \
             another address, add --force",
        )
    } else {
        (
            format!(
                "the cluster may still have a quorum: nodes that require credentials run at the addresses of the voters {voters}"
            ),
            "pass the node's configuration file with --config, and check its secret and certificates, so that they can be identified; or stop them; or add --force",
        )
    };
    Ok(Some(Failure::new("quorum_running", message).hint(hint)))
}
