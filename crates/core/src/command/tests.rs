//! Commands and outcomes round-trip in every encoding, and decoding never panics.

use kvorum_test_support::check_decoder;
use proptest::prelude::*;

use super::*;
use crate::auth::AuthError;
use crate::auth::{Proof, TokenId};
use crate::keyspace::{KeyRange, KeyValue, RangeRequest, RangeResult, Record, RevisionBounds, Sort, SortBy};
use crate::memory_budget::MemoryBudget;

/// The feature level of the last release, to which nothing may be added.
const CLOSED_LEVEL: u8 = 2;

fn bytes() -> impl Strategy<Value = Bytes> {
    proptest::collection::vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn ranges() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        bytes().prop_map(KeyRange::One),
        bytes().prop_map(KeyRange::From),
        (bytes(), bytes()).prop_map(|(start, end)| KeyRange::Between { start, end }),
    ]
}

fn range_requests() -> impl Strategy<Value = RangeRequest> {
    let by = prop_oneof![
        Just(SortBy::Key),
        Just(SortBy::Version),
        Just(SortBy::CreateRevision),
        Just(SortBy::ModRevision),
        Just(SortBy::Value),
    ];
    let sort = proptest::option::of(
        (by, any::<bool>(), any::<bool>()).prop_map(|(by, descending, first_only)| Sort {
            by,
            descending,
            first_only,
        }),
    );
    let bounds = any::<[i64; 4]>().prop_map(|[min_mod, max_mod, min_create, max_create]| RevisionBounds {
        min_mod,
        max_mod,
        min_create,
        max_create,
    });
    let bounds = prop_oneof![Just(RevisionBounds::default()), bounds];
    (ranges(), any::<Option<i64>>(), any::<Option<u64>>(), sort, any::<[bool; 2]>(), bounds).prop_map(
        |(keys, at, limit, sort, [keys_only, count_only], revisions)| RangeRequest {
            keys,
            at,
            limit,
            sort,
            keys_only,
            count_only,
            revisions,
        },
    )
}

fn compares() -> impl Strategy<Value = Compare> {
    let target = prop_oneof![
        any::<i64>().prop_map(Target::Version),
        any::<i64>().prop_map(Target::CreateRevision),
        any::<i64>().prop_map(Target::ModRevision),
        any::<i64>().prop_map(Target::Lease),
        bytes().prop_map(Target::Value),
    ];
    let relation = prop_oneof![
        Just(Relation::Equal),
        Just(Relation::Greater),
        Just(Relation::Less),
        Just(Relation::NotEqual)
    ];
    (ranges(), target, relation).prop_map(|(keys, target, relation)| Compare { keys, target, relation })
}

fn txns() -> impl Strategy<Value = Txn> {
    let put = (bytes(), proptest::option::of(bytes()), any::<Option<i64>>(), any::<bool>())
        .prop_map(|(key, value, lease, want_previous)| Op::Put(PutOp { key, value, lease, want_previous }));
    let delete = (ranges(), any::<bool>())
        .prop_map(|(keys, want_previous)| Op::Delete(DeleteOp { keys, want_previous }));
    let op = prop_oneof![put, delete, range_requests().prop_map(Op::Range)].boxed();
    let txn = |op: BoxedStrategy<Op>| {
        let ops = proptest::collection::vec(op, 0..3);
        (proptest::collection::vec(compares(), 0..3), ops.clone(), ops)
            .prop_map(|(compares, success, failure)| Txn { compares, success, failure })
    };
    let nested = prop_oneof![3 => op.clone(), 1 => txn(op).prop_map(Op::Txn)].boxed();
    txn(nested)
}

fn alarm_kinds() -> impl Strategy<Value = AlarmKind> {
    prop_oneof![
        Just(AlarmKind::NoSpace),
        Just(AlarmKind::LowDisk),
        Just(AlarmKind::QuorumLowDisk),
        Just(AlarmKind::Corrupt)
    ]
}

