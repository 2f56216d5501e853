//! Known behavior differences between etcd versions, and which behavior is correct.
//!
//! The newest version is the reference. A difference listed here is not a failure if one of the two servers
//! reports a version before the change and the other does not.

use crate::generate::ROOT;
use crate::response::{INVALID_TOKEN, Reply};
use crate::step::{Keys, Op, Put, Range, Step};
use crate::users::{Call, Caller, RoleOp, UserOp};

/// The major and minor version that a server reports.
pub type Version = (u32, u32);

/// The version that stands for Kvorum, which reports that of etcd 3.7.
pub const KVORUM: Version = (3, u32::MAX);

/// A call to which an older and a newer server responded differently.
pub struct Divergence<'a> {
    /// The call.
    pub call: &'a Call,
    /// The response of the server with the older version.
    pub old: &'a Reply,
    /// The response of the server with the newer version.
    pub new: &'a Reply,
    /// Whether authentication was enabled on both.
    pub auth_enabled: bool,
}

/// A behavior change between etcd versions.
pub struct Change {
    /// The first version with the new behavior.
    pub since: Version,
    /// What changed, and why the new behavior is correct.
    pub reason: &'static str,
    /// Returns whether this change explains a divergence.
    pub explains: fn(&Divergence<'_>) -> bool,
}

/// All known changes.
pub const CHANGES: [Change; 8] = [
    Change {
        since: (3, 6),
        reason: "an invalid sort order is rejected; earlier versions treat it as no order",
        explains: |at| {
            let top_level = matches!(&at.call.step, Step::Range(range) if range.has_unknown_order());
            let nested = matches!(&at.call.step, Step::Txn(txn) if txn.has_range(Range::has_unknown_order));
            top_level || nested
        },
    },
    Change {
        since: (3, 6),
        reason: "if several operations of a transaction would fail, the error is that of the first; \
                 earlier versions check all puts before any range",
        explains: |at| {
            matches!(&at.call.step, Step::Txn(txn)
                if txn.has_range(Range::has_revision) && txn.has_put(Put::has_preconditions))
        },
    },
    Change {
        since: (3, 6),
        reason: "a token is ignored while authentication is disabled; 3.5 before 3.5.10 rejects an unknown \
                 one, which locks out clients that still send theirs",
        explains: |at| {
            let is_watch = matches!(at.call.step, Step::Watch(_));
            !at.auth_enabled && (at.old.is_error(INVALID_TOKEN) || is_watch && at.old.is_auth_error())
        },
    },
    Change {
        since: (3, 6),
        reason: "a permission on an empty key range is rejected; 3.5 before 3.5.8 stores it",
        explains: |at| {
            matches!(at.call.step, Step::Roles(RoleOp::Grant { .. }))
                && at.new.is_error("etcdserver: invalid auth management")
        },
    },
    Change {
        since: (3, 6),
        reason: "every request except a login requires a user, and every operation of a transaction requires its \
                 permission, at any depth; releases before 3.5.33 skipped some of these checks",
        explains: |at| {
            let was_unchecked = match &at.call.step {
                Step::Compact { .. }
                | Step::Grant { .. }
                | Step::Revoke { .. }
                | Step::KeepAlive { .. }
                | Step::TimeToLive { .. }
                | Step::Leases => true,
                Step::Txn(txn) => txn.has_op(&|op| matches!(op, Op::Txn(_) | Op::Put(_))),
                Step::Watch(keys) => &keys.end[..] == b"\0",
                Step::Range(_) | Step::Put(_) | Step::Delete(_) | Step::Users(_) | Step::Roles(_) => false,
            };
            // Root must never be denied for lack of a permission.
            let is_justified = at.call.caller != Caller::User(ROOT) || !at.new.is_denied();
            at.auth_enabled && was_unchecked && is_justified && at.new.is_auth_error()
        },
    },
    Change {
        since: (3, 6),
        reason: "a rejected watch has no id and gives the specific reason; 3.5 before 3.5.6 returns the \
                 requested id, and always the same reason",
        explains: |at| {
            let is_rejected = |reply: &Reply| matches!(reply, Reply::Watch { cancelled: Some(_), .. });
            is_rejected(at.old) && is_rejected(at.new)
        },
    },
    Change {
        since: (3, 7),
        reason: "any client may query whether authentication is enabled, since it needs to know that first",
        explains: |at| {
            matches!(at.call.step, Step::Users(UserOp::Status))
                && at.old.is_auth_error()
                && matches!(at.new, Reply::AuthStatus(_))
        },
    },
    Change {
        since: (3, 6),
        reason: "the `root` role lists its permission",
        explains: |at| matches!(at.call.step, Step::Roles(RoleOp::Get { role: ROOT })),
    },
];

/// Returns whether the divergence is explained by Kvorum enforcing a rule of etcd's that etcd itself misses.
///
/// - A transaction must not change a key twice. etcd treats an open-ended delete as deleting nothing, and
///   does not check the keys of a nested transaction against later deletes; it then makes two changes at one
///   revision, or panics.
/// - A range that ends before it starts is authorized like its first key. etcd denies some such ranges to
///   users who may read that key, depending on how their permissions are split into ranges.
///
/// A third rule, that a permission replaces an earlier one for the same range, only affects what is allowed
/// later. Calls that would trigger it are never generated (see `generate/users.rs`).
pub fn is_known_etcd_bug(divergence: &Divergence<'_>, old: Version, new: Version) -> bool {
    let step = &divergence.call.step;
    let changes_twice = matches!(step, Step::Txn(txn) if txn.has_hidden_put_delete_conflict());
    let empty_range_denied =
        divergence.auth_enabled && divergence.old.is_auth_error() && step.has_keys(Keys::is_empty);
    old != new && (changes_twice || empty_range_denied)
}

/// Returns whether the divergence is explained by a change in etcd 3.7 that Kvorum does not follow.
///
/// - A `keys_only` range omits the leases.
/// - If a put lacks both its lease and the key that it needs, the error is that of the lease.
pub fn is_unadopted_change(divergence: &Divergence<'_>, old: Version, new: Version) -> bool {
    if (old, new) != ((3, 7), KVORUM) {
        return false;
    }
    let Divergence { call, old: etcd, new: kvorum, .. } = divergence;
    let is_keys_only = matches!(&call.step, Step::Range(range) if range.keys_only)
        || matches!(&call.step, Step::Txn(txn) if txn.has_range(|range| range.keys_only));
    let omits_leases = is_keys_only && etcd.without_leases() == kvorum.without_leases();
    let checks_lease_first = etcd.is_error("etcdserver: requested lease not found")
        && kvorum.is_error("etcdserver: key not found");
    omits_leases || checks_lease_first
}

/// Returns the change between versions `old` and `new` that explains the divergence, if any.
pub fn change_between(divergence: &Divergence<'_>, old: Version, new: Version) -> Option<&'static Change> {
    let between = |change: &&Change| old < change.since && change.since <= new;
    CHANGES.iter().filter(between).find(|change| (change.explains)(divergence))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::response::DENIED;
    use crate::step::{Delete, Keys, Op, Revision, Txn};

    const ETCD: (u32, u32) = (3, 5);

    fn rejected(message: &str) -> Reply {
        Reply::Rejected { code: tonic::Code::PermissionDenied, message: message.to_owned() }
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

    /// Returns whether a known etcd bug explains a divergence on `step`.
    fn is_excused(step: &Step, old: Version) -> bool {
        let (call, rejected) = (step.clone().into(), rejected(""));
        let divergence = Divergence { call: &call, old: &rejected, new: &rejected, auth_enabled: false };
        is_known_etcd_bug(&divergence, old, KVORUM)
    }

    #[test]
    fn etcd_bugs_are_excused_only_against_etcd() {
        let nested = |op: Op| Op::Txn(txn(&[op]));
        for overlooked in [[put(), delete("a", "\0")], [nested(put()), nested(delete("b", ""))]] {
            let step = Step::Txn(txn(&overlooked));
            assert!(is_excused(&step, ETCD), "{step:?}");
            assert!(!is_excused(&step, KVORUM), "{step:?}");
        }
        for seen in [
            [put(), delete("b", "")],
            [put(), delete("a", "c")],
            [put(), delete("c", "\0")],
            [nested(put()), nested(delete("c", ""))],
            [put(), put()],
        ] {
            let step = Step::Txn(txn(&seen));
            assert!(!is_excused(&step, ETCD), "{step:?}");
        }
    }

    #[test]
    fn put_error_order_may_differ_only_from_3_7() {
        let call = Step::Txn(txn(&[put()])).into();
        let no_lease = rejected("etcdserver: requested lease not found");
        let no_key = rejected("etcdserver: key not found");
        let excused = |version, old, new| {
            is_unadopted_change(&Divergence { call: &call, old, new, auth_enabled: false }, version, KVORUM)
        };
        assert!(excused((3, 7), &no_lease, &no_key));
        assert!(!excused((3, 7), &no_key, &no_lease) && !excused((3, 6), &no_lease, &no_key));
    }

    #[test]
    fn txn_error_order_may_differ_only_across_versions() {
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
            let (call, rejected) = (step.into(), rejected(""));
            let divergence = Divergence { call: &call, old: &rejected, new: &rejected, auth_enabled: false };
            change_between(&divergence, older, KVORUM).is_some()
        };
        let both = Step::Txn(txn(&[range(past), Op::Txn(txn(std::slice::from_ref(&leased)))]));
        assert!(excused(both.clone(), ETCD));
        assert!(!excused(both, (3, 6)));
        for one in [vec![range(past), put()], vec![range(Revision::Exactly(0)), leased]] {
            assert!(!excused(Step::Txn(txn(&one)), ETCD), "{one:?}");
        }
    }

    #[test]
    fn new_auth_checks_are_excused_only_where_they_apply() {
        let put = Step::Txn(txn(&[put()]));
        let excused = |by, step: &Step, old: &Reply, new: &Reply, auth_enabled| {
            let call = Call { caller: by, step: step.clone() };
            change_between(&Divergence { call: &call, old, new, auth_enabled }, ETCD, KVORUM).is_some()
        };
        let (ann, root) = (Caller::User("ann"), Caller::User(ROOT));
        let (done, denied, invalid) = (Reply::Done(None), rejected(DENIED), rejected(INVALID_TOKEN));
        for step in [Step::Leases, put.clone()] {
            assert!(excused(ann, &step, &done, &denied, true), "{step:?}");
            assert!(
                !excused(ann, &step, &denied, &done, true),
                "{step:?}: the newer server must not be more permissive"
            );
            assert!(!excused(ann, &step, &done, &denied, false), "{step:?}: authentication is disabled");
            assert!(!excused(root, &step, &done, &denied, true), "{step:?}: root has every permission");
            assert!(
                excused(root, &step, &done, &invalid, true),
                "{step:?}: root's token can still be invalid"
            );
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
        // A stale token is ignored only while authentication is disabled.
        assert!(excused(ann, &put, &invalid, &done, false));
        assert!(!excused(ann, &put, &invalid, &done, true));
    }
}
