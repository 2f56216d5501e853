//! Finds out whether this node's data is what it should be, and has it sent anew if it is not.
//!
//! Two things can be wrong. A replica may have applied something else than the others, by a fault of its
//! memory or of the program: its hash shows that, which every node compares with the others' now and then.
//! Or files are not what was written to them any more: their checksums show that when they are read, by
//! whoever needs them, or by a reading of everything once a day.
//!
//! A node judges itself alone, and never by one look. It is damaged if a majority of all voters agrees on
//! another hash, or if damage was met twice. Then it withdraws; see `withdrawal`. Its state is rebuilt
//! from its own log, or of what another member sends; see `supply`. Its log goes only if all other voters
//! have everything; see `others`. If copies differ and no majority says which is right, all nodes say so
//! and go on.

mod hash_check;
mod hash_verdict;
mod membership_cache;
mod quarantine;
mod safe_to_wipe;
mod scrub;
mod state_transfer;

use std::future::Future;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::watch;

use self::hash_check::Comparison;
use self::hash_verdict::Verdict;
pub use self::quarantine::start_again_over;
pub use self::safe_to_wipe::{Call, Waiting};
use crate::auth::Request;
use crate::backups::revision_times::unix_ms;
use crate::consensus::Consensus;
use crate::consensus::raft_status::View;
use crate::context::LocalNode;
use crate::error::Error;
use crate::members::Members;
use crate::store::Level;
use crate::store::recovery::marker::remove_old_copy;
use crate::tasks;
use crate::watch::WatchHub;

/// The time between a look that finds something and the one that confirms it.
const SECOND_LOOK: Duration = Duration::from_secs(3);
/// How long damaged data stays beside the new one, for those who look for the cause.
const COPY_STAYS: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The time from one look whether it has to go to the next, and to one after it could not be removed.
const COPY_LOOK: Duration = Duration::from_secs(5);
const COPY_RETRY: Duration = Duration::from_secs(60);

/// This node's care for the soundness of its data.
pub struct Integrity {
    node: Arc<LocalNode>,
    consensus: Arc<Consensus>,
    /// A damaged leader hands over by these.
    members: Arc<Members>,
    /// A node that withdraws ends its watches.
    watch: WatchHub,
}

