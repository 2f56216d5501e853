//! Tests the snapshot sender and receiver together. The test plays the network: it splits the stream at
//! arbitrary points and corrupts it in many ways.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use bytes::BytesMut;
use futures_util::stream;
use kvorum_core::command::Command;
use kvorum_core::memory_budget::MemoryBudget;
use kvorum_mvcc::engine::EngineOptions;
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine as _;
use openraft::vote::RaftLeaderId as _;
use proptest::prelude::*;
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};

use super::super::snapshot_receiver::{ReceiveError, Received, receive, verify_offer};
use super::*;
use crate::openraft_network::inbound::PeerRejection;
use crate::store::StateMachineStore;
use crate::store::data_dir::DataDir;
use crate::store::log::codec::{LeaderId, Payload};
use crate::store::partial_snapshot::PartialSnapshot;
use crate::{Entry, LogId, Member, Membership};

fn log_id(index: u64) -> LogId {
    LogId::new(LeaderId::new(3, 1), index)
}

/// A state machine with its own data directory.
struct Node {
    store: StateMachineStore,
    _data: DataDir,
    _durable: watch::Sender<Option<LogId>>,
    _dir: TempDir,
}

fn node() -> Node {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path(), 1).unwrap();
    let durable = watch::Sender::new(Some(log_id(u64::MAX)));
    let options = EngineOptions::new(1 << 20, 8 << 20);
    let store =
        StateMachineStore::open(&data, &options, durable.subscribe(), MemoryBudget::new(usize::MAX)).unwrap();
    Node { store, _data: data, _durable: durable, _dir: dir }
}

fn noise(seed: u64, length: usize) -> Vec<u8> {
    let word = |number: usize| XxHash3_64::oneshot_with_seed(seed, &number.to_le_bytes()).to_le_bytes();
    (0..length.div_ceil(8)).flat_map(word).take(length).collect()
}

/// A snapshot of a few incompressible MiB in several files, built once.
struct Sample {
    node: Node,
    meta: SnapshotMeta,
    dir: SnapshotDir,
}

fn sample() -> &'static Sample {
    static SAMPLE: OnceLock<Sample> = OnceLock::new();
    SAMPLE.get_or_init(|| block_on(make_sample()))
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

async fn make_sample() -> Sample {
    let node = node();
    let members = [1, 2].map(|id| (id, Member { addr: format!("127.0.0.1:{id}") }));
    let membership = Membership::new(vec![[1, 2].into()], std::collections::BTreeMap::from(members)).unwrap();
    let mut entries = vec![Payload::Membership(membership)];
    entries.extend(
        (1..10).map(|index| {
            Payload::Normal(Command::put(format!("key {index}"), noise(index, 300_000)).encode())
        }),
    );
    let numbered = entries.into_iter().enumerate();
    let entries: Vec<_> = numbered
        .map(|(index, payload)| Ok((Entry { log_id: log_id(index as u64), payload }, None)))
        .collect();
    node.store.clone().apply(stream::iter(entries)).await.unwrap();
    let mut builder = node.store.clone();
    let built = RaftSnapshotBuilder::build_snapshot(&mut builder).await.unwrap();
    Sample { node, meta: built.meta, dir: built.snapshot }
}

fn vote() -> Vote {
    Vote::new_committed(3, 1)
}

fn job(encoding: Encoding, frames: mpsc::Sender<Result<Frame<Bytes>, io::Error>>) -> ReadJob {
    let (meta, dir) = (sample().meta.clone(), sample().dir.clone());
    let rate = SnapshotRate { bytes_per_second: 0 };
    ReadJob {
        vote: vote(),
        meta,
        dir,
        reused: None,
        encoding,
        rate,
        frames,
        progress: Arc::default(),
        is_complete: Arc::default(),
        exchange: Arc::default(),
    }
}

/// Returns the encoded frames that the sender produces.
fn sent(encoding: Encoding) -> Vec<Bytes> {
    sent_without(None, encoding)
}

