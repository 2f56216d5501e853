//! Black-box conformance tests that check a server against etcd's behavior.
//!
//! [`differential`] sends the same requests to two servers and compares every response. The binary's
//! `watch` command checks etcd's watch guarantees with the torture's watchers and checkers. Neither depends
//! on the Kvorum server: both work on any server of the API, and are validated against etcd itself.

pub mod differential;
pub mod generate;
pub mod response;
pub mod server;
pub mod step;
pub mod users;
pub mod versions;