fn quota_changes() -> impl Strategy<Value = QuotaChange> {
    prop_oneof![
        (bytes(), any::<u64>()).prop_map(|(prefix, limit)| QuotaChange::Set { prefix, limit }),
        any::<u64>().prop_map(|limit| QuotaChange::Leases { limit }),
        bytes().prop_map(|prefix| QuotaChange::Remove { prefix }),
        (bytes(), bytes()).prop_map(|(prefix, from)| QuotaChange::Count { prefix, from }),
    ]
}

fn member_changes() -> impl Strategy<Value = MemberChange> {
    let urls = || proptest::collection::vec(".{0,9}", 0..3);
    let attributes = (".{0,9}", urls(), urls(), urls(), any::<Option<bool>>()).prop_map(
        |(name, peer_urls, former_peer_urls, client_urls, will_vote)| MemberAttributes {
            name,
            peer_urls,
            former_peer_urls,
            client_urls,
            will_vote,
        },
    );
    let moves =
        || proptest::option::of((any::<u64>(), ".{0,9}").prop_map(|(id, addr)| AddressUpdate { id, addr }));
    prop_oneof![
        (moves(), moves()).prop_map(|(expected, next)| MemberChange::UpdateAddress { expected, next }),
        (any::<u64>(), attributes.clone())
            .prop_map(|(id, attributes)| MemberChange::Publish { id, attributes: Box::new(attributes) }),
        (any::<u64>(), urls()).prop_map(|(id, urls)| MemberChange::SetPeerUrls { id, urls }),
        (any::<u64>(), urls()).prop_map(|(id, urls)| MemberChange::ConfirmPeerUrls { id, urls }),
        (any::<u64>(), attributes)
            .prop_map(|(id, attributes)| MemberChange::Add { id, attributes: Box::new(attributes) }),
        any::<(u64, u64)>().prop_map(|(id, term)| MemberChange::Remove { id, term }),
        any::<u64>().prop_map(|id| MemberChange::Unpublish { id }),
        any::<(u64, bool, u64)>().prop_map(|(id, votes, term)| MemberChange::SetIntent { id, votes, term }),
    ]
}

fn token_uses() -> impl Strategy<Value = Vec<TokenUse>> {
    let token = (bytes(), ".{0,9}", any::<(u64, u64)>());
    proptest::collection::vec(
        token.prop_map(|(token, name, (at, idle_ms))| TokenUse { token, name, at, idle_ms }),
        0..3,
    )
}

fn proofs() -> impl Strategy<Value = Proof> {
    let token = any::<[u8; 8]>().prop_map(|digest| Proof::Token(TokenId::of(&digest)));
    prop_oneof![Just(Proof::Password), token, Just(Proof::Certificate)]
}

