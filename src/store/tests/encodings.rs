//! Checks that the log, the state and the files of a data directory are written as their versions were recorded.
//!
//! The samples are fixed. Add a new field or command to a new sample, which is recorded under its own kind or version.

use kvorum_api::{MIGRATION_LEASE, MIGRATION_LEASE_TTL};
use kvorum_core::auth::{Permission, PermissionType, Principal, Proof, TokenId};
use kvorum_core::command::{AddressUpdate, MemberAttributes, MemberChange, QuotaChange, TokenUse};
use kvorum_mvcc::FORMAT_VERSION;
use kvorum_test_support::assert_encoding;

use super::*;
use crate::Vote;
use crate::recovery::leases::retire_leases;
use crate::store::data_dir::membership_cache::{CachedMembership, save_peer_urls};
use crate::store::data_dir::{ClusterId, FORMAT, Fence, LogPosition, force_new_cluster_at_start};
use crate::store::health::repair_marker::{RepairMarker, Stage};
use crate::store::lineage::{ReplacedCluster, set_former_archive, set_restored_from};
use crate::store::log::codec::{encode_meta, put_stored_entry};
use crate::store::log::sync_watermark::{SyncWatermark, write_first_wal};

/// The term of all sample entries.
const TERM: u64 = 1;

fn put(key: &'static str, value: impl Into<Bytes>, lease: i64) -> Write {
    Write::Put { key: key.into(), value: value.into(), lease }
}

/// Returns writes that leave every kind of record, change, history entry and quota.
fn key_writes() -> Vec<Write> {
    vec![
        put("compacted", "old", 0),
        Write::BumpRevision { revision: 10 },
        put("small\0", "one", 0),
        Write::Compact { revision: 11 },
        put("small\0", "two", 0),
        put("large", vec![b'a'; 1_024], 0),
        put("large", vec![b'b'; 1_025], 0),
        put("gone", "value", 0),
        Write::Txn(Txn::from_op(Op::Delete(DeleteOp {
            keys: KeyRange::One("gone".into()),
            want_previous: true,
        }))),
        Write::Quota(QuotaChange::Set { prefix: "small".into(), limit: 4_000 }),
        Write::Quota(QuotaChange::Leases { limit: 300 }),
    ]
}

/// Returns writes that leave a renewed lease, an extended one, and the deletion by one that has expired.
fn lease_writes() -> Vec<Write> {
    vec![
        Write::LeaseGrant { id: 21, ttl: 60 },
        Write::LeaseGrant { id: 22, ttl: 70 },
        Write::LeaseGrant { id: 23, ttl: 2 },
        put("leased", "value", 21),
        put("expired", "value", 23),
        Write::LeaseTick { term: TERM, clock: 3_000, expired: vec![23], renewed: vec![21], extra_grace: 0 },
        Write::LeaseExtend { ids: vec![22] },
        Write::LeaseRenew { ids: vec![21] },
    ]
}

fn member_writes() -> Vec<Write> {
    let attributes = Box::new(MemberAttributes {
        name: "kv9".to_owned(),
        peer_urls: vec!["http://kv9:2380".to_owned()],
        former_peer_urls: vec!["http://former:2380".to_owned()],
        client_urls: vec!["http://kv9:2379".to_owned()],
        will_vote: Some(true),
    });
    let next = Some(AddressUpdate { id: 2, addr: "kv2:21002".to_owned() });
    let changes = [
        MemberChange::Add { id: 9, attributes },
        MemberChange::SetIntent { id: 100, votes: true, term: TERM },
        MemberChange::UpdateAddress { expected: None, next },
    ];
    changes.map(Write::Member).into()
}

fn auth_writes() -> Vec<Write> {
    let user = |name: &str| AuthChange::AddUser {
        name: name.to_owned(),
        hash: format!("hash of {name}"),
        no_password: false,
    };
    let grant_role =
        |user: &str, role: &str| AuthChange::GrantRole { user: user.to_owned(), role: role.to_owned() };
    let grant = Permission { keys: KeyRange::From("a".into()), permission: PermissionType::ReadWrite };
    let changes = [
        AuthChange::SetPeerKey { key: "peer key".to_owned() },
        user("root"),
        AuthChange::AddRole { name: "root".to_owned() },
        grant_role("root", "root"),
        user("bob"),
        AuthChange::AddRole { name: "writer".to_owned() },
        AuthChange::GrantKeys { role: "writer".to_owned(), grant },
        grant_role("bob", "writer"),
        AuthChange::Enable,
    ];
    changes.map(Write::Auth).into()
}

