//! A node must start with every configuration that validation accepts, and validation must name the offending
//! option otherwise.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use kvorum_config::{ConfigError, Limits, Options, ServeArgs};
use proptest::prelude::*;

use super::*;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Every numeric option, and its valid range when the other options are compatible. Those that need a unit are in
/// milliseconds.
const NUMBERS: [(&str, RangeInclusive<u64>); 38] = [
    ("leader_priority", 0..=255),
    ("heartbeat_interval", 10..=60_000),
    ("election_timeout_min", 20..=599_999),
    ("election_timeout_max", 21..=600_000),
    ("max_key_bytes", 1..=64 << 10),
    ("max_value_bytes", 1..=32 << 20),
    ("max_request_bytes", 2..=62 << 20),
    ("max_inflight_bytes", 2..=1 << 40),
    ("max_txn_ops", 1..=65_536),
    ("max_page_keys", 1..=1_000_000),
    ("max_page_bytes", 1..=256 << 20),
    ("max_inflight_requests", 1..=1_000_000),
    ("max_user_inflight_requests", 0..=1_000_000),
    ("max_user_inflight_bytes", 0..=1 << 40),
    ("request_timeout", 1..=HOUR_MS),
    ("shutdown_timeout", 1..=HOUR_MS),
    ("slow_request", 1..=HOUR_MS),
    ("idempotency_ttl", 1..=30 * 24 * HOUR_MS),
    ("learner_catch_up_timeout", 1..=24 * HOUR_MS),
    ("snapshot_log_entries", 1..=1_000_000_000),
    ("raft_log_entries_to_keep", 0..=1_000_000_000),
    ("snapshot_log_bytes", 1 << 20..=1 << 40),
    ("raft_log_bytes_to_keep", 0..=1 << 40),
    ("disk_reserve_bytes", 0..=1 << 50),
    ("quota_bytes", 0..=1 << 50),
    ("raft_log_cache_bytes", 1 << 20..=1 << 40),
    ("nodes_on_host", 1..=1_024),
    ("block_cache_bytes", 1 << 20..=1 << 40),
    ("write_buffer_bytes", 1 << 20..=1 << 40),
    ("http_workers", 0..=1_024),
    ("raft_workers", 0..=256),
    ("auth_token_ttl", 1..=30 * 24 * 3_600),
    ("bcrypt_cost", 4..=31),
    ("self_signed_cert_validity", 1..=100),
    ("archive_interval", 1_000..=HOUR_MS),
    ("archive_retention", DAY_MS..=36_500 * DAY_MS),
    ("corrupt_check_interval", 0..=HOUR_MS),
    ("scrub_interval", 0..=365 * DAY_MS),
];
/// Like [`NUMBERS`], for the one option where zero additionally means unlimited.
const RATE: (&str, RangeInclusive<u64>) = ("snapshot_rate_bytes_per_second", 64 << 10..=1 << 40);

type Numbers = BTreeMap<&'static str, u64>;

fn needs_unit(option: &str) -> bool {
    let suffixes = ["_interval", "_timeout", "_timeout_min", "_timeout_max"];
    suffixes.iter().any(|suffix| option.ends_with(suffix))
        || ["slow_request", "idempotency_ttl", "archive_retention"].contains(&option)
}

fn load(numbers: &Numbers, data: &str) -> Result<Config, ConfigError> {
    let lines = numbers.iter().map(|(option, number)| match *option {
        option if needs_unit(option) => format!("{option} = '{number}ms'\n"),
        option => format!("{option} = {number}\n"),
    });
    let text = format!("id = 1\ndata_dir = {data:?}\n{}", lines.collect::<String>());
    let options: Options = toml::from_str(&text).unwrap();
    Config::load(ServeArgs { options, ..ServeArgs::default() })
}

/// Adjusts the options that depend on others until all of them are compatible.
fn make_compatible(mut numbers: Numbers) -> Numbers {
    let at = |numbers: &Numbers, option| numbers[option];
    let heartbeat = at(&numbers, "heartbeat_interval");
    let min = at(&numbers, "election_timeout_min").max(2 * heartbeat);
    let max = at(&numbers, "election_timeout_max").max(min + 1);
    let entry = at(&numbers, "max_key_bytes") + at(&numbers, "max_value_bytes");
    let request = at(&numbers, "max_request_bytes").max(entry);
    let inflight = at(&numbers, "max_inflight_bytes").max(request);
    numbers.extend([("election_timeout_min", min), ("election_timeout_max", max)]);
    numbers.extend([("max_request_bytes", request), ("max_inflight_bytes", inflight)]);
    if (1..4 << 10).contains(&at(&numbers, "quota_bytes")) {
        numbers.insert("quota_bytes", 4 << 10);
    }
    if at(&numbers, "max_user_inflight_bytes") > 0 {
        let share = at(&numbers, "max_user_inflight_bytes").max(request);
        numbers.insert("max_user_inflight_bytes", share);
    }
    numbers
}