fn commands() -> impl Strategy<Value = Command> {
    let condition = proptest::option::of(prop_oneof![
        any::<i64>().prop_map(Condition::ModRevision),
        Just(Condition::Exists),
        Just(Condition::Absent),
    ]);
    let write = prop_oneof![
        4 => (bytes(), bytes(), any::<i64>()).prop_map(|(key, value, lease)| Write::Put { key, value, lease }),
        2 => bytes().prop_map(|key| Write::Delete { key }),
        4 => txns().prop_map(Write::Txn),
        1 => any::<i64>().prop_map(|revision| Write::Compact { revision }),
        1 => any::<(i64, i64)>().prop_map(|(id, ttl)| Write::LeaseGrant { id, ttl }),
        1 => any::<i64>().prop_map(|id| Write::LeaseRevoke { id }),
        1 => any::<Vec<i64>>().prop_map(|ids| Write::LeaseRenew { ids }),
        1 => (any::<(u64, u64, Vec<i64>, Vec<i64>)>(), prop_oneof![Just(0), any::<u64>()]).prop_map(
            |((term, clock, expired, renewed), extra_grace)| Write::LeaseTick { term, clock, expired, renewed, extra_grace }
        ),
        1 => any::<Vec<i64>>().prop_map(|ids| Write::LeaseExtend { ids }),
        1 => (alarm_kinds(), any::<u64>(), any::<bool>())
            .prop_map(|(kind, member, raised)| Write::Alarm { kind, member, raised }),
        1 => any::<(u64, u8)>().prop_map(|(term, level)| Write::FeatureLevel { term, level }),
        1 => Just(Write::ExpireIdempotency),
        1 => any::<i64>().prop_map(|revision| Write::BumpRevision { revision }),
        1 => ".{0,9}".prop_map(|name| Write::Auth(AuthChange::DeleteUser { name })),
        1 => (".{0,9}", bytes(), any::<(u64, u64)>()).prop_map(|(name, token, (at, time_ms))| Write::Login { name, token, at, time_ms }),
        1 => (any::<u64>(), token_uses(), token_uses())
            .prop_map(|(time_ms, used, expired)| Write::TokenActivity { time_ms, used, expired }),
        1 => (".{0,9}", bytes()).prop_map(|(name, token)| Write::Logout { name, token }),
        1 => (".{0,9}", ".{0,9}").prop_map(|(name, hash)| Write::Auth(AuthChange::RotatePassword { name, hash })),
        1 => ".{0,9}".prop_map(|name| Write::Auth(AuthChange::DropOldPassword { name })),
        1 => quota_changes().prop_map(Write::Quota),
        1 => member_changes().prop_map(Write::Member),
    ];
    let idempotency = proptest::option::of((bytes(), any::<(u64, u64, Option<u64>)>()).prop_map(
        |(token, (proposed_at_ms, expires_at_ms, stamp))| Idempotency {
            key: token,
            proposed_at_ms,
            expires_at_ms,
            stamp,
        },
    ));
    let principal = prop_oneof![
        4 => Just(Principal::Anonymous),
        1 => Just(Principal::Operator),
        2 => (".{0,9}", any::<u64>(), proofs()).prop_map(|(name, at, proof)| Principal::User { name, at, proof }),
    ];
    (write, condition, idempotency, principal).prop_map(|(write, condition, idempotency, principal)| {
        Command { condition, idempotency, principal, ..Command::new(write) }
    })
}

fn key_values() -> impl Strategy<Value = KeyValue> {
    (bytes(), bytes(), any::<[i64; 4]>()).prop_map(
        |(key, value, [create_revision, mod_revision, version, lease])| KeyValue {
            key,
            record: Record { value, create_revision, mod_revision, version, lease },
        },
    )
}

fn txn_outcomes() -> impl Strategy<Value = TxnOutcome> {
    let items = || proptest::collection::vec(key_values(), 0..3);
    let response =
        prop_oneof![
            (any::<i64>(), proptest::option::of(key_values()))
                .prop_map(|(revision, previous)| OpOutcome::Put { revision, previous }),
            (any::<i64>(), any::<u64>(), items())
                .prop_map(|(revision, count, previous)| OpOutcome::Deleted { revision, count, previous }),
            (any::<i64>(), items(), any::<u64>(), any::<[bool; 2]>()).prop_map(
                |(revision, items, count, [more, truncated])| OpOutcome::Range {
                    revision,
                    found: RangeResult { items, more, count, truncated, ..RangeResult::default() }
                }
            ),
        ]
        .boxed();
    let txn = |response: BoxedStrategy<OpOutcome>| {
        (any::<bool>(), proptest::collection::vec(response, 0..3))
            .prop_map(|(succeeded, responses)| TxnOutcome { succeeded, responses, ..TxnOutcome::default() })
    };
    let nested = prop_oneof![3 => response.clone(), 1 => txn(response).prop_map(OpOutcome::Txn)].boxed();
    txn(nested)
}

#[test]
fn large_response_over_budget_is_dropped_but_small_one_is_kept() {
    let outcome = |value: usize| {
        let value = vec![7; value].into();
        let record = Record { value, create_revision: 1, mod_revision: 2, version: 2, lease: 0 };
        let previous = Some(KeyValue { key: Bytes::from_static(b"k"), record });
        let responses = vec![OpOutcome::Put { revision: 9, previous }];
        let done = TxnOutcome { succeeded: true, responses, ..TxnOutcome::default() };
        Outcome { revision: 9, result: OutcomeResult::Txn(done) }
    };
    let budget = MemoryBudget::new(100_000);
    let long = outcome(80_000).reserve_in(&budget);
    assert_eq!(long, outcome(80_000));
    assert!(budget.reserved() > 80_000);
    let rejection = Rejection::ResponseUnavailable { revision: 9 };
    let forgotten = Outcome { revision: 9, result: OutcomeResult::Rejected(rejection) };
    assert_eq!(outcome(80_000).reserve_in(&budget), forgotten);
    assert_eq!(outcome(10_000).reserve_in(&budget), outcome(10_000));
    drop(long);
    assert_eq!(budget.reserved(), 0);
}

