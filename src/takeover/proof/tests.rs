//! Tests the decisions of a takeover. `tests/etcd/takeover.sh` runs it against etcd.

use serde_json::json;

use super::Step::{Bootstrap, Discard, Import, LockOut};
use super::*;

/// Returns members 1, 2, … with these applied indexes and last changes.
fn members(positions: &[(u64, u64)]) -> Vec<Participant> {
    let member = |(id, &(applied_index, last_change)): (NodeId, _)| {
        let position = EtcdPosition { applied_index, last_change, revision: 5, restored_digest: None };
        let status = TakeoverStatus {
            position,
            imported_bytes: None,
            available_bytes: 100,
            is_locked_out: false,
            hashes: None,
        };
        let handshake = json!({
            "node_id": id, "initialized": false, "feature_level": 1, "incarnation": "i", "takeover": status,
        });
        let member = InitialMember { name: format!("n{id}"), addr: String::new() };
        Participant { member, handshake: serde_json::from_value(handshake).unwrap(), status }
    };
    (1..).zip(positions).map(member).collect()
}

/// Returns three members that are locked out, of which the first has imported.
fn locked_out() -> Vec<Participant> {
    let mut all = members(&[(9, 9); 3]);
    all[0].status.imported_bytes = Some(10);
    for member in &mut all {
        member.status.is_locked_out = true;
    }
    all
}

/// Returns members with these histories, which have one letter for the change at each revision. The revisions before a
/// capital letter are compacted. Each member's WAL ends where its database does.
fn with_histories(histories: &[&str]) -> Vec<Participant> {
    let positions: Vec<_> = histories.iter().map(|it| (it.len() as u64, it.len() as u64)).collect();
    let mut all = members(&positions);
    for (member, history) in all.iter_mut().zip(histories) {
        let compacted = history.find(char::is_uppercase).unwrap_or_default();
        let hash = |length: usize| {
            let keys = history[..length].to_lowercase();
            (length as i64, (length > compacted).then(|| u64::from(crc32c::crc32c(keys.as_bytes()))))
        };
        member.status.position.revision = history.len() as i64;
        member.status.hashes = Some((1..=history.len()).map(hash).collect());
    }
    all
}

/// Returns the name of the source, or why there is none.
fn verdict(all: &[Participant]) -> String {
    prove(all).map_or_else(|blocker| blocker, |source| source.member.name.clone())
}

fn steps(all: &[Participant]) -> Vec<Option<Step>> {
    all.iter().map(|own| next_step(own, all).ok()).collect()
}

#[test]
fn proof_needs_members_without_changes_beyond_the_best_database() {
    for (positions, source) in [
        (&[(9, 9)][..], Some(1)),
        (&[(9, 10)], None),
        (&[(7, 9), (9, 9), (9, 9)], Some(2)),
        (&[(7, 30), (8, 8), (9, 9)], Some(3)),
        (&[(9, 9), (8, 10), (8, 10)], None),
        (&[(9, 9), (9, 9), (9, 9), (9, 10), (9, 10)], Some(1)),
        (&[(9, 9), (9, 9), (9, 10), (9, 10), (9, 10)], None),
    ] {
        assert_eq!(prove(&members(positions)).ok().map(Participant::id), source, "{positions:?}");
    }
    let mut diverged = members(&[(9, 9), (8, 8), (8, 8)]);
    diverged[1].status.position.revision += 1;
    assert!(prove(&diverged).unwrap_err().contains("diverged"));
}

#[test]
fn proof_holds_exactly_if_every_majority_contains_a_witness() {
    for size in 1..=6 {
        // Each set of members is a bit mask.
        let sets = 0..1_u32 << size;
        let majorities: Vec<_> = sets.clone().filter(|set| 2 * set.count_ones() > size).collect();
        for witnesses in sets {
            let position = |member: u32| if witnesses & (1 << member) == 0 { (9, 10) } else { (9, 9) };
            let positions: Vec<_> = (0..size).map(position).collect();
            let is_safe = majorities.iter().all(|majority| majority & witnesses != 0);
            assert_eq!(prove(&members(&positions)).is_ok(), is_safe, "{positions:?}");
        }
    }
}

#[test]
fn source_agrees_with_the_majority_of_those_that_can_be_compared() {
    for (histories, expected) in [
        (&["ab", "ab", "ab"][..], "n1"),
        (&["xb", "ab", "ab"], "n2"),
        (&["ab", "xb", "ab"], "n1"),
        // The lowest revision decides, even if the highest has no majority.
        (&["xbc", "a", "abc"], "n3"),
        (&["abc", "x", "abc"], "n1"),
        (&["abx", "a", "abc", "abc", "ab"], "n3"),
        // No other member has the extra revision in its WAL, so it was never acknowledged.
        (&["xbc", "ab", "ab"], "n2"),
        (&["abC", "x", "abC"], "n1"),
        (&["x", "ab", "abC"], "n3"),
        // The difference between the first two is settled at revision 3.
        (&["abc", "x", "abC"], "n1"),
        (&["ab", "xb"], "the data of n1, n2 differs at revision 2, and no majority"),
        (&["ab", "xb", "yb"], "the data of n1, n2, n3 differs at revision 2, and no majority"),
        (&["ab", "ax", "a"], "the data of n1, n2 differs at revision 2, and no majority"),
        (&["aB", "xB", "a"], "the data of n1, n2 differs at revision 2, and no majority"),
    ] {
        let found = verdict(&with_histories(histories));
        assert!(found.starts_with(expected), "{histories:?}: {found}");
    }
}

