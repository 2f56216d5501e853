//! Sends a snapshot to a peer: its files as a stream of checksummed chunks.
//!
//! Only a few chunks are in memory at a time, whatever the snapshot's size, and the transfer is rate-limited
//! to leave disk and network bandwidth for other work. It is aborted if the peer stops reading or never sends
//! its final response.
//!
//! The files are verified against the checksums recorded when they were written. On a mismatch, the stream
//! ends without its end frame, and this node reports corruption and quarantines itself, so that another node
//! sends its snapshot instead.
//!
//! The SST and blob files are first offered to the peer, which may have kept some from an interrupted transfer. Those
//! are left out.
//!
//! Chunks are 256 KiB and use a dedicated connection, limited to `snapshot_rate_bytes_per_second`.

use std::collections::BTreeSet;
use std::fs::File;
use std::future::Future;
use std::io::{self, Read as _};
use std::num::NonZero;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited, StreamBody};
use hyper::StatusCode;
use hyper::body::Frame;
use kvorum_api::ErrorCode;
use kvorum_config::Config;
use kvorum_core::NodeId;
use kvorum_core::error::StorageError;
use kvorum_core::mutants::Mutant;
use kvorum_rocksdb_manifest::StreamVerifier;
use openraft::alias::SnapshotOf;
use openraft::errors::ReplicationClosed;
use openraft::raft::SnapshotResponse;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use twox_hash::XxHash3_64;

use super::metrics::PeerCounters;
use super::transport::{PeerBody, PeerError, Purpose, Transport, post};
use super::wire::{
    Encoding, Message as _, OFFER_PATH, OfferResponse, SnapshotFile, SnapshotFrame, encode_frame,
};
use crate::store::partial_snapshot::{ReusableFile, ReusableFiles};
use crate::store::snapshot::SnapshotDir;
use crate::tasks::{self, Handle};
use crate::{SnapshotMeta, TypeConfig, Vote};

/// Bytes of file data per chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks buffered between the disk and the network.
const BUFFERED_CHUNKS: usize = 4;
/// Size of the files from which an offer is complete. The peer reads its copies before it responds.
const OFFER_BYTES: u64 = 64 << 20;
/// How long a peer may accept no chunk before the transfer is aborted.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same while it accepts no connection either. TCP retransmits ever more rarely during an outage, so the old
/// connection would stay silent long after the peer's return.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(4);
/// Number of times within the shorter of these timeouts that a transfer's progress is checked.
const CHECKS_PER_TIMEOUT: u32 = 4;
/// How long a peer may take to install the received snapshot.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Longest throttling sleep between checks for a cancelled transfer.
const MAX_THROTTLE_SLEEP: Duration = Duration::from_millis(100);
/// Limit on the response size. A valid response holds only a vote.
const MAX_RESPONSE_BYTES: usize = 64 << 10;

/// Rate limit for snapshot transfers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotRate {
    /// Bytes per second; zero is unlimited.
    pub bytes_per_second: u64,
}

impl SnapshotRate {
    /// Returns the configured rate limit.
    pub fn from_config(config: &Config) -> Self {
        Self { bytes_per_second: config.raft.snapshot_rate_bytes_per_second.map_or(0, NonZero::get) }
    }

    /// Returns how long to wait so that `sent` bytes since `started` stay within the rate.
    fn delay(self, sent: u64, started: Instant) -> Duration {
        if self.bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let due = Duration::from_secs_f64(sent as f64 / self.bytes_per_second as f64);
        due.saturating_sub(started.elapsed())
    }
}

/// Why a transfer failed, by what a retry can be expected to do.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    /// The caller cancelled it.
    #[error(transparent)]
    Cancelled(ReplicationClosed),
    /// The connection failed or stalled before the last file was sent. A retry resumes the transfer.
    #[error("{0}")]
    Interrupted(String),
    /// Everything was sent, but the peer did not confirm the installation. A retry starts over.
    #[error("{0}")]
    Unconfirmed(String),
    /// The peer rejected the snapshot, or this node cannot send it. A retry is likely to fail too.
    #[error("{0}")]
    Rejected(String),
}