fn outcomes() -> impl Strategy<Value = Outcome> {
    let rejection = prop_oneof![
        any::<i64>().prop_map(|mod_revision| Rejection::ConditionFailed { mod_revision }),
        Just(Rejection::IdempotencyMismatch),
        Just(Rejection::StaleStamp),
        ".*".prop_map(Rejection::Undecodable),
        any::<i64>().prop_map(|id| Rejection::LeaseNotFound { id }),
        any::<u64>().prop_map(|limit| Rejection::TooManyLeases { limit }),
        any::<i64>().prop_map(|id| Rejection::LeaseExists { id }),
        any::<u64>().prop_map(|id| Rejection::MemberNotFound { id }),
        any::<u64>().prop_map(|id| Rejection::MemberExists { id }),
        Just(Rejection::KeyNotFound),
        any::<(i64, i64)>().prop_map(|(requested, oldest)| Rejection::Compacted { requested, oldest }),
        any::<(i64, i64)>().prop_map(|(requested, current)| Rejection::FutureRevision { requested, current }),
        any::<i64>().prop_map(|revision| Rejection::ResponseUnavailable { revision }),
        any::<u64>().prop_map(|member| Rejection::NoSpace { member }),
        any::<u64>().prop_map(|member| Rejection::Corrupt { member }),
        any::<(u64, u64)>()
            .prop_map(|(max_keys, max_bytes)| Rejection::DeletionTooLarge { max_keys, max_bytes }),
        any::<(u64, u64)>().prop_map(|(max_keys, max_bytes)| Rejection::ScanTooLarge { max_keys, max_bytes }),
        any::<u64>().prop_map(|max_bytes| Rejection::RewriteTooLarge { max_bytes }),
        any::<(u64, u64)>()
            .prop_map(|(available_bytes, member)| Rejection::InsufficientSpace { available_bytes, member }),
        proptest::sample::select(AuthError::all().collect::<Vec<_>>()).prop_map(Rejection::Auth),
        (bytes(), any::<(u64, u64)>()).prop_map(|(prefix, (limit, bytes))| Rejection::QuotaExceeded {
            prefix,
            limit,
            bytes
        }),
    ];
    let result = prop_oneof![
        Just(OutcomeResult::Nothing),
        any::<(bool, i64)>().prop_map(|(created, version)| OutcomeResult::Put { created, version }),
        any::<u64>().prop_map(|count| OutcomeResult::Deleted { count }),
        rejection.prop_map(OutcomeResult::Rejected),
        txn_outcomes().prop_map(OutcomeResult::Txn),
        Just(OutcomeResult::Compacted),
        any::<(i64, i64)>().prop_map(|(id, ttl)| OutcomeResult::LeaseGranted { id, ttl }),
        any::<bool>().prop_map(|more| OutcomeResult::LeaseRevoked { more }),
        any::<Vec<i64>>().prop_map(|ttls| OutcomeResult::LeasesRenewed { ttls }),
        any::<bool>().prop_map(|was_raised| OutcomeResult::Alarm { was_raised }),
    ];
    (any::<i64>(), result).prop_map(|(revision, result)| Outcome { revision, result })
}

