//! Compares the policy with a separate predicate for each reason, on every combination of flags.

use serde_json::json;

use super::*;
use crate::Member;

/// The index that a healthy node has applied.
const INDEX: u64 = 9;
const REASONS: [Reason; 7] = [
    Reason::Resignation,
    Reason::ExpiredCertificate,
    Reason::SlowDisk,
    Reason::LowDisk,
    Reason::BlockedPort,
    Reason::Switchover(INDEX),
    Reason::Priority(INDEX),
];

/// Returns the view of the leader 1 of healthy voters.
fn healthy(voters: u64) -> View {
    let nodes: BTreeMap<_, _> = (1..=voters).map(|id| (id, Member::default())).collect();
    let peer = |id| {
        let response = json!({
            "node_id": id, "initialized": true, "feature_level": 1, "incarnation": "",
            "log_progress": {"log_end": INDEX, "applied": INDEX, "members": 0},
        });
        (id, serde_json::from_value(response).unwrap())
    };
    View {
        id: 1,
        membership: Membership::new(vec![(1..=voters).collect()], nodes).unwrap(),
        peers: (2..=voters).map(peer).collect(),
        matched: (2..=voters).map(|id| (id, INDEX)).collect(),
        ..View::default()
    }
}

fn peer(view: &mut View, id: NodeId) -> &mut HandshakeResponse {
    view.peers.get_mut(&id).unwrap()
}

/// Everything that bears on whether node 2 may take over, and on how it compares with node 3.
const FLAGS: [fn(&mut View); 15] = [
    |view| view.cert_expires_in_seconds = Some(-1),
    |view| view.fsync_ms = 100,
    |view| peer(view, 2).cert_expires_in_seconds = Some(59),
    |view| peer(view, 2).cert_expires_in_seconds = Some(-1),
    |view| {
        view.matched.insert(2, INDEX - 1);
        peer(view, 2).log_progress.as_mut().unwrap().applied -= 1;
    },
    |view| peer(view, 2).log_progress = None,
    |view| peer(view, 2).low_on_disk = true,
    |view| peer(view, 2).fsync_ms = 100,
    |view| peer(view, 2).leader_priority = 1,
    |view| peer(view, 2).unreachable.push(1),
    |view| peer(view, 2).unreachable.push(3),
    |view| peer(view, 3).unreachable.push(1),
    |view| peer(view, 3).unreachable.push(2),
    |view| peer(view, 3).low_on_disk = true,
    |view| drop(view.peers.pop_last()),
];

fn has_expired(seconds: Option<i64>) -> bool {
    seconds.is_some_and(|seconds| seconds < 0)
}

fn is_slow(view: &View, node: &HandshakeResponse) -> bool {
    node.fsync_ms > 50 && node.fsync_ms > view.fsync_ms * 3 / 2
}

fn may_take_over(view: &View, node: &HandshakeResponse, reason: Reason) -> bool {
    let majority = view.membership.voter_ids().count() / 2 + 1;
    let peers = || view.peers.values();
    let connected = || {
        peers()
            .filter(|it| !node.unreachable.contains(&it.node_id) && !it.unreachable.contains(&node.node_id))
    };
    let (is_intact, is_expired) = (node.log_progress.is_some(), has_expired(node.cert_expires_in_seconds));
    let is_flawless = node.log_progress.is_some_and(|it| it.applied >= INDEX)
        && connected().count() == peers().count()
        && !(is_expired || node.low_on_disk || node.unreachable.contains(&1));
    let has_quorum = is_intact && connected().count() >= majority;
    (!is_expired || has_expired(view.cert_expires_in_seconds))
        && match reason {
            Reason::Resignation => true,
            Reason::ExpiredCertificate => is_intact && node.cert_expires_in_seconds.is_none_or(|it| it >= 60),
            Reason::SlowDisk => has_quorum,
            Reason::LowDisk => {
                is_intact && !node.low_on_disk && connected().filter(|it| !it.low_on_disk).count() >= majority
            }
            Reason::BlockedPort => {
                has_quorum && peers().filter(|it| !it.unreachable.contains(&1)).count() + 1 < majority
            }
            Reason::Switchover(_) => is_flawless,
            Reason::Priority(_) => is_flawless && !is_slow(view, node),
        }
}

#[test]
fn policy_agrees_with_the_predicates_on_every_combination_of_flags() {
    for base in [healthy(3), healthy(5)] {
        for flags in 0..1 << FLAGS.len() {
            let mut view = base.clone();
            FLAGS
                .iter()
                .enumerate()
                .filter(|(bit, _)| flags & (1 << bit) != 0)
                .for_each(|(_, set)| set(&mut view));
            for reason in REASONS {
                let fit: Vec<_> = view.peers.values().filter(|it| may_take_over(&view, it, reason)).collect();
                assert_eq!(
                    view.check(2, reason).is_ok(),
                    fit.iter().any(|it| it.node_id == 2),
                    "{reason:?}, {view:?}"
                );
                let best = fit.into_iter().max_by_key(|it| {
                    let is_healthy = it.log_progress.is_some() && !is_slow(&view, it);
                    let is_valid = !has_expired(it.cert_expires_in_seconds);
                    (is_valid, !it.low_on_disk, view.matched[&it.node_id], is_healthy, it.leader_priority)
                });
                assert_eq!(
                    view.choose(reason, Some(INDEX)).ok(),
                    best.map(|it| it.node_id),
                    "{reason:?}, {view:?}"
                );
            }
        }
    }
}

#[test]
fn priority_decides_among_the_voters_that_have_caught_up() {
    let mut view = healthy(3);
    peer(&mut view, 2).leader_priority = 1;
    view.matched.insert(3, INDEX + 1);
    assert_eq!(view.choose(Reason::Resignation, Some(INDEX)), Ok(2));
    view.matched.insert(2, INDEX - 1);
    assert_eq!(view.choose(Reason::Resignation, Some(INDEX)), Ok(3));
}

#[test]
fn stop_takes_a_voter_whose_data_is_in_doubt_but_never_a_quarantined_one() {
    let mut view = healthy(3);
    (peer(&mut view, 2).log_progress, peer(&mut view, 3).log_progress) = (None, None);
    view.matched.insert(2, 1);
    view.quarantined.insert(3);
    assert_eq!(view.choose(Reason::Resignation, Some(INDEX)), Ok(2));
    view.peers.remove(&2);
    assert_eq!(view.choose(Reason::Resignation, Some(INDEX)), Err("node 3 is quarantined".to_owned()));
}