fn sent_without(reused: Option<ReusableFiles>, encoding: Encoding) -> Vec<Bytes> {
    let (frames, mut receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let job = ReadJob { reused, ..job(encoding, frames) };
    let reader = std::thread::Builder::new().spawn(move || block_on(job.run())).unwrap();
    let mut sent = Vec::new();
    while let Some(frame) = receiver.blocking_recv() {
        sent.push(frame.unwrap().into_data().unwrap());
    }
    reader.join().unwrap().unwrap();
    sent
}

/// Returns the decoded frames that the sender produces.
fn sent_frames() -> Vec<SnapshotFrame> {
    let decode = |frame: Bytes| SnapshotFrame::decode(Encoding::Binary, frame.slice(4..)).unwrap();
    sent(Encoding::Binary).into_iter().map(decode).collect()
}

/// Receives `chunks` into `snapshots`, as `Inbound` does.
fn received(chunks: Vec<Bytes>, encoding: Encoding, snapshots: &Path) -> Result<Received, ReceiveError> {
    let (sender, receiver) = mpsc::channel(1);
    let (announced, announcement) = oneshot::channel();
    let (proceed_tx, proceed_rx) = oneshot::channel();
    let feeder = std::thread::Builder::new()
        .spawn(move || chunks.into_iter().all(|chunk| sender.blocking_send(chunk).is_ok()))
        .unwrap();
    let acceptor = std::thread::Builder::new()
        .spawn(move || {
            if announcement.blocking_recv().is_ok() {
                let _ = proceed_tx.send(());
            }
        })
        .unwrap();
    let result = block_on(receive(
        receiver,
        encoding,
        snapshots,
        "sample",
        &PartialSnapshot::open(snapshots),
        announced,
        proceed_rx,
    ));
    feeder.join().unwrap();
    acceptor.join().unwrap();
    result
}

fn received_frames(frames: &[SnapshotFrame], snapshots: &Path) -> Result<Received, ReceiveError> {
    let chunks = frames.iter().map(|frame| encode_frame(frame, Encoding::Binary)).collect();
    received(chunks, Encoding::Binary, snapshots)
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().next().is_none()
}

/// Recomputes the end frame's checksum from the preceding frames.
fn fix_checksum(frames: &mut [SnapshotFrame]) {
    let mut total = Checksum::new(&frames[0]);
    for frame in frames {
        match frame {
            SnapshotFrame::Resume(_) | SnapshotFrame::Begin { .. } => {}
            SnapshotFrame::Chunk { checksum, .. } => total.add(*checksum),
            SnapshotFrame::End { checksum } => *checksum = u64::from(total),
        }
    }
}

fn chunk(data: &[u8]) -> SnapshotFrame {
    SnapshotFrame::Chunk { checksum: XxHash3_64::oneshot(data), data: Bytes::copy_from_slice(data) }
}

#[test]
fn sample_has_multi_chunk_files() {
    let frames = sent_frames();
    let full = |frame: &&SnapshotFrame| matches!(frame, SnapshotFrame::Chunk { data, .. } if data.len() == CHUNK_BYTES);
    assert!(frames.iter().filter(full).count() > 2 * BUFFERED_CHUNKS);
    assert!(matches!(&frames[0], SnapshotFrame::Begin { files, .. } if files.len() > 5));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn snapshot_survives_any_stream_split(
        cuts in proptest::collection::vec(1_usize..400_000, 1..40),
        is_binary in any::<bool>(),
    ) {
        let encoding = if is_binary { Encoding::Binary } else { Encoding::Json };
        let mut stream: BytesMut = sent(encoding).iter().flatten().copied().collect();
        let mut chunks = Vec::new();
        for cut in cuts.iter().cycle() {
            if stream.is_empty() {
                break;
            }
            chunks.push(stream.split_to((*cut).min(stream.len())).freeze());
        }
        let snapshots = tempfile::tempdir().unwrap();
        let Received { vote: by, meta, dir, .. } = received(chunks, encoding, snapshots.path()).unwrap();
        prop_assert_eq!(by, vote());
        prop_assert_eq!(&meta, &sample().meta);
        let files = dir.files().unwrap();
        prop_assert_eq!(&files, &sample().dir.files().unwrap());
        for (name, _) in files {
            let (one, other) = (dir.path().join(&name), sample().dir.path().join(&name));
            prop_assert!(fs::read(one).unwrap() == fs::read(other).unwrap(), "{}", name);
        }
        drop(dir);
        prop_assert!(is_empty(snapshots.path()), "an uninstalled snapshot must be removed");
    }

    #[test]
    fn any_bit_flip_is_rejected(
        frame in any::<proptest::sample::Index>(),
        offset in any::<proptest::sample::Index>(),
        bit in 0..8_u8,
        is_binary in any::<bool>(),
        in_header in any::<bool>(),
    ) {
        let encoding = if is_binary { Encoding::Binary } else { Encoding::Json };
        let mut chunks = sent(encoding);
        let frame = frame.index(chunks.len());
        let mut corrupted = chunks[frame].to_vec();
        let reach = if in_header { corrupted.len().min(40) } else { corrupted.len() };
        corrupted[offset.index(reach)] ^= 1 << bit;
        prop_assume!(!decodes_the_same(encoding, &corrupted, &chunks[frame]));
        chunks[frame] = corrupted.into();
        let snapshots = tempfile::tempdir().unwrap();
        prop_assert!(received(chunks, encoding, snapshots.path()).is_err());
        prop_assert!(is_empty(snapshots.path()));
    }
}

#[test]
fn corrupt_begin_frame_is_rejected() {
    let snapshots = tempfile::tempdir().unwrap();
    for encoding in [Encoding::Binary, Encoding::Json] {
        let chunks = sent(encoding);
        for offset in (0..chunks[0].len()).step_by(7) {
            let mut chunks = chunks.clone();
            let mut corrupted = chunks[0].to_vec();
            corrupted[offset] ^= 1;
            if decodes_the_same(encoding, &corrupted, &chunks[0]) {
                println!("{}", String::from_utf8_lossy(&corrupted));
                continue;
            }
            chunks[0] = corrupted.into();
            assert!(received(chunks, encoding, snapshots.path()).is_err(), "{encoding:?}, byte {offset}");
            assert!(is_empty(snapshots.path()));
        }
    }
}

/// Returns whether the corrupted frame decodes to the same value. JSON may carry fields that are ignored.
fn decodes_the_same(encoding: Encoding, corrupted: &[u8], frame: &Bytes) -> bool {
    let decode = |frame: &[u8]| match encoding {
        Encoding::Binary => None,
        Encoding::Json => SnapshotFrame::decode(encoding, Bytes::copy_from_slice(frame)).ok(),
    };
    decode(corrupted).is_some_and(|corrupted| Some(corrupted) == decode(frame))
}

fn is_table(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|extension| extension == "sst")
}

