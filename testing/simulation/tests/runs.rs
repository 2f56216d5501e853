//! End-to-end tests of the simulator: runs are deterministic, and injected bugs are detected.

use std::process::{Command, Output};

fn run(args: &[&str]) -> Output {
    let program = env!("CARGO_BIN_EXE_kvorum-simulation");
    Command::new(program).args(args).output().expect("the simulator starts")
}

fn report(seed: u64) -> serde_json::Value {
    let output = run(&["--seed", &seed.to_string()]);
    serde_json::from_slice(&output.stdout).expect("a run prints a report")
}

#[test]
fn seed_reproduces_trace_across_processes() {
    for seed in 1..=10 {
        let (first, second) = (report(seed), report(seed));
        assert_eq!(first, second, "seed {seed}");
        assert!(first["steps"].as_u64() > Some(1_000), "{first}");
    }
    assert_ne!(report(1)["hash"], report(2)["hash"]);
}

#[test]
fn show_flag_prints_trace() {
    let output = run(&["--seed", "1", "--show"]);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.lines().count() > 100 && stderr.contains("a client at"), "{stderr}");
}

#[test]
fn canary_lying_disk_is_detected() {
    let output = run(&["--seeds", "12", "--canary", "ignore-fsync"]);
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn canary_leader_restore_is_detected() {
    let output = run(&["--seeds", "30", "--canary", "restore"]);
    assert_eq!(output.status.code(), Some(1), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn canaries_that_keep_all_answers_right_fail_the_liveness_phase() {
    for (canary, fault, symptom) in
        [("keep-leading", "BlockedPort", "cancels its watches"), ("keep-log", "ThinLink", "has grown")]
    {
        let output = run(&["--seeds", "24", "--canary", canary]);
        let stdout = String::from_utf8_lossy(&output.stdout);
        let is_detected = |line: &str| ["liveness", fault, symptom].iter().all(|part| line.contains(part));
        assert!(stdout.lines().any(is_detected), "{canary}: {stdout}");
    }
}

#[test]
fn mutant_unchecked_txn_permissions_is_detected() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kvorum-simulation"));
    let output = program.env("KVORUM_MUTANT", "unchecked-txn").args(["--seeds", "12"]).output();
    let output = output.expect("the simulator starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(1) && stdout.contains("had been revoked"), "{stdout}");
}

#[test]
fn mutants_of_ranges_compaction_and_revocation_are_detected_by_their_checker_alone() {
    for (mutant, kind) in [
        ("short-count", "range/count"),
        ("ignore-revision", "range/"),
        ("early-compaction", "compaction/premature"),
        ("split-revocation", "lease/"),
    ] {
        let problems = (1..=12).map(|seed| {
            let mut program = Command::new(env!("CARGO_BIN_EXE_kvorum-simulation"));
            let output = program.env("KVORUM_MUTANT", mutant).args(["--seed", &seed.to_string()]).output();
            let mut report: serde_json::Value =
                serde_json::from_slice(&output.expect("the simulator starts").stdout)
                    .expect("a run prints a report");
            serde_json::from_value::<Vec<String>>(report["problems"].take()).expect("problems are strings")
        });
        let problems: Vec<_> = problems.filter(|problems| !problems.is_empty()).take(2).flatten().collect();
        assert!(
            !problems.is_empty() && problems.iter().all(|it| it.starts_with(kind)),
            "{mutant}: {problems:?}"
        );
    }
}

#[test]
fn disaster_recovery_survives_a_crash_after_each_step() {
    for (command, seeds) in [("recover", 1..=4), ("restore", 1..=2)] {
        for seed in seeds {
            let output = run(&["--disaster", command, "--seed", &seed.to_string()]);
            let stdout = String::from_utf8_lossy(&output.stdout);
            let crashes = stdout.split(' ').next().and_then(|count| count.parse::<u32>().ok());
            assert!(output.status.success() && crashes > Some(15), "{command}: {stdout}");
        }
    }
}

#[test]
fn disaster_detects_a_log_that_is_removed_before_the_state_is_durable() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_kvorum-simulation"));
    let output = program.env("KVORUM_MUTANT", "early-log-removal").args(["--disaster", "recover"]).output();
    let output = output.expect("the simulator starts");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.code() == Some(1) && stdout.contains("after a crash at step"), "{stdout}");
}
