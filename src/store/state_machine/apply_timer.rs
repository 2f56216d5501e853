//! Measures how long this node takes to apply the commands of its own clients.
//!
//! A command is recognized by its fingerprint, because a follower does not know where the leader has appended it. No
//! stored state depends on the result (I3).

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use kvorum_core::command::{Proposal, Subject};
use parking_lot::Mutex;

use crate::store::apply::Decoded;

/// The time that a command took, once it is applied. Equal commands share the latest measurement.
pub(crate) type Measurement = Mutex<Option<Duration>>;

/// Number of measurements between two removals of the dropped ones.
const PRUNE_INTERVAL: usize = 256;

/// The measurements that are wanted, by fingerprint.
#[derive(Debug, Default)]
pub(crate) struct ApplyTimer(Mutex<BTreeMap<u64, Weak<Measurement>>>);

impl ApplyTimer {
    /// Measures `proposal`, a transaction or a lease revocation, for as long as the result is held.
    pub(crate) fn measure(&self, proposal: &Proposal) -> Arc<Measurement> {
        let fingerprint = proposal.fingerprint();
        let mut wanted = self.0.lock();
        if wanted.len().is_multiple_of(PRUNE_INTERVAL) {
            wanted.retain(|_, measurement| measurement.strong_count() > 0);
        }
        let measurement = wanted.get(&fingerprint).and_then(Weak::upgrade).unwrap_or_default();
        wanted.insert(fingerprint, Arc::downgrade(&measurement));
        measurement
    }

    /// Starts timing `commands`. Returns a function to call after each of them.
    pub(super) fn start(&self, commands: &[Decoded]) -> impl FnMut() {
        let is_timed = |(_, command): &&Decoded| {
            let Ok(command) = command else { return false };
            matches!(command.write.traits().subject, Subject::Txn(_) | Subject::Lease(_))
        };
        let mut commands = commands.iter().peekable();
        let mut started = Instant::now();
        move || {
            if let Some((proposal, _)) = commands.next().filter(is_timed) {
                let took = started.elapsed();
                let fingerprint = proposal.fingerprint();
                if let Some(measurement) = self.0.lock().get(&fingerprint).and_then(Weak::upgrade) {
                    *measurement.lock() = Some(took);
                }
            }
            if commands.peek().is_some_and(is_timed) {
                started = Instant::now();
            }
        }
    }
}
