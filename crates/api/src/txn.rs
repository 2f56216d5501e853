//! The requests of `/v1/txn` and `/v1/batch`, which the client writes and the server reads.
//!
//! These types accept contradictory input, so that the server can reject it with its JSON path. Fields that have their
//! default are not written.

use std::ops::Not;

use serde::{Deserialize, Serialize};

use crate::{BytesField, CompareOperator, KeyRangeFields, SortTarget};

/// Declares a struct with the key range fields plus the given ones. A macro is needed because serde does not
/// support `deny_unknown_fields` together with `flatten`.
macro_rules! object_with_keys {
    ($(#[$meta:meta])* $name:ident { $($(#[$field_meta:meta])* $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Debug, Serialize, Deserialize)]
        #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
        #[serde(deny_unknown_fields)]
        pub struct $name {
            /// A single key, as UTF-8 text.
            #[serde(skip_serializing_if = "Option::is_none")]
            key: Option<String>,
            /// A single key, in base64.
            #[serde(skip_serializing_if = "Option::is_none")]
            key_base64: Option<String>,
            /// All keys with this prefix, as UTF-8 text; empty selects all keys.
            #[serde(skip_serializing_if = "Option::is_none")]
            prefix: Option<String>,
            /// All keys with this prefix, in base64.
            #[serde(skip_serializing_if = "Option::is_none")]
            prefix_base64: Option<String>,
            /// Inclusive start of a range, as UTF-8 text.
            #[serde(skip_serializing_if = "Option::is_none")]
            start: Option<String>,
            /// Inclusive start of a range, in base64.
            #[serde(skip_serializing_if = "Option::is_none")]
            start_base64: Option<String>,
            /// Exclusive end of the range, as UTF-8 text. Requires `start`.
            #[serde(skip_serializing_if = "Option::is_none")]
            end: Option<String>,
            /// Exclusive end of the range, in base64. Requires `start`.
            #[serde(skip_serializing_if = "Option::is_none")]
            end_base64: Option<String>,
            $($(#[$field_meta])* pub $field: $type,)*
        }

        impl $name {
            /// Creates the object for `keys`.
            pub fn new(keys: KeyRangeFields, $($field: $type),*) -> Self {
                Self {
                    key: keys.key.text,
                    key_base64: keys.key.base64,
                    prefix: keys.prefix.text,
                    prefix_base64: keys.prefix.base64,
                    start: keys.start.text,
                    start_base64: keys.start.base64,
                    end: keys.end.text,
                    end_base64: keys.end.base64,
                    $($field,)*
                }
            }

            /// Moves the key range fields out of `self`.
            pub fn take_keys(&mut self) -> KeyRangeFields {
                KeyRangeFields {
                    key: BytesField { text: self.key.take(), base64: self.key_base64.take() },
                    prefix: BytesField { text: self.prefix.take(), base64: self.prefix_base64.take() },
                    start: BytesField { text: self.start.take(), base64: self.start_base64.take() },
                    end: BytesField { text: self.end.take(), base64: self.end_base64.take() },
                }
            }
        }
    };
}

/// A transaction.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TxnBody {
    /// Conditions on the state before the transaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compare: Vec<CompareBody>,
    /// Operations to execute if all comparisons succeed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub then: Vec<OpBody>,
    /// Operations to execute otherwise.
    #[serde(default, rename = "else", skip_serializing_if = "Vec::is_empty")]
    pub otherwise: Vec<OpBody>,
}

object_with_keys! {
    /// A condition on a key, or on every key in a range. For a missing key, all numeric targets are zero and
    /// any value comparison fails.
    CompareBody {
        /// The attribute of the key to compare.
        target: CompareTarget,
        /// The comparison operator, with the key's attribute on the left.
        relation: CompareOperator,
        /// The operand for the `value` target, as UTF-8 text.
        #[serde(skip_serializing_if = "Option::is_none")]
        value: Option<String>,
        /// The operand for the `value` target, in base64.
        #[serde(skip_serializing_if = "Option::is_none")]
        value_base64: Option<String>,
        /// The operand for all other targets.
        #[serde(skip_serializing_if = "Option::is_none")]
        number: Option<i64>,
    }
}

/// The attribute of a key to compare.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    /// Its value.
    Value,
    /// The number of writes since it was created.
    Version,
    /// The revision that created it.
    CreateRevision,
    /// The revision that last modified it.
    ModRevision,
    /// The lease it is attached to.
    Lease,
}

/// One operation. Exactly one field must be set.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct OpBody {
    /// Sets a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub put: Option<Box<PutBody>>,
    /// Deletes keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete: Option<Box<DeleteBody>>,
    /// Reads keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub get: Option<Box<GetBody>>,
    /// Runs a nested transaction.
    #[cfg_attr(feature = "openapi", schema(no_recursion))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub txn: Option<Box<TxnBody>>,
}

/// Sets a key.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PutBody {
    /// The key, as UTF-8 text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// The value, as UTF-8 text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<String>,
    /// The value in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_base64: Option<String>,
    /// ID of the lease to attach the key to; none if absent or zero.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<i64>,
    /// Keep the key's current value. The key must exist.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub keep_value: bool,
    /// Keep the key's current lease. The key must exist.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub keep_lease: bool,
    /// Return the previous key-value pair.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub previous: bool,
}

object_with_keys! {
    /// Deletes a range of keys.
    DeleteBody {
        /// Return the deleted key-value pairs.
        #[serde(default, skip_serializing_if = "Not::not")]
        previous: bool,
    }
}

object_with_keys! {
    /// Reads a range of keys.
    GetBody {
        /// Maximum number of keys to return, at least 1; unlimited if absent.
        #[cfg_attr(feature = "openapi", schema(minimum = 1))]
        #[serde(skip_serializing_if = "Option::is_none")]
        limit: Option<u64>,
        /// Read at this historical revision.
        #[cfg_attr(feature = "openapi", schema(minimum = 1))]
        #[serde(skip_serializing_if = "Option::is_none")]
        revision: Option<i64>,
        /// Omit the values.
        #[serde(default, skip_serializing_if = "Not::not")]
        keys_only: bool,
        /// Return only the number of keys.
        #[serde(default, skip_serializing_if = "Not::not")]
        count_only: bool,
        /// Sort order, applied before the limit; by key if absent.
        #[serde(skip_serializing_if = "Option::is_none")]
        sort_by: Option<SortTarget>,
        /// Sort in descending order.
        #[serde(default, skip_serializing_if = "Not::not")]
        descending: bool,
    }
}

/// The writes to execute.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchBody {
    /// The writes, in order.
    pub operations: Vec<BatchOp>,
}

/// One write. Exactly one field must be set.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BatchOp {
    /// Sets a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub put: Option<Box<PutBody>>,
    /// Deletes keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete: Option<Box<DeleteBody>>,
}

impl TxnBody {
    /// Serializes the request. Generic code is optimized with the crate that instantiates it, and this takes several times
    /// as long in a client that is optimized for size.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all fields are JSON types")
    }
}

impl BatchBody {
    /// Serializes the request, like [`TxnBody::to_json`].
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("all fields are JSON types")
    }
}