/// Returns commands that leave authors, a lease with an owner, idempotency keys and an alarm.
fn authenticated_commands() -> Vec<Command> {
    let by_bob = |write| Command::new(write).with_principal(Principal::user("bob", 8));
    let by_operator = |write| Command::new(write).with_principal(Principal::Operator);
    let idempotency = |key: &'static str, stamp| {
        Some(Idempotency { key: key.into(), proposed_at_ms: 5_000, expires_at_ms: 9_000, stamp })
    };
    vec![
        by_bob(Write::LeaseGrant { id: 24, ttl: 80 }),
        Command { idempotency: idempotency("stamped", Some(34)), ..by_bob(put("authored", "one", 0)) },
        Command { idempotency: idempotency("plain", None), ..by_operator(put("authored", "two", 0)) },
        by_operator(Write::Alarm { kind: AlarmKind::NoSpace, member: 3, raised: true }),
    ]
}

/// Returns a log at feature level 1, with every kind of payload.
fn sample_log() -> Vec<Entry> {
    let writes = [key_writes(), lease_writes(), member_writes(), auth_writes()].concat();
    let commands = writes.into_iter().map(Command::new).chain(authenticated_commands());
    let batch = Proposal::batch_entries(vec![Command::put("a", "1").encode(), Command::delete("a").encode()])
        .remove(0)
        .0;

    let first = [Payload::Membership(membership(0)), Payload::Blank, Payload::Normal(batch)];
    let payloads = first.into_iter().chain(commands.map(|command| Payload::Normal(command.encode())));
    (0..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }).collect()
}

#[test]
fn log_keeps_its_encoding() {
    let stored = |entry: Entry| {
        let mut bytes = Vec::new();
        put_stored_entry(&mut bytes, &entry);
        bytes
    };
    assert_encoding("log-entry", FORMAT, sample_log().into_iter().map(stored));
    assert_encoding("log-meta", FORMAT, [encode_meta(&Vote::new_committed(5, 2)), encode_meta(&log_id(700))]);
}

/// A cluster that has not been finalized must store what the previous release reads.
#[tokio::test]
async fn state_at_first_feature_level_keeps_its_encoding() {
    let node = Node::new();
    apply(&node.store, sample_log()).await;
    let replaced = ReplacedCluster {
        cluster_id: "00000000000000ab".to_owned(),
        survivor: 2,
        members: BTreeSet::from([1, 2, 3]),
        membership_index: 40,
        is_explicit: true,
    };
    set_former_archive(&node.store.mvcc(), "00000000000000ab-12345678", Some(replaced)).unwrap();
    node.store.mvcc().bump_with_gap(node.store.mvcc().revision(), 1_000).unwrap();

    for (family, entries) in node.dump() {
        let keys_and_values = entries.into_iter().flat_map(<[Vec<u8>; 2]>::from);
        assert_encoding(&format!("state/{family}"), FORMAT_VERSION, keys_and_values);
    }
}

/// Returns commands of feature level 2 that leave a token, an ended one, and a finished and an unfinished rotation.
fn login_commands() -> Vec<Command> {
    let token = |byte| Bytes::from(vec![byte; 32]);
    let name = || "bob".to_owned();
    let login = |byte| Write::Login { name: name(), token: token(byte), at: 8, time_ms: 1_700_000_000_000 };
    let used = |byte| vec![TokenUse { token: token(byte), name: name(), at: 8, idle_ms: 500 }];
    let rotate = |name: &str| {
        Write::Auth(AuthChange::RotatePassword { name: name.to_owned(), hash: "new".to_owned() })
    };
    let by_root = |proof, write| {
        Command::new(write).with_principal(Principal::User { name: "root".to_owned(), at: 8, proof })
    };

    let tokens = [
        Write::FeatureLevel { term: TERM, level: 2 },
        login(b'a'),
        login(b'b'),
        login(b'c'),
        Write::TokenActivity { time_ms: 1_700_000_009_000, used: used(b'a'), expired: used(b'b') },
        Write::Logout { name: name(), token: token(b'c') },
    ];
    let rotations = [
        by_root(Proof::Token(TokenId::of(&token(b'r'))), rotate("bob")),
        by_root(Proof::Certificate, rotate("root")),
        by_root(Proof::Certificate, Write::Auth(AuthChange::DropOldPassword { name: "root".to_owned() })),
    ];
    tokens.into_iter().map(Command::new).chain(rotations).collect()
}

#[tokio::test]
async fn logins_keep_their_encoding() {
    let encoded = |command: Command| command.encode();
    let logins: Vec<_> = login_commands().into_iter().map(encoded).collect();
    let proposals = auth_writes().into_iter().map(Command::new).map(encoded).chain(logins.clone());
    let payloads = [Payload::Membership(membership(0))].into_iter().chain(proposals.map(Payload::Normal));
    let node = Node::new();
    apply(&node.store, (0..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }))
        .await;

    let tokens = node.store.mvcc().tokens().unwrap();
    assert_encoding("login-command", 2, logins.iter().map(Proposal::as_bytes));
    assert_encoding("token", 1, tokens.into_iter().flat_map(<[Bytes; 2]>::from));
    assert_encoding("auth-store", 2, [node.store.auth_store().encode().unwrap()]);
}

