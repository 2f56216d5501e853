//! Tests each validation rule, then checks duplicate detection against an interpreter: an accepted
//! transaction never modifies a key twice, and a rejected one can.

use std::collections::BTreeMap;

use kvorum_core::command::{Compare, DeleteOp, PutOp, Relation, Target};
use proptest::prelude::*;

use super::*;

fn bytes(key: &str) -> Bytes {
    Bytes::copy_from_slice(key.as_bytes())
}

fn put(key: &str) -> Op {
    let value = Some(Bytes::from_static(b"v"));
    Op::Put(PutOp { key: bytes(key), value, lease: Some(0), want_previous: false })
}

fn delete(keys: KeyRange) -> Op {
    Op::Delete(DeleteOp { keys, want_previous: false })
}

fn one(key: &str) -> KeyRange {
    KeyRange::One(bytes(key))
}

fn between(start: &str, end: &str) -> KeyRange {
    KeyRange::Between { start: bytes(start), end: bytes(end) }
}

fn range(keys: KeyRange) -> Op {
    Op::Range(RangeRequest::new(keys))
}

fn compare(keys: KeyRange) -> Compare {
    Compare { keys, target: Target::Version(0), relation: Relation::Equal }
}

fn success(ops: Vec<Op>) -> Txn {
    Txn { success: ops, ..Txn::default() }
}

fn nested(success: Vec<Op>, failure: Vec<Op>) -> Op {
    Op::Txn(Txn { compares: Vec::new(), success, failure })
}

fn code(txn: &Txn, limits: &Limits) -> &'static str {
    check_txn(txn, limits).map_or_else(|error| error.code().label(), |()| "ok")
}

#[test]
fn duplicate_keys_are_rejected() {
    let cases = [
        ("nothing", vec![], "ok"),
        ("two keys", vec![put("a"), put("b")], "ok"),
        ("a key put twice", vec![put("a"), put("b"), put("a")], "duplicate_key"),
        ("a key put, then deleted", vec![put("a"), delete(one("a"))], "duplicate_key"),
        ("a key deleted, then put", vec![delete(one("a")), put("a")], "duplicate_key"),
        ("a key put inside a deleted range", vec![delete(between("a", "c")), put("b")], "duplicate_key"),
        ("a key put, then deleted by a range", vec![put("b"), delete(between("a", "c"))], "duplicate_key"),
        ("a key put at a deleted range's end", vec![delete(between("a", "c")), put("c")], "ok"),
        ("a key put before a deleted range", vec![delete(between("b", "c")), put("a")], "ok"),
        (
            "a key put inside a deleted open-ended range",
            vec![delete(KeyRange::From(bytes("b"))), put("x")],
            "duplicate_key",
        ),
        (
            "a key put before a deleted open-ended range",
            vec![delete(KeyRange::From(bytes("b"))), put("a")],
            "ok",
        ),
        ("an inverted range", vec![delete(between("c", "a")), put("b")], "ok"),
        ("a key deleted twice", vec![delete(one("a")), delete(one("a"))], "ok"),
        ("overlapping deleted ranges", vec![delete(between("a", "d")), delete(between("c", "f"))], "ok"),
        (
            "a key put inside two adjacent deleted ranges",
            vec![delete(between("a", "c")), delete(between("c", "e")), put("d")],
            "duplicate_key",
        ),
        ("a key read and put", vec![range(one("a")), put("a"), range(one("a"))], "ok"),
        ("one key in both branches", vec![nested(vec![put("a")], vec![put("a")])], "ok"),
        (
            "a key put in one branch and deleted in the other",
            vec![nested(vec![put("a")], vec![delete(one("a"))])],
            "ok",
        ),
        ("a key twice in a nested branch", vec![nested(vec![], vec![put("a"), put("a")])], "duplicate_key"),
        (
            "a key put in the outer and the nested txn",
            vec![nested(vec![put("a")], vec![]), put("a")],
            "duplicate_key",
        ),
        (
            "a key deleted in the outer txn and put in the nested one",
            vec![delete(one("a")), nested(vec![], vec![put("a")])],
            "duplicate_key",
        ),
        (
            "a key put in the outer txn and deleted in the nested one",
            vec![put("a"), nested(vec![delete(one("a"))], vec![])],
            "duplicate_key",
        ),
        (
            "a key put in two nested txns",
            vec![nested(vec![put("a")], vec![]), nested(vec![], vec![put("a")])],
            "duplicate_key",
        ),
        (
            "a key deleted in one nested txn and put in the next",
            vec![nested(vec![delete(one("a"))], vec![]), nested(vec![put("a")], vec![])],
            "duplicate_key",
        ),
        (
            // The only case that etcd accepts.
            "a key put in one nested txn and deleted in the next",
            vec![nested(vec![put("a")], vec![]), nested(vec![delete(one("a"))], vec![])],
            "duplicate_key",
        ),
        (
            "a key two levels down",
            vec![put("a"), nested(vec![nested(vec![], vec![delete(between("a", "b"))])], vec![])],
            "duplicate_key",
        ),
    ];
    for (what, ops, expected) in cases {
        assert_eq!(code(&success(ops.clone()), &Limits::default()), expected, "{what}");
        let failure = Txn { failure: ops, ..Txn::default() };
        assert_eq!(code(&failure, &Limits::default()), expected, "{what}, in the failure branch");
    }
    let both = Txn { success: vec![put("a")], failure: vec![put("a")], ..Txn::default() };
    assert_eq!(code(&both, &Limits::default()), "ok");
}