proptest! {
    #[test]
    fn commands_round_trip_in_binary_and_json(command in commands()) {
        let proposal = command.encode();
        prop_assert_eq!(proposal.decode(), Ok(command));
        let json = serde_json::to_string(&proposal).expect("a valid command serializes to JSON");
        prop_assert_eq!(serde_json::from_str::<Proposal>(&json).expect("it parses"), proposal);
    }

    #[test]
    fn write_kinds_keep_their_feature_level(command in commands()) {
        let has_extra_grace = matches!(command.write, Write::LeaseTick { extra_grace: 1.., .. });
        let proposal = Command { space_limit: None, ..Command::new(command.write) }.encode();
        // The tag follows the level, the principal and two absent options.
        let level = match proposal.as_bytes()[4..] {
            [8, ..] if has_extra_grace => 2,
            [12, 13 | 14, ..] | [18 | 19, ..] => 2,
            [9 | 14, 1..=4, ..]
            | [12, 1..=12, ..]
            | [15, 1..=8, ..]
            | [1..=8 | 10 | 11 | 13 | 16 | 17, ..] => 1,
            // A release at a lower level would reject a new kind of write that newer members apply.
            _ => CLOSED_LEVEL + 1,
        };
        prop_assert_eq!(proposal.feature_level(), level);
    }

    #[test]
    fn principal_for_first_level_does_not_raise_the_level(command in commands()) {
        let put = Command::put("k", "v").with_principal(command.principal.for_level(FIRST_FEATURE_LEVEL)).encode();
        prop_assert_eq!(put.feature_level(), FIRST_FEATURE_LEVEL);
        prop_assert!(put.as_bytes()[1] <= 2, "0.1.0 knows no other kind of principal");
    }

    #[test]
    fn proposed_at_changes_only_idempotency_times(command in commands(), now in any::<u64>()) {
        let mut expected = command.clone();
        if let Some(idempotency) = &mut expected.idempotency {
            let lifetime = idempotency.expires_at_ms.saturating_sub(idempotency.proposed_at_ms);
            (idempotency.proposed_at_ms, idempotency.expires_at_ms) = (now, now.saturating_add(lifetime));
        }
        prop_assert_eq!(command.encode().proposed_at(now).decode(), Ok(expected));
    }

    #[test]
    fn space_limit_is_set_in_place_and_not_fingerprinted(command in commands(), limit in any::<u64>()) {
        let limited = command.encode().with_space_limit(|_| limit);
        prop_assert_eq!(limited.fingerprint(), command.encode().fingerprint());
        prop_assert_eq!(limited.decode(), Ok(Command { space_limit: command.space_limit.map(|_| limit), ..command }));
    }

    #[test]
    fn outcomes_round_trip(outcome in outcomes()) {
        prop_assert_eq!(Outcome::decode(outcome.encode().into()), Ok(outcome));
    }

    #[test]
    fn truncated_command_is_rejected(command in commands(), cut in 1_usize..8) {
        let whole = command.encode().as_bytes().clone();
        let kept = whole.len().saturating_sub(cut);
        let decoded = Proposal::from_bytes(whole.slice(..kept)).decode();
        // Without the count of its renewals, such a tick is the same one in the earlier layout.
        let is_earlier_tick = cut == 4 && matches!(&command.write, Write::LeaseTick { renewed, .. } if renewed.is_empty());
        prop_assert_eq!(decoded.ok(), is_earlier_tick.then_some(command));
    }
}

#[test]
fn command_starts_with_required_feature_level() {
    let proposal = Command::put("k", "v").encode();
    let written = [[1, 0, 0, 0, 1].as_slice(), b"\x01\0\0\0k", &[0; 8], b"\x01\0\0\0v"].concat();
    assert_eq!(proposal.as_bytes(), &written);
    assert_eq!(proposal.feature_level(), 1);
    let user = Principal::user("bob", 7);
    let named = Command::put("k", "v").with_principal(user).encode();
    let origin = [[1, 2, 7, 0, 0, 0, 0, 0, 0, 0].as_slice(), b"\x03\0\0\0bob"].concat();
    assert_eq!(named.as_bytes(), &[&origin, &written[2..]].concat());
    let (found, known) = (FEATURE_LEVEL + 1, FEATURE_LEVEL);
    let newer = Proposal::from_bytes(vec![found, 0, 0, 0, 1].into());
    assert_eq!(newer.decode(), Err(DecodeError::Version { what: "command", found, known }));
    assert_eq!(newer.feature_level(), found);
}