impl From<PeerError> for TransferError {
    fn from(error: PeerError) -> Self {
        /// From a proxy, from a peer that is stopping, or from one that has given up on a stalled stream.
        const TRANSIENT: [StatusCode; 3] =
            [StatusCode::BAD_GATEWAY, StatusCode::SERVICE_UNAVAILABLE, StatusCode::GATEWAY_TIMEOUT];
        let is_rejection =
            matches!(&error, PeerError::Rejected { status, .. } if !TRANSIENT.contains(status));
        if is_rejection { Self::Rejected(error.to_string()) } else { Self::Interrupted(error.to_string()) }
    }
}

/// Sends `snapshot` and returns the peer's response once it has installed it.
///
/// # Errors
/// See [`TransferError`].
pub async fn send(
    transport: &Transport,
    target: NodeId,
    addr: &str,
    vote: Vote,
    snapshot: SnapshotOf<TypeConfig, SnapshotDir>,
    rate: SnapshotRate,
    cancel: impl Future<Output = ReplicationClosed>,
) -> Result<SnapshotResponse<TypeConfig>, TransferError> {
    if transport.withholds_snapshots() {
        let reason = "this node's data is corrupt; another node must take over leadership";
        return Err(TransferError::Rejected(reason.to_owned()));
    }

    // Ask the peer which files it has kept from an interrupted transfer.
    let encoding = transport.encoding();
    let files = snapshot.snapshot.clone();
    let mut cancel = pin!(cancel);
    let reused = tokio::select! {
        biased;
        closed = &mut cancel => return Err(TransferError::Cancelled(closed)),
        reused = offer_files(transport, target, addr, files.clone()) => reused?,
    };

    // A separate task reads the other files, and feeds them into the request body.
    let (frames, receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let progress = Arc::new(AtomicU64::new(0));
    let is_complete = Arc::new(AtomicBool::new(false));
    // The limit protects clients, and during a takeover they all wait for this transfer.
    let rate = if transport.is_taking_over() { SnapshotRate { bytes_per_second: 0 } } else { rate };
    let job = ReadJob {
        vote,
        meta: snapshot.meta,
        dir: snapshot.snapshot,
        reused,
        encoding,
        rate,
        frames,
        progress: Arc::clone(&progress),
        is_complete: Arc::clone(&is_complete),
        exchange: transport.counters(target),
    };
    let reader_transport = transport.clone();
    let reader = tasks::spawn_waiting(&Handle::current(), async move {
        job.run().await.inspect_err(|error| reader_transport.report_corruption(error))
    });

    // The peer responds once it has installed the snapshot, or as soon as it rejects it.
    let body: PeerBody = StreamBody::new(ReceiverStream::new(receiver)).boxed_unsync();
    let exchange = async {
        let opening =
            transport.open(Purpose::Snapshot, target, addr, "/snapshot", post(encoding.stream_type()), body);
        let response = match opening.await {
            Ok(response) => response,
            Err(error) => {
                if error.code() == Some(ErrorCode::CorruptSnapshot) {
                    verify_locally(transport, target, files).await;
                }
                return Err(error.into());
            }
        };
        let body_bytes = Limited::new(response.into_body(), MAX_RESPONSE_BYTES)
            .collect()
            .await
            .map_err(|error| TransferError::Interrupted(error.to_string()))?;
        SnapshotResponse::decode(encoding, body_bytes.to_bytes())
            .map_err(|error| TransferError::Rejected(error.to_string()))
    };

    let timeouts = Timeouts { stall: STALL_TIMEOUT, outage: OUTAGE_TIMEOUT, install: INSTALL_TIMEOUT };
    let is_reachable = || transport.peer_status().is_reachable(target);
    let result = tokio::select! {
        // Prefer the reader's error: an unreadable file explains a broken exchange better.
        biased;
        closed = cancel => Err(TransferError::Cancelled(closed)),
        error = watchdog(reader, &progress, is_reachable, timeouts) => {
            let is_peer_silent = error.kind() == io::ErrorKind::TimedOut;
            let failure = if is_peer_silent { TransferError::Interrupted } else { TransferError::Rejected };
            Err(failure(error.to_string()))
        }
        response = exchange => response,
    };

    // If the whole snapshot was sent, the peer may have installed it.
    match result {
        Err(TransferError::Interrupted(reason)) if is_complete.load(Ordering::Relaxed) => {
            Err(TransferError::Unconfirmed(reason))
        }
        result => result,
    }
}

/// Returns the files of `snapshot` that the peer already has, or `None` if the transfer cannot be made resumable.
async fn offer_files(
    transport: &Transport,
    target: NodeId,
    addr: &str,
    snapshot: SnapshotDir,
) -> Result<Option<ReusableFiles>, TransferError> {
    let node = transport.node_id();
    let listed = tasks::spawn_blocking(move || ReusableFiles::list(node, &snapshot)).await;
    // If the files are unreadable, the transfer reports that.
    let Ok(Ok(Some(ReusableFiles { origin, mut files }))) = listed else { return Ok(None) };

    // Offer the files in batches. The peer verifies its copies of each batch before it responds.
    let mut reused = Vec::new();
    while !files.is_empty() {
        let offer = ReusableFiles { origin: origin.clone(), files: take_offer(&mut files) };
        let response =
            transport.call_json(Purpose::Snapshot, target, addr, OFFER_PATH, &offer, STALL_TIMEOUT).await?;
        let OfferResponse { verified, has_files } =
            serde_json::from_slice(&response).map_err(|error| TransferError::Rejected(error.to_string()))?;
        if !has_files {
            reused.clear();
            break;
        }
        reused.extend(offer.files.into_iter().filter(|file| verified.contains(&file.name)));
    }

    if !reused.is_empty() {
        let reused_bytes: u64 = reused.iter().map(|file| file.size).sum();
        tracing::info!(
            node = target,
            reused_files = reused.len(),
            reused_bytes,
            "resuming a snapshot transfer"
        );
    }
    Ok(Some(ReusableFiles { origin, files: reused }))
}

/// Removes the files of one offer from `files`.
fn take_offer(files: &mut Vec<ReusableFile>) -> Vec<ReusableFile> {
    let mut offer = Vec::new();
    let mut bytes = 0;
    while bytes < OFFER_BYTES
        && let Some(file) = files.pop()
    {
        bytes += file.size;
        offer.push(file);
    }
    offer
}

/// Verifies the local snapshot after a peer has reported it as corrupt.
async fn verify_locally(transport: &Transport, peer: NodeId, files: SnapshotDir) {
    match tasks::spawn_blocking(move || files.check()).await {
        Ok(Ok(())) => tracing::error!(
            code = "corrupt_snapshot",
            node = peer,
            "peer reported this node's snapshot as corrupt, but it verifies locally; check the memory of \
             the peer's machine"
        ),
        Ok(Err(error)) => transport.report_corruption(&error.into()),
        // The node is stopping.
        Err(_) => {}
    }
}

/// How long a transfer waits for its peer.
#[derive(Clone, Copy)]
struct Timeouts {
    /// While the peer accepts no data.
    stall: Duration,
    /// While it accepts no data and is unreachable.
    outage: Duration,
    /// For its response, once everything has been sent.
    install: Duration,
}

/// Completes with an error when the transfer should be aborted: the files are unreadable, or one of the `timeouts` has
/// expired.
async fn watchdog(
    mut reader: JoinHandle<io::Result<()>>,
    progress: &AtomicU64,
    is_reachable: impl Fn() -> bool,
    timeouts: Timeouts,
) -> io::Error {
    let timed_out = |what: &str| io::Error::new(io::ErrorKind::TimedOut, what);
    let interval = timeouts.stall.min(timeouts.outage) / CHECKS_PER_TIMEOUT;
    // These count intervals instead of reading the clock, so that a pause of this node is not held against the peer.
    let mut stalled_for = Duration::ZERO;
    let mut unreachable_for = Duration::ZERO;
    let read = loop {
        let before = progress.load(Ordering::Relaxed);
        if let Ok(read) = tokio::time::timeout(interval, &mut reader).await {
            break read;
        }

        let is_stalled = progress.load(Ordering::Relaxed) == before;
        stalled_for = if is_stalled { stalled_for + interval } else { Duration::ZERO };
        unreachable_for =
            if is_stalled && !is_reachable() { unreachable_for + interval } else { Duration::ZERO };
        if stalled_for >= timeouts.stall || unreachable_for >= timeouts.outage {
            return timed_out("the peer stopped reading the snapshot");
        }
    };

    match read {
        Ok(Ok(())) => {
            tokio::time::sleep(timeouts.install).await;
            timed_out("timed out waiting for the peer to confirm that it installed the snapshot")
        }
        Ok(Err(error)) => error,
        Err(panicked) => io::Error::other(panicked),
    }
}

/// Reads the snapshot files on a blocking thread.
struct ReadJob {
    vote: Vote,
    meta: SnapshotMeta,
    dir: SnapshotDir,
    /// The files that the peer has; `None` if the transfer is not resumable.
    reused: Option<ReusableFiles>,
    encoding: Encoding,
    rate: SnapshotRate,
    frames: mpsc::Sender<Result<Frame<Bytes>, io::Error>>,
    /// Increases while the transfer makes progress.
    progress: Arc<AtomicU64>,
    /// Set once the end frame has been queued.
    is_complete: Arc<AtomicBool>,
    exchange: Arc<PeerCounters>,
}

impl ReadJob {
    /// Streams the files. On failure the stream ends without its end frame, so the peer cannot mistake a
    /// partial snapshot for a complete one.
    async fn run(self) -> io::Result<()> {
        // Name the files that the peer reuses. They are not read again.
        let mut verifier = StreamVerifier::default();
        let mut skipped = BTreeSet::new();
        if let Some(reused) = &self.reused {
            for file in &reused.files {
                verifier.add_verified(&file.name, file.checksum);
                skipped.insert(&file.name);
            }
            if !self.send(&SnapshotFrame::Resume(reused.clone())).await {
                return Ok(());
            }
        }

        // Announce the files that follow.
        let missing = self.dir.files()?.into_iter().filter(|(name, _)| !skipped.contains(name));
        let files: Vec<_> = missing.map(|(name, size)| SnapshotFile { name, size }).collect();
        let begin = SnapshotFrame::Begin { vote: self.vote, meta: self.meta.clone(), files: files.clone() };
        let mut total = Checksum::new(&begin);
        if !self.send(&begin).await {
            return Ok(());
        }

        // Send them in chunks, and verify them on the way.
        let started = Instant::now();
        let mut sent = 0_u64;
        for file in files {
            verifier.begin(&file.name);
            let mut source = File::open(self.dir.path().join(&file.name))?;
            let mut remaining = file.size;
            while remaining > 0 {
                let mut data = vec![0; CHUNK_BYTES.min(usize::try_from(remaining).unwrap_or(CHUNK_BYTES))];
                source.read_exact(&mut data)?;
                remaining -= data.len() as u64;
                sent += data.len() as u64;
                let checksum = XxHash3_64::oneshot(&data);
                total.add(checksum);
                verifier.add(&data);
                if !self.send(&SnapshotFrame::Chunk { checksum, data: data.into() }).await {
                    return Ok(());
                }
                self.throttle(sent, started).await;
            }
        }

        // The end frame makes the snapshot valid, so it is sent only if the files match their manifest.
        let finished =
            verifier.finish().map_err(|fault| StorageError::from_manifest_error(self.dir.path(), &fault));
        if !Mutant::UnverifiedTransfer.is_active() {
            finished?;
        }
        if self.send(&SnapshotFrame::End { checksum: u64::from(total) }).await {
            self.is_complete.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn throttle(&self, sent: u64, started: Instant) {
        loop {
            let delay = self.rate.delay(sent, started);
            if delay.is_zero() || self.frames.is_closed() {
                return;
            }
            tasks::rest(delay.min(MAX_THROTTLE_SLEEP)).await;
            self.progress.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sends a frame. Returns `false` if the exchange has ended.
    async fn send(&self, frame: &SnapshotFrame) -> bool {
        let frame = encode_frame(frame, self.encoding);
        self.exchange.sent(frame.len());
        let is_wanted = self.frames.send(Ok(Frame::data(frame))).await.is_ok();
        self.progress.fetch_add(1, Ordering::Relaxed);
        is_wanted
    }
}

/// Running xxh3-64 over the begin frame and the chunk checksums, in order. It detects missing, duplicated,
/// reordered and corrupted chunks.
#[derive(Debug, Clone, Copy, derive_more::Into)]
pub(super) struct Checksum(u64);

impl Checksum {
    /// Starts the checksum with the begin frame, in its binary form regardless of the wire encoding.
    pub(super) fn new(begin: &SnapshotFrame) -> Self {
        Self(XxHash3_64::oneshot(&begin.encode(Encoding::Binary)))
    }

    pub(super) fn add(&mut self, chunk: u64) {
        self.0 = XxHash3_64::oneshot_with_seed(self.0, &chunk.to_le_bytes());
    }
}

#[cfg(test)]
mod tests;
