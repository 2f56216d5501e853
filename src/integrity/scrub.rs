//! Reads all files of this node now and then, so that damage is found while others have good copies.
//!
//! It reads the tables and values of state and log from the disk, past all caches, as the next start will
//! have to, and holds each file against the checksum that was made when it was written. It takes its time.
//! Once a read of somebody else has met damage it hurries: that may have been an error on the way from the
//! disk, and now is the time to know. If it meets damage itself, it reads that file once more after a pause.

use std::ops::ControlFlow;
use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

use tokio::time::Instant;

use super::SECOND_LOOK;
use crate::context::LocalNode;
use crate::error::StorageError;
use crate::store::Reading;

/// Bytes that are read in a second at most: a small part of what a disk can do, and a terabyte in a day.
const PACE: u64 = 16 << 20;
/// The same once it hurries. Others still have to use the disk.
const HURRY: u64 = 128 << 20;
/// A shorter pause is not worth it yet.
const LEAST_PAUSE: Duration = Duration::from_millis(5);
/// The parts of the time between two readings, after one to [`SPREAD`] of which the first one begins: the
/// nodes of a cluster are often started together, and should not all read at once.
const PARTS: u32 = 24;
const SPREAD: u64 = 8;

/// Reads everything each `interval`, for as long as the node is there. Ends when damage is certain.
pub(super) async fn run(node: Weak<LocalNode>, interval: Duration) {
    let Some(first) = node.upgrade() else { return };
    let mut damage = first.store.watch_damage();
    let mut pause = interval / PARTS * (1 + u32::try_from(first.id() % SPREAD).unwrap_or_default());
    drop(first);
    loop {
        let woken = tokio::time::timeout(pause, damage.changed()).await;
        let is_urgent = match woken {
            Ok(Ok(())) => true,
            Ok(Err(_)) => return,
            Err(_) => false,
        };
        let is_certain = damage.borrow_and_update().times > 1;
        if is_certain || read_all(&node, is_urgent).await.is_none() {
            return;
        }
        pause = interval;
    }
}

/// Reads everything once, or up to the first damage; `None` if the node has gone.
async fn read_all(node: &Weak<LocalNode>, is_urgent: bool) -> Option<()> {
    let pace = if is_urgent { HURRY } else { PACE };
    let (mut read, begun) = (0, Instant::now());
    for part in [Part::State, Part::Log] {
        // Nothing stands in the place of a state that could not be opened.
        if matches!(part, Part::State) && node.upgrade()?.store.is_void() {
            continue;
        }
        let mut reading = part.begin(node.upgrade()?.as_ref());
        let mut is_again = false;
        loop {
            let outcome;
            (reading, outcome) = go_on(node, part, reading, pace).await?;
            match outcome {
                Ok(bytes) => {
                    read += bytes?;
                    break;
                }
                // A snapshot of a peer has taken its place, and was read when it came.
                Err(_) if part.is_over(&reading, node.upgrade()?.as_ref()) => break,
                Err(error) if error.is_damage() && !is_again => {
                    tracing::warn!(%error, "a file of this node seems to be damaged; it is read again");
                    is_again = true;
                    tokio::time::sleep(SECOND_LOOK).await;
                }
                Err(error) => {
                    tracing::error!(%error, "a file of this node can't be read; look at the disk");
                    return Some(());
                }
            }
        }
    }
    let seconds = begun.elapsed().as_secs();
    if is_urgent {
        tracing::warn!(read, seconds, "a read found damage, but a scan of all files did not");
    } else if !node.upgrade()?.store.is_void() {
        tracing::info!(
            read,
            seconds,
            "all files of this node's state and log were read, and none is damaged"
        );
    }
    Some(())
}

/// A database of the node.
#[derive(Debug, Clone, Copy)]
enum Part {
    State,
    Log,
}

impl Part {
    fn begin(self, node: &LocalNode) -> Reading {
        match self {
            Self::State => Reading::of(&node.store.dir()),
            Self::Log => Reading::of(&node.data.log()),
        }
    }

    /// Whether the files that are read are the node's no more.
    fn is_over(self, reading: &Reading, node: &LocalNode) -> bool {
        self.begin(node).dir() != reading.dir()
    }

    fn note_damage(self, node: &LocalNode, error: &StorageError) {
        match self {
            Self::State => node.store.note_damage(error),
            Self::Log => node.log.note_damage(error),
        }
    }
}

/// Goes on with a reading on a thread that may block, at most `pace` bytes in a second. Answers how many
/// bytes all files were; `None` if the node is stopping.
async fn go_on(
    node: &Weak<LocalNode>,
    part: Part,
    mut reading: Reading,
    pace: u64,
) -> Option<(Reading, Result<Option<u64>, StorageError>)> {
    let (runtime, node) = (node.upgrade()?.runtime.clone(), node.clone());
    let working = runtime.spawn_blocking(move || {
        let (mut read, begun) = (0_u64, Instant::now());
        let outcome = reading.go_on(&mut |bytes| {
            let Some(node) = node.upgrade() else { return ControlFlow::Break(()) };
            node.soundness.scrubbed_bytes.fetch_add(bytes, Ordering::Relaxed);
            drop(node);
            read += bytes;
            let due = Duration::from_millis(read.saturating_mul(1_000) / pace);
            let pause = due.saturating_sub(begun.elapsed());
            if pause >= LEAST_PAUSE {
                thread::sleep(pause);
            }
            ControlFlow::Continue(())
        });
        if let (Err(error), Some(node)) = (&outcome, node.upgrade())
            && !part.is_over(&reading, &node)
        {
            part.note_damage(&node, error);
        }
        (reading, outcome)
    });
    working.await.ok()
}
