//! The JSON types of Kvorum's HTTP API that the server and its clients share.
//!
//! ```
//! use kvorum_api::ErrorCode;
//!
//! assert_eq!(ErrorCode::from("compacted"), ErrorCode::Compacted);
//!
//! // A newer server may send a code that this release does not know.
//! assert_eq!(ErrorCode::from("newly_added").as_str(), "newly_added");
//! ```
//!
//! The documentation of these types is also the `OpenAPI` description. Responses with keys or values are not here:
//! the server serializes those from borrowed data, and the client decodes them into bytes and [`Item`]s.

mod advice;
mod backup;
mod backup_verdict;
mod bytes_field;
mod cluster;
mod error_code;
mod item;
mod kv;
mod load;
mod maintenance;
mod txn;

pub use advice::*;
pub use backup::*;
pub use backup_verdict::*;
pub use bytes_field::*;
pub use cluster::*;
pub use error_code::*;
pub use item::*;
pub use kv::*;
pub use load::*;
pub use maintenance::*;
pub use txn::*;