/// Asks the decoder, because the generators above may lack a new variant.
#[test]
fn closed_feature_level_gains_no_tags() {
    // What precedes a tag after the feature level, and the highest such tag of the closed level.
    let fields: [(&str, &[u8], u8); 7] = [
        ("principal", &[], 4),
        ("condition", &[0, 1], 3),
        ("write", &[0, 0, 0], 19),
        ("alarm kind", &[0, 0, 0, 9], 4),
        ("auth change", &[0, 0, 0, 12], 14),
        ("quota change", &[0, 0, 0, 14], 4),
        ("member change", &[0, 0, 0, 15], 8),
    ];
    let has_open_level = FEATURE_LEVEL > CLOSED_LEVEL;

    for (field, before, highest) in fields {
        for tag in (highest + 1..=u8::MAX).filter(|tag| *tag != SPACE_LIMIT_TAG) {
            let written = [[CLOSED_LEVEL].as_slice(), before, &[tag]].concat();
            let decoded = Proposal::from_bytes(written.into()).decode();
            assert!(
                has_open_level || decoded == Err(DecodeError::UnknownTag { field, tag }),
                "{field} {tag} is new, but level {CLOSED_LEVEL} is closed; raise FEATURE_LEVEL, and require that level"
            );
        }
    }
}

#[test]
fn tick_of_earlier_layout_expires_its_leases() {
    let (term, clock, lease) = (3_u64.to_le_bytes(), 2_500_u64.to_le_bytes(), 7_i64.to_le_bytes());
    let written = [[1, 0, 0, 0, 8].as_slice(), &term, &clock, &[1, 0, 0, 0], &lease].concat();
    let tick =
        Write::LeaseTick { term: 3, clock: 2_500, expired: vec![7], renewed: Vec::new(), extra_grace: 0 };
    assert_eq!(Proposal::from_bytes(written.into()).decode().map(|command| command.write), Ok(tick));
}

#[test]
fn quota_change_encoding_matches_format_spec() {
    let prefix = || Bytes::from_static(b"a/");
    // Level, anonymous principal, no condition, no idempotency key, write tag.
    let head: [u8; 5] = [1, 0, 0, 0, 14];
    let assert_encoding = |change, written: &[u8]| {
        let proposal = Command::new(Write::Quota(change)).encode();
        assert_eq!(proposal.as_bytes(), &[head.as_slice(), written].concat());
    };
    let limited = QuotaChange::Set { prefix: prefix(), limit: 258 };
    assert_encoding(limited, b"\x01\x02\0\0\0a/\x02\x01\0\0\0\0\0\0");
    assert_encoding(QuotaChange::Remove { prefix: prefix() }, b"\x02\x02\0\0\0a/");
    let count = QuotaChange::Count { prefix: prefix(), from: "a/k".into() };
    assert_encoding(count, b"\x03\x02\0\0\0a/\x03\0\0\0a/k");

    let rejection = Rejection::QuotaExceeded { prefix: prefix(), limit: 1, bytes: 2 };
    let outcome = Outcome { revision: 3, result: OutcomeResult::Rejected(rejection) }.encode();
    let numbers = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0";
    assert_eq!(outcome, [b"\x01\x03\0\0\0\0\0\0\0\x17\x02\0\0\0a/".as_slice(), numbers].concat());
}

#[test]
fn member_change_encoding_matches_format_spec() {
    let assert_encoding = |change, written: &[u8]| {
        let proposal = Command::new(Write::Member(change)).encode();
        assert_eq!(proposal.as_bytes(), &[[1, 0, 0, 0, 15].as_slice(), written].concat());
    };
    let attributes = MemberAttributes {
        name: "a".to_owned(),
        peer_urls: vec!["p".to_owned()],
        former_peer_urls: vec!["f".to_owned()],
        client_urls: Vec::new(),
        will_vote: Some(true),
    };
    let written =
        b"\x01\x07\0\0\0\0\0\0\0\x01\0\0\0a\x01\0\0\0\x01\0\0\0p\0\0\0\0\x01\x01\x01\0\0\0\x01\0\0\0f";
    assert_encoding(MemberChange::Add { id: 7, attributes: Box::new(attributes) }, written);
    assert_encoding(MemberChange::Remove { id: 7, term: 5 }, b"\x02\x07\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0");
    let urls = vec!["p".to_owned()];
    assert_encoding(
        MemberChange::SetPeerUrls { id: 7, urls },
        b"\x05\x07\0\0\0\0\0\0\0\x01\0\0\0\x01\0\0\0p",
    );
    let moved = MemberChange::UpdateAddress {
        expected: None,
        next: Some(AddressUpdate { id: 7, addr: "a".to_owned() }),
    };
    let proposal = Command::new(Write::Member(moved)).encode();
    assert_eq!(&proposal.as_bytes()[..], b"\x01\0\0\0\x0f\x03\0\x01\x07\0\0\0\0\0\0\0\x01\0\0\0a");
}