type Mutation = fn(&mut Vec<SnapshotFrame>);

/// Stream mutations: a description, whether to recompute the final checksum, and the mutation.
const MUTATIONS: [(&str, bool, Mutation); 17] = [
    ("a chunk is missing", false, |frames| drop(frames.remove(1))),
    ("a chunk is missing", true, |frames| drop(frames.remove(1))),
    ("the last chunk is missing", true, |frames| drop(frames.remove(frames.len() - 2))),
    ("a chunk is duplicated", false, |frames| frames.insert(1, frames[1].clone())),
    ("the last chunk is duplicated", true, |frames| {
        frames.insert(frames.len() - 1, frames[frames.len() - 2].clone());
    }),
    ("two chunks are swapped", false, |frames| {
        let full = |frame: &SnapshotFrame| matches!(frame, SnapshotFrame::Chunk { data, .. } if data.len() == CHUNK_BYTES);
        let first = frames.iter().position(full).unwrap();
        frames.swap(first, first + 1);
    }),
    ("a chunk is empty", true, |frames| frames.insert(1, chunk(b""))),
    ("a chunk is longer", true, |frames| {
        let SnapshotFrame::Chunk { data, .. } = &frames[1] else { panic!("expected a chunk") };
        frames[1] = chunk(&[data, b"!".as_slice()].concat());
    }),
    ("a chunk is shorter", true, |frames| {
        let SnapshotFrame::Chunk { data, .. } = &frames[1] else { panic!("expected a chunk") };
        frames[1] = chunk(&data[1..]);
    }),
    ("a chunk has the wrong checksum", true, |frames| {
        let SnapshotFrame::Chunk { checksum, .. } = &mut frames[1] else { panic!("expected a chunk") };
        *checksum += 1;
    }),
    ("the final checksum is wrong", false, |frames| {
        let Some(SnapshotFrame::End { checksum }) = frames.last_mut() else {
            panic!("expected the end frame")
        };
        *checksum ^= 1;
    }),
    ("the end frame is missing", true, |frames| drop(frames.pop())),
    ("the end frame comes early", true, |frames| {
        let end = frames.pop().unwrap();
        frames.insert(2, end);
    }),
    ("the begin frame is missing", false, |frames| drop(frames.remove(0))),
    ("the begin frame is duplicated", true, |frames| frames.insert(1, frames[0].clone())),
    ("a begin frame replaces the end frame", true, |frames| {
        let begin = frames[0].clone();
        *frames.last_mut().unwrap() = begin;
    }),
    ("the stream is empty", false, Vec::clear),
];

