//! Writes the data directories of a stopped etcd cluster, whose members have any addresses and any data.

use std::fs::{self, File};
use std::path::Path;

use kvorum_etcd_snapshot::{EtcdDir, Event, KeyValue, Lease, Revision, SnapshotInfo, Writer};
use prost::encoding::{bytes, uint64};
use serde_json::{Map, Value, json};

use super::Member;

/// The types of WAL records.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const CHECKSUM: u64 = 4;
const SNAPSHOT: u64 = 5;
/// The data of an entry that puts a key.
const PUT_REQUEST: &[u8] = b"\x22\x00";

/// The data of one member.
#[derive(Clone, Default)]
pub(super) struct EtcdData {
    /// The put at each revision from 2 on. Their keys must differ.
    pub(super) puts: Vec<KeyValue>,
    /// The IDs of the leases.
    pub(super) leases: Vec<i64>,
    pub(super) compact_revision: Option<i64>,
    /// Index of the last entry in the database.
    pub(super) applied_index: u64,
    /// Index of the last put in the WAL. Only empty entries follow it.
    pub(super) last_change: u64,
    /// Whether it is as `etcdutl snapshot restore` leaves it.
    pub(super) is_restored: bool,
}

impl EtcdData {
    /// Returns data in which the keys `k0`, `k1`, … have these `values`.
    pub(super) fn with_values(values: &[&'static str]) -> Self {
        let put = |(revision, value): (i64, &&'static str)| KeyValue {
            key: format!("k{}", revision - 2).into(),
            value: (*value).into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        let index = values.len() as u64 + 1;
        Self {
            puts: (2..).zip(values).map(put).collect(),
            applied_index: index,
            last_change: index,
            ..Self::default()
        }
    }

    fn write_database(&self, dir: &Path) {
        let info = SnapshotInfo {
            term: 2,
            applied_index: self.applied_index,
            compact_revision: self.compact_revision,
            cluster_version: None,
            members: Vec::new(),
        };
        let file = File::create_new(EtcdDir::database_path(dir)).unwrap();
        let mut writer = Writer::new(file, info).unwrap();
        for put in &self.puts {
            writer.push(Revision { main: put.mod_revision, sub: 0 }, &Event::Put(put.clone())).unwrap();
        }
        for &id in &self.leases {
            writer.lease(&Lease { id, ttl: 60, remaining_ttl: 0 }).unwrap();
        }
        writer.finish().unwrap();
    }

    /// Writes the WAL of `member_id`, and a snapshot with the v2 `store`.
    fn write_log(&self, dir: &Path, member_id: u64, store: &Value) {
        let (index, term) = if self.is_restored { (self.applied_index, 1) } else { (1, 2) };
        let snapshot = message(&[], &[(1, store.to_string().into_bytes())]);
        let snap_file = message(&[(1, crc32c(0, &snapshot).into())], &[(2, snapshot)]);
        fs::write(dir.join(format!("member/snap/{term:016x}-{index:016x}.snap")), snap_file).unwrap();

        let mut records = vec![(CHECKSUM, Vec::new()), (METADATA, message(&[(1, member_id), (2, 7)], &[]))];
        for at in 1..=self.applied_index.max(self.last_change) {
            let request = if at <= self.last_change { PUT_REQUEST.to_vec() } else { Vec::new() };
            records.push((ENTRY, message(&[(2, term), (3, at)], &[(4, request)])));
        }
        records.push((SNAPSHOT, message(&[(1, index), (2, term)], &[])));

        let mut wal = Vec::new();
        let mut checksum = 0;
        for (kind, data) in records {
            checksum = crc32c(checksum, &data);
            let record = message(&[(1, kind), (2, checksum.into())], &[(3, data)]);
            wal.extend((record.len() as u64).to_le_bytes());
            wal.extend(record);
            wal.resize(wal.len().next_multiple_of(8), 0);
        }
        fs::write(dir.join("member/wal/0000000000000000-0000000000000000.wal"), wal).unwrap();
    }
}

/// Returns the members `a`, `b` and `c` of one cluster, which have this `data`.
pub(super) fn cluster_of_etcd(dir: &Path, data: &[EtcdData; 3]) -> [Member; 3] {
    let members = ["a", "b", "c"].map(|name| Member::new(dir, name));

    // etcd keeps its membership in the v2 store.
    let leaf = |value: Value| json!({ "Value": value.to_string() });
    let parent = |children: Value| json!({ "Value": "", "Children": children });
    let mut listed = Map::new();
    for (id, member) in (1_u64..).zip(&members) {
        let attributes = json!({
            "raftAttributes": leaf(json!({ "peerURLs": [member.peer_url] })),
            "attributes": leaf(json!({ "name": member.name })),
        });
        listed.insert(id.to_string(), parent(attributes));
    }
    let cluster = parent(json!({ "members": parent(Value::Object(listed)) }));
    let store = json!({ "Root": parent(json!({ "0": cluster })) });

    for (id, (member, data)) in (1..).zip(members.iter().zip(data)) {
        for name in ["member/snap", "member/wal"] {
            fs::create_dir_all(member.data().join(name)).unwrap();
        }
        data.write_database(&member.data());
        data.write_log(&member.data(), id, &store);
    }
    members
}

/// Encodes a Protobuf message with these numbers and byte strings, by field number.
fn message(numbers: &[(u32, u64)], strings: &[(u32, Vec<u8>)]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (field, number) in numbers {
        uint64::encode(*field, number, &mut encoded);
    }
    for (field, string) in strings {
        bytes::encode(*field, string, &mut encoded);
    }
    encoded
}

/// Continues the CRC-32C `previous` with `data`.
fn crc32c(previous: u32, data: &[u8]) -> u32 {
    let mut crc = !previous;
    for byte in data {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = (crc >> 1) ^ (0x82f6_3b78 * (crc & 1));
        }
    }
    !crc
}
