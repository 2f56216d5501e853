//! Replica determinism: equal logs produce equal bytes, regardless of batching, restarts and snapshots, and
//! no state is ahead of its own log.

use std::sync::Arc;

use futures_util::StreamExt as _;
use kvorum_core::auth::{Permission, PermissionType, Principal};
use kvorum_core::command::QuotaChange;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        Just(Bytes::from_static(b"a")),
        Just(Bytes::from_static(b"a\0")),
        Just(Bytes::from_static(b"ab")),
        Just(Bytes::from_static(b"\xff")),
        vec(any::<u8>(), 1..4).prop_map(Bytes::from),
    ]
}

fn commands() -> impl Strategy<Value = Command> {
    let write = prop_oneof![
        3 => (key(), vec(any::<u8>(), 0..50), 0..3_i64)
            .prop_map(|(key, value, lease)| Write::Put { key, value: value.into(), lease }),
        1 => key().prop_map(|key| Write::Delete { key }),
        1 => (0..200_i64).prop_map(|revision| Write::BumpRevision { revision }),
        1 => (any::<bool>(), 0..2_u64, 0..3_u8).prop_map(|(corrupt, member, roll)| {
            let kind = if corrupt { AlarmKind::Corrupt } else { AlarmKind::NoSpace };
            Write::Alarm { kind, member, raised: roll == 0 }
        }),
        1 => auth_changes().prop_map(Write::Auth),
        2 => quota_changes().prop_map(Write::Quota),
    ];
    let condition = proptest::option::of(prop_oneof![
        (0..20_i64).prop_map(Condition::ModRevision),
        Just(Condition::Exists),
        Just(Condition::Absent),
    ]);
    let idempotency = proptest::option::of((0..6_u8, 0..1000_u64, 0..300_u64).prop_map(
        |(token, proposed_at_ms, lifetime)| Idempotency {
            key: vec![token].into(),
            proposed_at_ms,
            expires_at_ms: proposed_at_ms + lifetime,
            stamp: (lifetime % 2 == 0).then_some(proposed_at_ms % 16),
        },
    ));
    let principal = prop_oneof![
        6 => Just(Principal::Operator),
        1 => Just(Principal::Anonymous),
        3 => ("root|bob", 0..9_u64).prop_map(|(name, at)| Principal::user(name, at)),
    ];
    let space_limit = proptest::option::weighted(0.3, 0..3_000_u64);
    (write, condition, idempotency, principal, space_limit).prop_map(
        |(write, condition, idempotency, principal, space_limit)| Command {
            write,
            condition,
            idempotency,
            principal,
            space_limit,
        },
    )
}

fn quota_changes() -> impl Strategy<Value = QuotaChange> {
    prop_oneof![
        3 => (key(), 0..200_u64).prop_map(|(prefix, limit)| QuotaChange::Set { prefix, limit }),
        1 => (1..4_u64).prop_map(|limit| QuotaChange::Leases { limit }),
        1 => key().prop_map(|prefix| QuotaChange::Remove { prefix }),
        1 => key().prop_map(|prefix| QuotaChange::Count { from: prefix.clone(), prefix }),
    ]
}

fn auth_changes() -> impl Strategy<Value = AuthChange> {
    let name = || "root|bob";
    prop_oneof![
        Just(AuthChange::Enable),
        Just(AuthChange::Disable),
        name().prop_map(|name| AuthChange::AddUser { name, hash: String::new(), no_password: false }),
        name().prop_map(|name| AuthChange::DeleteUser { name }),
        name().prop_map(|name| AuthChange::AddRole { name }),
        (name(), name()).prop_map(|(user, role)| AuthChange::GrantRole { user, role }),
        (name(), key()).prop_map(|(role, key)| {
            let grant = Permission { keys: KeyRange::One(key), permission: PermissionType::ReadWrite };
            AuthChange::GrantKeys { role, grant }
        }),
    ]
}

