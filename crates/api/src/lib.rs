//! The JSON types of Kvorum's HTTP API that the server and its clients share.
//!
//! Their documentation is also the `OpenAPI` description. Types that contain keys or values are not here: the server
//! serializes those from borrowed data, and the client decodes them into bytes.

mod advice;
mod backup;
mod cluster;
mod error_code;
mod kv;
mod maintenance;

pub use advice::*;
pub use backup::*;
pub use cluster::*;
pub use error_code::*;
pub use kv::*;
pub use maintenance::*;
