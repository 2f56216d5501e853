//! A change of a key, as a watch shows it in JSON.

use serde::Serialize;
use utoipa::ToSchema;

use crate::mvcc::ChangeKind;
use crate::network::v1::kv::{InBase64, Item, text_or_base64};
use crate::watch::WatchEvent;

/// A change of a key.
#[derive(Serialize, ToSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(in crate::network) enum EventBody<'a> {
    /// It was set.
    Put {
        /// The key as it is since.
        #[serde(flatten)]
        item: Item<'a>,
        /// The key as it was before, if that was asked for, is known and was anything.
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Item<'a>>,
    },
    /// It was removed.
    Delete {
        /// The key, if it is UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        key: Option<&'a str>,
        /// The key in base64, if it is not UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Option<String>)]
        key_base64: Option<InBase64<'a>>,
        /// The revision that removed it.
        mod_revision: i64,
        /// The key as it was before, if that was asked for and is known.
        #[serde(skip_serializing_if = "Option::is_none")]
        previous: Option<Item<'a>>,
    },
}

impl<'a> EventBody<'a> {
    pub(super) fn of(event: &'a WatchEvent) -> Self {
        let previous = event.previous().map(|record| Item::of_parts(event.key(), record, false));
        Self::with(event, previous, false)
    }

    /// The event without what may be long: values, and the key as it was before.
    pub(super) fn without_values(event: &'a WatchEvent) -> Self {
        Self::with(event, None, true)
    }

    fn with(event: &'a WatchEvent, previous: Option<Item<'a>>, keys_only: bool) -> Self {
        match (event.kind(), event.record()) {
            (ChangeKind::Put, Some(record)) => {
                Self::Put { item: Item::of_parts(event.key(), record, keys_only), previous }
            }
            (ChangeKind::Put | ChangeKind::Delete, _) => {
                let (key, key_base64) = text_or_base64(event.key());
                Self::Delete { key, key_base64, mod_revision: event.revision(), previous }
            }
        }
    }
}