#[test]
fn key_and_value_size_limits_are_enforced() {
    let limits = Limits { max_key_bytes: 3, max_value_bytes: 4, ..Limits::default() };
    let put_of_size = |size| {
        Op::Put(PutOp {
            key: bytes("k"),
            value: Some(vec![0; size].into()),
            lease: None,
            want_previous: false,
        })
    };
    let ignore_value = Op::Put(PutOp { key: bytes("k"), value: None, lease: None, want_previous: true });
    let cases = [
        (put(""), "invalid_request"),
        (put("abc"), "ok"),
        (put("abcd"), "too_large"),
        (put_of_size(4), "ok"),
        (put_of_size(5), "too_large"),
        (ignore_value, "ok"),
        (delete(one("")), "invalid_request"),
        (delete(one("abcd")), "ok"),
        (delete(one(&"k".repeat(65_536))), "ok"),
        (delete(one(&"k".repeat(65_537))), "too_large"),
        (delete(between("abcd", "abcde")), "ok"),
        (delete(KeyRange::all()), "ok"),
        (range(one("")), "invalid_request"),
        (range(one("abcd")), "ok"),
        (range(KeyRange::all()), "ok"),
    ];
    for (op, expected) in cases {
        assert_eq!(code(&success(vec![op.clone()]), &limits), expected, "{op:?}");
        assert_eq!(
            code(&success(vec![nested(vec![], vec![op.clone()])]), &limits),
            expected,
            "nested {op:?}"
        );
    }
    let comparing = |keys| Txn { compares: vec![compare(keys)], ..Txn::default() };
    assert_eq!(code(&comparing(one("")), &limits), "invalid_request");
    assert_eq!(code(&comparing(one("abcd")), &limits), "ok");
    assert_eq!(code(&comparing(KeyRange::all()), &limits), "ok");
}