#[test]
fn fingerprint_depends_on_command_but_not_idempotency_key() {
    let with = |token: &'static str, now: u64, command: Command| {
        let idempotency =
            Idempotency { key: token.into(), proposed_at_ms: now, expires_at_ms: now + 9, stamp: None };
        Command { idempotency: Some(idempotency), ..command }.encode().fingerprint()
    };
    let put = || Command::put("k", "v");
    assert_eq!(with("a", 1, put()), with("longer", 2, put()));
    // It is stored with each idempotency key, so it must never change.
    assert_eq!(with("a", 1, put()), 433_988_968_559_640_562);
    for other in [Command::put("k", "w"), Command::delete("k"), put().only_if(Condition::Exists)] {
        assert_ne!(with("a", 1, other), with("a", 1, put()));
    }
    let by = |name: &str, at| put().with_principal(Principal::user(name, at));
    assert_eq!(
        with("a", 1, by("bob", 7)),
        with("b", 2, by("bob", 8)),
        "the auth revision may change between attempts"
    );
    let with_token =
        Principal::User { name: "bob".to_owned(), at: 7, proof: Proof::Token(TokenId::of(&[1; 32])) };
    assert_eq!(
        with("a", 1, by("bob", 7)),
        with("a", 1, put().with_principal(with_token)),
        "and so may the token"
    );
    assert_ne!(with("a", 1, by("bob", 7)), with("a", 1, by("eve", 7)));
    assert_ne!(with("a", 1, by("bob", 7)), with("a", 1, put()));
}

#[test]
fn txn_nesting_depth_is_limited() {
    let nest = |depth: usize| {
        let innermost = Txn::default();
        (1..depth).fold(innermost, |txn, _| Txn::from_op(Op::Txn(txn)))
    };
    let command = |depth| Command::new(Write::Txn(nest(depth)));
    // All replicas must enforce the same limit.
    assert_eq!(MAX_TXN_DEPTH, 32);
    assert_eq!(command(MAX_TXN_DEPTH).encode().decode(), Ok(command(MAX_TXN_DEPTH)));
    assert_eq!(
        command(MAX_TXN_DEPTH + 1).encode().decode(),
        Err(DecodeError::TooDeep { field: "nested transaction", limit: MAX_TXN_DEPTH })
    );
}

#[test]
fn stamp_follows_the_idempotency_key_and_is_not_fingerprinted() {
    let encode = |stamp| {
        let idempotency = Idempotency { key: "t".into(), proposed_at_ms: 1, expires_at_ms: 9, stamp };
        Command { idempotency: Some(idempotency), ..Command::put("k", "v") }.encode()
    };
    let (plain, stamped) = (encode(None), encode(Some(7)));
    assert!(plain.as_bytes().starts_with(b"\x01\0\0\x01\x01\0\0\0t\0\x01"));
    assert!(stamped.as_bytes().starts_with(b"\x01\0\0\x01\x01\0\0\0t\x01\x07\0\0\0\0\0\0\0\x01"));
    assert_eq!(stamped.fingerprint(), plain.fingerprint());
    assert_eq!(stamped.small_writes(), Some(1));
}

#[test]
fn decoding_never_panics() {
    let commands = commands().prop_map(|command| command.encode().as_bytes().clone());
    check_decoder(commands, |input| Proposal::from_bytes(input.into()).decode().is_ok());
    let outcomes = outcomes().prop_map(|outcome| outcome.encode());
    check_decoder(outcomes, |input| Outcome::decode(input.into()).is_ok());
}
