//! Workload definitions: operations, keys, values and expected responses.
//!
//! This module does no I/O and reads no clock. A key is a function of its number, so a later run finds what
//! an earlier one loaded.

use bytes::Bytes;
use http::{Request, request};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The mix of operations in a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Workload {
    /// Writes to random keys: `PUT /v1/kv/{key}`.
    Put,
    /// Linearizable reads of random keys: `GET /v1/kv/{key}`.
    Get,
    /// Local (serializable) reads of random keys.
    GetLocal,
    /// Writes and linearizable reads; see `--read-percent`.
    Mixed,
    /// Writes through `POST /write`.
    BasePut,
    /// Local reads through `POST /read`.
    BaseRead,
    /// Writes every key exactly once, in order, retrying failures.
    Load,
    /// Steady writes, to measure write downtime during a leader failover.
    Failover,
}

/// A kind of operation. Latencies are recorded per kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Operation {
    Put,
    Get,
    GetLocal,
    BasePut,
    BaseRead,
}

impl Operation {
    /// Returns the stable name used in reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::GetLocal => "get_local",
            Self::BasePut => "base_put",
            Self::BaseRead => "base_read",
        }
    }

    pub(crate) fn is_write(self) -> bool {
        matches!(self, Self::Put | Self::BasePut)
    }

    /// Returns the head and the body of the HTTP request. Neither `key` nor `value` may need escaping.
    pub(crate) fn request(self, key: &str, value: Bytes) -> (request::Builder, Bytes) {
        match self {
            Self::Put => (Request::put(format!("/v1/kv/{key}")), value),
            Self::Get => (Request::get(format!("/v1/kv/{key}")), Bytes::new()),
            Self::GetLocal => (Request::get(format!("/v1/kv/{key}?consistency=local")), Bytes::new()),
            Self::BasePut => {
                let value = String::from_utf8_lossy(&value);
                (Request::post("/write"), format!(r#"{{"Put":{{"key":"{key}","value":"{value}"}}}}"#).into())
            }
            Self::BaseRead => (Request::post("/read"), format!("\"{key}\"").into()),
        }
    }

    /// Classifies a response.
    pub(crate) fn classify(self, status: u16, body: &[u8], value_size: usize) -> Verdict {
        const EMPTY_READ: &[u8] = br#"{"Ok":""}"#;
        match (self, status) {
            (Self::Put, 200 | 201) if body.starts_with(b"{\"revision\":") => Verdict::Done,
            (Self::Get | Self::GetLocal, 200) if body.len() == value_size => Verdict::Done,
            (Self::Get | Self::GetLocal, 404) if contains(body, b"\"not_found\"") => Verdict::Absent,
            (Self::BasePut, 200) if body == b"\"Ok\"" => Verdict::Done,
            (Self::BaseRead, 200) if body.len() == value_size.saturating_add(EMPTY_READ.len()) => {
                Verdict::Done
            }
            (Self::BaseRead, 200) if body == EMPTY_READ => Verdict::Absent,
            (_, 200..300) => Verdict::Wrong,
            _ => Verdict::Rejected,
        }
    }
}

/// The classification of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The operation was executed.
    Done,
    /// A read was executed, and the key does not exist.
    Absent,
    /// The server reported success, but the response is not the expected one.
    Wrong,
    /// The server did not execute the operation, or did not confirm it.
    Rejected,
}

fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    haystack.windows(needle.len()).any(|window| window == needle)
}

/// Returns the minimum key size for `keys` distinct keys: one letter plus the digits of the highest number.
pub(crate) fn key_size_needed(keys: u64) -> usize {
    keys.saturating_sub(1).to_string().len().saturating_add(1)
}

/// Writes the key for `number`: the letter `b`, then the number in decimal, zero-padded to fill `key`. These
/// characters need no escaping in a URL path or in JSON.
pub(crate) fn write_key(key: &mut [u8], number: u64) {
    let Some((first, digits)) = key.split_first_mut() else { return };
    *first = b'b';
    let mut left = number;
    for digit in digits.iter_mut().rev() {
        *digit = b'0'.wrapping_add((left % 10) as u8);
        left /= 10;
    }
}

const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// A pool of random printable bytes, from which values are sliced at random offsets.
///
/// Generating every value afresh would cost CPU time that the servers need. The pool is 1 MiB longer than a
/// value, which makes it unlikely that one compressed block on a server contains the same bytes twice.
#[derive(Debug)]
pub(crate) struct Values {
    pool: Bytes,
    size: usize,
}

