//! The method table: each method's gRPC and HTTP paths, and the conversion of its messages between JSON and
//! protobuf.

use bytes::Bytes;
use kvorum_json::Terse;
use prost::Message;
use serde::de::DeserializeOwned;
use thiserror::Error;

use crate::transcoder::{self, JsonEncodeError, Schema};

/// Maximum size of a request without values. It fits two keys of the maximum length, and as much again for names.
const MAX_SMALL_REQUEST_BYTES: usize = 256 << 10;
/// Maximum size of a request about members, whose lists grow when decoded. It fits the most and longest URLs twice.
const MAX_MEMBER_REQUEST_BYTES: usize = 32 << 10;

/// A method of a service.
#[derive(Debug)]
pub struct Method {
    /// Its gRPC path, such as `/etcdserverpb.KV/Range`.
    pub path: &'static str,
    /// The paths at which it accepts JSON by POST; empty if it is gRPC-only.
    pub http_paths: &'static [&'static str],
    /// Whether the client sends a stream of requests.
    pub client_streaming: bool,
    /// Whether the server sends a stream of responses.
    pub server_streaming: bool,
    /// Converts one JSON request to protobuf.
    ///
    /// Field names may be as defined or in camel case, unknown fields are ignored, and 64-bit integers may be
    /// strings or numbers.
    ///
    /// # Errors
    /// [`MalformedRequest`], with the location of the error.
    pub to_protobuf: fn(&[u8]) -> Result<Bytes, MalformedRequest>,
    /// The type of its responses.
    pub(crate) response: Schema,
}

impl Method {
    /// Returns the maximum size of a request as protobuf, or `None` if it carries values, whose limit is configured.
    pub fn max_request_bytes(&self) -> Option<usize> {
        match self.path {
            "/etcdserverpb.KV/Put"
            | "/etcdserverpb.KV/Txn"
            | "/v3electionpb.Election/Campaign"
            | "/v3electionpb.Election/Proclaim" => None,
            path if path.starts_with("/etcdserverpb.Cluster/") => Some(MAX_MEMBER_REQUEST_BYTES),
            _ => Some(MAX_SMALL_REQUEST_BYTES),
        }
    }

    /// Converts one protobuf response to JSON: field names as defined, 64-bit integers as strings, bytes as
    /// Base64, enums by name, and default values omitted.
    ///
    /// # Errors
    /// [`JsonEncodeError`] if the bytes are not such a message, or contain an unknown enum value.
    pub fn to_json(&self, response: &[u8]) -> Result<Vec<u8>, JsonEncodeError> {
        transcoder::to_json(self.response, response)
    }
}

/// JSON that is not a valid request for the method.
#[derive(Debug, Error)]
pub enum MalformedRequest {
    /// The body is not JSON, or not an object.
    #[error("{0}")]
    Json(#[from] serde_json::Error),
    /// A field has an invalid value.
    #[error("{field}: {problem}")]
    Field {
        /// The path of the field, such as `compare[0].version`.
        field: String,
        /// The error, with its line and column.
        problem: String,
    },
}

impl MalformedRequest {
    fn from_serde(error: serde_path_to_error::Error<Terse<serde_json::Error>>) -> Self {
        let field = error.path().to_string();
        let Terse(error) = error.into_inner();
        if error.is_syntax() || error.is_eof() || field == "." {
            return Self::Json(error);
        }
        Self::Field { field, problem: error.to_string() }
    }
}

/// Returns the method whose gRPC path is `path`.
pub fn method(path: &str) -> Option<&'static Method> {
    at_path(path).and_then(|index| METHODS.get(index))
}

/// Returns the method that accepts JSON at `http_path`. The `/v3beta` paths of etcd 3.3 map to the same
/// methods, as they still do in etcd.
pub fn method_at(http_path: &str) -> Option<&'static Method> {
    let index = match http_path.strip_prefix("/v3beta/") {
        Some(rest) => at_http_path(&format!("/v3/{rest}")),
        None => at_http_path(http_path),
    };
    index.and_then(|index| METHODS.get(index))
}

fn request<M: Message + DeserializeOwned>(json: &[u8]) -> Result<Bytes, MalformedRequest> {
    kvorum_json::check_names(json)?;
    let mut reader = serde_json::Deserializer::from_slice(json);
    let message: M =
        serde_path_to_error::deserialize(Terse(&mut reader)).map_err(MalformedRequest::from_serde)?;
    reader.end()?;
    Ok(message.encode_to_vec().into())
}

include!(concat!(env!("OUT_DIR"), "/methods.rs"));
