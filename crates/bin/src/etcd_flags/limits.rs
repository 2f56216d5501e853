//! Converts etcd's timeouts, limits and compaction flags.
//!
//! A number that etcd accepts never prevents the start. One outside Kvorum's range is clamped, with a warning.

use std::ops::RangeInclusive;
use std::time::Duration;

use kvorum_config::{
    ByteSize, CompactionMode, KEY_BYTES_CEILING, KeepAlive, MIN_QUOTA_BYTES, Options, REQUEST_BYTES_CEILING,
    Seconds, TimeSpan, VALUE_BYTES_CEILING, Years,
};
use kvorum_units::go_duration_nanos;

use super::FlagError;
use super::values::Values;

/// etcd's defaults for `--heartbeat-interval` and `--election-timeout`, in milliseconds.
const HEARTBEAT_MS: u64 = 100;
const ELECTION_TIMEOUT_MS: u64 = 1_000;
/// Largest election timeout that etcd accepts, in milliseconds.
const MAX_ELECTION_TIMEOUT_MS: u64 = 50_000;
/// The part of etcd's request timeout that allows for queueing and disk I/O, in milliseconds.
const REQUEST_BASE_MS: u64 = 5_000;
const DAY_SECONDS: u64 = 24 * 3_600;
/// Longest periodic retention: a century.
const MAX_RETENTION: Duration = Duration::from_secs(36_500 * DAY_SECONDS);

/// Returns etcd's values for the options that no flag sets. Kvorum's own options override them.
pub(super) fn defaults(values: &Values<'_>) -> Options {
    let election = values.number("election-timeout").unwrap_or(ELECTION_TIMEOUT_MS);
    Options {
        // A request must outlast an election, which takes up to two election timeouts.
        request_timeout: Some(TimeSpan::from_millis(
            REQUEST_BASE_MS + 2 * election.min(MAX_ELECTION_TIMEOUT_MS),
        )),
        // A program written for etcd may read any revision that it has not compacted.
        auto_compaction_retention: Some("0".to_owned().into()),
        max_key_bytes: Some(ByteSize(KEY_BYTES_CEILING as u64)),
        ..Options::default()
    }
}

/// Returns the gRPC keep-alive settings, or `None` if either flag disables the pings.
pub(super) fn keep_alive(values: &Values<'_>) -> Option<KeepAlive> {
    let get = |name, seconds| match values.text(name) {
        Some(_) => values.duration(name),
        None => Some(Duration::from_secs(seconds)),
    };
    // gRPC for Go raises a shorter interval too.
    let interval = get("grpc-keepalive-interval", 2 * 3_600)?.max(Duration::from_secs(1));
    Some(KeepAlive { interval, timeout: get("grpc-keepalive-timeout", 20)? })
}

/// Returns the value in `range` that is closest to the `given` one of the flag `name`.
fn clamp(name: &str, given: u64, range: RangeInclusive<u64>, notes: &mut Vec<String>) -> u64 {
    let (min, max) = range.into_inner();
    let used = given.clamp(min, max);
    if used != given {
        notes.push(format!("--{name}={given} is outside the supported range; using {used}"));
    }
    used
}

pub(super) fn add_timing(
    values: &Values<'_>,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    let given = |name| values.text(name).and_then(|value| value.parse::<u64>().ok());
    let heartbeat = given("heartbeat-interval");
    let election = given("election-timeout");
    if heartbeat.is_none() && election.is_none() {
        return Ok(());
    }
    let heartbeat = heartbeat.unwrap_or(HEARTBEAT_MS);
    let election = election.unwrap_or(ELECTION_TIMEOUT_MS);

    // Reject what etcd rejects.
    for (name, value) in [("heartbeat-interval", heartbeat), ("election-timeout", election)] {
        if value == 0 {
            return Err(FlagError::failure(format!("--{name} must be >0 (set to {value}ms)")));
        }
    }
    if heartbeat.saturating_mul(5) > election {
        return Err(FlagError::failure(format!(
            "--election-timeout[{election}ms] should be at least as 5 times as --heartbeat-interval[{heartbeat}ms]"
        )));
    }
    if election > MAX_ELECTION_TIMEOUT_MS {
        return Err(FlagError::failure(format!(
            "--election-timeout[{election}ms] is too long, and should be set less than {MAX_ELECTION_TIMEOUT_MS}ms"
        )));
    }

    // A value that etcd accepts must not prevent the start, so raise one that is below Kvorum's minimum.
    let heartbeat = clamp("heartbeat-interval", heartbeat, 10..=u64::MAX, notes);
    let election = clamp("election-timeout", election, 5 * heartbeat..=u64::MAX, notes);
    options.heartbeat_interval = Some(TimeSpan::from_millis(heartbeat));

    // A follower waits for the leader's lease, which is the maximum, and then for a random time in this range.
    // As in etcd, it thus campaigns no earlier than one election timeout after the last heartbeat.
    let min_timeout = election * 2 / 5;
    options.election_timeout_min = Some(TimeSpan::from_millis(min_timeout));
    options.election_timeout_max = Some(TimeSpan::from_millis(election - min_timeout));
    Ok(())
}

