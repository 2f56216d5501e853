//! Derives etcd's membership from its newest `*.snap` file and the later entries of its WAL.
//!
//! The database's own list does not suffice. In etcd 3.5 it misses promotions and URL updates, and after a restore by 3.4
//! it still has the former members.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use crate::record::Member;
use crate::wal_entry::{Attributes, ConfChange, Effect};

/// The actions of a [`ConfChange`]. A promotion is an addition of a voter.
const ADD_VOTER: i32 = 0;
const REMOVE: i32 = 1;
const UPDATE: i32 = 2;
const ADD_LEARNER: i32 = 3;

/// The names of the members in the database, by ID.
pub(crate) type StoredNames = BTreeMap<u64, String>;

/// A `*.snap` file.
#[derive(Message)]
struct SnapFile {
    /// CRC-32C of the snapshot.
    #[prost(uint32, tag = "1")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "2")]
    snapshot: Bytes,
}

#[derive(Message)]
struct RaftSnapshot {
    /// The [`V2Store`], as JSON.
    #[prost(bytes = "bytes", tag = "1")]
    data: Bytes,
    #[prost(message, required, tag = "2")]
    metadata: SnapshotMetadata,
}

#[derive(Message)]
struct SnapshotMetadata {
    #[prost(message, required, tag = "1")]
    conf_state: ConfState,
}

/// Raft's own view of the members, which decides the quorum.
#[derive(Message)]
struct ConfState {
    #[prost(uint64, repeated, tag = "2")]
    learners: Vec<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2Store {
    root: V2Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2Node {
    value: String,
    children: Option<BTreeMap<String, Self>>,
}

impl V2Node {
    fn child(&self, name: &str) -> Option<&Self> {
        self.children.as_ref()?.get(name)
    }
}

/// The `raftAttributes` of a member in the v2 store, or the context of a [`ConfChange`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RaftAttributes {
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(default)]
    is_learner: bool,
    #[serde(default)]
    is_promote: bool,
    #[serde(default)]
    name: String,
}

impl RaftAttributes {
    fn into_member(self, id: u64) -> Member {
        let Self { peer_urls, is_learner, name, .. } = self;
        Member { id, peer_urls: peer_urls.unwrap_or_default(), is_learner, name, client_urls: Vec::new() }
    }
}

/// The state that etcd keeps outside its database.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    /// The members as etcd lists them.
    members: BTreeMap<u64, Member>,
    /// In etcd 3.4 and 3.5, a learner whose URLs were updated is listed as a voter. It still does not vote, and cannot be
    /// promoted. That is assumed of all releases, because a learner taken for a voter could make a false majority.
    raft_learners: BTreeSet<u64>,
    /// Whether the snapshot has v2 keys, or one was written since.
    pub(crate) has_v2_keys: bool,
}

impl Membership {
    /// Decodes the contents of a `*.snap` file. Returns `None` if it is corrupt.
    pub(crate) fn from_snap_file(contents: Bytes) -> Option<Self> {
        let file =
            SnapFile::decode(contents).ok().filter(|it| crc32c::crc32c(&it.snapshot) == it.checksum)?;
        let RaftSnapshot { data, metadata } = RaftSnapshot::decode(file.snapshot).ok()?;
        let V2Store { root } = serde_json::from_slice(&data).ok()?;
        let mut members = BTreeMap::new();
        for (id, node) in root.child("0")?.child("members")?.children.as_ref()? {
            let id = u64::from_str_radix(id, 16).ok()?;
            let mut attributes: RaftAttributes =
                serde_json::from_str(&node.child("raftAttributes")?.value).ok()?;
            if let Some(published) = node.child("attributes") {
                attributes.name = serde_json::from_str::<Attributes>(&published.value).ok()?.name;
            }
            members.insert(id, attributes.into_member(id));
        }
        let keys = root.child("1").and_then(|keys| keys.children.as_ref());
        let raft_learners = BTreeSet::from_iter(metadata.conf_state.learners);
        Some(Self { members, raft_learners, has_v2_keys: keys.is_some_and(|keys| !keys.is_empty()) })
    }

    /// Returns the members by ascending ID, with the roles that they have in Raft.
    pub(crate) fn members(&self, stored: &StoredNames) -> Vec<Member> {
        let mut members: Vec<_> = self.members.values().cloned().collect();
        for member in &mut members {
            member.is_learner = self.raft_learners.contains(&member.id);
            // The snapshot of a restore has no names.
            if member.name.is_empty() {
                member.name = stored.get(&member.id).cloned().unwrap_or_default();
            }
        }
        members
    }

    /// Applies a committed entry, unless etcd has rejected it. Returns `None` if the entry is malformed.
    pub(crate) fn apply(&mut self, effect: &Effect, stored: &StoredNames) -> Option<()> {
        match effect {
            Effect::Membership(change) => return self.apply_change(change, stored),
            Effect::Publish { member_id, name } => {
                self.members.entry(*member_id).and_modify(|member| member.name.clone_from(name));
            }
            Effect::V2Write => self.has_v2_keys = true,
            Effect::Harmless | Effect::Change => {}
        }
        Some(())
    }

    fn apply_change(&mut self, change: &ConfChange, stored: &StoredNames) -> Option<()> {
        let id = change.member_id;
        if change.action == REMOVE {
            self.members.remove(&id);
            return Some(());
        }

        let context: RaftAttributes = serde_json::from_slice(&change.context).ok()?;
        let is_promotion = context.is_promote;
        let proposed = context.into_member(id);

        let others = || self.members.values().filter(|other| other.id != id);
        let is_url_taken =
            others().flat_map(|other| &other.peer_urls).any(|url| proposed.peer_urls.contains(url));
        // The limit is a flag of etcd, so only the database shows whether a second learner was within it.
        let exceeds_learner_limit = others().any(|other| other.is_learner) && !stored.contains_key(&id);

        // A committed change can still be invalid, and then has no effect.
        match (change.action, self.members.get_mut(&id)) {
            (ADD_VOTER, Some(member)) if is_promotion && member.is_learner => {
                member.is_learner = false;
                self.raft_learners.remove(&id);
            }
            (ADD_VOTER, None) if !is_promotion && !is_url_taken => {
                self.members.insert(id, proposed);
            }
            (ADD_LEARNER, None) if !is_url_taken && !exceeds_learner_limit => {
                self.members.insert(id, proposed);
                self.raft_learners.insert(id);
            }
            (UPDATE, Some(member)) if !is_url_taken => {
                member.peer_urls = proposed.peer_urls;
                member.is_learner = proposed.is_learner;
            }
            (ADD_VOTER | ADD_LEARNER | UPDATE, _) => {}
            _ => return None,
        }
        Some(())
    }
}