/// Applies `writes` to a new node.
async fn node_after(writes: &[Write]) -> Node {
    let proposals = writes.iter().map(|write| Payload::Normal(Command::new(write.clone()).encode()));
    let payloads = [Payload::Membership(membership(0))].into_iter().chain(proposals);
    let node = Node::new();
    apply(&node.store, (0..).zip(payloads).map(|(index, payload)| Entry { log_id: log_id(index), payload }))
        .await;
    node
}

#[tokio::test]
async fn retired_lease_keeps_its_encoding_and_needs_the_second_level() {
    let node = node_after(&[]).await;
    retire_leases(&node.store.mvcc()).unwrap();
    assert_eq!(node.store.mvcc().feature_level(), 1);

    let node = node_after(&[Write::LeaseGrant { id: 21, ttl: 60 }]).await;
    retire_leases(&node.store.mvcc()).unwrap();
    assert_eq!(node.store.mvcc().feature_level(), 2);
    let leases = node.dump().remove("leases").unwrap();
    assert_encoding("retired-lease", 2, leases.into_iter().flat_map(<[Vec<u8>; 2]>::from));
}

#[tokio::test]
async fn source_of_a_new_cluster_keeps_its_encoding() {
    let node = node_after(&[]).await;
    let store = node.store.mvcc();
    set_restored_from(&store, false).unwrap();
    store.bump_with_gap(1, 1_000).unwrap();
    store.mark_gap_lossless().unwrap();

    let is_new = |key: &[u8]| key == b"lossless_gaps" || key == b"blob/restored_from";
    let stored = node.dump().remove("meta").unwrap().into_iter().filter(|(key, _)| is_new(key));
    assert_encoding("new-cluster-source", 1, stored.flat_map(<[Vec<u8>; 2]>::from));
}

#[tokio::test]
async fn extra_grace_keeps_its_encoding() {
    let tick =
        Write::LeaseTick { term: TERM, clock: 500, expired: vec![], renewed: vec![21], extra_grace: 1_200 };
    assert_encoding("extra-grace-tick", 2, [Command::new(tick.clone()).encode().as_bytes()]);

    let node = node_after(&[Write::FeatureLevel { term: TERM, level: 2 }, tick]).await;
    let stored = node.dump().remove("meta").unwrap().into_iter().filter(|(key, _)| key == b"extra_grace");
    assert_encoding("extra-grace", 2, stored.flat_map(<[Vec<u8>; 2]>::from));
}

#[test]
fn migration_lease_keeps_its_id_and_ttl() {
    assert_encoding("migration-lease", 1, [format!("{MIGRATION_LEASE:x} {MIGRATION_LEASE_TTL}")]);
}

#[test]
fn data_dir_files_keep_their_encoding() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path(), NODE).unwrap();
    let assert_file =
        |kind: &str, name: &str| assert_encoding(kind, FORMAT, [fs::read(dir.path().join(name)).unwrap()]);

    data.join(ClusterId(0xab), Some(LogPosition { term: 5, index: 700 })).unwrap();
    assert_file("identity", "IDENTITY");
    data.begin_recovery().unwrap();
    assert_file("identity-recovering", "IDENTITY");
    force_new_cluster_at_start(dir.path(), NODE).unwrap();
    assert_file("identity-restored", "IDENTITY");

    data.fence(&Fence {
        node_id: 2,
        addr: "kv2:21002".to_owned(),
        cluster_id: "00000000000000cd".to_owned(),
    })
    .unwrap();
    assert_file("fence", "FENCED");

    CachedMembership::from_membership(&StoredMembership::new(Some(log_id(7)), membership(7)))
        .save(&data)
        .unwrap();
    assert_file("membership-cache", "membership.json");
    save_peer_urls(&data, &BTreeMap::from([(2, vec!["http://kv2:2380".to_owned()])])).unwrap();
    assert_file("peer-url-cache", "peer-urls.json");

    let marker = RepairMarker {
        cluster_id: "00000000000000ab".to_owned(),
        corruption: "checksum mismatch".to_owned(),
        time_ms: 1_700_000_000_000,
        stage: Stage::Confirmed,
        log_corrupt: true,
        snapshot: Some("00000000000000000700-1".to_owned()),
        recent_repairs: 2,
    };
    marker.save(&data).unwrap();
    assert_file("repair-marker", "repair.json");

    data.record_auth_enabled().unwrap();
    assert!(dir.path().join("auth-was-enabled").exists());

    write_first_wal(dir.path(), 12).unwrap();
    assert_file("first-wal", "first-wal");
    let watermark = SyncWatermark::open(dir.path()).unwrap();
    watermark.advance(800).unwrap();
    watermark.set_commit_index(700).unwrap();
    assert_file("sync-watermark", "synced");
}