/// Generates commands that may be batched into one entry.
fn small_writes() -> impl Strategy<Value = Vec<Command>> {
    let is_small = |command: &Command| matches!(command.write, Write::Put { .. } | Write::Delete { .. });
    let small = commands().prop_filter("only small writes are batched", is_small);
    vec(small, 2..20)
}

#[derive(Debug, Clone)]
enum Item {
    Command(Box<Command>),
    Batched(Vec<Command>),
    Noise(Vec<u8>),
    Blank,
    Member(u64),
}

fn items() -> impl Strategy<Value = Vec<Item>> {
    vec(
        prop_oneof![
            20 => commands().prop_map(Box::new).prop_map(Item::Command),
            3 => small_writes().prop_map(Item::Batched),
            1 => vec(any::<u8>(), 0..30).prop_map(|noise| Item::Noise([&[0], noise.as_slice()].concat())),
            1 => Just(Item::Blank),
            1 => (0..500_u64).prop_map(Item::Member),
        ],
        1..120,
    )
}

fn batched(commands: &[Command]) -> Proposal {
    let entries = Proposal::batch_entries(commands.iter().map(Command::encode).collect());
    let [(entry, _)] = entries.as_slice() else { panic!("{} entries", entries.len()) };
    entry.clone()
}

fn log_of(items: &[Item]) -> Vec<Entry> {
    let payload = |item: &Item| match item {
        Item::Command(command) => Payload::Normal(command.encode()),
        Item::Batched(commands) => Payload::Normal(batched(commands)),
        Item::Noise(bytes) => Payload::Normal(Proposal::from_bytes(bytes.clone().into())),
        Item::Blank => Payload::Blank,
        Item::Member(seed) => Payload::Membership(membership(*seed)),
    };
    let numbered = items.iter().enumerate();
    numbered.map(|(index, item)| Entry { log_id: log_id(index as u64), payload: payload(item) }).collect()
}

/// Applies `log` in batches, cycling through `sizes`.
async fn apply_in_batches(mut node: Node, mut log: Vec<Entry>, sizes: &[usize], restarts: bool) -> Node {
    let mut sizes = sizes.iter().cycle();
    while !log.is_empty() {
        let rest = log.split_off(log.len().min(*sizes.next().unwrap()));
        apply(&node.store, log).await;
        log = rest;
        if restarts && log.len().is_multiple_of(3) {
            node = node.restart();
        }
    }
    node
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn equal_logs_give_equal_bytes_regardless_of_batching(
        items in items(),
        left in vec(1..40_usize, 1..6),
        right in vec(1..40_usize, 1..6),
        cut in any::<proptest::sample::Index>(),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let log = log_of(&items);
            let one = apply_in_batches(Node::new(), log.clone(), &left, false).await;
            let two = apply_in_batches(Node::new(), log.clone(), &right, true).await;
            assert_eq!(one.hash(), two.hash());
            assert_eq!(one.membership().await, two.membership().await);
            let bytes = one.dump();
            assert_same(&bytes, &two.dump());

            // A third replica starts from a snapshot of a prefix.
            let rest = cut.index(log.len());
            let three = Node::new();
            let source = apply_in_batches(Node::new(), log[..=rest].to_vec(), &right, false).await;
            three.install(source.build().await).await.unwrap();
            let three = apply_in_batches(three, log[rest + 1..].to_vec(), &left, false).await;
            assert_same(&bytes, &three.dump());
        });
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, max_shrink_iters: 100, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn batched_entry_equals_separate_entries(mut commands in small_writes()) {
        // A stamp is compared with log indexes, which differ between the two logs.
        for idempotency in commands.iter_mut().filter_map(|command| command.idempotency.as_mut()) {
            idempotency.stamp = None;
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let (alone, together) = (Node::new(), Node::new());
            let entries = commands.iter().enumerate().map(|(index, command)| normal(index as u64, command));
            apply(&alone.store, entries).await;
            apply(&together.store, [Entry { log_id: log_id(0), payload: Payload::Normal(batched(&commands)) }]).await;
            assert_eq!(alone.hash(), together.hash());
        });
    }
}

