//! Request size and concurrency limits, and per-user rate limits (the option `rate_limit`).

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::named_value::{HOUR, MILLISECOND};
use super::{ByteSize, ConfigError, Host, Options, named};
use kvorum_core::overload_limit::RequestClass;

/// Ceiling for `max_request_bytes`: the largest request that fits in a peer message, a batch and the log.
pub const REQUEST_BYTES_CEILING: usize = 62 << 20;
/// Ceiling for `max_key_bytes`.
pub const KEY_BYTES_CEILING: usize = 64 << 10;
/// Ceiling for `max_value_bytes`.
pub const VALUE_BYTES_CEILING: usize = 32 << 20;

/// Limits on individual requests and on all requests in flight.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Maximum key size in bytes.
    pub max_key_bytes: usize,
    /// Maximum value size in bytes.
    pub max_value_bytes: usize,
    /// Maximum request body size in bytes; large enough for a maximum key and value.
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction.
    pub max_txn_ops: usize,
    /// Maximum number of keys in one page of a listing.
    pub max_page_keys: usize,
    /// Maximum bytes in one page of a listing.
    pub max_page_bytes: usize,
    /// Maximum number of requests in flight.
    pub max_inflight_requests: usize,
    /// Memory budget for request bodies and large responses, in bytes; at least `max_request_bytes`.
    pub max_inflight_bytes: usize,
    /// Maximum number of streaming RPCs. It follows the memory of the host.
    pub max_streams: usize,
    /// Maximum requests in flight per user; zero means unlimited.
    pub max_user_inflight_requests: usize,
    /// Maximum bytes in flight per user; either zero for unlimited, or at least `max_request_bytes`.
    pub max_user_inflight_bytes: usize,
    /// Per-user rate limits.
    pub rates: Vec<RateLimit>,
    /// Timeout of a request.
    pub request_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self::from_options(&Options::defaults(), Host::UNLIMITED).expect("every limit has a default")
    }
}

impl Limits {
    pub(super) fn from_options(options: &Options, host: Host) -> Result<Self, ConfigError> {
        let limits = Self {
            max_key_bytes: named!(options.max_key_bytes).size(1..=KEY_BYTES_CEILING as u64)?,
            max_value_bytes: named!(options.max_value_bytes).size(1..=VALUE_BYTES_CEILING as u64)?,
            max_request_bytes: named!(options.max_request_bytes).size(1..=REQUEST_BYTES_CEILING as u64)?,
            max_txn_ops: named!(options.max_txn_ops).count(1..=65_536)?,
            max_page_keys: named!(options.max_page_keys).count(1..=1_000_000)?,
            max_page_bytes: named!(options.max_page_bytes).size(1..=256 << 20)?,
            max_inflight_requests: named!(options.max_inflight_requests).count(1..=1_000_000)?,
            max_inflight_bytes: named!(options.max_inflight_bytes).size(1..=1 << 40)?,
            max_user_inflight_requests: named!(options.max_user_inflight_requests).count(0..=1_000_000)?,
            max_user_inflight_bytes: named!(options.max_user_inflight_bytes).size(0..=1 << 40)?,
            max_streams: host.max_streams(),
            rates: options.rate_limit.clone().unwrap_or_default(),
            request_timeout: named!(options.request_timeout).duration(MILLISECOND..=HOUR)?,
        };
        limits.validate().map(|()| limits)
    }

    /// Checks that the limits are consistent with each other.
    fn validate(&self) -> Result<(), ConfigError> {
        let entry = self.max_key_bytes + self.max_value_bytes;
        let request = self.max_request_bytes;
        if request < entry {
            let requirement =
                format!("must be at least max_key_bytes and max_value_bytes together ({entry})");
            return Err(ConfigError::value("max_request_bytes", request, requirement));
        }
        if self.max_inflight_bytes < request {
            let requirement = format!("must be at least max_request_bytes ({request})");
            return Err(ConfigError::value("max_inflight_bytes", self.max_inflight_bytes, requirement));
        }
        if (1..request).contains(&self.max_user_inflight_bytes) {
            let requirement = format!("must be 0 (unlimited) or at least max_request_bytes ({request})");
            return Err(ConfigError::value(
                "max_user_inflight_bytes",
                self.max_user_inflight_bytes,
                requirement,
            ));
        }
        self.rates.iter().try_for_each(RateLimit::validate)
    }
}

/// Wildcard user of a rate limit that applies to each caller separately.
pub const EACH_USER: &str = "*";

