//! The reference model, which keeps every version of every key in memory, and the strategies that drive it
//! and the store.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::{ChangeKind, KeyValue, KeyVersion, OLDEST_REVISION, Page, RangeQuery, Record};

/// One command of a batch.
#[derive(Debug, Clone)]
pub(super) enum Op {
    Get(Bytes),
    Put {
        key: Bytes,
        value: Bytes,
        lease: i64,
    },
    Delete(Bytes),
    /// Bumps the revision by this much. Zero or less requests a revision already reached.
    Bump(i64),
}

/// One step of a test run.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Batch(Vec<Op>),
    Flush,
    Restart,
    Crash,
}

/// Uses few keys so that they collide often. They include prefixes of one another and bytes that the encoding
/// escapes.
fn key() -> impl Strategy<Value = Bytes> {
    proptest::sample::select(vec![
        Bytes::from_static(b"a"),
        Bytes::from_static(b"a\0"),
        Bytes::from_static(b"a\0\x01"),
        Bytes::from_static(b"a\0\xff"),
        Bytes::from_static(b"ab"),
        Bytes::from_static(b"b"),
        Bytes::from_static(b"\0"),
        Bytes::from_static(b"\xff\xff"),
    ])
}

/// Mostly small values, and sometimes one large enough to trigger a flush.
fn value() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        9 => vec(any::<u8>(), 0..6).prop_map(Bytes::from),
        1 => any::<u8>().prop_map(|byte| Bytes::from(vec![byte; 50_000])),
    ]
}

pub(super) fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        10 => key().prop_map(Op::Get),
        50 => (key(), value(), 0_i64..3).prop_map(|(key, value, lease)| Op::Put { key, value, lease }),
        30 => key().prop_map(Op::Delete),
        1 => (-2_i64..6).prop_map(Op::Bump),
    ]
}

pub(super) fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        12 => vec(op(), 0..6).prop_map(Step::Batch),
        1 => Just(Step::Flush),
        1 => Just(Step::Restart),
        1 => Just(Step::Crash),
    ];
    vec(step, 1..25)
}

pub(super) fn query() -> impl Strategy<Value = RangeQuery> {
    (
        prop_oneof![Just(Bytes::new()), key()],
        proptest::option::of(key()),
        proptest::option::of(0_i64..200),
        prop_oneof![0_usize..5, Just(usize::MAX)],
        prop_oneof![0_usize..20, Just(usize::MAX)],
        any::<bool>(),
        any::<bool>(),
    )
        .prop_map(|(start, end, at, limit, max_bytes, keys_only, count_only)| RangeQuery {
            start,
            end,
            at,
            limit,
            max_bytes,
            separator: None,
            keys_only,
            count_only,
        })
}

/// The full write history.
#[derive(Debug, Clone)]
pub(super) struct Model {
    pub(super) revision: i64,
    /// The oldest readable revision.
    pub(super) oldest: i64,
    /// The changes since `oldest`.
    pub(super) changes: Vec<(i64, ChangeKind, Bytes)>,
    versions: BTreeMap<Bytes, BTreeMap<i64, Option<Record>>>,
}

impl Default for Model {
    fn default() -> Self {
        let (changes, versions) = (Vec::new(), BTreeMap::new());
        Self { revision: OLDEST_REVISION, oldest: OLDEST_REVISION, changes, versions }
    }
}

impl Model {
    pub(super) fn put(&mut self, key: &Bytes, value: &Bytes, lease: i64) -> Record {
        let previous = self.get(key, self.revision);
        self.revision += 1;
        let record = Record {
            value: value.clone(),
            create_revision: previous.as_ref().map_or(self.revision, |record| record.create_revision),
            mod_revision: self.revision,
            version: previous.map_or(1, |record| record.version + 1),
            lease,
        };
        self.changes.push((self.revision, ChangeKind::Put, key.clone()));
        self.versions.entry(key.clone()).or_default().insert(self.revision, Some(record.clone()));
        record
    }

    pub(super) fn delete(&mut self, key: &Bytes) -> Option<Record> {
        let previous = self.get(key, self.revision)?;
        self.revision += 1;
        self.changes.push((self.revision, ChangeKind::Delete, key.clone()));
        self.versions.entry(key.clone()).or_default().insert(self.revision, None);
        Some(previous)
    }

    pub(super) fn bump(&mut self, revision: i64) {
        if revision > self.revision {
            (self.revision, self.oldest) = (revision, revision);
            self.changes = vec![(revision, ChangeKind::Delete, Bytes::new())];
        }
    }

    /// Discards the history before `revision`.
    pub(super) fn compact(&mut self, revision: i64) {
        self.oldest = revision;
        self.changes.retain(|(at, _, _)| *at >= revision);
    }

    /// Discards the history after `revision`.
    pub(super) fn rewind(&mut self, revision: i64) {
        self.revision = revision;
        self.changes.retain(|(at, _, _)| *at <= revision);
        for versions in self.versions.values_mut() {
            versions.retain(|at, _| *at <= revision);
        }
    }

    /// Returns every key that ever existed.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.versions.keys()
    }

    pub(super) fn get(&self, key: &[u8], at: i64) -> Option<Record> {
        self.versions.get(key)?.range(..=at).next_back()?.1.clone()
    }

    /// Returns the readable versions of `key`, newest first.
    pub(super) fn versions(&self, key: &[u8]) -> Vec<KeyVersion> {
        let Some(all) = self.versions.get(key) else { return Vec::new() };
        let since = all.range(self.oldest + 1..).rev();
        // The version that was current at the oldest revision, if any.
        let first = all.range(..=self.oldest).next_back().filter(|(_, record)| record.is_some());
        let version = |(revision, record): (&i64, &Option<Record>)| KeyVersion {
            revision: *revision,
            record: record.clone(),
            author: None,
        };
        since.chain(first).map(version).collect()
    }

    pub(super) fn range(&self, query: &RangeQuery, at: i64) -> Vec<KeyValue> {
        self.keys()
            .filter(|key| **key >= query.start && query.end.as_ref().is_none_or(|end| *key < end))
            .filter_map(|key| Some(KeyValue { key: key.clone(), record: self.get(key, at)? }))
            .collect()
    }

    pub(super) fn page(&self, query: &RangeQuery) -> Page {
        let at = query.at.unwrap_or(self.revision);
        let mut page = Page { revision: self.revision, at, items: Vec::new(), more: false, count: None };
        let all = self.range(query, at);
        if query.count_only {
            page.count = Some(all.len() as u64);
            return page;
        }
        let mut bytes = 0;
        for mut item in all {
            if query.keys_only {
                item.record.value = Bytes::new();
            }
            bytes += item.key.len() + item.record.value.len();
            if page.items.len() >= query.limit || (bytes > query.max_bytes && !page.items.is_empty()) {
                page.more = true;
                break;
            }
            page.items.push(item);
        }
        page
    }
}