#[tokio::test]
async fn historical_read_in_batched_entry_is_rejected() {
    let past = RangeRequest { at: Some(1), ..RangeRequest::new(KeyRange::all()) };
    let past = Command::new(Write::Txn(Txn::from_op(Op::Range(past)))).encode();
    let [before, after] = ["a", "b"].map(|key| Command::put(key, "v").encode());
    // Encode it by hand, because no leader writes such an entry.
    let mut bytes = vec![0xff, 3, 0, 0, 0];
    for command in [before, past, after] {
        kvorum_core::codec::put_bytes(&mut bytes, command.as_bytes());
    }
    let entry = Entry { log_id: log_id(0), payload: Payload::Normal(Proposal::from_bytes(bytes.into())) };
    let node = Node::new();
    apply(&node.store, [entry]).await;
    assert_eq!(node.hash().0, 3, "the other commands are executed");
}

#[tokio::test]
async fn apply_waits_for_durable_log() {
    let node = Node::new();
    node.durable.send_replace(Some(log_id(9)));
    node.apply_to(9).await;
    let applied = node.store.watch_applied();
    let store = node.store.clone();
    let applying = tokio::spawn(async move { apply(&store, (10..=30).map(entry)).await });

    // The durable position advances, but not far enough for the batch.
    for durable in [10, 20, 29] {
        node.durable.send_replace(Some(log_id(durable)));
        tokio::time::sleep(Duration::from_millis(20)).await;
        assert!(!applying.is_finished());
        assert_eq!((*applied.borrow(), node.store.applied_log_id()), (9, Some(log_id(9))));
        // A state flushed meanwhile is not ahead either, so a node that now lost its unsynced log tail would
        // still be consistent.
        let (meta, _) = node.build().await;
        assert!(meta.last_log_id <= Some(log_id(durable)));
    }
    node.durable.send_replace(Some(log_id(30)));
    applying.await.unwrap();
    assert_eq!((*applied.borrow(), node.store.applied_log_id()), (30, Some(log_id(30))));
}

#[tokio::test]
async fn durable_tail_of_older_term_does_not_unblock_apply() {
    let node = Node::new();
    // The log is long, but a newer leader will truncate it.
    let old = LogId::new(LeaderId::new(1, NODE), 1000);
    node.durable.send_replace(Some(old));
    let new = Entry { log_id: LogId::new(LeaderId::new(2, NODE), 5), payload: Payload::Blank };
    let store = node.store.clone();
    let mut applying = tokio::spawn(async move { apply(&store, [new]).await });
    assert!(tokio::time::timeout(Duration::from_millis(30), &mut applying).await.is_err());
    assert_eq!(node.store.applied_log_id(), None);
    node.durable.send_replace(Some(LogId::new(LeaderId::new(2, NODE), 5)));
    applying.await.unwrap();
}

#[tokio::test]
async fn apply_fails_when_log_store_stops() {
    let Node { store, durable, data: _data, dir: _dir } = Node::new();
    durable.send_replace(None);
    drop(durable);
    let error = store.clone().apply(stream::iter([Ok((entry(0), None))])).await.unwrap_err();
    assert!(error.to_string().contains("stopped"), "{error}");
    assert_eq!(store.applied_log_id(), None);
}

#[tokio::test]
async fn available_entries_are_batched_up_to_limits() {
    let node = Node::new();
    let batches = || node.store.counters().batches.read().count();
    let small = |index| normal(index, &Command::put("small", "value"));
    apply(&node.store, (0..=1).map(small)).await;
    assert_eq!(batches(), 1);
    apply(&node.store, (2..=2025).map(small)).await;
    assert_eq!(batches(), 3);
    let large = |index| normal(index, &Command::put("large", vec![0; 3 << 20]));
    apply(&node.store, (2026..2029).map(large)).await;
    assert_eq!(batches(), 5);
    assert_eq!(node.store.counters().entries.load(std::sync::atomic::Ordering::Relaxed), 2029);

    // Apply does not wait for further entries to fill a batch.
    let (entries, waiting) = tokio::sync::mpsc::channel(10);
    let mut store = node.store.clone();
    let waiting = tokio_stream::wrappers::ReceiverStream::new(waiting);
    let applying = tokio::spawn(async move { store.apply(waiting.map(Ok)).await });
    let mut applied = node.store.watch_applied();
    for index in 2029..2035 {
        entries.send((entry(index), None)).await.unwrap();
        applied.wait_for(|applied| *applied == index).await.unwrap();
    }
    drop(entries);
    applying.await.unwrap().unwrap();
}