#[test]
fn mutated_stream_is_rejected_and_cleaned_up() {
    let snapshots = tempfile::tempdir().unwrap();
    let intact = sent_frames();
    for (what, has_valid_checksum, mutate) in MUTATIONS {
        let mut frames = intact.clone();
        mutate(&mut frames);
        if has_valid_checksum {
            fix_checksum(&mut frames);
        }
        let error = received_frames(&frames, snapshots.path()).expect_err(what);
        assert!(matches!(error, ReceiveError::Invalid(_) | ReceiveError::Truncated), "{what}: {error}");
        assert!(is_empty(snapshots.path()), "{what}");
    }
    assert!(received_frames(&intact, snapshots.path()).is_ok());
}

/// Returns the sample's frames with a modified begin frame and a matching checksum.
fn announced(change: impl FnOnce(&mut SnapshotMeta, &mut Vec<SnapshotFile>)) -> Vec<SnapshotFrame> {
    let mut frames = sent_frames();
    let SnapshotFrame::Begin { meta, files, .. } = &mut frames[0] else { panic!("expected the begin frame") };
    change(meta, files);
    fix_checksum(&mut frames);
    frames
}

#[test]
fn path_traversal_is_rejected_before_writing() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = root.path().join("snapshots");
    fs::create_dir(&snapshots).unwrap();
    for name in ["../evil", "/tmp/evil", "a/b", "./a", "a/", ".", "..", "", "a/../../evil", "/"] {
        let frames = announced(|_, files| files[0].name = name.into());
        let error = received_frames(&frames, &snapshots).unwrap_err();
        assert!(matches!(error, ReceiveError::Invalid(_)), "{name:?}: {error}");
        assert!(is_empty(&snapshots));
    }
    let twice = announced(|_, files| files[1].name = files[0].name.clone());
    assert!(matches!(received_frames(&twice, &snapshots), Err(ReceiveError::Invalid(_))));
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
}

#[test]
fn files_that_contradict_metadata_are_rejected() {
    let snapshots = tempfile::tempdir().unwrap();
    let wrong = [
        announced(|meta, _| meta.last_log_id = Some(log_id(10))),
        announced(|meta, _| meta.last_log_id = None),
        announced(|meta, _| {
            meta.last_membership = crate::StoredMembership::new(Some(log_id(0)), Membership::default());
        }),
        // Swapping the names of two SST files breaks the database.
        announced(|_, files| {
            let tables: Vec<_> = (0..files.len()).filter(|at| is_table(&files[*at].name)).collect();
            let name = files[tables[0]].name.clone();
            files[tables[0]].name = std::mem::replace(&mut files[tables[1]].name, name);
        }),
        announced(|_, files| {
            let current = files.iter_mut().find(|file| file.name == "CURRENT").unwrap();
            current.name = "PAST".into();
        }),
    ];
    for (number, frames) in wrong.iter().enumerate() {
        let error = received_frames(frames, snapshots.path()).expect_err(&number.to_string());
        assert!(matches!(error, ReceiveError::Invalid(_) | ReceiveError::Corrupt(_)), "{number}: {error}");
        assert!(is_empty(snapshots.path()), "{number}");
    }
}

