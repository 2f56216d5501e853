//! Keeps `kvorum recover` from replacing a cluster that is still running.

use std::path::Path;

use clap::{Args as _, FromArgMatches as _};
use kvorum::node::peer_client;
use kvorum::recovery::running_quorum::{RunningQuorum, running_quorum};
use kvorum::recovery::{RecoveryError, Survivor};
use kvorum::store::data_dir::DataDir;
use kvorum_config::{Config, ServeArgs};

use super::runtime::block_on;

fn invalid(error: &dyn std::fmt::Display) -> RecoveryError {
    RecoveryError::new("invalid_input", format!("cannot contact the other members: {error}"))
        .hint("correct --config and the KVORUM_ variables, or add --force to skip this check")
}

/// Loads the configuration of the node in `data` from `file` and the environment, as the node does.
pub(super) fn node_config(data: &DataDir, file: Option<&Path>) -> Result<Config, RecoveryError> {
    let matches = ServeArgs::augment_args(clap::Command::new("kvorum")).try_get_matches_from(["kvorum"]);
    let mut args =
        matches.and_then(|it| ServeArgs::from_arg_matches(&it)).map_err(|error| invalid(&error))?;
    args.config = file.map(Path::to_owned).or(args.config);
    args.options.id = Some(data.node_id());
    args.options.data_dir = Some(data.root().to_owned());
    Config::load(args).map_err(|error| invalid(&error))
}

/// Returns the reason not to recover `node`, if a quorum of its cluster responds to the credentials in `config`.
pub(super) fn objection(node: &Survivor, config: &Config) -> Result<Option<RecoveryError>, RecoveryError> {
    let found = block_on(async {
        let client = peer_client(config).map_err(|error| invalid(&error))?;
        Ok::<_, RecoveryError>(running_quorum(config, client, &node.data, node.report.membership()).await)
    })??;
    let Some(RunningQuorum { voters, is_certain }) = found else {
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
    Ok(Some(RecoveryError::new("quorum_running", message).hint(hint)))
}