pub(super) fn add_limits(values: &Values<'_>, options: &mut Options, notes: &mut Vec<String>) {
    let mut number = |name, range| values.number(name).map(|given| clamp(name, given, range, notes));
    options.snapshot_log_entries = number("snapshot-count", 1..=1_000_000_000);
    options.raft_log_entries_to_keep = number("snapshot-catchup-entries", 1..=1_000_000_000);
    options.max_txn_ops = number("max-txn-ops", 1..=65_536);
    // Zero or a negative value means no quota.
    options.quota_bytes = number("quota-backend-bytes", MIN_QUOTA_BYTES..=1 << 50).map(ByteSize);
    options.auth_token_ttl = number("auth-token-ttl", 1..=30 * DAY_SECONDS).map(Seconds);
    options.self_signed_cert_validity = number("self-signed-cert-validity", 1..=100).map(Years);

    let ceiling = REQUEST_BYTES_CEILING as u64;
    if let Some(bytes) = number("max-request-bytes", 1..=ceiling) {
        let value = bytes.min(VALUE_BYTES_CEILING as u64);
        if value < bytes {
            notes
                .push(format!("a single value is limited to {}, below --max-request-bytes", ByteSize(value)));
        }
        options.max_value_bytes = Some(ByteSize(value));
        // Kvorum's encoding of a request can be larger than etcd's.
        options.max_request_bytes = Some(ByteSize((bytes + (1 << 20)).clamp(8 << 20, ceiling)));
    }

    options.auth_token = values.text("auth-token").map(|text| auth_token(text, notes));
    if let Some(cost) = values.number("bcrypt-cost") {
        options.bcrypt_cost = u32::try_from(cost).ok().filter(|cost| (4..=31).contains(cost));
        if options.bcrypt_cost.is_none() {
            notes.push(format!("--bcrypt-cost={cost} is not between 4 and 31; using the default"));
        }
    }
    options.allowed_origins = values.list("cors");
}

/// Returns `--auth-token` without the options that etcd ignores, and with a `ttl` in the supported range.
fn auth_token(text: &str, notes: &mut Vec<String>) -> String {
    let parts = text.split(',').filter_map(|part| match part.split_once('=') {
        Some(("ttl", ttl)) => match go_duration_nanos(ttl) {
            Some(0) => None,
            Some(nanos) => {
                let seconds = u64::try_from(nanos / 1_000_000_000).unwrap_or_default();
                let used = seconds.clamp(1, 365 * DAY_SECONDS);
                if used != seconds {
                    notes.push(format!(
                        "ttl={ttl} in --auth-token is outside the supported range; using {used}s"
                    ));
                }
                Some(format!("ttl={used}s"))
            }
            None => Some(part.to_owned()),
        },
        Some(("pub-key" | "priv-key" | "sign-method", _)) | None => Some(part.to_owned()),
        Some((unknown, _)) => {
            notes.push(format!("ignoring the unknown option {unknown} in --auth-token"));
            None
        }
    });
    parts.collect::<Vec<_>>().join(",")
}

/// Converts the compaction flags. A mode without a retention changes nothing, as in etcd.
pub(super) fn add_retention(
    values: &Values<'_>,
    options: &mut Options,
    notes: &mut Vec<String>,
) -> Result<(), FlagError> {
    let Some(text) = values.text("auto-compaction-retention") else { return Ok(()) };
    let by_revision = values.text("auto-compaction-mode") == Some("revision");
    let unit = if by_revision { 1 } else { 3_600_000_000_000 };
    let amount = text.parse::<u64>().ok().map(|number| i128::from(number) * unit);
    // In the mode `revision`, etcd takes a duration's nanoseconds as the number of revisions.
    let amount = amount.or_else(|| go_duration_nanos(text)).ok_or_else(|| {
        FlagError::failure(format!(
            "--auto-compaction-retention={text} is neither a whole number nor a duration such as 1h30m"
        ))
    })?;

    let (mode, retention, is_clamped) = if amount <= 0 {
        (CompactionMode::Periodic, "0".to_owned(), amount < 0)
    } else if by_revision {
        let revisions = i64::try_from(amount).unwrap_or(i64::MAX);
        (CompactionMode::Revision, revisions.to_string(), text.parse() != Ok(revisions))
    } else {
        let millis = amount.unsigned_abs().div_ceil(1_000_000);
        let used = millis.min(MAX_RETENTION.as_millis());
        (CompactionMode::Periodic, format!("{used}ms"), used != millis)
    };
    if is_clamped {
        notes.push(format!("--auto-compaction-retention={text} is taken as {retention}"));
    }

    options.auto_compaction_mode = Some(mode);
    options.auto_compaction_retention = Some(retention.into());
    Ok(())
}