#[tokio::test]
async fn point_tombstones_fill_batch_but_range_tombstones_do_not() {
    assert!(batches_to_delete_all(36).await > 1);
    assert_eq!(batches_to_delete_all(1).await, 1);
}

/// Returns the number of batches that `deletions` range deletes of 7 MB of keys take, between other writes.
async fn batches_to_delete_all(deletions: u64) -> u64 {
    const KEYS: u64 = 18_000;
    let node = Node::new();
    let batches = || node.store.counters().batches.read().count();
    let put = |index: u64| normal(index, &Command::put(format!("{}/{index:0400}", index % deletions), ""));
    apply(&node.store, (0..KEYS).map(put)).await;
    let before = batches();
    let deletion = |number| {
        let keys = KeyRange::prefix(format!("{number}/"));
        Command::new(Write::Txn(Txn::from_op(Op::Delete(DeleteOp { keys, want_previous: false }))))
    };
    let small = || Command::put("small", "value");
    let commands = [small()].into_iter().chain((0..deletions).map(deletion)).chain([small(), small()]);
    apply(&node.store, (KEYS..).zip(commands).map(|(index, command)| normal(index, &command))).await;
    let left = node
        .store
        .mvcc()
        .read(
            &RangeRequest::new(KeyRange::all()),
            &mut ResponseBudget::new(1 << 20),
            &ScanBudget::unlimited(),
        )
        .unwrap()
        .1;
    assert_eq!(left.count, 1);
    batches() - before
}

#[tokio::test]
async fn deletes_of_large_values_do_not_fill_batch() {
    let put = |index: u64| normal(index, &Command::put(index.to_string(), vec![index as u8; 2 << 20]));
    let delete = |index: u64| normal(index, &Command::delete((index - 10).to_string()));
    let (node, reference) = (Node::new(), Node::new());
    for index in 0..10 {
        apply(&node.store, [put(index)]).await;
        apply(&reference.store, [put(index)]).await;
    }
    let batches = || node.store.counters().batches.read().count();
    let before = batches();
    apply(&node.store, (10..20).map(delete)).await;
    assert_eq!(batches() - before, 1);
    for index in 10..20 {
        apply(&reference.store, [delete(index)]).await;
    }
    assert_same(&node.dump(), &reference.dump());
}

#[test]
fn only_few_small_single_key_writes_apply_inline() {
    use crate::store::state_machine::applier::is_large;

    let token = Idempotency { key: "t".into(), proposed_at_ms: 0, expires_at_ms: 1, stamp: None };
    let small = [
        Command::put("k", "v"),
        Command::put("k", "v").only_if(Condition::Absent),
        Command::put("k", "v").only_if(Condition::ModRevision(7)),
        Command::delete("k"),
        Command::new(Write::Txn(Txn::default())),
        Command { idempotency: Some(token.clone()), ..Command::put("k", "v") },
        Command { idempotency: Some(token), ..Command::delete("k").only_if(Condition::ModRevision(7)) },
    ];
    let large = [
        Command::put("k", vec![0; 1 << 20]),
        Command::new(Write::Txn(Txn::from_op(Op::Range(RangeRequest::new(KeyRange::From(Bytes::new())))))),
        Command::new(Write::LeaseRevoke { id: 1 }),
        Command::new(Write::LeaseTick {
            term: 1,
            clock: 1,
            expired: vec![1],
            renewed: Vec::new(),
            extra_grace: 0,
        }),
    ];
    let few: Vec<_> = small.iter().map(|command| (normal(1, command), None)).collect();
    assert!(!is_large(&few));
    assert!(!is_large(&[(entry(0), None), (entry(TERM_ENTRIES), None)]));
    for command in &large {
        assert!(is_large(&[(normal(1, &small[0]), None), (normal(2, command), None)]), "{command:?}");
    }
    let many: Vec<_> = (0..300).map(|index| (normal(index, &small[0]), None)).collect();
    assert!(is_large(&many));
    let batched = Payload::Normal(batched(&vec![small[0].clone(); 300]));
    assert!(is_large(&[(Entry { log_id: log_id(1), payload: batched }, None)]));
}

