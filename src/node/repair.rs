//! Corruption handling at startup: repairs the data directory before it is opened, and schedules a repair
//! when corruption makes startup fail.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use kvorum_config::Config;
use kvorum_core::error::StorageError;

use super::StartError;
use super::listeners::Listeners;
use super::startup_probes::{StartupProbes, with_liveness};
use super::tls::NodeTls;
use crate::network::{Unavailable, serve_unavailable};
use crate::openraft_network::Transport;
use crate::openraft_network::wire::Encoding;
use crate::service::{QuarantinedNode, restart_for_repair};
use crate::store::DiskSpace;
use crate::store::data_dir::DataDir;
use crate::store::health::repair_marker::RepairMarker;
use crate::store::health::request_scrub;
use crate::store::repair::rebuild_state::{RecoveryBase, find_recovery_base};
use crate::store::repair::set_aside::{self, Scope};

/// How long a node needs, on top of election timeouts, to notice that its leader has lost quorum.
const QUORUM_LOSS_DETECTION: Duration = Duration::from_secs(3);

/// Runs a pending repair of the data directory, before anything in it is opened. If only the state is
/// corrupt, it is rebuilt from the log; failing that, the node starts without serving clients until a peer
/// has sent it a snapshot. If the log is corrupt, everything is wiped, but only once the other members have a
/// quorum without this node. Returns whether it has repaired anything.
pub(super) async fn repair_if_pending(
    config: &Config,
    data: &Arc<DataDir>,
    tls: &NodeTls,
) -> Result<bool, StartError> {
    let Some(marker) = RepairMarker::load(data) else { return Ok(false) };
    if !marker.is_pending(data) || !config.storage.auto_repair {
        return Ok(false);
    }

    let space = DiskSpace::open(data.root(), config.storage.disk_reserve_bytes)?;
    // The size of the repaired state is not known yet.
    space.fit_reserve(u64::MAX);
    let replace = |scope: Scope<'_>| {
        with_liveness(config, "replacing its corrupt data", || {
            set_aside::begin_repair(data, &space, marker.clone(), scope)
        })?;
        Ok(true)
    };

    // An interrupted repair may have left nothing but the marker file.
    if !set_aside::is_empty(data) {
        let base = with_liveness(config, "verifying its log and snapshot for a repair", || {
            recovery_base(data, &marker)
        });
        let corruption = match base {
            Ok(Some(base)) => return replace(Scope::State(&base)),
            Ok(None) => {
                tracing::warn!(
                    code = "storage_corrupt",
                    "cannot rebuild corrupt state from the local log; waiting for a peer's snapshot"
                );
                return Ok(false);
            }
            Err(corruption) if corruption.is_corruption() => corruption,
            Err(error) => return Err(error.into()),
        };

        // The log is corrupt. Wiping it loses this node's votes and the entries that it has acknowledged.
        if let Err(blocker) = wait_until_safe_to_wipe(config, data, tls).await? {
            tracing::error!(
                code = "corrupt_log",
                reason = %blocker,
                "cannot repair the corrupt Raft log; leaving it untouched"
            );
            return Err(corruption.into());
        }
    }
    replace(Scope::Everything)
}

/// Waits until the other members have a quorum without this node, rejecting requests with the reason
/// meanwhile. The inner error holds advice for the operator if there are no members to wait for.
async fn wait_until_safe_to_wipe(
    config: &Config,
    data: &Arc<DataDir>,
    tls: &NodeTls,
) -> Result<Result<(), String>, StartError> {
    let transport =
        Transport::new(tls.peer_client(config), Arc::clone(data), Encoding::Binary).with_urls_from(config);
    let quarantined =
        Arc::new(QuarantinedNode::new(Arc::clone(data), transport, config.security.requires_secret()));

    let Listeners { http, peers, mut grpc } = Listeners::bind(config)?;
    // This can take days. Close the gRPC ports, so that etcd clients and load balancers fail over immediately.
    grpc.retain(|listener| listener.only_probes);
    let probe_ports = Listeners { http: None, peers: Vec::new(), grpc };
    let _probes =
        StartupProbes::start(config.id, "waiting until it can replace its corrupt log", &probe_ports, tls)?;

    // On the other ports, every request learns why the node is unavailable.
    let reason = Arc::new(Unavailable::Quarantined(Arc::clone(&quarantined)));
    let http = http.map(|listener| (listener, tls.http(peers.is_empty())));
    let listeners = peers.into_iter().map(|(listener, uses_tls)| (listener, tls.peer(uses_tls))).chain(http);
    let servers = listeners
        .map(|(listener, acceptor)| Box::pin(serve_unavailable(listener, acceptor, Arc::clone(&reason))));

    let settle_time = QUORUM_LOSS_DETECTION + 2 * config.raft.election_timeout_max;
    let cert_reloader = tokio::spawn(tls.reload_periodically());
    let outcome = tokio::select! {
        outcome = quarantined.wait_until_safe_to_wipe(settle_time) => Ok(outcome),
        (Err(error), ..) = select_all(servers) => Err(error.into()),
    };
    cert_reloader.abort();
    outcome
}

/// Returns the snapshot from which the log can rebuild the state, if any. Fails if the log is corrupt.
fn recovery_base(data: &DataDir, marker: &RepairMarker) -> Result<Option<RecoveryBase>, StorageError> {
    if marker.log_corrupt {
        return Err(StorageError::Inconsistent {
            action: "reading the log",
            reason: marker.corruption.clone(),
        });
    }
    find_recovery_base(data, marker.snapshot.as_deref())
}

/// Schedules a repair and restart if startup failed with `error` because the data directory is corrupt.
/// Returns [`StartError::RestartForRepair`] in that case, and `error` otherwise.
pub(super) fn restart_if_corrupt(error: StartError, config: &Config, data: &DataDir) -> StartError {
    let is_certain = |corruption: &&StorageError| {
        // The log may belong to another node whose disk was mounted here by mistake.
        !matches!(corruption, StorageError::LogBehindState { .. })
            || !set_aside::log_is_on_separate_disk(data)
    };
    let corruption = error.corruption().filter(is_certain).cloned();
    let Some(corruption) = corruption else { return error };

    request_scrub(data);
    if !config.storage.auto_repair {
        return error;
    }

    match restart_for_repair(data, &corruption) {
        Ok(purpose) => StartError::RestartForRepair(format!(
            "this node's data is corrupt ({corruption}); restarting {purpose}"
        )),
        Err(blocker) => {
            tracing::error!(
                code = "repair_blocked",
                reason = %blocker,
                "cannot repair corrupt data; leaving it untouched"
            );
            error
        }
    }
}