impl Values {
    const SPREAD: usize = 1 << 20;

    pub(crate) fn new(size: usize, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut pool = vec![0_u8; size.saturating_add(Self::SPREAD)];
        rng.fill(&mut pool[..]);
        for byte in &mut pool {
            *byte = ALPHABET.get(usize::from(*byte & 63)).copied().unwrap_or(b'-');
        }
        Self { pool: pool.into(), size }
    }

    /// Returns a random value. It contains no characters that JSON would escape.
    pub(crate) fn pick(&self, rng: &mut StdRng) -> &[u8] {
        let at = rng.random_range(0..Self::SPREAD);
        self.pool.get(at..at.saturating_add(self.size)).expect("the pool extends one value beyond any offset")
    }

    /// Returns a random value as `Bytes` that share the pool.
    pub(crate) fn pick_shared(&self, rng: &mut StdRng) -> Bytes {
        self.pool.slice_ref(self.pick(rng))
    }

    /// Returns the size of every value in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_fixed_size_and_unique() {
        let mut key = [0; 12];
        write_key(&mut key, 9_876);
        assert_eq!(&key, b"b00000009876");
        assert_eq!((key_size_needed(1), key_size_needed(10), key_size_needed(11)), (2, 2, 3));
        let mut all: Vec<Vec<u8>> = (0..1_000)
            .map(|number| {
                let mut key = vec![0; key_size_needed(1_000)];
                write_key(&mut key, number);
                key
            })
            .collect();
        assert!(all.is_sorted(), "keys sort in numeric order");
        all.dedup();
        assert_eq!(all.len(), 1_000);
    }

    #[test]
    fn values_are_printable_fixed_size_and_distinct() {
        let values = Values::new(100, 1);
        let mut rng = StdRng::seed_from_u64(2);
        let first = values.pick(&mut rng).to_vec();
        let second = values.pick(&mut rng).to_vec();
        assert_ne!(first, second);
        assert!(first.iter().chain(&second).all(|byte| ALPHABET.contains(byte)));
        assert_eq!((first.len(), second.len(), values.size()), (100, 100, 100));
        assert_eq!(Values::new(0, 1).pick(&mut rng), b"");
    }

    #[test]
    fn requests_place_key_and_value() {
        for (operation, expected) in [
            (Operation::Put, "PUT /v1/kv/b042 xyz"),
            (Operation::Get, "GET /v1/kv/b042 "),
            (Operation::GetLocal, "GET /v1/kv/b042?consistency=local "),
            (Operation::BasePut, r#"POST /write {"Put":{"key":"b042","value":"xyz"}}"#),
            (Operation::BaseRead, r#"POST /read "b042""#),
        ] {
            let (head, body) = operation.request("b042", "xyz".into());
            let (method, uri) = (head.method_ref().unwrap(), head.uri_ref().unwrap());
            assert_eq!(format!("{method} {uri} {}", String::from_utf8_lossy(&body)), expected);
        }
    }

    #[test]
    fn response_is_classified_by_status_and_body() {
        use Operation::{BasePut, BaseRead, Get, Put};
        let classify = |operation: Operation, status, body: &[u8]| operation.classify(status, body, 3);
        assert_eq!(classify(Put, 201, br#"{"revision":7,"created":true,"version":1}"#), Verdict::Done);
        assert_eq!(classify(Put, 200, b"whatever"), Verdict::Wrong);
        assert_eq!(classify(Put, 503, b"{}"), Verdict::Rejected);
        assert_eq!(classify(Get, 200, b"abc"), Verdict::Done);
        assert_eq!(classify(Get, 200, b"abcd"), Verdict::Wrong);
        assert_eq!(classify(Get, 404, br#"{"error":{"code":"not_found"}}"#), Verdict::Absent);
        assert_eq!(classify(Get, 404, b"no such route"), Verdict::Rejected);
        assert_eq!(classify(BasePut, 200, b"\"Ok\""), Verdict::Done);
        assert_eq!(classify(BasePut, 200, b"\"No\""), Verdict::Wrong);
        assert_eq!(classify(BaseRead, 200, br#"{"Ok":"abc"}"#), Verdict::Done);
        assert_eq!(classify(BaseRead, 200, br#"{"Ok":""}"#), Verdict::Absent);
        assert_eq!(classify(BaseRead, 200, br#"{"Ok":"ab"}"#), Verdict::Wrong);
    }
}
