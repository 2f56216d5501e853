//! Availability under gray failures, in simulated time. See `src/scenario.rs` for the fields.

use std::process::Command;

use serde_json::{Value, json};

/// Runs `scenario`, and returns what it observed.
#[track_caller]
fn run(scenario: &Value, seed: u64) -> Value {
    run_mutant(None, scenario, seed)
}

/// Likewise, with the planted bug `mutant`, if any.
#[track_caller]
fn run_mutant(mutant: Option<&str>, scenario: &Value, seed: u64) -> Value {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kvorum-simulation"));
    program.envs(mutant.map(|name| ("KVORUM_MUTANT", name)));
    let output = program.args(["--scenario", &scenario.to_string(), "--seed", &seed.to_string()]).output();
    let output = output.expect("the simulator starts");
    assert!(output.status.success(), "seed {seed}: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).expect("a scenario prints a report")
}

/// Runs `scenario` with two seeds, and asserts that no field of the result exceeds its limit.
#[track_caller]
fn assert_at_most(scenario: &Value, limits: &[(&str, u64)]) {
    for seed in 1..=2 {
        let observed = run(scenario, seed);
        for (field, limit) in limits {
            assert!(
                observed.get(field).and_then(Value::as_u64).is_some_and(|value| value <= *limit),
                "{field} exceeds {limit}: {observed}\n./simulate.sh --scenario '{scenario}' --seed {seed} --show"
            );
        }
    }
}

/// Runs `scenario`, asserts that the result has the fields of `expected`, and returns it.
#[track_caller]
fn assert_observed(scenario: &Value, expected: &Value) -> Value {
    let observed = run(scenario, 1);
    for (field, value) in expected.as_object().expect("the expectation is an object") {
        assert_eq!(
            observed.get(field),
            Some(value),
            "{field} in {observed}\n./simulate.sh --scenario '{scenario}' --seed 1 --show"
        );
    }
    observed
}

#[test]
fn killed_leader_is_replaced_at_once_on_a_lan() {
    let limits = [("idle_terms", 0), ("write_gap_ms", 200), ("read_gap_ms", 200), ("lost_leases", 0)];
    assert_at_most(&json!({"fault": "kill_leader", "secret": true}), &limits);
}

#[test]
fn sequential_renewals_keep_their_leases_alive() {
    assert_at_most(&json!({"sequential_leases": 700}), &[("lost_leases", 0)]);
}

#[test]
fn sequential_renewals_keep_their_leases_alive_beside_large_batches() {
    assert_at_most(&json!({"sequential_leases": 200, "bulk_leases": 2_000}), &[("lost_leases", 0)]);
}

#[test]
fn renewal_on_a_long_link_takes_one_round_trip() {
    let scenario = json!({"round_trip_ms": 170, "bulk_leases": 40});
    assert_at_most(&scenario, &[("put_ms", 400), ("renewal_ms", 200)]);
}

#[test]
fn renewal_waits_for_no_fsync() {
    assert_at_most(&json!({"fsync_ms": 500}), &[("renewal_ms", 49), ("lost_leases", 0)]);
}

#[test]
fn renewal_fails_quickly_on_a_stalled_leader_but_not_on_equally_slow_disks() {
    // The renewals of the longer lease are always logged.
    for lease_ttl in [10, 3_600] {
        let stalled = json!({"fault": {"leader_fsync": 100_000}, "lease_ttl": lease_ttl});
        assert_at_most(&stalled, &[("failed_renewal_ms", 1_000), ("lost_leases", 0)]);

        let slow = json!({"fault": {"all_fsync": 1_000}, "lease_ttl": lease_ttl});
        assert_observed(&slow, &json!({"failed_renewal_ms": null, "lost_leases": 0}));
    }
}

/// Returns `scenario` with clients that renew once and then let their leases expire.
fn with_lapsing_leases(mut scenario: Value) -> Value {
    scenario["lapsing_leases"] = true.into();
    scenario
}

/// The leader's lease runs out, so it rejects the next tick, but it keeps its term.
fn rejected_tick() -> Value {
    let mut scenario = pauses(&[1, 2, 3], 800, 1, false);
    scenario["round_trip_ms"] = 10.into();
    with_lapsing_leases(scenario)
}

#[test]
fn no_fault_loses_a_deferred_renewal() {
    for mut scenario in [
        json!({}),
        json!({"fault": "kill_leader"}),
        json!({"fault": "kill_leader", "voters": 5, "round_trip_ms": 80}),
        // The next leaders are killed before, while or just after they extend the leases.
        json!({"fault": {"kill_leaders": [3, 60]}, "round_trip_ms": 40}),
        json!({"fault": {"kill_leaders": [3, 140]}, "round_trip_ms": 40}),
        json!({"fault": {"kill_leaders": [3, 220]}, "round_trip_ms": 40}),
        json!({"fault": {"transfer": 2}}),
        json!({"fault": {"isolate": 1}}),
        json!({"power_loss": [[1, 2, 3], 0]}),
        json!({"power_loss": [[1], 0], "voters": 1}),
        json!({"apply_stall": [[1], 3_000]}),
        pauses(&[1], 2_500, 1, false),
        rejected_tick(),
        // The grace period grows, shrinks, and passes to the next leader.
        json!({"fault": {"all_fsync": 300}}),
        json!({"fault": {"all_fsync": 1}, "fsync_ms": 300}),
        json!({"fault": {"kill_leaders": [3, 4_000]}, "fsync_ms": 200, "seconds": 30}),
    ] {
        scenario["seconds"] = scenario["seconds"].as_u64().unwrap_or(0).max(20).into();
        let expected = json!({"early_expiries": 0, "invisible_renewals": 0});
        let observed = assert_observed(&with_lapsing_leases(scenario), &expected);
        assert!(observed["lapsed_leases"].as_u64() > Some(300), "{observed}");
    }
}

#[test]
fn mutants_that_lose_a_deferred_renewal_cause_early_expiries() {
    for (mutant, mut scenario) in [
        // The first failover marks the leases, so the later ones do not make up for a lost renewal.
        ("defer-late-renewal", with_lapsing_leases(json!({"fault": {"kill_leaders": [4, 2_000]}}))),
        ("forget-renewal", rejected_tick()),
        ("skip-extension", with_lapsing_leases(json!({"fault": "kill_leader"}))),
    ] {
        scenario["seconds"] = 20.into();
        let observed = run_mutant(Some(mutant), &scenario, 1);
        assert!(observed["early_expiries"].as_u64() > Some(0), "{mutant}: {observed}");
    }
}

#[test]
fn repeated_failovers_extend_a_lease_only_once() {
    // The TTL, two grace periods, and what a dozen elections take.
    let scenario = with_lapsing_leases(json!({"fault": {"kill_leaders": [12, 2_000]}, "seconds": 30}));
    assert_at_most(&scenario, &[("early_expiries", 0), ("overrun_ms", 13_500)]);
}

#[test]
fn leases_keep_time_on_slow_disks() {
    for fsync_ms in [100, 300] {
        let scenario = with_lapsing_leases(json!({"fsync_ms": fsync_ms, "seconds": 40}));
        assert_at_most(&scenario, &[("early_expiries", 0), ("overrun_ms", 5_000), ("lost_leases", 0)]);
    }
}

#[test]
fn leases_age_in_terms_that_are_shorter_than_a_tick() {
    for term_ms in [100, 300] {
        let scenario = with_lapsing_leases(json!({"fault": {"repeated_transfers": term_ms}, "seconds": 40}));
        let observed = assert_observed(&scenario, &json!({"early_expiries": 0}));
        assert!(observed["terms"].as_u64() > Some(80), "{observed}");
        assert!(observed["lapsed_leases"].as_u64() > Some(300), "{observed}");
    }
}

/// Near the heartbeat interval, each response arrives between two heartbeats.
#[test]
fn idle_cluster_on_a_long_link_holds_no_elections() {
    for round_trip_ms in [98, 300, 400] {
        let scenario = json!({"round_trip_ms": round_trip_ms, "secret": true, "idle": true});
        assert_at_most(&scenario, &[("idle_terms", 0), ("terms", 0), ("failed_writes", 0)]);
    }
}

#[test]
fn lost_heartbeat_causes_no_election_while_a_voter_is_down() {
    assert_at_most(&json!({"fault": "kill_follower_then_lose_heartbeat", "idle": true}), &[("terms", 0)]);
}

/// Returns a scenario in which `nodes` are paused `count` times for `ms`.
fn pauses(nodes: &[u64], ms: u64, count: u64, idle: bool) -> Value {
    let pauses = json!({"nodes": nodes, "ms": ms, "gap_ms": 1_200, "count": count});
    json!({"pauses": pauses, "idle": idle, "seconds": count * (ms + 1_200) / 1_000 + 3})
}

const UNDISTURBED: [(&str, u64); 5] =
    [("terms", 0), ("canceled_watches", 0), ("failed_writes", 0), ("failed_reads", 0), ("lost_leases", 0)];

#[test]
fn pause_of_all_members_costs_no_election_and_no_watch() {
    for (ms, count, idle) in [(800, 10, false), (1_500, 10, false), (3_000, 5, false), (30_000, 5, true)] {
        assert_at_most(&pauses(&[1, 2, 3], ms, count, idle), &UNDISTURBED);
    }
}

#[test]
fn pause_of_all_followers_costs_no_election() {
    for (ms, idle) in [(800, false), (1_500, true)] {
        assert_at_most(&pauses(&[2, 3], ms, 10, idle), &UNDISTURBED);
    }
    // The leader cannot tell these from a partition. It cancels its watches, and suppresses its heartbeats.
    for ms in [2_500, 3_500, 5_000, 6_500] {
        assert_at_most(&pauses(&[2, 3], ms, 4, true), &[("terms", 0), ("canceled_watches", 1)]);
    }
}

#[test]
fn pause_of_the_quorum_gives_no_vote_to_a_member_that_cannot_hear_the_leader() {
    let mut scenario = pauses(&[1, 2], 1_500, 10, true);
    scenario["fault"] = json!({"block_port": 3});
    assert_at_most(&scenario, &[("terms", 0)]);
}

#[test]
fn pauses_as_under_a_cpu_limit_keep_a_live_leader_and_replace_a_partitioned_one() {
    let mut scenario = json!({"pauses": {"nodes": [1, 2, 3], "ms": 700, "gap_ms": 10, "count": 30}});
    assert_at_most(&scenario, &UNDISTURBED);
    (scenario["fault"], scenario["pauses"]["nodes"]) = (json!({"isolate": 1}), json!([2, 3]));
    assert_at_most(&scenario, &[("write_gap_ms", 8_000)]);
}

#[test]
fn partitioned_member_cancels_its_watches_after_three_seconds() {
    for node in [1, 2] {
        assert_at_most(
            &json!({"fault": {"isolate": node}}),
            &[("canceled_watches", 1), ("cancellation_ms", 4_200)],
        );
    }
}

#[test]
fn follower_that_gets_heartbeats_but_no_entries_cancels_its_watches_after_thirty_seconds() {
    let mut scenario = json!({"fault": {"drop_large_packets": 3}, "seconds": 29});
    assert_observed(&scenario, &json!({"terms": 0, "canceled_watches": 0}));
    scenario["seconds"] = json!(35);
    assert_observed(&scenario, &json!({"terms": 0, "canceled_watches": 1, "isolated_nodes": 0}));

    // The time of a pause does not count.
    scenario["pauses"] = json!({"nodes": [3], "ms": 500, "gap_ms": 1_000, "count": 20});
    assert_observed(&scenario, &json!({"canceled_watches": 0}));
}

#[test]
fn follower_whose_disk_hangs_cancels_its_watches() {
    let scenario = json!({"fault": {"follower_fsync": 1_000_000}, "seconds": 40});
    assert_observed(&scenario, &json!({"terms": 0, "canceled_watches": 1}));
}

#[test]
fn node_whose_raft_thread_hangs_vouches_for_nothing() {
    // The others need the leader's only healthy follower for an election.
    let scenario = json!({"fault": "isolate_leader_with_hung_follower", "voters": 5});
    assert_observed(&scenario, &json!({"terms": 1}));

    // The follower cannot save the new leader's vote, and keeps asking the former one.
    let scenario = json!({"fault": "hang_leader_and_follower_disk", "voters": 5});
    assert_observed(&scenario, &json!({"terms": 1, "canceled_watches": 1}));
}

#[test]
fn member_that_hangs_cancels_its_watches_until_it_resumes() {
    for fault in ["hang_raft", "hang_apply"] {
        for node in [1, 3] {
            let mut scenario = json!({"fault": {fault: [node, 55_000]}, "seconds": 36});
            assert_observed(&scenario, &json!({"canceled_watches": 1, "leaderless_nodes": 1}));
            scenario["seconds"] = json!(70);
            assert_observed(&scenario, &json!({"canceled_watches": 1, "leaderless_nodes": 0}));
        }
    }
}

#[test]
fn follower_that_hangs_briefly_keeps_its_watches() {
    for fault in ["hang_raft", "hang_apply"] {
        let scenario = json!({"fault": {fault: [3, 20_000]}, "seconds": 40});
        assert_observed(&scenario, &json!({"canceled_watches": 0}));
    }
}

#[test]
fn only_member_that_hangs_cancels_its_watches_too() {
    for fault in ["hang_raft", "hang_apply"] {
        let scenario = json!({"fault": {fault: [1, 45_000]}, "voters": 1, "seconds": 60});
        assert_observed(&scenario, &json!({"canceled_watches": 1}));
    }
}

#[test]
fn leader_whose_disk_hangs_cancels_its_watches() {
    let scenario = json!({"fault": {"leader_fsync": 1_000_000}, "seconds": 40});
    assert_observed(&scenario, &json!({"canceled_watches": 1}));
}

#[test]
fn slow_apply_cancels_no_watch() {
    for nodes in [json!([3]), json!([1, 2, 3])] {
        assert_at_most(&json!({"apply_stall": [nodes, 100_000], "seconds": 110}), &[("canceled_watches", 0)]);
    }
}

#[test]
fn frozen_leader_is_replaced_after_its_lease_and_an_election_timeout() {
    assert_at_most(&pauses(&[1], 5_000, 1, false), &[("terms", 1), ("last_election_ms", 1_200)]);
}

#[test]
fn transfer_succeeds_while_a_voter_is_down() {
    let scenario = json!({"fault": "kill_follower_then_transfer"});
    assert_at_most(&scenario, &[("terms", 1), ("former_leader_write_gap_ms", 100)]);
}

/// The learner, node 4, is up to date, and would win a tie between successors.
#[test]
fn transfer_never_makes_a_learner_the_leader() {
    for (fault, terms) in [
        (json!({"transfer": 4}), 0),
        (json!({"transfer": null}), 1),
        (json!({"unchecked_transfer": 4}), 1),
        (json!("stop_leader"), 1),
        (json!("remove_leader"), 1),
        (json!({"leader_fsync": 200}), 1),
        (json!("block_leader_port"), 1),
    ] {
        let observed = run(&json!({"fault": fault, "learners": 1, "idle": true}), 1);
        let is_voter = matches!(observed["leader"].as_u64(), Some(1..=3));
        assert!(is_voter && observed["terms"] == terms, "{fault}: {observed}");
    }
}

#[test]
fn killed_leader_is_replaced_at_once_by_followers_that_received_no_entry() {
    let scenario = json!({"fault": "restart_followers_then_kill_leader", "idle": true, "secret": true});
    assert_at_most(&scenario, &[("write_gap_ms", 100)]);
}

#[test]
fn killed_leader_is_replaced_in_one_term_on_slow_disks() {
    for (voters, fsync_ms, gap_ms) in [(3, 450, 3_500), (5, 450, 5_000), (3, 1_000, 7_500)] {
        // For about one log length in ten, Openraft's search for the follower's last entry takes one more fsync.
        let scenario = json!({"fault": "kill_leader", "voters": voters, "fsync_ms": fsync_ms, "entries": 1});
        assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", gap_ms), ("lost_leases", 0)]);
    }
}

#[test]
fn killed_leader_is_replaced_in_one_term_on_a_long_link() {
    let scenario = json!({"fault": "kill_leader", "round_trip_ms": 400, "secret": true});
    assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", 4_000), ("lost_leases", 0)]);
}

/// Without an open connection between the followers, the election alone would take 450 ms longer.
/// `testing/upstream/openraft-new-leader-bisects-the-log.sh` shows the bisection in an earlier Openraft.
#[test]
fn new_leader_does_not_bisect_a_long_log() {
    for (entries, value_bytes) in [(3_000, 0), (500, 10_000)] {
        let scenario = json!({
            "fault": "kill_leader", "round_trip_ms": 150, "secret": true, "entries": entries, "value_bytes": value_bytes
        });
        assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", 1_400)]);
    }
}

#[test]
fn new_leader_finds_the_end_of_a_shorter_log_from_its_conflict_hint() {
    let fault = json!({"kill_leader_ahead_of_follower": 100});
    let scenario = json!({"fault": fault, "round_trip_ms": 150, "entries": 1_000, "idle": true});
    assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", 1_400)]);
}

#[test]
fn transfer_reaches_its_target_on_slow_disks() {
    for (to, fsync_ms) in [(2, 450), (3, 450), (2, 1_000)] {
        let observed = run(&json!({"fault": {"transfer": to}, "fsync_ms": fsync_ms}), 1);
        assert!(observed["leader"] == to && observed["terms"] == 1, "{fsync_ms} ms: {observed}");
    }
}

/// The others need the vote of the follower that the leader still reaches.
#[test]
fn leader_without_a_quorum_lets_its_last_follower_vote() {
    for (round_trip_ms, gap_ms) in [(0, 4_000), (400, 7_500)] {
        let fault = "isolate_leader_except_one_follower";
        let scenario = json!({"fault": fault, "voters": 4, "round_trip_ms": round_trip_ms});
        assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", gap_ms)]);
    }
}

/// A request on a new connection takes 1.6 s here, which is longer than a readiness probe.
#[test]
fn cluster_on_a_long_link_bootstraps_and_its_restarted_followers_become_ready() {
    let scenario = json!({"fault": "restart_followers", "round_trip_ms": 400, "secret": true, "idle": true});
    assert_at_most(&scenario, &[("terms", 0)]);
}

/// The leader's backoff for the follower has grown to seconds by then.
#[test]
fn restarted_follower_catches_up_at_once() {
    for downtime_ms in [1_700, 3_300, 7_500] {
        assert_at_most(
            &json!({"fault": {"follower_downtime": downtime_ms}}),
            &[("terms", 0), ("catch_up_ms", 400)],
        );
    }
}

#[test]
fn leader_with_a_hung_disk_transfers_leadership() {
    for (round_trip_ms, gap_ms) in [(0, 2_000), (150, 4_000)] {
        let fault = json!({"leader_fsync": 1_000_000});
        let scenario = json!({"fault": fault, "round_trip_ms": round_trip_ms, "secret": true});
        assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", gap_ms), ("lost_leases", 0)]);
    }
}

#[test]
fn leader_with_a_slow_disk_transfers_leadership_once() {
    assert_at_most(&json!({"fault": {"leader_fsync": 200}}), &[("terms", 1), ("put_ms", 20)]);
    // The successor must not be the other slow node.
    assert_at_most(&json!({"fault": {"two_nodes_fsync": 200}, "voters": 5}), &[("terms", 1)]);
}

#[test]
fn low_disk_of_one_voter_fails_no_write_even_if_all_members_pause() {
    assert_observed(&json!({"fault": {"low_disk": 1}}), &json!({"terms": 1, "failed_writes": 0}));
    let mut scenario = pauses(&[1, 2, 3], 4_500, 4, false);
    scenario["fault"] = json!({"low_disk": 2});
    assert_at_most(&scenario, &UNDISTURBED);
}

#[test]
fn leader_stays_if_no_quorum_is_faster_or_its_stalls_are_short() {
    for fault in
        [json!({"all_fsync": 200}), json!({"two_nodes_fsync": 200}), json!({"leader_fsync_stalls": 300})]
    {
        assert_at_most(&json!({"fault": fault}), &[("terms", 0)]);
    }
}

#[test]
fn leader_that_nobody_can_call_transfers_leadership() {
    let limits = [("terms", 1), ("write_gap_ms", 3_500), ("read_gap_ms", 3_500), ("lost_leases", 0)];
    for voters in [3, 5] {
        assert_at_most(&json!({"fault": "block_leader_port", "voters": voters, "secret": true}), &limits);
    }
}

/// It learns the new term from its own requests, but the new leader never reaches it.
#[test]
fn follower_that_nobody_can_call_cancels_its_watches_after_a_leader_change_too() {
    let mut scenario = json!({"fault": {"block_port": 3}, "voters": 5});
    assert_observed(&scenario, &json!({"terms": 0, "isolated_nodes": 1}));
    scenario["power_loss"] = json!([[1], 5_000]);
    assert_observed(&scenario, &json!({"terms": 1, "isolated_nodes": 1}));
}

#[test]
fn learner_that_nobody_can_call_cancels_all_watches_after_the_leader_has_died() {
    let mut scenario = json!({"fault": "kill_leader", "learners": 1});
    assert_observed(&scenario, &json!({"isolated_nodes": 0, "canceled_watches": 0}));
    scenario["fault"] = json!({"block_port_and_kill_leader": 4});
    assert_observed(&scenario, &json!({"terms": 1, "isolated_nodes": 1}));
}

#[test]
fn leader_that_nobody_can_call_stays_if_the_others_need_a_hung_disk() {
    let scenario = json!({"fault": "hang_follower_then_block_leader_port"});
    assert_at_most(&scenario, &[("terms", 0), ("former_leader_write_gap_ms", 100)]);
}

#[test]
fn former_leader_rejoins_without_an_election_once_its_port_is_open() {
    let scenario = json!({"fault": "block_leader_port_briefly"});
    assert_at_most(&scenario, &[("terms", 1), ("former_leader_write_gap_ms", 13_000)]);
}

/// The followers do not know yet that they cannot reach each other.
#[test]
fn leader_that_nobody_can_call_returns_if_its_successor_cannot_win() {
    let scenario = json!({"fault": "block_leader_port_and_split_followers"});
    assert_at_most(&scenario, &[("terms", 3), ("former_leader_write_gap_ms", 8_000)]);
}

#[test]
fn reads_pass_connections_that_a_firewall_has_dropped() {
    let scenario = json!({"fault": "drop_connections", "secret": true});
    assert_at_most(
        &scenario,
        &[("terms", 0), ("read_gap_ms", 2_500), ("write_gap_ms", 2_500), ("failed_reads", 0)],
    );
}

#[test]
fn read_at_a_follower_takes_one_round_trip_if_it_and_the_leader_are_a_quorum() {
    assert_at_most(&json!({"round_trip_ms": 150}), &[("read_ms", 200)]);
    for scenario in [json!({"round_trip_ms": 150, "voters": 5}), json!({"round_trip_ms": 150, "learners": 1})]
    {
        let read_ms = run(&scenario, 1)["read_ms"].as_u64();
        assert!(read_ms.is_some_and(|ms| (201..=350).contains(&ms)), "{scenario}: {read_ms:?}");
    }
}

/// The 6 MB take 12 s at the link's full rate, and 17 s at 70% of it.
#[test]
fn follower_catches_up_over_a_thin_link() {
    let scenario = json!({"fault": {"thin_link": 4_000}, "round_trip_ms": 30, "idle": true});
    assert_at_most(&scenario, &[("terms", 0), ("catch_up_ms", 17_000)]);
}

#[test]
fn stalled_disk_fails_readiness_only_while_peers_commit() {
    let alone = run(&json!({"fault": {"leader_fsync": 1_000_000}}), 1);
    let reason = alone["former_leader_not_ready"].as_str().unwrap_or_default();
    assert!(alone["stalled_disks"] == 1 && reason.contains("has stalled: an fsync"), "{alone}");
    let single = run(&json!({"fault": {"leader_fsync": 1_000_000}, "voters": 1}), 1);
    assert!(single["stalled_disks"] == 1 && single["former_leader_not_ready"].is_null(), "{single}");
}

/// A disk counts as stalled after 3 s, and a quorum's acknowledgement is recent for one more.
#[test]
fn leader_is_not_ready_while_the_disks_of_all_followers_hang() {
    let scenario = json!({"fault": {"followers_fsync": 1_000_000}, "checks_readiness": true});
    assert_at_most(&scenario, &[("last_ready_ms", 4_200)]);
}

#[test]
fn status_tells_a_blocked_port_from_a_dead_node() {
    assert_eq!(run(&json!({"fault": "block_leader_port"}), 1)["blocked_port_reports"], 2);
    assert_eq!(run(&json!({"fault": "kill_leader"}), 1)["blocked_port_reports"], 0);
}

#[test]
fn leader_keeps_its_quorum_when_all_disks_are_slow() {
    for fsync_ms in [700, 2_000] {
        assert_at_most(&json!({"fault": {"all_fsync": fsync_ms}}), &[("terms", 0), ("read_gap_ms", 200)]);
    }
}

/// A message or an fsync takes a millisecond here.
#[test]
fn commits_travel_with_the_next_append_or_the_response() {
    for (node, voters, appends, put_us) in [(1, 3, 202, 3_200), (2, 3, 202, 5_200), (2, 5, 404, 5_200)] {
        let scenario = json!({"steady": {"node": node}, "voters": voters});
        assert_at_most(&scenario, &[("appends_per_100_puts", appends), ("steady_put_us", put_us)]);
    }
}

#[test]
fn only_local_reads_wait_for_a_deferred_commit() {
    // A hash also waits up to 30 ms for a simulated thread.
    for (probe, ms) in
        [("watch", 1), ("read", 5), ("new_watch", 5), ("read_at", 5), ("hash_at", 5 + 30), ("poll", 7)]
    {
        assert_at_most(&json!({"steady": {"node": 1, "probe": probe}}), &[("probe_ms", ms)]);
    }
}

#[test]
fn deferred_appends_lose_no_write_in_a_leader_change_a_crash_or_with_lost_messages() {
    for (fault, gap_ms) in [
        (json!({"transfer": 2}), 30),
        (json!({"transfer": 3}), 30),
        (json!("kill_leader"), 70),
        (json!({"isolate": 1}), 1_700),
        (json!({"power_off_leader_and": 2}), 1_400),
        (json!({"power_off_leader_and": 3}), 1_400),
        (json!({"lose_messages": 100}), 150),
    ] {
        for node in [1, 2] {
            assert_at_most(&json!({"steady": {"node": node}, "fault": fault}), &[("steady_gap_ms", gap_ms)]);
        }
    }
}

#[test]
fn entries_are_deferred_only_with_three_voters() {
    assert_at_most(&json!({"steady": {"node": 1}}), &[("appends_per_100_puts", 185)]);
    for voters in [2, 4, 5] {
        let observed = run(&json!({"steady": {"node": 1}, "voters": voters}), 1);
        assert!(observed["appends_per_100_puts"].as_u64() >= Some((voters - 1) * 100), "{observed}");
    }
}

#[test]
fn stalled_follower_delays_one_write_by_at_most_five_milliseconds() {
    for fault in [json!({"isolate": 2}), json!({"isolate": 3}), json!({"follower_downtime": 500})] {
        let limits = [("steady_gap_ms", 4 + 5), ("steady_put_us", 3_200)];
        assert_at_most(&json!({"steady": {"node": 1}, "fault": fault}), &limits);
    }
}

#[test]
fn highest_priority_voter_leads_and_does_not_delay_a_failover() {
    assert_observed(
        &json!({"priorities": [1, 3, 2, 9], "learners": 1, "seconds": 1}),
        &json!({"leader": 2, "idle_terms": 1}),
    );
    let scenario = json!({"priorities": [0, 3, 0], "fault": "kill_leader"});
    assert_at_most(&scenario, &[("terms", 1), ("write_gap_ms", 200)]);
}

#[test]
fn transfer_to_the_preferred_node_fails_no_write() {
    for round_trip_ms in [0, 80] {
        // Unlike a manual transfer, this one does not suspend priorities.
        let scenario =
            json!({"priorities": [2], "fault": {"unchecked_transfer": 2}, "round_trip_ms": round_trip_ms});
        assert_observed(&scenario, &json!({"leader": 1, "terms": 2, "failed_writes": 0, "lost_leases": 0}));
    }
}

#[test]
fn preferred_node_does_not_return_during_its_fault_or_after_a_manual_transfer() {
    for (fault, reason) in [
        (json!({"leader_fsync": 200}), "has a slow disk"),
        (json!("block_leader_port"), "is unreachable"),
        (json!({"low_disk": 1}), "is low on disk space"),
        (json!({"transfer": 2}), "a manual transfer"),
    ] {
        let observed =
            assert_observed(&json!({"priorities": [2], "fault": fault, "seconds": 45}), &json!({"terms": 1}));
        assert!(observed["priority_blocker"].to_string().contains(reason), "{observed}");
    }
}

/// Each step of the transfer takes at least one round trip.
#[test]
fn preferred_node_leads_after_a_crash_at_any_step_of_the_transfer() {
    let mut scenario =
        json!({"priorities": [2], "fault": {"unchecked_transfer": 2}, "round_trip_ms": 100, "seconds": 40});
    let elected = run(&scenario, 1)["last_election_ms"].as_u64().expect("it is a number");
    for ms in (elected - 400..=elected + 200).step_by(100) {
        for node in [1, 2] {
            scenario["power_loss"] = json!([[node], ms]);
            assert_observed(&scenario, &json!({"leader": 1, "lost_writes": 0, "lost_leases": 0}));
        }
    }
}

/// Returns a scenario with three voters, and three learners in another region.
fn two_regions(fault: &Value) -> Value {
    json!({"fault": fault, "learners": 3, "standby_round_trip_ms": 80, "secret": true, "seconds": 12})
}

fn switched_over() -> Value {
    json!({"roles": [[[4, 5, 6]], [1, 2, 3]], "lost_writes": 0, "lost_leases": 0})
}

#[test]
fn switchover_pauses_writes_briefly_and_fails_none() {
    let scenario = two_regions(&json!("switchover"));
    assert_observed(&scenario, &switched_over());
    assert_at_most(&scenario, &[("terms", 1), ("failed_writes", 0), ("write_gap_ms", 1_000)]);
}

/// Each step takes at least one round trip.
#[test]
fn switchover_completes_after_a_crash_at_any_step() {
    let mut scenario = two_regions(&json!("switchover"));
    let elected = run(&scenario, 1)["last_election_ms"].as_u64().expect("it is a number");
    for ms in (20..=elected + 80).step_by(80) {
        for nodes in [&[1][..], &[4, 5, 6]] {
            scenario["power_loss"] = json!([nodes, ms]);
            assert_observed(&scenario, &switched_over());
        }
    }
}

#[test]
fn switchover_reports_the_new_voters_although_its_transfer_fails() {
    let mut scenario = two_regions(&json!("switchover"));
    let elected = run(&scenario, 1)["last_election_ms"].as_u64().expect("it is a number");
    // The transfer takes two round trips before the election.
    scenario["power_loss"] = json!([[4, 5, 6], elected - 140]);
    let mut program = Command::new(env!("CARGO_BIN_EXE_kvorum-simulation"));
    let output = program.args(["--scenario", &scenario.to_string(), "--seed", "1", "--show"]).output();
    let trace = String::from_utf8(output.expect("the simulator starts").stderr).expect("the trace is text");
    let error = trace.lines().find(|line| line.contains("the switchover failed"));
    assert!(error.is_some_and(|error| error.contains("the voters are now {4, 5, 6}")), "{error:?}");
}

#[test]
fn interrupted_switchover_completes_without_the_operator() {
    let mut scenario = two_regions(&json!({"abandoned_switchover": 140}));
    assert_observed(&scenario, &switched_over());
    scenario["power_loss"] = json!([[1], 140]);
    assert_observed(&scenario, &switched_over());
}

/// Without the log that the leader keeps for it, no second snapshot would get through between two breaks.
#[test]
fn standby_behind_a_flaky_thin_link_catches_up_and_delays_no_write() {
    let mut scenario =
        json!({"fault": "flaky_thin_link", "learners": 1, "standby_round_trip_ms": 80, "seconds": 110});
    assert_at_most(&scenario, &[("lag_seconds", 8), ("terms", 0), ("former_leader_write_gap_ms", 100)]);
    scenario["seconds"] = json!(20);
    assert!(matches!(run(&scenario, 1)["lag_seconds"].as_u64(), Some(20..=21)));
}

/// The clients write about twice as many entries as the followers can apply.
#[test]
fn flow_control_keeps_slow_followers_serving() {
    assert_at_most(&json!({"fault": {"followers_apply": 40}, "seconds": 40}), &UNDISTURBED);
}

#[test]
fn flow_control_of_a_member_that_the_quorum_does_not_need_delays_nobody() {
    for learners in [0, 1] {
        let scenario = json!({"fault": {"follower_apply": 40}, "learners": learners});
        assert_at_most(
            &scenario,
            &[("terms", 0), ("former_leader_put_ms", 5), ("former_leader_write_gap_ms", 60)],
        );
    }
}

#[test]
fn flow_control_with_a_voter_down_keeps_the_leader_and_short_leases() {
    let mut scenario = json!({"fault": {"follower_apply": 50}, "down": [3], "lease_ttl": 2, "seconds": 40});
    assert_at_most(&scenario, &UNDISTURBED);
    // A large deletion, which delays writes by itself.
    for nodes in [json!([2]), json!([1, 2])] {
        scenario["apply_stall"] = json!([nodes, 3_000]);
        assert_at_most(&scenario, &[("terms", 0), ("lost_leases", 0), ("former_leader_write_gap_ms", 4_100)]);
    }
}

#[test]
fn flow_control_holds_nothing_while_apply_stands_still() {
    let scenario = json!({"down": [3], "apply_stall": [[2], 60_000], "lease_ttl": 2});
    assert_at_most(
        &scenario,
        &[("terms", 0), ("former_leader_put_ms", 5), ("former_leader_write_gap_ms", 900)],
    );
}

#[test]
fn flow_control_holds_nothing_while_a_returning_member_catches_up() {
    let scenario = json!({"fault": {"returning_follower_apply": 6}, "seconds": 10});
    assert_at_most(&scenario, &[("former_leader_put_ms", 5), ("former_leader_write_gap_ms", 200)]);
}

/// Apply stalls, and then needs several seconds for the backlog, although it is over twice as fast as the writes.
#[test]
fn flow_control_holds_nothing_while_a_backlog_shrinks_anyway() {
    let scenario =
        json!({"fault": {"follower_apply": 9}, "down": [3], "apply_stall": [[2], 8_000], "seconds": 30});
    assert_at_most(&scenario, &[("slow_former_leader_puts", 60), ("terms", 0)]);
}