/// Checks the state hash every `interval`, if there is one, and reacts whenever the store reports
/// corruption. Returns when Raft stops or the node is dropped.
async fn run(integrity: Weak<Integrity>, interval: Option<Duration>, mut view: watch::Receiver<View>) {
    let begun = integrity
        .upgrade()
        .map(|integrity| (integrity.node.store.watch_damage(), integrity.node.soundness.is_damaged()));
    let Some((mut damage, is_damaged)) = begun else { return };
    // Tokio treats a sleep of `Duration::MAX` as a deadline in the far future.
    let interval = interval.unwrap_or(Duration::MAX);
    let mut pause = if is_damaged { SECOND_LOOK.min(interval) } else { interval };
    loop {
        tokio::select! {
            _ = view.wait_for(|_| false) => return,
            _ = damage.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
        let is_certain = damage.borrow_and_update().times > 1;
        let Some(integrity) = integrity.upgrade() else { return };
        if is_certain || integrity.node.soundness.is_damaged() {
            integrity.withdraw_over_known_damage().await;
            // It may lead again at any time.
            pause = SECOND_LOOK.min(interval);
        } else {
            integrity.look_at_copies(SECOND_LOOK.min(interval)).await;
            pause = interval;
        }
    }
}

/// Removes the damaged data beside this node's own when that is due. Ends once there is none, as only a start
/// sets data aside; and when Raft does, or the node has gone.
async fn give_up_copy(integrity: Weak<Integrity>, mut view: watch::Receiver<View>) {
    loop {
        let Some(integrity) = integrity.upgrade() else { return };
        let Some(pause) = integrity.give_up_copy().await else { return };
        drop(integrity);
        tokio::select! {
            _ = view.wait_for(|_| false) => return,
            () = tokio::time::sleep(pause) => {}
        }
    }
}

impl Integrity {
    /// Begins what the options ask for, in tasks that end with Raft and keep nothing open while they wait.
    pub(crate) fn start(members: &Arc<Members>, watch: WatchHub) -> Arc<Self> {
        let (node, consensus) = (&members.node, &members.consensus);
        let view = || consensus.view.clone();
        let integrity = Arc::new(Self {
            node: Arc::clone(node),
            consensus: Arc::clone(consensus),
            members: Arc::clone(members),
            watch,
        });
        node.runtime.spawn(give_up_copy(Arc::downgrade(&integrity), view()));
        if node.config.storage.auto_repair {
            let interval = node.config.storage.corrupt_check_interval;
            node.runtime.spawn(run(Arc::downgrade(&integrity), interval, view()));
            node.runtime.spawn(membership_cache::keep(Arc::downgrade(node), view()));
            node.runtime.spawn(membership_cache::keep_key(Arc::downgrade(node), node.store.watch_rules()));
        }
        if let Some(interval) = node.config.storage.scrub_interval {
            node.runtime.spawn(scrub::run(Arc::downgrade(node), interval));
        }
        integrity
    }

    /// Withdraws for damage that is certain, or tries again what was in the way then.
    async fn withdraw_over_known_damage(&self) {
        let met = || self.node.store.damage().map(|error| error.to_string());
        if let Some(damage) = self.node.soundness.damage().or_else(met) {
            self.withdraw(&damage).await;
        }
    }

    /// Compares this node's data with the others', and once more after a `pause` if there is a difference.
    async fn look_at_copies(&self, pause: Duration) {
        let me = self.node.id();
        let Some(found) = self.compare().await else { return };
        let first = found.verdict(me);
        if first == Verdict::Unknown {
            return;
        }
        if first == Verdict::Same {
            self.node.soundness.note_difference(None, false);
            if self.node.store.is_copy()
                && found.confirms(me)
                && let Err(error) = self.node.store.confirm_copy()
            {
                tracing::warn!(%error, "can't record that this node's data is confirmed");
            }
            return;
        }
        tokio::time::sleep(pause).await;
        let Some(second) = self.compare().await else { return };
        let verdict = second.verdict(me);
        if std::mem::discriminant(&verdict) == std::mem::discriminant(&first) {
            self.conclude(&second, verdict).await;
        } else {
            tracing::info!(
                ?first,
                ?verdict,
                "members seemed to differ, and another look does not confirm it"
            );
        }
    }

    /// Acts on a difference that is confirmed.
    async fn conclude(&self, found: &Comparison, verdict: Verdict) {
        let (revision, camps) = (found.revision, found.camps());
        let is_undecided = verdict == Verdict::Split;
        let difference = match verdict {
            Verdict::Unknown | Verdict::Same => return,
            Verdict::Damaged { right: _ } => {
                let damage =
                    format!("at revision {revision} its state hash is not that of a majority ({camps})");
                self.withdraw(&damage).await;
                return;
            }
            Verdict::Others(nodes) => format!(
                "the data of nodes {nodes:?} is damaged: at revision {revision} it differs from that of a majority ({camps})"
            ),
            Verdict::Split => format!(
                "the members' data differs at revision {revision}, and no majority says which is right ({camps})"
            ),
        };
        tracing::error!("{difference}");
        self.node.soundness.note_difference(Some(difference), is_undecided);
    }

    /// Removes the damaged data beside this node's own, if it is old or its room is wanted. Answers when to
    /// look again; `None` if there is none.
    async fn give_up_copy(&self) -> Option<Duration> {
        let stays = if self.node.space.level() == Level::Ample { COPY_STAYS } else { Duration::ZERO };
        let data = Arc::clone(&self.node.data);
        match tasks::spawn_blocking(move || remove_old_copy(&data, unix_ms(), stays)).await {
            Ok(Ok(is_there)) => is_there.then_some(COPY_LOOK),
            Ok(Err(error)) => {
                tracing::warn!(%error, "the damaged data beside this node's own can't be removed");
                Some(COPY_RETRY)
            }
            // The node is stopping.
            Err(_) => None,
        }
    }

    /// Refuses a request that rests on this node's data if that is damaged.
    ///
    /// # Errors
    /// [`Error::Unavailable`] then: other nodes serve it.
    pub(crate) fn refuse_if_damaged(&self, request: Request<'_>) -> Result<(), Error> {
        if !self.node.soundness.has_withdrawn() || !rests_on_data(request) {
            return Ok(());
        }
        let reason = self.node.soundness.trouble().unwrap_or_default();
        Err(Error::unavailable(reason))
    }

    /// How this node's data is damaged, or differs from that of others, as far as it knows.
    pub fn damage(&self) -> Option<String> {
        let soundness = &self.node.soundness;
        soundness.trouble().or_else(|| soundness.difference())
    }

    /// Waits until the node is to be started again, as only its next start can rebuild its data folder.
    pub fn rebuilds(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut rebuilds = self.node.soundness.rebuilds.subscribe();
        async move {
            // It ends only with the node, which is stopped by others then.
            if rebuilds.wait_for(|rebuilds| *rebuilds).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Whether the node is to start again by itself once a part of it has failed, as damage may have ended
    /// it.
    pub fn starts_again_after_failure(&self) -> bool {
        let met = self.node.store.damage().or_else(|| self.node.log.damage());
        let Some(damage) = met.filter(|_| self.node.config.storage.auto_repair) else {
            return false;
        };
        match start_again_over(&self.node.data, &damage) {
            Ok(purpose) => {
                tracing::warn!(
                    event = "storage_corrupt",
                    "this node's data is damaged ({damage}); it starts again {purpose}"
                );
                true
            }
            Err(obstacle) => {
                tracing::error!(
                    event = "storage_corrupt",
                    "this node's data is damaged ({damage}), and stays as it is: {obstacle}"
                );
                false
            }
        }
    }
}

/// Whether the answer to a request depends on what the node has stored.
fn rests_on_data(request: Request<'_>) -> bool {
    match request {
        Request::Write(_)
        | Request::ReadKey(_)
        | Request::Read(_)
        | Request::Txn(_)
        | Request::LeaseKeys(_)
        | Request::User(_)
        | Request::Role(_)
        | Request::Operate
        | Request::Passwords
        | Request::BackUp => true,
        // How the cluster is, and who takes part in it, is said and changed where something is wrong.
        Request::Renew(_) | Request::Greet | Request::Look | Request::Measure | Request::Manage => false,
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::Instant;

    use super::*;
    use crate::command::Command;
    use crate::config::Config;
    use crate::error::StorageError;
    use crate::keyspace::KeyRange;
    use crate::node::replica::testing::{NOWHERE, Node};
    use crate::service::{Consistency, NotWatched};
    use crate::watch::WatchRequest;

    #[test]
    fn damaged_data_that_was_set_aside_goes_when_it_is_due_though_nothing_is_compared() {
        let dir = tempfile::tempdir().unwrap();
        let (data, copy) = (dir.path().join("data"), dir.path().join("data/corrupt"));
        let change = |config: &mut Config| {
            config.data_dir.clone_from(&data);
            config.storage.auto_repair = false;
        };
        drop(Node::start_alone(NOWHERE, change));
        // Nobody knows any more when that was.
        fs::create_dir(&copy).unwrap();
        fs::write(copy.join("000007.sst"), "a flipped bit").unwrap();
        let _node = Node::start(NOWHERE, change);
        let until = Instant::now() + Duration::from_secs(60);
        while copy.exists() {
            assert!(Instant::now() < until, "it stays");
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// As a client meets it.
    fn damage() -> StorageError {
        let reason = "Corruption: block checksum mismatch".to_owned();
        StorageError::Database { action: "reading a key", reason }
    }

    #[test]
    fn the_only_node_serves_on_and_has_its_next_start_make_the_state_anew_of_its_log() {
        let node = Node::start_alone(NOWHERE, |config| {
            config.storage.corrupt_check_interval = Some(Duration::from_millis(20));
            config.storage.scrub_interval = None;
        });
        let (caller, service) = (node.anyone(), &node.replica.service);
        node.run(caller.write(Command::put("k", "v"))).unwrap();
        let until = Instant::now() + Duration::from_secs(60);
        while !*service.node.soundness.rebuilds.borrow() {
            assert!(Instant::now() < until, "it does nothing: {:?}", service.upkeep.integrity.damage());
            node.replica.store.note_damage(&damage());
            std::thread::sleep(Duration::from_millis(10));
        }
        node.run(caller.write(Command::put("k", "w"))).unwrap();
        node.run(service.ready()).unwrap();
    }

    #[test]
    fn auto_repair_works_without_the_periodic_hash_check() {
        let node = Node::start_alone(NOWHERE, |config| {
            config.storage.corrupt_check_interval = None;
            config.storage.scrub_interval = None;
        });
        node.run(node.anyone().write(Command::put("k", "v"))).unwrap();
        let deadline = Instant::now() + Duration::from_secs(60);
        while !*node.replica.service.node.soundness.rebuilds.borrow() {
            assert!(Instant::now() < deadline, "no repair was scheduled");
            node.replica.store.note_damage(&damage());
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    #[test]
    fn auto_repair_decides_whether_a_node_restarts_after_corruption() {
        for auto_repair in [true, false] {
            let node = Node::start_alone(NOWHERE, |config| config.storage.auto_repair = auto_repair);
            node.replica.store.note_damage(&damage());
            assert_eq!(node.replica.service.upkeep.integrity.starts_again_after_failure(), auto_repair);
        }
    }

    #[test]
    fn a_node_that_withdraws_serves_nobody() {
        // As if there were others, which nobody looks for.
        let node = Node::start_alone(NOWHERE, |config| config.storage.auto_repair = false);
        let (caller, service) = (node.anyone(), &node.replica.service);
        service.node.soundness.note_damage(&damage().to_string());
        let mut watches = caller.watches();
        let created = node.run(watches.create(WatchRequest::of(KeyRange::all())));
        let created = created.map(drop).map_err(|error| match error {
            NotWatched::Failed(error) => error,
            NotWatched::Refused(refusal) => panic!("{refusal}"),
        });
        let written = node.run(caller.write(Command::put("k", "x"))).map(drop);
        let read = node.run(caller.get(b"k", None, Consistency::Local)).map(drop);
        for refused in [created, written, read, node.run(service.ready())] {
            let refused = refused.unwrap_err();
            assert!(matches!(refused, Error::Unavailable { .. }), "{refused:?}");
            assert!(refused.to_string().contains("block checksum mismatch"), "{refused}");
        }
        let status = node.run(caller.status()).unwrap();
        assert!(!status.ready && status.not_ready_reason == status.corruption, "{status:?}");
    }
}
