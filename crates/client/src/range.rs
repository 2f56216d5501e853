//! Key ranges, and their encoding in queries and JSON.

use bytes::Bytes;
use kvorum_api::{BytesField, KeyRangeFields};

use crate::request::ApiRequest;

/// The smallest possible key, since keys are never empty.
const FIRST_KEY: &[u8] = &[0];

/// A range of keys.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Range {
    /// Every key.
    #[default]
    All,
    /// A single key.
    Key(Bytes),
    /// Keys with this prefix.
    Prefix(Bytes),
    /// Keys from `start` (inclusive) to `end` (exclusive). Either may be unbounded.
    Between {
        /// Start of the range (inclusive).
        start: Option<Bytes>,
        /// End of the range (exclusive).
        end: Option<Bytes>,
    },
}

impl Range {
    /// Returns the range of a single key.
    pub fn key(key: impl AsRef<[u8]>) -> Self {
        Self::Key(Bytes::copy_from_slice(key.as_ref()))
    }

    /// Returns the range of the keys with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::Prefix(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// Adds the range to a list query, which has no single-key form.
    pub(crate) fn add_to_listing(&self, request: ApiRequest) -> ApiRequest {
        let Self::Key(key) = self else { return self.add_to_query(request) };
        let after = [key.as_ref(), FIRST_KEY].concat();
        request.bytes_parameter("start", Some(key)).bytes_parameter("end", Some(after))
    }

    /// Adds the range to a watch query.
    pub(crate) fn add_to_query(&self, request: ApiRequest) -> ApiRequest {
        match self {
            Self::All => request,
            Self::Key(key) => request.bytes_parameter("key", Some(key)),
            Self::Prefix(prefix) => request.bytes_parameter("prefix", Some(prefix)),
            Self::Between { start, end } => {
                // A watch accepts an end only together with a start.
                let start = start.as_deref().or(end.is_some().then_some(FIRST_KEY));
                request.bytes_parameter("start", start).bytes_parameter("end", end.as_ref())
            }
        }
    }

    /// Returns the range as JSON fields, where a start is always required.
    pub(crate) fn fields(&self) -> KeyRangeFields {
        let mut fields = KeyRangeFields::default();
        match self {
            Self::All => fields.start = BytesField::shorter(FIRST_KEY),
            Self::Key(key) => fields.key = BytesField::shorter(key),
            Self::Prefix(prefix) => fields.prefix = BytesField::shorter(prefix),
            Self::Between { start, end } => {
                fields.start = BytesField::shorter(start.as_deref().unwrap_or(FIRST_KEY));
                fields.end = end.as_deref().map_or_default(BytesField::shorter);
            }
        }
        fields
    }
}