#[tokio::test]
async fn unreadable_entry_fails_apply_and_keeps_earlier_state() {
    let node = Node::new();
    let broken = stream::iter([Ok((entry(0), None)), Err(std::io::Error::other("bad sector"))]);
    assert!(node.store.clone().apply(broken).await.is_err());
    assert!(node.store.applied_log_id() <= Some(log_id(0)));
    let hash = node.hash();
    let node = node.restart();
    assert_eq!(node.hash(), hash);
}

/// Uses a single-node Raft cluster with a real log, and checks its responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_write_is_immediately_readable() {
    use crate::openraft_network::factory::Network;
    use crate::openraft_network::snapshot_sender::SnapshotRate;
    use crate::openraft_network::transport::Transport;
    use crate::openraft_network::wire::Encoding;
    use crate::store::{LogOptions, RocksLogStore};

    let dir = tempfile::tempdir().unwrap();
    let data = Arc::new(DataDir::open(&dir.path().join("data"), NODE).unwrap());
    let log = RocksLogStore::open(&data.log(), LogOptions::default(), Arc::new(|_| {})).unwrap();
    let store =
        StateMachineStore::open(&data, &small(), log.durable(), MemoryBudget::new(usize::MAX)).unwrap();
    let transport = Transport::new(
        crate::openraft_network::PeerHttpClient::default(),
        Arc::clone(&data),
        Encoding::Binary,
    );
    let network = Network::new(transport, std::sync::Arc::default(), SnapshotRate { bytes_per_second: 0 });
    let config = Arc::new(openraft::Config::default().validate().unwrap());
    store.set_log(openraft::storage::RaftLogStorage::get_log_reader(&mut log.clone()).await);
    let raft = crate::Raft::new(NODE, config, network, log.clone(), store.clone()).await.unwrap();
    raft.initialize(BTreeMap::from([(NODE, Member { addr: "127.0.0.1:1".into() })])).await.unwrap();
    raft.wait(Some(Duration::from_secs(20))).state(openraft::ServerState::Leader, "elected").await.unwrap();

    let writers = (0..16_u64).map(|writer| {
        let (raft, store, durable) = (raft.clone(), store.clone(), log.durable());
        tokio::spawn(async move {
            for round in 0..50_u64 {
                let key = Bytes::from(format!("{writer}/{round}"));
                let response = raft.client_write(Command::put(key.clone(), "v").encode()).await.unwrap();
                let [outcome] = response.data.0.as_slice() else { panic!("{}", response.data) };
                let found = store.mvcc().get(&key, None).unwrap();
                assert_eq!(found.record.unwrap().mod_revision, outcome.revision);
                assert!(found.revision >= outcome.revision);
                assert!(store.applied_log_id().unwrap() >= response.log_id);
                assert!(*durable.borrow() >= Some(response.log_id));
            }
        })
    });
    for writer in writers.collect::<Vec<_>>() {
        writer.await.unwrap();
    }
    let rejected = raft.client_write(Proposal::from_bytes(Bytes::from_static(b"\x00"))).await.unwrap();
    assert!(matches!(rejected.data.0[0].result, kvorum_core::command::OutcomeResult::Rejected(_)));
    raft.client_write(Command::put("after", "v").encode()).await.unwrap();
    raft.shutdown().await.unwrap();
    log.close().await.unwrap();
}