/// A bit flipped on the sender's disk before the transfer has valid transport checksums.
#[test]
fn corruption_at_sender_is_rejected_with_file_name() {
    let (snapshots, intact) = (tempfile::tempdir().unwrap(), sent_frames());
    let SnapshotFrame::Begin { files, .. } = &intact[0] else { panic!("expected the begin frame") };
    let chunks =
        files.iter().flat_map(|file| (0..file.size.div_ceil(CHUNK_BYTES as u64)).map(|_| &*file.name));
    let mut rejected = 0;
    for (name, at) in chunks.zip(1..) {
        let SnapshotFrame::Chunk { data, .. } = &intact[at] else {
            panic!("expected another chunk of {name}")
        };
        let (mut frames, mut corrupted) = (intact.clone(), data.to_vec());
        corrupted[data.len() / 2] ^= 1;
        frames[at] = chunk(&corrupted);
        fix_checksum(&mut frames);
        // The OPTIONS file is never read at startup.
        if name.starts_with("OPTIONS") {
            received_frames(&frames, snapshots.path()).unwrap();
            continue;
        }
        let Err(ReceiveError::Corrupt(reason)) = received_frames(&frames, snapshots.path()) else {
            panic!("a bit flip in {name} was accepted")
        };
        assert!(reason.starts_with(name), "{name}: {reason}");
        assert!(is_empty(snapshots.path()));
        rejected += 1;
    }
    assert!(rejected > 10);
}

