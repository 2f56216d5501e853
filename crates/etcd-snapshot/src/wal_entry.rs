//! Classifies the Raft entries in etcd's WAL. An entry is a change unless it is known to be harmless.
//!
//! Field numbers are those of `raft.proto`, `raft_internal.proto` and `etcdserver.proto` in etcd 3.4 to 3.7.

use bytes::Bytes;
use prost::{DecodeError, Message};

/// Entry types.
const NORMAL: i32 = 0;
const CONF_CHANGE: i32 = 1;
/// The action of an alarm request that only lists the alarms.
const LIST_ALARMS: i32 = 0;

/// A Raft entry.
#[derive(Message)]
pub(crate) struct Entry {
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
    #[prost(uint64, tag = "3")]
    pub(crate) index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
}

/// A proposed membership change.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct ConfChange {
    #[prost(int32, tag = "2")]
    pub(crate) action: i32,
    #[prost(uint64, tag = "3")]
    pub(crate) member_id: u64,
    /// The member as JSON, except in a removal.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) context: Bytes,
}

/// What applying an entry can do. The WAL does not record whether etcd rejected it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// It changes no key, lease, user or voter.
    Harmless,
    /// A member publishes its name, which is harmless too.
    Publish {
        member_id: u64,
        name: String,
    },
    Membership(ConfChange),
    /// It writes a key through the v2 API, whose data is not in the database.
    V2Write,
    /// Anything else.
    Change,
}

/// The fields that a harmless v3 request can have.
#[derive(Message)]
struct HarmlessRequest {
    #[prost(uint64, optional, tag = "1")]
    id: Option<u64>,
    #[prost(bytes = "bytes", optional, tag = "100")]
    header: Option<Bytes>,
    #[prost(oneof = "Operation", tags = "10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301")]
    operation: Option<Operation>,
}

#[derive(prost::Oneof)]
enum Operation {
    #[prost(bytes = "bytes", tag = "10")]
    Alarm(Bytes),
    #[prost(bytes = "bytes", tag = "11")]
    LeaseCheckpoint(Bytes),
    #[prost(bytes = "bytes", tag = "1012")]
    Authenticate(Bytes),
    #[prost(bytes = "bytes", tag = "1013")]
    AuthStatus(Bytes),
    #[prost(bytes = "bytes", tag = "1102")]
    UserGet(Bytes),
    #[prost(bytes = "bytes", tag = "1106")]
    UserList(Bytes),
    #[prost(bytes = "bytes", tag = "1107")]
    RoleList(Bytes),
    #[prost(bytes = "bytes", tag = "1202")]
    RoleGet(Bytes),
    #[prost(bytes = "bytes", tag = "1300")]
    ClusterVersion(Bytes),
    #[prost(bytes = "bytes", tag = "1301")]
    Publish(Bytes),
}

#[derive(Message)]
struct AlarmRequest {
    #[prost(int32, tag = "1")]
    action: i32,
}

#[derive(Message)]
struct PublishRequest {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(message, required, tag = "2")]
    attributes: Attributes,
}

/// What a member publishes about itself: as Protobuf since etcd 3.6, and otherwise as JSON.
#[derive(Message, serde::Deserialize)]
pub(crate) struct Attributes {
    #[prost(string, tag = "1")]
    #[serde(default)]
    pub(crate) name: String,
}

/// A v2 request. It is either an entry's whole data, or field 2 of a v3 request.
#[derive(Message)]
struct V2Request {
    #[prost(bytes = "bytes", tag = "2")]
    method: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
}

impl Entry {
    /// Returns the entry's effect.
    ///
    /// # Errors
    /// [`DecodeError`] if it is a malformed membership change.
    pub(crate) fn effect(self) -> Result<Effect, DecodeError> {
        Ok(match self.kind {
            NORMAL if self.data.is_empty() => Effect::Harmless,
            NORMAL => v2_effect(&self.data).or_else(|| harmless_effect(&self.data)).unwrap_or(Effect::Change),
            CONF_CHANGE => Effect::Membership(ConfChange::decode(self.data)?),
            _ => Effect::Change,
        })
    }
}

