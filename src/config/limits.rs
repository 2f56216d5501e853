//! Limits: how much requests may take, and how often a user may call, as the option `rate_limit` says.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::named_value::HOUR_MS;
use super::{ConfigError, Options, named};
use crate::limit::CallKind;

/// Largest request that nodes can pass on: in a message, among others or in the log.
pub const MOST_REQUEST_BYTES: usize = 62 << 20;
/// Longest key that a node can be told to take.
pub const MOST_KEY_BYTES: usize = 64 << 10;
/// Largest value that a node can be told to take.
pub const MOST_VALUE_BYTES: usize = 32 << 20;

/// Bounds on what one request, and all of them together, may take.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Longest key, in bytes.
    pub max_key_bytes: usize,
    /// Longest value, in bytes.
    pub max_value_bytes: usize,
    /// Longest body of a request, in bytes; a longest key and value fit in.
    pub max_request_bytes: usize,
    /// Most operations in one transaction.
    pub max_txn_ops: usize,
    /// Most keys in one page of a listing.
    pub max_page_keys: usize,
    /// Most bytes in one page of a listing.
    pub max_page_bytes: usize,
    /// Requests in progress at once.
    pub max_inflight_requests: usize,
    /// Bytes of request bodies and large answers in memory at once; at least one longest request.
    pub max_inflight_bytes: usize,
    /// Requests of one user in progress at once; zero is no bound.
    pub max_user_inflight_requests: usize,
    /// Bytes that they may hold; zero is no bound, and another one is at least one longest request.
    pub max_user_inflight_bytes: usize,
    /// How often users may call.
    pub rates: Vec<RateLimit>,
    /// Time after which a request is answered with a time-out.
    pub request_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self::from_options(&Options::defaults()).expect("every limit has a default")
    }
}

impl Limits {
    pub(super) fn from_options(options: &Options) -> Result<Self, ConfigError> {
        let limits = Self {
            max_key_bytes: named!(options.max_key_bytes).size(1..=MOST_KEY_BYTES as u64)?,
            max_value_bytes: named!(options.max_value_bytes).size(1..=MOST_VALUE_BYTES as u64)?,
            max_request_bytes: named!(options.max_request_bytes).size(1..=MOST_REQUEST_BYTES as u64)?,
            max_txn_ops: named!(options.max_txn_ops).count(1..=65_536)?,
            max_page_keys: named!(options.max_page_keys).count(1..=1_000_000)?,
            max_page_bytes: named!(options.max_page_bytes).size(1..=256 << 20)?,
            max_inflight_requests: named!(options.max_inflight_requests).count(1..=1_000_000)?,
            max_inflight_bytes: named!(options.max_inflight_bytes).size(1..=1 << 40)?,
            max_user_inflight_requests: named!(options.max_user_inflight_requests).count(0..=1_000_000)?,
            max_user_inflight_bytes: named!(options.max_user_inflight_bytes).size(0..=1 << 40)?,
            rates: options.rate_limit.clone().unwrap_or_default(),
            request_timeout: named!(options.request_timeout_ms).millis(1..=HOUR_MS)?,
        };
        limits.validate().map(|()| limits)
    }

    /// Checks how they go together.
    fn validate(&self) -> Result<(), ConfigError> {
        let (entry, request) = (self.max_key_bytes + self.max_value_bytes, self.max_request_bytes);
        if request < entry {
            let bound = format!("must be at least max_key_bytes and max_value_bytes together ({entry})");
            return Err(ConfigError::value("max_request_bytes", request, bound));
        }
        if self.max_inflight_bytes < request {
            let bound = format!("must be at least max_request_bytes ({request})");
            return Err(ConfigError::value("max_inflight_bytes", self.max_inflight_bytes, bound));
        }
        if (1..request).contains(&self.max_user_inflight_bytes) {
            let bound = format!("must be 0 (no bound) or at least max_request_bytes ({request})");
            return Err(ConfigError::value("max_user_inflight_bytes", self.max_user_inflight_bytes, bound));
        }
        self.rates.iter().try_for_each(RateLimit::validate)
    }
}

/// The user of a limit that each caller has for itself.
pub const EACH: &str = "*";

/// The most calls of a user that a node carries out in a second.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The user's name; [`EACH`] is every caller, of whom each has the limit for itself.
    pub user: String,
    /// The calls that count; without it all do, together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<CallKind>,
    /// The calls in a second. After a pause, as many may come at once.
    pub per_second: u32,
}

impl RateLimit {
    fn validate(&self) -> Result<(), ConfigError> {
        let refused = |bound: &str| Err(ConfigError::value("rate_limit", self, bound));
        if self.user.is_empty() {
            return refused("user must be a name, or * for each caller");
        }
        if !(1..=1_000_000).contains(&self.per_second) {
            return refused("per_second must be from 1 to 1000000");
        }
        Ok(())
    }
}

impl fmt::Display for RateLimit {
    /// As it is written on the command line.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user={}", self.user)?;
        if let Some(calls) = self.class {
            write!(f, ",class={}", calls.name())?;
        }
        write!(f, ",per_second={}", self.per_second)
    }
}

impl FromStr for RateLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (mut user, mut calls, mut per_second) = (None, None, None);
        for part in text.split(',') {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let is_known = match name.trim() {
                "user" => user.replace(value.trim().to_owned()).is_none(),
                "class" => {
                    let kind = CallKind::ALL.into_iter().find(|kind| kind.name() == value.trim());
                    kind.is_some() && std::mem::replace(&mut calls, kind).is_none()
                }
                "per_second" => {
                    let number: Option<u32> = value.trim().parse().ok();
                    number.is_some() && std::mem::replace(&mut per_second, number).is_none()
                }
                _ => false,
            };
            if !is_known {
                let kinds = CallKind::ALL.map(CallKind::name).join(", ");
                return Err(format!(
                    "{part:?} is not part of a limit; write user=ci,class=writes,per_second=100, where class is one of {kinds}, or left out for all"
                ));
            }
        }
        match (user, per_second) {
            (Some(user), Some(per_second)) => Ok(Self { user, class: calls, per_second }),
            _ => Err(format!("{text:?} needs user and per_second, as user=ci,class=writes,per_second=100")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_read_as_it_is_written() {
        for text in ["user=ci,class=writes,per_second=100", "user=*,per_second=5"] {
            assert_eq!(text.parse::<RateLimit>().unwrap().to_string(), text);
        }
        let spaced: RateLimit = " per_second = 7, user = a b ".parse().unwrap();
        assert_eq!(spaced, RateLimit { user: "a b".to_owned(), class: None, per_second: 7 });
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
        for (wrong, bound) in [("user=,per_second=1", "be a name"), ("user=a,per_second=0", "from 1 to")] {
            let limit: RateLimit = wrong.parse().unwrap();
            assert!(limit.validate().unwrap_err().to_string().contains(bound), "{wrong}");
        }
    }
}