#[test]
fn op_count_sums_longest_list_per_level() {
    let limits = Limits { max_txn_ops: 4, ..Limits::default() };
    let reads = |count| vec![range(one("k")); count];
    let compares = |count| vec![compare(one("k")); count];
    let flat = |compared, succeeded, failed| Txn {
        compares: compares(compared),
        success: reads(succeeded),
        failure: reads(failed),
    };
    assert_eq!(code(&flat(4, 4, 4), &limits), "ok");
    for (txn, count) in [
        (flat(5, 0, 0), 5),
        (flat(0, 5, 0), 5),
        (flat(0, 0, 6), 6),
        // The outer transaction uses two of the four.
        (success(vec![range(one("k")), nested(reads(3), vec![])]), 5),
        (success(vec![nested(vec![nested(vec![], reads(3))], vec![])]), 5),
    ] {
        let Err(Error::TooManyOperations { count: counted, limit: 4 }) = check_txn(&txn, &limits) else {
            panic!("{txn:?} was not rejected");
        };
        assert_eq!(counted, count, "{txn:?}");
    }
    assert_eq!(code(&success(vec![range(one("k")), nested(reads(2), reads(2))]), &limits), "ok");
    // Each nested transaction gets the whole remainder.
    assert_eq!(code(&success(vec![nested(reads(2), vec![]), nested(reads(2), vec![])]), &limits), "ok");
    assert_eq!(code(&success(vec![nested(vec![], vec![]); 4]), &limits), "ok");
}

#[test]
fn nesting_does_not_multiply_total_op_count() {
    let reads = |count| vec![range(one("k")); count];
    // 32 * (1 + 31 * (1 + 32)) operations, of which no path has more than 128.
    let full = vec![nested(vec![nested(reads(16), reads(16)); 31], vec![]); 32];
    assert_eq!(code(&success(full.clone()), &Limits::default()), "ok");
    let more = Txn { compares: vec![compare(one("k"))], ..success(full) };
    let error = check_txn(&more, &Limits::default());
    assert!(matches!(error, Err(Error::TooManyOperations { count: 32_769, limit: 32_768 })), "{error:?}");

    let most = 65_536;
    let flat = Txn { compares: vec![compare(one("k")); most], success: reads(most), failure: reads(most) };
    assert_eq!(code(&flat, &Limits { max_txn_ops: most, ..Limits::default() }), "ok");
}

#[test]
fn range_bounds_of_write_are_limited() {
    let (longest, limits) = ("z".repeat(MAX_BOUND_BYTES), Limits::default());
    let longer = format!("{longest}z");
    assert_eq!(code(&success(vec![delete(between("a", &longest))]), &limits), "ok");
    assert_eq!(code(&success(vec![range(between("a", &longer))]), &limits), "ok");
    for op in [delete(between(&longer, "a")), nested(vec![], vec![range(between("a", &longer))])] {
        assert_eq!(code(&success(vec![put("0"), op]), &limits), "invalid_request");
    }
}

#[test]
fn op_count_is_checked_before_duplicates() {
    let limits = Limits { max_txn_ops: 2, ..Limits::default() };
    assert_eq!(code(&success(vec![put("a"), put("a"), put("")]), &limits), "too_many_operations");
    assert_eq!(code(&success(vec![put("a"), put("a")]), &limits), "duplicate_key");
}

#[test]
fn nesting_depth_is_limited() {
    let deep = |depth| (1..depth).fold(Txn::default(), |inner, _| Txn::from_op(Op::Txn(inner)));
    assert_eq!(code(&deep(MAX_TXN_DEPTH), &Limits::default()), "ok");
    assert_eq!(code(&deep(MAX_TXN_DEPTH + 1), &Limits::default()), "invalid_request");
}

#[test]
fn large_txn_is_validated_quickly() {
    let limits = Limits { max_txn_ops: 1 << 20, ..Limits::default() };
    let mut ops: Vec<Op> = (0..50_000).map(|at| put(&format!("p{at:06}"))).collect();
    ops.extend((0..50_000).map(|at| delete(between(&format!("d{at:06}"), &format!("d{at:06}~")))));
    let mut txn = success(ops);
    for _ in 1..MAX_TXN_DEPTH {
        txn = success(vec![put("top"), Op::Txn(txn)]);
        assert_eq!(txn.success.remove(0), put("top"));
    }
    let before = cpu_seconds();
    assert_eq!(code(&txn, &limits), "ok");
    let seconds = cpu_seconds() - before;
    assert!(seconds < 10, "validation took {seconds} s; is it quadratic?");
}

