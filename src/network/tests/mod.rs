//! Tests of the HTTP API over real sockets, backed by a real single-voter cluster.
//!
//! Where it matters, requests are written as raw bytes, to test what any client can send rather than what a
//! client library would.

mod backup;
mod base_api;
mod batch;
mod cluster;
mod connections;
mod console;
mod cors;
mod etcd_gateway;
mod fixture;
mod history;
mod keys;
mod leaderless;
mod leases;
mod lifecycle;
mod listing;
mod malformed_requests;
mod members;
mod openapi;
mod raw_client;
mod tls;
mod txn;
mod usage;
mod watch;

use std::time::{Duration, Instant};

use serde_json::Value;

use self::fixture::{Fixture, Setup, limits, options};
use self::raw_client::{Client, RawResponse};

impl RawResponse {
    /// Asserts that the response is a well-formed error with this status and code, and returns its details.
    #[track_caller]
    fn error(&self, status: u16, code: &str) -> Value {
        let json = self.json();
        assert_eq!((self.status, json["error"]["code"].as_str()), (status, Some(code)), "{json}");
        assert!(!json["error"]["message"].as_str().unwrap().is_empty());
        assert_eq!(self.header("content-type"), Some("application/json"));
        assert_eq!(json.as_object().unwrap().len(), 1, "the body must contain only the error");
        let details = json["error"]["details"].clone();
        assert!(details.is_object());
        details
    }

    /// Returns the error message.
    fn message(&self) -> String {
        self.json()["error"]["message"].as_str().unwrap().to_owned()
    }
}

/// Waits until `condition` holds.
#[track_caller]
fn eventually(condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < Duration::from_secs(30), "timed out waiting for the condition");
        std::thread::yield_now();
    }
}
