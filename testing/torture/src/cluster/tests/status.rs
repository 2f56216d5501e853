//! Tests of leader detection and convergence.

use std::collections::BTreeMap;

use crate::cluster::Status;
use crate::cluster::status::{CatchUpTarget, find_leader};
use crate::history::NodeId;

fn status(node_id: NodeId, role: &str, term: u64, leader_id: Option<NodeId>, applied: u64) -> Status {
    let json = serde_json::json!({
        "node_id": node_id, "role": role, "term": term, "leader_id": leader_id,
        "last_log_index": 9, "applied_index": applied,
        "revision": 5, "compacted_revision": 0, "state_hash": "00", "more": "is passed over",
    });
    serde_json::from_value(json).unwrap()
}

fn all(list: Vec<Result<Status, String>>) -> BTreeMap<NodeId, Result<Status, String>> {
    (1..).zip(list).collect()
}

#[test]
fn leader_with_highest_term_wins() {
    let old = status(1, "leader", 3, Some(1), 9);
    let new = status(2, "leader", 4, Some(2), 9);
    assert_eq!(find_leader(&all(vec![Ok(old.clone()), Ok(new), Err("down".to_owned())])), Some(2));
    assert_eq!(find_leader(&all(vec![Err("down".to_owned()), Err("down".to_owned())])), None);
    assert_eq!(find_leader(&all(vec![Ok(old)])), Some(1));
}

#[test]
fn target_is_reached_when_all_have_applied_leaders_log() {
    let leader = status(1, "leader", 4, Some(1), 9);
    let follower = status(2, "follower", 4, Some(1), 9);
    let reached = |list| CatchUpTarget::default().reached(&all(list));
    assert_eq!(reached(vec![Ok(leader.clone()), Ok(follower)]), Ok(()));
    for other in [
        Err("not running".to_owned()),
        Ok(status(2, "follower", 4, Some(1), 8)),
        Ok(status(2, "follower", 3, Some(1), 9)),
        Ok(status(2, "follower", 4, None, 9)),
    ] {
        let error = reached(vec![Ok(leader.clone()), other]).unwrap_err();
        assert!(error.contains("node 1") && error.contains("node 2"), "{error}");
    }
    reached(vec![Ok(status(2, "candidate", 4, None, 9))]).unwrap_err();
    reached(vec![]).unwrap_err();
}

#[test]
fn target_is_fixed_while_log_grows_under_one_leader() {
    let at = |id, role: &str, term, leader, end, applied| {
        Ok(Status { last_log_index: Some(end), ..status(id, role, term, Some(leader), applied) })
    };
    let mut goal = CatchUpTarget::default();
    goal.reached(&all(vec![at(1, "leader", 4, 1, 20, 20), at(2, "follower", 4, 1, 19, 15)])).unwrap_err();
    let behind = all(vec![at(1, "leader", 4, 1, 40, 40), at(2, "follower", 4, 1, 38, 35)]);
    assert_eq!(goal.reached(&behind), Ok(()), "the follower has reached the original target");
    // After a leader change, the new leader's log sets the target.
    let next = all(vec![at(1, "follower", 5, 2, 38, 30), at(2, "leader", 5, 2, 38, 38)]);
    goal.reached(&next).unwrap_err();
    let caught_up = all(vec![at(1, "follower", 5, 2, 50, 38), at(2, "leader", 5, 2, 50, 50)]);
    assert_eq!(goal.reached(&caught_up), Ok(()));
}
