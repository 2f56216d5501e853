//! JSON representation of a watch event.

use kvorum_mvcc::ChangeKind;
use serde::Serialize;
use utoipa::ToSchema;

use crate::network::v1::kv::{InBase64, Item, text_or_base64};
use crate::watch::WatchEvent;

/// A change to a key.
#[derive(Serialize, ToSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(in crate::network) enum EventBody<'a> {
    /// The key was set.
    Put {
        /// The new key-value pair.
        #[serde(flatten)]
        item: Item<'a>,
        /// The previous key-value pair, if it was requested, existed and is still available.
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Item<'a>>,
    },
    /// The key was deleted.
    Delete {
        /// The key, if it is valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<&'a str>,
        /// The key in base64, if it is not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        key_base64: Option<InBase64<'a>>,
        /// The revision that deleted the key.
        mod_revision: i64,
        /// The previous key-value pair, if it was requested and is still available.
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Item<'a>>,
    },
}

impl<'a> EventBody<'a> {
    pub(super) fn new(event: &'a WatchEvent) -> Self {
        let previous = event.previous().map(|record| Item::from_parts(event.key(), record, false));
        Self::build(event, previous, false)
    }

    /// Returns the event without its potentially large parts: the value and the previous key-value pair.
    pub(super) fn without_values(event: &'a WatchEvent) -> Self {
        Self::build(event, None, true)
    }

    fn build(event: &'a WatchEvent, previous: Option<Item<'a>>, keys_only: bool) -> Self {
        match (event.kind(), event.record()) {
            (ChangeKind::Put, Some(record)) => {
                Self::Put { item: Item::from_parts(event.key(), record, keys_only), previous }
            }
            (ChangeKind::Put | ChangeKind::Delete, _) => {
                let (key, key_base64) = text_or_base64(event.key());
                Self::Delete { key, key_base64, mod_revision: event.revision(), previous }
            }
        }
    }
}