#[test]
fn corrupt_snapshot_is_sent_without_end_frame() {
    let dir = tempfile::tempdir().unwrap();
    for (name, _) in sample().dir.files().unwrap() {
        fs::copy(sample().dir.path().join(&name), dir.path().join(&name)).unwrap();
    }
    let files = sample().dir.files().unwrap();
    let (table, size) =
        files.iter().filter(|(name, _)| is_table(name)).max_by_key(|(_, size)| *size).unwrap();
    let path = dir.path().join(table);
    let mut bytes = fs::read(&path).unwrap();
    bytes[usize::try_from(size / 2).unwrap()] ^= 1;
    fs::write(&path, bytes).unwrap();

    let (frames, mut receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let job = ReadJob { dir: SnapshotDir::kept(dir.path().to_owned()), ..job(Encoding::Binary, frames) };
    let reader = std::thread::Builder::new().spawn(move || block_on(job.run())).unwrap();
    let mut last = Bytes::new();
    while let Some(frame) = receiver.blocking_recv() {
        last = frame.unwrap().into_data().unwrap();
    }
    let error = reader.join().unwrap().unwrap_err();
    assert!(error.to_string().contains(&format!("{} is corrupt", path.display())), "{error}");
    let last = SnapshotFrame::decode(Encoding::Binary, last.slice(4..)).unwrap();
    assert!(matches!(last, SnapshotFrame::Chunk { .. }), "the end frame must not be sent");
}

#[test]
fn snapshot_without_files_is_rejected() {
    let snapshots = tempfile::tempdir().unwrap();
    let begin = SnapshotFrame::Begin { vote: vote(), meta: SnapshotMeta::default(), files: Vec::new() };
    let mut frames = vec![begin, SnapshotFrame::End { checksum: 0 }];
    fix_checksum(&mut frames);
    assert!(received_frames(&frames, snapshots.path()).is_err());
    assert!(is_empty(snapshots.path()));
}

#[test]
fn truncated_stream_is_rejected() {
    let snapshots = tempfile::tempdir().unwrap();
    let whole = sent(Encoding::Binary);
    for kept in 0..whole.len() {
        let mut chunks = whole[..kept].to_vec();
        chunks.push(whole[kept].slice(..whole[kept].len() - 1));
        let error = received(chunks, Encoding::Binary, snapshots.path()).unwrap_err();
        assert!(error.to_string().contains("ends before"), "{error}");
        let response = kvorum_core::error::Error::from(PeerRejection::Snapshot(error));
        assert_eq!(response.code(), "unavailable", "the sender must not take it for a rejection");
        assert!(is_empty(snapshots.path()));
    }
}

#[test]
fn receiver_writes_nothing_until_told_to_proceed() {
    let snapshots = tempfile::tempdir().unwrap();
    for is_wanted in [false, true] {
        let (chunks, receiver) = mpsc::channel(100);
        for chunk in sent(Encoding::Binary) {
            chunks.blocking_send(chunk).unwrap();
        }
        let (announced, announcement) = oneshot::channel();
        let (proceed_tx, proceed_rx) = oneshot::channel();
        let path = snapshots.path().to_owned();
        let receiving = std::thread::Builder::new()
            .spawn(move || {
                block_on(receive(
                    receiver,
                    Encoding::Binary,
                    &path,
                    "sample",
                    &PartialSnapshot::open(&path),
                    announced,
                    proceed_rx,
                ))
            })
            .unwrap();
        assert_eq!(announcement.blocking_recv().unwrap(), vote());
        std::thread::sleep(Duration::from_millis(30));
        assert!(is_empty(snapshots.path()));
        if is_wanted {
            proceed_tx.send(()).unwrap();
        } else {
            drop(proceed_tx);
        }
        drop(chunks);
        assert_eq!(receiving.join().unwrap().is_ok(), is_wanted);
        assert!(is_empty(snapshots.path()));
    }
}

#[test]
fn disk_error_leaves_no_files() {
    let root = tempfile::tempdir().unwrap();
    let snapshots = root.path().join("snapshots");
    fs::create_dir(&snapshots).unwrap();
    // Midway through the transfer: a file name that is too long for the file system.
    let frames = announced(|_, files| {
        let last = files.len() - 1;
        files[last].name = "x".repeat(300);
    });
    let error = received_frames(&frames, &snapshots).unwrap_err();
    assert!(matches!(error, ReceiveError::Storage(_)), "{error}");
    assert!(is_empty(&snapshots));
    // Before the transfer: the directory cannot be created.
    fs::remove_dir(&snapshots).unwrap();
    fs::write(&snapshots, "a file").unwrap();
    let error = received_frames(&sent_frames(), &snapshots).unwrap_err();
    assert!(matches!(error, ReceiveError::Storage(_)), "{error}");
}

#[test]
fn oversized_frame_is_rejected_before_buffering() {
    let snapshots = tempfile::tempdir().unwrap();
    let mut chunks = sent(Encoding::Binary);
    chunks[1] = Bytes::from_static(&[0xff; 8]);
    let error = received(chunks, Encoding::Binary, snapshots.path()).unwrap_err();
    assert!(matches!(error, ReceiveError::Wire(_)), "{error}");
    assert!(is_empty(snapshots.path()));
}

#[test]
fn installed_snapshot_equals_sender_state() {
    let target = node();
    let arrived = received(sent(Encoding::Json), Encoding::Json, target.store.snapshots().dir()).unwrap();
    block_on(async { target.store.clone().install_snapshot(&arrived.meta, arrived.dir).await.unwrap() });
    assert_eq!(target.store.mvcc().state_hash(), sample().node.store.mvcc().state_hash());
    assert_eq!(target.store.applied_log_id(), sample().meta.last_log_id);
    assert_eq!(fs::read_dir(target.store.snapshots().dir()).unwrap().count(), 1);
}

#[test]
fn sender_has_bounded_read_ahead_and_stops_with_receiver() {
    let (frames, mut receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let job = job(Encoding::Binary, frames);
    let progress = Arc::clone(&job.progress);
    let reader = std::thread::Builder::new().spawn(move || block_on(job.run())).unwrap();
    for taken in 0..3 {
        std::thread::sleep(Duration::from_millis(50));
        let ahead = progress.load(Ordering::Relaxed) - taken;
        assert!(ahead <= BUFFERED_CHUNKS as u64, "{ahead} frames are buffered");
        let frame = receiver.blocking_recv().unwrap().unwrap().into_data().unwrap();
        assert!(frame.len() <= CHUNK_BYTES + 100);
    }
    drop(receiver);
    reader.join().unwrap().unwrap();
}

#[test]
fn unreadable_file_ends_stream_without_end_frame() {
    let copy = tempfile::tempdir().unwrap();
    let dir = SnapshotDir::incoming(copy.path(), "broken").unwrap();
    for (name, _) in sample().dir.files().unwrap() {
        fs::copy(sample().dir.path().join(&name), dir.path().join(&name)).unwrap();
    }
    let (frames, mut receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let job = ReadJob { dir: dir.clone(), ..job(Encoding::Binary, frames) };
    let reader = std::thread::Builder::new().spawn(move || block_on(job.run())).unwrap();
    let mut chunks = vec![receiver.blocking_recv().unwrap().unwrap().into_data().unwrap()];
    // Delete the last file while the first ones are being sent.
    let (last, _) = dir.files().unwrap().pop().unwrap();
    fs::remove_file(dir.path().join(last)).unwrap();
    while let Some(frame) = receiver.blocking_recv() {
        chunks.push(frame.unwrap().into_data().unwrap());
    }
    assert!(reader.join().unwrap().is_err());
    let snapshots = tempfile::tempdir().unwrap();
    assert!(received(chunks, Encoding::Binary, snapshots.path()).is_err());
}

#[test]
fn rate_limit_delays_and_zero_is_unlimited() {
    let started = Instant::now();
    assert_eq!(SnapshotRate { bytes_per_second: 0 }.delay(u64::MAX, started), Duration::ZERO);
    let delay = SnapshotRate { bytes_per_second: 1000 }.delay(60_000, started);
    let due = Duration::from_secs(60);
    assert!((due.saturating_sub(started.elapsed())..=due).contains(&delay), "{delay:?}");
    assert_eq!(SnapshotRate { bytes_per_second: u64::MAX }.delay(1, started), Duration::ZERO);
}

#[test]
fn throttled_sender_stops_with_receiver() {
    let (frames, mut receiver) = mpsc::channel(BUFFERED_CHUNKS);
    let job = ReadJob { rate: SnapshotRate { bytes_per_second: 1 }, ..job(Encoding::Binary, frames) };
    let reader = std::thread::Builder::new().spawn(move || block_on(job.run())).unwrap();
    // The begin frame and the first chunk; the second chunk is due in days.
    receiver.blocking_recv().unwrap().unwrap();
    receiver.blocking_recv().unwrap().unwrap();
    drop(receiver);
    reader.join().unwrap().unwrap();
}

#[tokio::test]
async fn watchdog_fires_on_stall_or_install_timeout() {
    let (short, long) = (Duration::from_millis(40), Duration::from_secs(60));
    let progress = AtomicU64::new(0);
    let unreachable = Timeouts { stall: long * 60, outage: short, install: long };
    let aborted = watchdog(tokio::spawn(std::future::pending()), &progress, || false, unreachable);
    assert_eq!(tokio::time::timeout(long, aborted).await.unwrap().kind(), io::ErrorKind::TimedOut);

    let watchdog = async |reader, progress: &AtomicU64, stall, install| {
        watchdog(reader, progress, || true, Timeouts { stall, outage: short, install }).await
    };
    let frozen = tokio::spawn(std::future::pending());
    let error = watchdog(frozen, &progress, short, long).await;
    assert_eq!(error.kind(), io::ErrorKind::TimedOut);

    let finished = tokio::spawn(async { Ok(()) });
    let error = watchdog(finished, &progress, long, short).await;
    assert!(error.to_string().contains("installed"), "{error}");

    let failed = tokio::spawn(async { Err(io::Error::other("bad sector")) });
    assert_eq!(watchdog(failed, &progress, long, long).await.to_string(), "bad sector");

    // A slow transfer is not a stalled one.
    let progress = Arc::new(AtomicU64::new(0));
    let slow = {
        let progress = Arc::clone(&progress);
        tokio::spawn(async move {
            for _ in 0..30 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                progress.fetch_add(1, Ordering::Relaxed);
            }
            Err(io::Error::other("the end"))
        })
    };
    assert_eq!(watchdog(slow, &progress, short, long).await.to_string(), "the end");
}

/// Sends the sample to a peer that has none of its files, reads up to `limit` bytes of them, writes `response` and
/// disconnects.
fn failure_after(limit: usize, response: &'static str) -> TransferError {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let snapshot = openraft::Snapshot { meta: sample().meta.clone(), snapshot: sample().dir.clone() };
    block_on(async {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let peer = async {
            let mut socket = listener.accept().await.unwrap().0;
            let mut read = Vec::new();
            while !read.ends_with(b"]}") {
                assert!(socket.read_buf(&mut read).await.unwrap() > 0);
            }
            let body = r#"{"verified":[],"has_files":false}"#;
            let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}", body.len());
            socket.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await.unwrap();

            let mut socket = listener.accept().await.unwrap().0;
            while read.len() < limit && !read.ends_with(b"\r\n0\r\n\r\n") {
                assert!(socket.read_buf(&mut read).await.unwrap() > 0);
            }
            socket.write_all(response.as_bytes()).await.unwrap();
        };
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path(), 1).unwrap());
        let transport = Transport::new(super::super::PeerHttpClient::default(), data, Encoding::Binary);
        // Socket buffers could otherwise take the whole sample.
        let rate = SnapshotRate { bytes_per_second: u64::from(limit < usize::MAX) };
        let sending = send(&transport, 2, &addr, vote(), snapshot, rate, std::future::pending());
        tokio::join!(sending, peer).0.unwrap_err()
    })
}