/// Returns this thread's CPU time in whole seconds, which does not depend on the machine's load.
fn cpu_seconds() -> u64 {
    let schedstat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap();
    let nanos: u64 = schedstat.split_whitespace().next().unwrap().parse().unwrap();
    nanos / 1_000_000_000
}

/// Executes transactions on a small key space and counts the modifications of each key.
struct Interpreter<'a> {
    keys: BTreeMap<Bytes, usize>,
    present: std::collections::BTreeSet<Bytes>,
    /// The results of the transactions' compares, in the order of execution.
    branches: &'a mut dyn FnMut() -> bool,
}

impl Interpreter<'_> {
    fn run(&mut self, txn: &Txn) {
        let ops = if (self.branches)() { &txn.success } else { &txn.failure };
        for op in ops {
            match op {
                Op::Range(_) => {}
                Op::Put(put) => {
                    self.present.insert(put.key.clone());
                    *self.keys.entry(put.key.clone()).or_default() += 1;
                }
                Op::Delete(delete) => {
                    let deleted: Vec<_> =
                        self.present.iter().filter(|key| delete.keys.contains(key)).cloned().collect();
                    for key in deleted {
                        self.present.remove(&key);
                        *self.keys.entry(key).or_default() += 1;
                    }
                }
                Op::Txn(txn) => self.run(txn),
            }
        }
    }
}

const ALPHABET: &str = "[a-d]{1,2}";

/// Returns the most modifications of any key. Each bit of `branches` is one compare result, and all keys
/// exist initially.
fn max_changes(txn: &Txn, mut branches: u32) -> usize {
    let mut next = || {
        let taken = branches & 1 == 1;
        branches >>= 1;
        taken
    };
    let letters = ["", "a", "b", "c", "d"];
    let present = letters.iter().flat_map(|one| letters.iter().map(move |two| bytes(&format!("{one}{two}"))));
    let mut interpreter =
        Interpreter { keys: BTreeMap::new(), present: present.collect(), branches: &mut next };
    interpreter.run(txn);
    interpreter.keys.into_values().max().unwrap_or(0)
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        3 => ALPHABET.prop_map(|key| one(&key)),
        1 => ALPHABET.prop_map(|key| KeyRange::From(bytes(&key))),
        3 => (ALPHABET, ALPHABET).prop_map(|(start, end)| between(&start, &end)),
    ]
}

fn txn() -> impl Strategy<Value = Txn> {
    let op = prop_oneof![
        4 => ALPHABET.prop_map(|key| put(&key)),
        3 => key_range().prop_map(delete),
        1 => key_range().prop_map(range),
    ];
    let ops = proptest::collection::vec(op, 0..4);
    let leaf = (ops.clone(), ops).prop_map(|(success, failure)| Txn { success, failure, ..Txn::default() });
    leaf.prop_recursive(3, 6, 3, |inner| {
        let op = prop_oneof![
            2 => inner.prop_map(Op::Txn),
            2 => ALPHABET.prop_map(|key| put(&key)),
            1 => key_range().prop_map(delete),
        ];
        let ops = proptest::collection::vec(op, 0..3);
        (ops.clone(), ops).prop_map(|(success, failure)| Txn { success, failure, ..Txn::default() })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn duplicate_detection_matches_interpreter(txn in txn()) {
        let may_change_twice = (0..1 << 10).any(|branches| max_changes(&txn, branches) > 1);
        match check_txn(&txn, &Limits::default()) {
            Ok(()) => prop_assert!(!may_change_twice),
            Err(Error::DuplicateKey) => prop_assert!(may_change_twice),
            Err(error) => return Err(TestCaseError::fail(error.to_string())),
        }
    }
}
