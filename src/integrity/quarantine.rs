//! The withdrawal of a node that knows its data to be damaged: it serves nobody, and gets sound data.
//!
//! Its log is whole, as far as it knows, so it keeps that and its vote. The next start makes the state anew
//! out of the log and the newest snapshot that can be read; if there is none from which the log leads on,
//! another member sends one first (`supply.rs`). Only where the log is damaged too, which the start finds
//! out, do the others have to suffice without the node (`others.rs`).
//!
//! Meanwhile it sends no snapshots and hands leadership over; it still votes, and stands for election only
//! while nobody leads. If all others are damaged too, or behind what its log has purged, it goes on serving
//! what it can read. Data is made anew three times within an hour at most: copying mends no broken hardware.

use std::sync::Arc;
use std::time::Duration;

use super::Integrity;
use crate::backups::revision_times::unix_ms;
use crate::error::StorageError;
use crate::store::data_dir::DataDir;
use crate::store::data_dir::membership_cache::Roster;
use crate::store::recovery::marker::{Rebuilding, Stage};
use crate::tasks;

/// How long it may take to hand leadership over, and to end watches.
const PATIENCE: Duration = Duration::from_secs(5);
/// Interval between repair attempts when the periodic hash check, whose interval they follow, is disabled.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Damage that shows in two starts so shortly after each other is no error on the way from the disk.
const SOON: Duration = Duration::from_secs(3_600);

/// Refuses to rebuild a folder again that was damaged several times lately.
fn refuse_if_in_vain(note: &Rebuilding) -> Result<(), String> {
    if note.is_in_vain() {
        return Err(
            "it was rebuilt several times within an hour, so look for what is broken in this machine (disk, memory, their log in `dmesg`), and replace the node"
                .to_owned(),
        );
    }
    Ok(())
}

/// Takes note that `damage` in the folder has ended the node, and answers for what it is to start again by
/// itself: first to look once more, for that may have been an error on the way from the disk.
///
/// # Errors
/// The obstacle, and what to do.
pub fn start_again_over(data: &DataDir, damage: &StorageError) -> Result<&'static str, String> {
    let is_certain = match Rebuilding::last(data).filter(|last| last.concerns(data)) {
        Some(last) if last.stage == Stage::Confirmed => {
            return Err("it could not be repaired when it started, as its log says; each start tries again"
                .to_owned());
        }
        Some(last) => {
            let since = unix_ms().abs_diff(last.time_ms);
            last.stage == Stage::Suspected && u128::from(since) < SOON.as_millis()
        }
        None => false,
    };
    let (stage, purpose) =
        if is_certain { (Stage::Confirmed, "to mend it") } else { (Stage::Suspected, "to look once more") };
    let log_corrupt = matches!(damage, StorageError::DamagedLog { .. } | StorageError::LogBehindState { .. });
    let note = Rebuilding { log_corrupt, ..Rebuilding::over(data, stage, &damage.to_string(), unix_ms()) };
    refuse_if_in_vain(&note)?;
    note.note(data).map(|()| purpose).map_err(|error| format!("its folder can't be marked: {error}"))
}

impl Integrity {
    /// Withdraws the node, whose data is damaged, and has the next start mend its folder. If something is in
    /// the way, that is worth another try later.
    pub(super) async fn withdraw(&self, damage: &str) {
        let soundness = &self.node.soundness;
        if *soundness.rebuilds.borrow() {
            return;
        }
        let roster = Roster::of(&self.consensus.view().membership);
        self.node.transport.withhold_snapshots();
        let is_news = soundness.note_damage(damage);
        // Data that differs is another matter, for its node would tell what is wrong.
        let is_legible = !self.node.store.is_void() && self.has_damaged_files();
        let is_last = is_legible && (self.is_alone(&roster) || self.is_needed(&roster).await);
        let was_last = soundness.note_last(is_last);
        if !is_last && (is_news || was_last) {
            tracing::error!(
                event = "storage_corrupt",
                corruption = damage,
                "this node's data is damaged; it serves no clients from now on"
            );
            // The clients go on elsewhere; one that does not take the message is not waited for.
            let _ = tokio::time::timeout(PATIENCE, self.watch.stop()).await;
        }
        // Its log is whole. As long as nobody leads, the others may need what only that one has.
        let may_lead = if is_last {
            !self.node.store.stands_still()
        } else {
            self.consensus.readiness.leader().is_none()
        };
        self.node.suffrage.renounce(!may_lead);
        if !may_lead && self.consensus.is_leader() {
            match tokio::time::timeout(PATIENCE, self.members.transfer_here(None)).await {
                Ok(Ok(leader)) => tracing::info!(leader, "handed leadership over"),
                Ok(Err(error)) => tracing::warn!(%error, "no other node has taken over as leader yet"),
                Err(_) => tracing::warn!("no other node took over as leader in time"),
            }
        }
        // The node may be needed meanwhile, and each attempt reads and sends a whole state.
        if !soundness
            .asks_again(self.node.config.storage.corrupt_check_interval.unwrap_or(REPAIR_RETRY_INTERVAL))
        {
            return;
        }
        match self.prepare_to_mend(damage, &roster).await {
            Ok(()) => {
                soundness.rebuilds.send_replace(true);
            }
            Err(obstacle) if is_last => self.serve_all_the_same(damage, &obstacle),
            Err(obstacle) => {
                if soundness.note_obstacle(&obstacle) {
                    tracing::error!("this node's damaged data stays as it is: {obstacle}");
                }
            }
        }
    }

    /// True if no other member votes.
    fn is_alone(&self, roster: &Roster) -> bool {
        roster.voters_besides(self.node.id()).is_empty()
    }

    /// True if files hold something else than what was written to them, rather than what others don't have.
    fn has_damaged_files(&self) -> bool {
        self.node.store.damage().is_some() || self.node.store.tolerates_damage()
    }

    /// Says that the data is damaged, and goes on: nobody could serve in this node's place, and most of the
    /// data can still be read.
    fn serve_all_the_same(&self, damage: &str, obstacle: &str) {
        let told = format!(
            "this node's data is damaged, and no other voter has all of it: {damage}; it serves what it can read, and {obstacle}. Stop all nodes and make one sound state of their folders (`kvorum recover`); if that fails, export what can be read (`kvorum export`), and restore a backup (`kvorum restore`)"
        );
        if self.node.soundness.note_difference(Some(told.clone()), false) {
            tracing::error!("{told}");
        }
    }

    /// Sees to it that the next start can make the state anew, and notes that it is to.
    async fn prepare_to_mend(&self, damage: &str, roster: &Roster) -> Result<(), String> {
        if !roster.addrs.contains_key(&self.node.id()) {
            return Err("it is no longer a member of the cluster, so stop it".to_owned());
        }
        let mut note = Rebuilding::over(&self.node.data, Stage::Confirmed, damage, unix_ms());
        refuse_if_in_vain(&note)?;
        // Changes that were applied wrongly are in this node's own snapshots too.
        let differs = !self.has_damaged_files();
        if differs || !self.has_ground().await {
            if differs && !self.do_others_agree(roster).await {
                return Err("the others do not all have the same data yet; retrying".to_owned());
            }
            note.snapshot = Some(self.fetch_state(roster).await?);
        }
        let data = Arc::clone(&self.node.data);
        let noted =
            tasks::spawn_blocking(move || note.note(&data)).await.map_err(|_| "the node is stopping")?;
        noted.map_err(|error| format!("its folder can't be marked: {error}"))
    }
}