#[test]
fn members_wait_if_only_a_differing_copy_is_up_to_date() {
    let mut all = with_histories(&["xbc", "ab", "a"]);
    all[1].status.position.last_change = 3;
    assert_eq!(steps(&all), [None; 3]);
    let blocker = verdict(&all);
    assert!(blocker.starts_with("the data of n1 differs from that of n2, n3 at revision 1"), "{blocker}");
    assert!(blocker.contains(REMOVAL_ADVICE), "{blocker}");
}

#[test]
fn source_keeps_its_import_while_a_restarted_member_hashes() {
    let mut all = with_histories(&["xb", "ab", "ab"]);
    assert_eq!(steps(&all), [None, Some(Import), None]);
    all[1].status.imported_bytes = Some(10);
    for restarted in 0..3 {
        let mut all = all.clone();
        all[restarted].status.hashes = Some([].into());
        assert_eq!(steps(&all), [None; 3]);
    }
    assert_eq!(steps(&all), [Some(LockOut); 3]);
}

#[test]
fn member_without_hashes_blocks_only_if_it_would_choose_another_source() {
    for (histories, expected) in [
        (&["ab", "ab", "ab"][..], "n1"),
        (&["ab", "xb", "abc"], "n3"),
        (&["ab", "xb", "ab", "ab"], "n1"),
        (&["xb", "ab", "ab", "ab"], "upgrade Kvorum on n4"),
    ] {
        let mut all = with_histories(histories);
        all.last_mut().unwrap().status.hashes = None;
        assert!(verdict(&all).ends_with(expected), "{histories:?}: {}", verdict(&all));
    }
}

#[test]
fn lock_out_follows_the_import_and_precedes_the_bootstrap() {
    let mut all = members(&[(9, 9); 3]);
    assert_eq!(steps(&all), [Some(Import), None, None]);
    all[0].status.imported_bytes = Some(1_000);
    assert_eq!(steps(&all), [None; 3], "the others have no room for the state");
    all[0].status.imported_bytes = Some(10);
    assert_eq!(steps(&all), [Some(LockOut); 3]);
    let mut all = locked_out();
    assert_eq!(steps(&all), [Some(Bootstrap), None, None]);
    all[2].status.is_locked_out = false;
    assert_eq!(steps(&all), [None, None, Some(LockOut)]);
}

#[test]
fn proof_is_repeated_after_the_last_lock_out() {
    let mut all = locked_out();
    all[1].status.position.last_change = 10;
    all[2].status.position.last_change = 10;
    assert_eq!(steps(&all), [None; 3]);
}

#[test]
fn stale_import_and_its_grants_are_discarded_before_the_next_import() {
    let mut all = locked_out();
    all[1].handshake.cluster_id = Some("7".to_owned());
    assert_eq!(steps(&all), [Some(Bootstrap), None, None]);
    all[2].status.position.applied_index = 10;
    assert_eq!(steps(&all), [Some(Discard), Some(Discard), None]);
}

#[test]
fn bootstrapped_cluster_is_discarded_only_if_no_quorum_has_its_grant() {
    let mut all = locked_out();
    for member in &mut all {
        member.handshake.cluster_id = Some("7".to_owned());
    }
    all[0].handshake.initialized = true;
    all[0].status.imported_bytes = None;
    assert_eq!(steps(&all), [None; 3]);
    all[2].handshake.cluster_id = None;
    assert_eq!(steps(&all), [None; 3]);
    all[1].handshake.cluster_id = None;
    assert_eq!(steps(&all), [Some(Discard), None, None]);
}

#[test]
fn peer_must_have_the_data_of_the_same_cluster() {
    let all = members(&[(9, 9), (7, 7)]);
    let blocker = |change: fn(&mut HandshakeResponse)| {
        let mut peer = all[1].handshake.clone();
        change(&mut peer);
        check_peer(&all[0].handshake, 2, &peer).err().unwrap_or_default()
    };
    assert_eq!(blocker(|_| {}), "");
    assert!(blocker(|peer| peer.takeover = None).starts_with("has no data"));
    assert!(blocker(|peer| peer.node_id = 1).contains("another member"));
    assert!(blocker(|peer| peer.initial_cluster_key = Some("k".to_owned())).contains("lists other members"));
    assert!(
        blocker(|peer| peer.takeover.as_mut().unwrap().position.restored_digest = Some(1))
            .starts_with("was restored")
    );
}

#[test]
fn advice_is_to_restore_only_members_that_have_not_run_etcd() {
    let handshake = |digest: Option<u64>| {
        let mut handshake = members(&[(9, 9)]).remove(0).handshake;
        handshake.takeover.as_mut().unwrap().position.restored_digest = digest;
        handshake
    };
    let has_run = handshake(None);
    let restored = handshake(Some(1));
    let empty = HandshakeResponse { takeover: None, ..handshake(None) };
    let serving = |listed: NodeId| HandshakeResponse {
        cluster_id: Some("7".to_owned()),
        membership: serde_json::from_value(
            json!({ "voters": [], "addrs": { listed.to_string(): "" }, "index": 1 }),
        )
        .unwrap(),
        ..empty.clone()
    };
    for (own, peer, restores, removes) in [
        (&has_run, &restored, false, true),
        (&restored, &has_run, false, true),
        (&has_run, &empty, false, true),
        (&has_run, &serving(1), false, false),
        (&has_run, &serving(2), false, true),
        (&restored, &empty, true, false),
        (&restored, &handshake(Some(2)), true, false),
    ] {
        let blocker = check_peer(own, 1, peer).unwrap_err();
        let advice = (blocker.contains(RESTORE_ADVICE), blocker.contains(REMOVAL_ADVICE));
        assert_eq!(advice, (restores, removes), "{blocker}");
    }
}
