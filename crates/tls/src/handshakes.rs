//! A bound on the handshakes that go on at a time.
//!
//! Those who connect and then say nothing must not keep others out. So it is the oldest handshake
//! that makes room for a new one: an honest one is over long before its turn comes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

#[derive(Debug, Default)]
struct Running {
    next: u64,
    by_age: BTreeMap<u64, Arc<Notify>>,
}

/// The handshakes of a listener.
#[derive(Debug)]
pub(crate) struct Handshakes {
    most: usize,
    running: Mutex<Running>,
}

impl Handshakes {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, running: Mutex::default() }
    }

    /// Takes a place, for which the oldest gives up its own if there is none left.
    pub(crate) fn begin(&self) -> Handshake<'_> {
        let mut running = self.running();
        if running.by_age.len() >= self.most
            && let Some((_, oldest)) = running.by_age.pop_first()
        {
            oldest.notify_one();
        }
        let number = running.next;
        running.next += 1;
        let taken = Arc::new(Notify::new());
        running.by_age.insert(number, Arc::clone(&taken));
        Handshake { of: self, number, taken }
    }

    fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One handshake, which keeps its place until it is dropped.
#[derive(Debug)]
pub(crate) struct Handshake<'a> {
    of: &'a Handshakes,
    number: u64,
    taken: Arc<Notify>,
}

impl Handshake<'_> {
    /// Waits until others need the place.
    pub(crate) async fn is_taken(&self) {
        self.taken.notified().await;
    }
}

impl Drop for Handshake<'_> {
    fn drop(&mut self) {
        self.of.running().by_age.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn the_oldest_handshake_makes_room_for_a_new_one() {
        let handshakes = Handshakes::new(2);
        let (first, second) = (handshakes.begin(), handshakes.begin());
        drop(second);
        let (third, _fourth) = (handshakes.begin(), handshakes.begin());
        tokio::time::timeout(Duration::from_secs(30), first.is_taken()).await.unwrap();
        drop(first);
        let waiting = tokio::time::timeout(Duration::from_millis(1), third.is_taken()).await;
        assert!(waiting.is_err(), "there was room");
    }
}
