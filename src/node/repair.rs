//! Damage in the data folder, around the start of a node: the start that mends the folder, and the one that
//! damage has ended.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;

use super::StartError;
use super::listeners::Listeners;
use super::tls::Links;
use crate::config::Config;
use crate::error::StorageError;
use crate::network::answer_while_waiting;
use crate::openraft_network::Transport;
use crate::openraft_network::wire::Encoding;
use crate::service::{Waiting, start_again_over};
use crate::store::Space;
use crate::store::data_dir::DataDir;
use crate::store::recovery::marker::{self, Rebuilding, Scope};
use crate::store::recovery::rebuild_state::{Ground, find_ground};

/// The time besides elections within which a node notices that its leader has lost the majority, and the
/// longest that a start waits for that.
const NOTICE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(30));

/// Mends the folder `data` if that is due, before anything in it is opened. If only its state is damaged, that is
/// made anew, or else the node starts without serving anybody until it was sent one. If its log is, everything
/// goes, and only once the other members suffice without the node.
pub(super) async fn begin(config: &Config, data: &Arc<DataDir>, links: &Links) -> Result<(), StartError> {
    let note = Rebuilding::last(data).filter(|last| last.is_due(data));
    let Some(note) = note.filter(|_| config.storage.auto_repair) else { return Ok(()) };
    let space = Space::open(data.root(), config.storage.disk_reserve_bytes)?;
    // A start that was interrupted may have left nothing but the note.
    if !marker::is_empty(data) {
        let damage = match ground_of(data, &note) {
            Ok(Some(ground)) => return Ok(marker::begin(data, &space, note, Scope::State(&ground))?),
            Ok(None) => {
                tracing::warn!(
                    "the log does not lead to this node's damaged state any more; another member is to send it"
                );
                return Ok(());
            }
            Err(damage) if damage.is_damage() => damage,
            Err(error) => return Err(error.into()),
        };
        if let Err(obstacle) = await_others(config, data, links).await? {
            tracing::error!("this node's log is damaged, and stays as it is: {obstacle}");
            return Err(damage.into());
        }
    }
    Ok(marker::begin(data, &space, note, Scope::Everything)?)
}

/// Waits until the other members suffice without the node, and tells all who call why. Answers what to do if there
/// is nobody to wait for.
async fn await_others(
    config: &Config,
    data: &Arc<DataDir>,
    links: &Links,
) -> Result<Result<(), String>, StartError> {
    let transport = Transport::over(links.carrier(), Arc::clone(data), Encoding::Binary);
    let waiting = Arc::new(Waiting::new(Arc::clone(data), transport, config.security.demands_secret()));
    // Clients of etcd find nobody, and so go on elsewhere at once.
    let Listeners { http, peers, grpc } = Listeners::bind(config)?;
    drop(grpc);
    let http = http.map(|listener| (listener, links.http(peers.is_empty())));
    let doors = peers.into_iter().map(|listener| (listener, links.peer())).chain(http);
    let answering = doors
        .map(|(listener, acceptor)| Box::pin(answer_while_waiting(listener, acceptor, Arc::clone(&waiting))));
    let (notice, longest) = NOTICE;
    let pause = (notice + 2 * config.raft.election_timeout_max).min(longest);
    let renewing = tokio::spawn(links.keep_up_to_date());
    let outcome = tokio::select! {
        outcome = waiting.until_others_suffice(pause) => Ok(outcome),
        (Err(error), ..) = select_all(answering) => Err(error.into()),
    };
    renewing.abort();
    outcome
}

/// The snapshot from which the log leads to the state, or the damage of the log.
fn ground_of(data: &DataDir, note: &Rebuilding) -> Result<Option<Ground>, StorageError> {
    if note.log_corrupt {
        return Err(StorageError::Inconsistent {
            action: "reading the log",
            reason: note.corruption.clone(),
        });
    }
    find_ground(data, note.snapshot.as_deref())
}

/// Has the node start again by itself, if damage in the folder `data` has ended this start with `error`.
/// Answers [`StartError::Rebuilds`] then, and otherwise `error`.
pub(super) fn instead_of(error: StartError, config: &Config, data: &DataDir) -> StartError {
    let is_certain = |damage: &&StorageError| {
        // Somebody may have mounted the disk of another node, whose log that is.
        !matches!(damage, StorageError::LogBehindState { .. }) || !marker::has_log_elsewhere(data)
    };
    let damage = error.damage().filter(is_certain).cloned();
    let Some(damage) = damage.filter(|_| config.storage.auto_repair) else {
        return error;
    };
    match start_again_over(data, &damage) {
        Ok(purpose) => {
            StartError::Rebuilds(format!("this node's data is damaged ({damage}); it starts again {purpose}"))
        }
        Err(obstacle) => {
            tracing::error!("this node's damaged data stays as it is: {obstacle}");
            error
        }
    }
}
