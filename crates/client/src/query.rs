//! Percent-encoded query parameters.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::request::ApiRequest;

/// All characters except the unreserved ones.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

/// Percent-encodes bytes for use anywhere in a path or query.
pub(crate) fn encode(bytes: &[u8]) -> String {
    percent_encode(bytes, RESERVED).to_string()
}

/// Parameters are appended in call order; `None` values are omitted.
impl ApiRequest {
    pub(crate) fn bytes_parameter(mut self, name: &str, value: Option<impl AsRef<[u8]>>) -> Self {
        if let Some(value) = value {
            let separator = if self.path.contains('?') { '&' } else { '?' };
            self.path = format!("{}{separator}{name}={}", self.path, encode(value.as_ref()));
        }
        self
    }

    pub(crate) fn parameter(self, name: &str, value: Option<impl ToString>) -> Self {
        self.bytes_parameter(name, value.map(|value| value.to_string()))
    }

    pub(crate) fn flag(self, name: &str, on: bool) -> Self {
        self.parameter(name, on.then_some(true))
    }
}
