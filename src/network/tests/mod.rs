//! The front over real sockets, with a real node behind it: the only voter of its cluster.
//!
//! Requests are written byte by byte where that matters, so that what is tested
//! is what a client can do and not what a client library would.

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
mod watch;

use std::time::{Duration, Instant};

use serde_json::Value;

use self::fixture::{Fixture, Setup, limits, options};
use self::raw_client::{Answer, Client};

impl Answer {
    /// Checks that this is a documented error, and returns its details.
    #[track_caller]
    fn error(&self, status: u16, code: &str) -> Value {
        let json = self.json();
        assert_eq!((self.status, json["error"]["code"].as_str()), (status, Some(code)), "{json}");
        assert!(!json["error"]["message"].as_str().unwrap().is_empty());
        assert_eq!(self.header("content-type"), Some("application/json"));
        assert_eq!(json.as_object().unwrap().len(), 1, "only the error");
        let details = json["error"]["details"].clone();
        assert!(details.is_object());
        details
    }

    /// The message of an error.
    fn message(&self) -> String {
        self.json()["error"]["message"].as_str().unwrap().to_owned()
    }
}

/// Waits until `condition` holds.
#[track_caller]
fn eventually(condition: impl Fn() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < Duration::from_secs(30), "it never came true");
        std::thread::yield_now();
    }
}