/// A per-node limit on a user's requests or written bytes per second.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// User name; [`EACH_USER`] applies the limit to each caller separately.
    pub user: String,
    /// The request class that counts; if absent, all classes count together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<RequestClass>,
    /// Requests per second, which is also the burst size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per_second: Option<u32>,
    /// Written bytes per second. The burst size is that, plus one write of any size.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_per_second: Option<ByteSize>,
}

impl RateLimit {
    fn validate(&self) -> Result<(), ConfigError> {
        let invalid = |requirement: &str| Err(ConfigError::value("rate_limit", self, requirement));
        if self.user.is_empty() {
            return invalid("user must be a name, or * for each caller");
        }
        if self.per_second.is_some_and(|rate| !(1..=1_000_000).contains(&rate)) {
            return invalid("per_second must be from 1 to 1000000");
        }
        match self.bytes_per_second {
            None if self.per_second.is_none() => invalid("per_second or bytes_per_second must be set"),
            Some(ByteSize(0)) => invalid("bytes_per_second must be at least 1"),
            Some(_) if self.class.is_some_and(|class| class != RequestClass::Writes) => {
                invalid("bytes_per_second counts written bytes, so class must be writes or omitted")
            }
            Some(_) | None => Ok(()),
        }
    }
}

impl fmt::Display for RateLimit {
    /// Formats the limit in command-line syntax.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user={}", self.user)?;
        if let Some(calls) = self.class {
            write!(f, ",class={}", calls.name())?;
        }
        if let Some(requests) = self.per_second {
            write!(f, ",per_second={requests}")?;
        }
        if let Some(bytes) = self.bytes_per_second {
            write!(f, ",bytes_per_second={bytes}")?;
        }
        Ok(())
    }
}

impl FromStr for RateLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut user = None;
        let mut class = None;
        let mut per_second = None;
        let mut bytes_per_second = None;

        // Each part must have a known name and a valid value, and may occur only once.
        for part in text.split(',') {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let value = value.trim();
            let is_accepted = match name.trim() {
                "user" => set_once(&mut user, Some(value.to_owned())),
                "class" => {
                    set_once(&mut class, RequestClass::ALL.into_iter().find(|class| class.name() == value))
                }
                "per_second" => set_once(&mut per_second, value.parse().ok()),
                "bytes_per_second" => set_once(&mut bytes_per_second, value.parse().ok()),
                _ => false,
            };
            if !is_accepted {
                let kinds = RequestClass::ALL.map(RequestClass::name).join(", ");
                return Err(format!(
                    "{part:?} is not part of a limit; write user=ci,class=writes,per_second=100,bytes_per_second=1MiB, where class is one of {kinds}, or omitted for all"
                ));
            }
        }

        let has_rate = per_second.is_some() || bytes_per_second.is_some();
        match user {
            Some(user) if has_rate => Ok(Self { user, class, per_second, bytes_per_second }),
            _ => Err(format!(
                "{text:?} needs user, and per_second or bytes_per_second, as user=ci,class=writes,per_second=100"
            )),
        }
    }
}

/// Stores `parsed` in `slot`. Returns false if it is invalid, or if the slot is already filled.
fn set_once<T>(slot: &mut Option<T>, parsed: Option<T>) -> bool {
    if slot.is_some() {
        return false;
    }
    *slot = parsed;
    slot.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_round_trips_and_rejects_invalid_input() {
        for text in
            ["user=ci,class=writes,per_second=100", "user=*,per_second=5", "user=*,bytes_per_second=1MiB"]
        {
            assert_eq!(text.parse::<RateLimit>().unwrap().to_string(), text);
        }
        let spaced: RateLimit = " per_second = 7, user = a b ".parse().unwrap();
        assert_eq!(
            spaced,
            RateLimit { user: "a b".to_owned(), class: None, per_second: Some(7), bytes_per_second: None }
        );
        for wrong in [
            "",
            "ci",
            "user=ci",
            "per_second=1",
            "user=ci,per_second=-1",
            "user=ci,class=puts,per_second=1",
            "user=ci,user=cd,per_second=1",
        ] {
            assert!(wrong.parse::<RateLimit>().unwrap_err().contains("per_second="), "{wrong}");
        }
        for (wrong, requirement) in [
            ("user=,per_second=1", "be a name"),
            ("user=a,per_second=0", "from 1 to"),
            ("user=a,bytes_per_second=0", "at least 1"),
            ("user=a,class=reads,bytes_per_second=1", "must be writes"),
        ] {
            let limit: RateLimit = wrong.parse().unwrap();
            assert!(limit.validate().unwrap_err().to_string().contains(requirement), "{wrong}");
        }
    }
}