#[test]
fn failure_says_whether_a_retry_can_resume() {
    let error = failure_after(2_000, "");
    assert!(matches!(error, TransferError::Interrupted(_)), "{error:?}");
    let error = failure_after(2_000, "HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n");
    assert!(matches!(error, TransferError::Interrupted(_)), "{error:?}");
    let error = failure_after(usize::MAX, "");
    assert!(matches!(error, TransferError::Unconfirmed(_)), "{error:?}");
    let error = failure_after(usize::MAX, "HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n");
    assert!(matches!(error, TransferError::Rejected(_)), "{error:?}");
}

/// Offers the sample's files to the receiver in `snapshots`, and returns those that it has.
fn verified_in(snapshots: &Path) -> ReusableFiles {
    let mut offer = ReusableFiles::list(1, &sample().dir).unwrap().expect("RocksDB records its id");
    let response = verify_offer(&PartialSnapshot::open(snapshots), &offer).unwrap();
    offer.files.retain(|file| response.verified.contains(&file.name));
    offer
}

#[test]
fn transfer_resumes_wherever_it_is_interrupted() {
    let transfer = |snapshots: &Path| sent_without(Some(verified_in(snapshots)), Encoding::Binary);
    let snapshots = tempfile::tempdir().unwrap();
    let whole = transfer(snapshots.path());
    let mut last_bytes = 0;
    for frames in 0..whole.len() {
        received(whole[..frames].to_vec(), Encoding::Binary, snapshots.path()).unwrap_err();
        let rest = transfer(snapshots.path());
        last_bytes = rest.iter().map(Bytes::len).sum();
        let Received { dir, .. } = received(rest, Encoding::Binary, snapshots.path()).unwrap();
        assert_eq!(dir.files().unwrap(), sample().dir.files().unwrap());
        dir.check().unwrap();
        drop(dir);
        assert!(is_empty(snapshots.path()), "after {frames} frames");
    }
    assert!(last_bytes < CHUNK_BYTES, "{last_bytes} bytes were sent again");
}

#[test]
fn path_traversal_in_a_reused_name_is_rejected() {
    let snapshots = tempfile::tempdir().unwrap();
    let mut reused = ReusableFiles::list(1, &sample().dir).unwrap().unwrap();
    reused.files[0].name = "../000001.sst".into();
    verify_offer(&PartialSnapshot::open(snapshots.path()), &reused).unwrap_err();
    let frames = sent_without(Some(reused), Encoding::Json);
    assert!(matches!(received(frames, Encoding::Json, snapshots.path()), Err(ReceiveError::Invalid(_))));
}