/// Returns the effect of a harmless v3 request, or `None` for anything else.
fn harmless_effect(data: &Bytes) -> Option<Effect> {
    let request = HarmlessRequest::decode(data.clone()).ok()?;
    let has_unknown_fields = request.encoded_len() != data.len();
    if has_unknown_fields {
        return None;
    }

    match request.operation? {
        Operation::Alarm(alarm) => {
            (AlarmRequest::decode(alarm).ok()?.action == LIST_ALARMS).then_some(Effect::Harmless)
        }
        Operation::Publish(publish) => {
            let PublishRequest { member_id, attributes } = PublishRequest::decode(publish).ok()?;
            Some(Effect::Publish { member_id, name: attributes.name })
        }
        Operation::LeaseCheckpoint(_)
        | Operation::Authenticate(_)
        | Operation::AuthStatus(_)
        | Operation::UserGet(_)
        | Operation::UserList(_)
        | Operation::RoleList(_)
        | Operation::RoleGet(_)
        | Operation::ClusterVersion(_) => Some(Effect::Harmless),
    }
}

/// Returns the effect of a v2 read, or of a write to a known path, or `None` for anything else. Keys are under `/1`.
fn v2_effect(data: &Bytes) -> Option<Effect> {
    // Only a read can lack a path, so otherwise field 2 is a nested request.
    let outer = V2Request::decode(data.clone()).ok()?;
    let is_nested = outer.path.is_empty() && outer.method != "QGET";
    let request = if is_nested { V2Request::decode(outer.method).ok()? } else { outer };

    // etcd 3.4 logs such a read for every request to `/health`.
    if request.method == "QGET" {
        return Some(Effect::Harmless);
    }
    if !matches!(&*request.method, b"PUT" | b"POST") {
        return None;
    }
    let path = String::from_utf8_lossy(&request.path);
    match *path.splitn(5, '/').collect::<Vec<_>>() {
        ["", "1", ..] => Some(Effect::V2Write),
        ["", "0", "version"] => Some(Effect::Harmless),
        ["", "0", "members", id, "attributes"] => {
            let Attributes { name } = serde_json::from_slice(&request.value).ok()?;
            Some(Effect::Publish { member_id: u64::from_str_radix(id, 16).ok()?, name })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(tag: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
        let mut encoded = Vec::new();
        prost::encoding::bytes::encode(tag, &value.as_ref().to_vec(), &mut encoded);
        encoded
    }

    fn effect(fields: &[Vec<u8>]) -> Effect {
        Entry { kind: NORMAL, index: 1, data: fields.concat().into() }.effect().unwrap()
    }

    #[test]
    fn only_known_requests_are_harmless() {
        let harmless =
            (2..10_000).filter(|tag| effect(&[field(100, "h"), field(*tag, "")]) != Effect::Change);
        assert_eq!(harmless.collect::<Vec<_>>(), [10, 11, 1012, 1013, 1102, 1106, 1107, 1202, 1300, 1301]);
        assert_eq!(effect(&[field(10, AlarmRequest { action: 1 }.encode_to_vec())]), Effect::Change);
        assert_eq!(effect(&[field(1012, ""), field(4, "")]), Effect::Change);
        assert_eq!(Entry { kind: 2, ..Entry::default() }.effect(), Ok(Effect::Change));
    }

    #[test]
    fn v2_requests_are_classified_by_method_and_path() {
        for (method, path, expected) in [
            ("PUT", "/0/members/1f/attributes", Effect::Publish { member_id: 31, name: "a".to_owned() }),
            ("PUT", "/0/version", Effect::Harmless),
            ("POST", "/1/queue", Effect::V2Write),
            ("DELETE", "/0/version", Effect::Change),
            ("QGET", "", Effect::Harmless),
            ("QGET", "/1/key", Effect::Harmless),
            ("SYNC", "", Effect::Change),
        ] {
            let request = [field(2, method), field(3, path), field(4, r#"{"name":"a"}"#)];
            assert_eq!(effect(&request), expected);
            assert_eq!(effect(&[field(2, request.concat())]), expected);
        }
    }
}
