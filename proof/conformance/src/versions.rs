//! The places where versions of etcd answer differently, and what is right then.
//!
//! The newest version is followed. A difference that stands here is no failure as long
//! as one of the two servers claims to be older than the change and the other does not.

use crate::generate::ROOT;
use crate::response::{INVALID_TOKEN, Reply};
use crate::step::{Keys, Op, Put, Range, Step};
use crate::users::{Call, Roles, Users, Who};

/// The version that a server claims to have: major and minor.
pub type Version = (u32, u32);

/// A call to which an older and a newer server gave different answers.
pub struct Parting<'a> {
    /// The call.
    pub call: &'a Call,
    /// The answer of the server that claims to be older.
    pub old: &'a Reply,
    /// The answer of the other.
    pub new: &'a Reply,
    /// True if both asked callers who they are.
    pub is_guarded: bool,
}

/// A change of behaviour between versions of etcd.
pub struct Change {
    /// The first version that behaves in the new way.
    pub since: Version,
    /// The change, and why the new way is right.
    pub reason: &'static str,
    /// True if the answers may differ by it.
    pub concerns: fn(&Parting<'_>) -> bool,
}

/// Every known change, the oldest first.
pub const CHANGES: [Change; 8] = [
    Change {
        since: (3, 6),
        reason: "an order that is none is refused; earlier versions take it for no order",
        concerns: |at| {
            let alone = matches!(&at.call.step, Step::Range(range) if range.has_unknown_order());
            let within = matches!(&at.call.step, Step::Txn(txn) if txn.has_range(Range::has_unknown_order));
            alone || within
        },
    },
    Change {
        since: (3, 6),
        reason: "of several operations of a transaction that can't be done, the first is named; \
                 earlier versions look at all puts before any range",
        concerns: |at| {
            matches!(&at.call.step, Step::Txn(txn)
                if txn.has_range(Range::has_revision) && txn.has_put(Put::may_be_impossible))
        },
    },
    Change {
        since: (3, 6),
        reason: "a token is ignored while authentication is off; 3.5 before 3.5.10 refuses one that it \
                 does not know, and shuts clients out that still have theirs",
        concerns: |at| {
            let is_watch = matches!(at.call.step, Step::Watch(_));
            !at.is_guarded && (at.old.is_refusal(INVALID_TOKEN) || is_watch && at.old.is_refused_caller())
        },
    },
    Change {
        since: (3, 6),
        reason: "a right to no keys is refused; 3.5 before 3.5.8 stores it",
        concerns: |at| {
            matches!(at.call.step, Step::Roles(Roles::Grant { .. }))
                && at.new.is_refusal("etcdserver: invalid auth management")
        },
    },
    Change {
        since: (3, 6),
        reason: "every call but a login needs a user, and every operation of a transaction for its right, \
                 at every depth; releases before 3.5.28 let callers pass, which was mended for security",
        concerns: |at| {
            let was_open = match &at.call.step {
                Step::Compact { .. }
                | Step::Grant { .. }
                | Step::Revoke { .. }
                | Step::KeepAlive { .. }
                | Step::TimeToLive { .. }
                | Step::Leases => true,
                Step::Txn(txn) => txn.has_op(&|op| matches!(op, Op::Txn(_) | Op::Put(_))),
                // The right to the first key was enough.
                Step::Watch(keys) => &keys.end[..] == b"\0",
                Step::Range(_) | Step::Put(_) | Step::Delete(_) | Step::Users(_) | Step::Roles(_) => false,
            };
            // Nobody may refuse the user `root` for want of a right.
            let is_due = at.call.by != Who::User(ROOT) || !at.new.is_denied();
            at.is_guarded && was_open && is_due && at.new.is_refused_caller()
        },
    },
    Change {
        since: (3, 6),
        reason: "a refused watch has no number and says for which reason it is refused; 3.5 before 3.5.6 gives it \
                 the number that was asked for, and the same reason always",
        concerns: |at| {
            let is_refused = |answer: &Reply| matches!(answer, Reply::Watch { cancelled: Some(_), .. });
            is_refused(at.old) && is_refused(at.new)
        },
    },
    Change {
        since: (3, 7),
        reason: "everybody may ask whether authentication is on, since that is the first thing to know",
        concerns: |at| {
            matches!(at.call.step, Step::Users(Users::Status))
                && at.old.is_refused_caller()
                && matches!(at.new, Reply::AuthStatus(_))
        },
    },
    Change {
        since: (3, 6),
        reason: "the role `root` shows the right that it has",
        concerns: |at| matches!(at.call.step, Step::Roles(Roles::Get { role: ROOT })),
    },
];

/// True if two servers of these versions may part as they did because Kvorum, which claims a
/// version that none of the others has, keeps etcd's rule where etcd overlooks it:
///
/// - No transaction changes a key twice. etcd takes a deletion up to the end of the keyspace for one
///   of nothing, and does not look for the keys of a nested transaction among what later ones delete;
///   then it makes two changes at one revision, or panics.
/// - A range that ends before it begins is asked for like its first key. etcd refuses some of them to
///   who may read that key, depending on how the rights are cut into ranges.
///
/// A third one, that a right replaces the one to the same range, shows only later, in what is allowed:
/// the calls that lead to it are never drawn (`generate/users.rs`).
pub fn kept_rule(parting: &Parting<'_>, old: Version, new: Version) -> bool {
    let step = &parting.call.step;
    let changes_twice = matches!(step, Step::Txn(txn) if txn.may_change_twice_unseen());
    let of_no_keys = parting.is_guarded && parting.old.is_refused_caller() && step.has_keys(Keys::are_none);
    old != new && (changes_twice || of_no_keys)
}

/// The change by which two servers of these versions may part as they did.
pub fn change_between(parting: &Parting<'_>, old: Version, new: Version) -> Option<&'static Change> {
    let between = |change: &&Change| old < change.since && change.since <= new;
    CHANGES.iter().filter(between).find(|change| (change.concerns)(parting))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::DENIED;
    use crate::step::{Delete, Keys, Op, Revision, Txn};

    const KVORUM: (u32, u32) = (3, 7);
    const ETCD: (u32, u32) = (3, 5);

    fn refused(words: &str) -> Reply {
        Reply::Refused { code: tonic::Code::PermissionDenied, message: words.to_owned() }
    }

    fn put() -> Op {
        Op::Put(Put {
            key: "b".into(),
            value: "x".into(),
            lease: 0,
            previous: false,
            ignore_value: false,
            ignore_lease: false,
        })
    }

    fn delete(key: &'static str, end: &'static str) -> Op {
        Op::Delete(Delete { keys: Keys { key: key.into(), end: end.into() }, previous: false })
    }

    fn txn(ops: &[Op]) -> Txn {
        Txn { compares: Vec::new(), success: ops.to_vec(), failure: Vec::new() }
    }

    /// Whether something that is known explains the two answers.
    fn is_kept(step: &Step, old: Version) -> bool {
        let (call, refused) = (step.clone().into(), refused(""));
        let parting = Parting { call: &call, old: &refused, new: &refused, is_guarded: false };
        kept_rule(&parting, old, KVORUM)
    }

    #[test]
    fn only_what_etcd_overlooks_is_excused_and_only_beside_etcd() {
        let within = |op: Op| Op::Txn(txn(&[op]));
        for overlooked in [[put(), delete("a", "\0")], [within(put()), within(delete("b", ""))]] {
            let step = Step::Txn(txn(&overlooked));
            assert!(is_kept(&step, ETCD), "{step:?}");
            assert!(!is_kept(&step, KVORUM), "{step:?}");
        }
        for seen in [
            [put(), delete("b", "")],
            [put(), delete("a", "c")],
            [put(), delete("c", "\0")],
            [within(put()), within(delete("c", ""))],
            [put(), put()],
        ] {
            let step = Step::Txn(txn(&seen));
            assert!(!is_kept(&step, ETCD), "{step:?}");
        }
    }

    #[test]
    fn which_of_two_reasons_is_told_may_differ_and_only_between_versions() {
        let keys = Keys { key: "a".into(), end: "".into() };
        let range = |revision| {
            Op::Range(Range {
                keys: keys.clone(),
                limit: 0,
                revision,
                order: 0,
                target: 0,
                serializable: false,
                keys_only: false,
                count_only: false,
                bounds: [Revision::Exactly(0); 4],
            })
        };
        let leased = Op::Put(Put {
            key: "b".into(),
            value: "x".into(),
            lease: 7,
            previous: false,
            ignore_value: false,
            ignore_lease: false,
        });
        let past = Revision::Since(1);
        let excused = |step: Step, older| {
            let (call, refused) = (step.into(), refused(""));
            let parting = Parting { call: &call, old: &refused, new: &refused, is_guarded: false };
            change_between(&parting, older, KVORUM).is_some()
        };
        let both = Step::Txn(txn(&[range(past), Op::Txn(txn(std::slice::from_ref(&leased)))]));
        assert!(excused(both.clone(), ETCD));
        assert!(!excused(both, (3, 6)));
        for one in [vec![range(past), put()], vec![range(Revision::Exactly(0)), leased]] {
            assert!(!excused(Step::Txn(txn(&one)), ETCD), "{one:?}");
        }
    }

    #[test]
    fn a_refusal_that_only_newer_versions_know_is_excused_where_it_is_due() {
        let put = Step::Txn(txn(&[put()]));
        let excused = |by, step: &Step, old: &Reply, new: &Reply, is_guarded| {
            let call = Call { by, step: step.clone() };
            change_between(&Parting { call: &call, old, new, is_guarded }, ETCD, KVORUM).is_some()
        };
        let (ann, root) = (Who::User("ann"), Who::User(ROOT));
        let (done, denied, invalid) = (Reply::Done(None), refused(DENIED), refused(INVALID_TOKEN));
        for step in [Step::Leases, put.clone()] {
            assert!(excused(ann, &step, &done, &denied, true), "{step:?}");
            assert!(!excused(ann, &step, &denied, &done, true), "{step:?}: nobody may be let in by it");
            assert!(!excused(ann, &step, &done, &denied, false), "{step:?}: nobody is asked");
            assert!(!excused(root, &step, &done, &denied, true), "{step:?}: root has every right");
            assert!(excused(root, &step, &done, &invalid, true), "{step:?}: but not by an old token");
        }
        let watch = Step::Watch(Keys { key: "a".into(), end: "".into() });
        let open = Step::Watch(Keys { key: "a".into(), end: "\0".into() });
        let cancelled = |id, reason: &str| Reply::Watch { id, cancelled: Some(reason.to_owned()) };
        assert!(excused(ann, &watch, &cancelled(0, "denied"), &cancelled(-1, "no user"), true));
        assert!(!excused(
            ann,
            &watch,
            &cancelled(0, "denied"),
            &Reply::Watch { id: 0, cancelled: None },
            true
        ));
        assert!(excused(ann, &open, &Reply::Watch { id: 0, cancelled: None }, &cancelled(-1, DENIED), true));
        assert!(!excused(
            root,
            &open,
            &Reply::Watch { id: 0, cancelled: None },
            &cancelled(-1, DENIED),
            true
        ));
        // A token of before is ignored while nobody is asked, and only then.
        assert!(excused(ann, &put, &invalid, &done, false));
        assert!(!excused(ann, &put, &invalid, &done, true));
    }
}