/// Generates both ends of a range, their neighbours, and values of all magnitudes in between.
fn within(range: RangeInclusive<u64>) -> impl Strategy<Value = u64> {
    let (low, high) = range.into_inner();
    let between = (0..64_u32, any::<u64>()).prop_map(move |(bits, any)| (any >> bits).clamp(low, high));
    prop_oneof![Just(low), Just(low + 1), Just(high - 1), Just(high), between]
}

fn numbers() -> impl Strategy<Value = Numbers> {
    let each =
        NUMBERS.into_iter().map(|(option, range)| within(range).prop_map(move |number| (option, number)));
    let rate = prop_oneof![Just(0), within(RATE.1)];
    (each.collect::<Vec<_>>(), rate)
        .prop_map(|(numbers, rate)| numbers.into_iter().chain([(RATE.0, rate)]).collect())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, ..ProptestConfig::default() })]

    #[test]
    fn raft_accepts_every_valid_config(numbers in numbers()) {
        let config = load(&make_compatible(numbers.clone()), "/data").unwrap();
        prop_assert!(raft_config(&config).is_ok(), "{:?}", config);
        match load(&numbers, "/data") {
            Ok(config) => prop_assert!(raft_config(&config).is_ok(), "{:?}", config),
            Err(ConfigError::Value { option, .. }) => prop_assert!(numbers.contains_key(option), "{}", option),
            Err(error) => prop_assert!(false, "{}", error),
        }
    }
}

#[test]
fn raft_accepts_the_smallest_config() {
    let smallest =
        NUMBERS.into_iter().chain([RATE]).map(|(option, range)| (option, *range.start())).collect();
    raft_config(&load(&make_compatible(smallest), "/data").unwrap()).unwrap();
}

#[test]
fn listed_ranges_match_validation() {
    // These follow the size of the state unless they are set, so they have no default.
    let defaults = Options {
        disk_reserve_bytes: Some(kvorum_config::ByteSize(0)),
        raft_log_entries_to_keep: Some(0),
        raft_log_bytes_to_keep: Some(kvorum_config::ByteSize(0)),
        ..Options::defaults()
    };
    let defaults = toml::Table::try_from(defaults).unwrap();
    let bytes = |name: &str| name.contains("_bytes");
    let numeric =
        defaults.iter().filter(|(name, value)| value.is_integer() || bytes(name) || needs_unit(name));
    let mut known: Vec<_> = NUMBERS.iter().map(|(option, _)| *option).chain([RATE.0]).collect();
    known.sort_unstable();
    assert_eq!(numeric.map(|(name, _)| name.as_str()).collect::<Vec<_>>(), known);

    for (option, range) in NUMBERS.into_iter().chain([RATE]) {
        let outside = range.start().checked_sub(1).into_iter().chain([range.end() + 1]);
        // Set all other options to their minimum, which constrains this one least.
        let low = |number| {
            let all = NUMBERS.into_iter().map(|(option, range)| (option, *range.start()));
            all.chain([(option, number)]).collect::<Numbers>()
        };
        for number in outside {
            let error = load(&low(number), "/data").expect_err(option);
            assert!(matches!(error, ConfigError::Value { .. }), "{error}");
            assert!(error.to_string().contains(option), "{option} = {number}: {error}");
        }
        for number in [*range.start(), *range.end()] {
            load(&make_compatible(low(number)), "/data").unwrap();
        }
    }
}

#[test]
fn node_starts_with_minimum_and_maximum_settings() {
    let ends: [fn(&RangeInclusive<u64>) -> u64; 2] = [|range| *range.start(), |range| *range.end()];
    for end in ends {
        let numbers = NUMBERS.iter().map(|(option, range)| (*option, end(range))).collect();
        let loaded = load(&make_compatible(numbers), "/data").unwrap();
        let node = Node::start_single_voter(NOWHERE, |config| {
            // A request timeout of 1 ms is valid, but would fail the write for reasons unrelated to startup.
            let limits = Limits { request_timeout: config.limits.request_timeout, ..loaded.limits.clone() };
            let data_dir = config.data_dir.clone();
            *config = Config { data_dir, limits, ..loaded };
            // Likewise, a disk reserve larger than any disk would only reject writes.
            config.storage.disk_reserve_bytes = Some(0);
        });
        node.run(node.anonymous().write(Command::put("k", "v"))).unwrap();
        node.run(node.replica.raft.shutdown()).unwrap();
    }
}
