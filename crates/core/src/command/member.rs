//! Member attributes, as in etcd: a member's name and the URLs at which peers and clients reach it.
//!
//! Raft knows a member by its id and one address. The peer URLs list every way to reach it, and the other
//! attributes affect only member listings. A node started with etcd's flags publishes its own. A member that
//! was added has attributes before it starts. Pending address updates are stored alongside them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::NodeId;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};

/// Maximum id derived from URLs: the largest integer that JSON clients represent exactly.
const MAX_ID: NodeId = (1 << 53) - 1;

/// A member's name and URLs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAttributes {
    /// The name given by the operator; empty until the member has started.
    pub name: String,
    /// The URLs at which peers reach it.
    pub peer_urls: Vec<String>,
    /// The peer URLs from before an update, until the member has responded at a new one.
    pub former_peer_urls: Vec<String>,
    /// The URLs at which clients reach it.
    pub client_urls: Vec<String>,
    /// Whether the member is to become a voter, until it starts; `None` once it has published its own
    /// attributes.
    pub will_vote: Option<bool>,
}

/// A pending update of a member's address.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressUpdate {
    /// Member id.
    pub id: NodeId,
    /// The new peer address, as `host:port`.
    pub addr: String,
}

/// A change to member attributes, to the intent to vote, or to the pending address update.
///
/// Apply checks the condition of each change, because whatever its proposer has read may be stale by then. A *pending*
/// member has attributes, but is not in Raft's membership yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberChange {
    /// Adds a pending member, unless another member has its ID or one of its addresses.
    Add {
        /// Member id.
        id: NodeId,
        /// The new attributes.
        attributes: Box<MemberAttributes>,
    },
    /// Removes a member if it is still pending.
    Remove {
        /// Member id.
        id: NodeId,
        /// The term of the leader that removes it. In another term, the change is a no-op.
        term: u64,
    },
    /// Sets or clears the pending address update by compare-and-swap. It is a no-op if another change came
    /// first.
    UpdateAddress {
        /// The update that must currently be stored.
        expected: Option<AddressUpdate>,
        /// The update that replaces it.
        next: Option<AddressUpdate>,
    },
    /// Sets a running member's name and client URLs, and its peer URLs only if it has none. They may have been
    /// updated while it was down. It is a no-op if the member has been removed.
    Publish {
        /// Member id.
        id: NodeId,
        /// The attributes that it was started with.
        attributes: Box<MemberAttributes>,
    },
    /// Replaces a member's peer URLs, unless another member has one of their addresses. A member that has joined keeps
    /// those that it had as its former ones.
    SetPeerUrls {
        /// Member id.
        id: NodeId,
        /// The new URLs.
        urls: Vec<String>,
    },
    /// Forgets a member's former peer URLs. It is a no-op if its URLs have been updated again.
    ConfirmPeerUrls {
        /// Member id.
        id: NodeId,
        /// The URLs, at one of which it has responded.
        urls: Vec<String>,
    },
    /// Removes the attributes of a member that runs without etcd's flags. It is a no-op if the member has been removed.
    Unpublish {
        /// Member id.
        id: NodeId,
    },
    /// Records whether a learner, or a node that is about to become one, is to be promoted once it has caught up.
    SetIntent {
        /// Member id.
        id: NodeId,
        /// Whether it is to vote. The intent of a node that has joined cannot be withdrawn.
        votes: bool,
        /// The term of the leader that adds the node. In another term, the change is a no-op.
        term: u64,
    },
}

impl Encode for AddressUpdate {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.id).field(&self.addr);
    }
}

impl AddressUpdate {
    /// Decodes the output of [`Encode::encode_to`].
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { id: r.u64("member")?, addr: r.string("address")? })
    }
}

impl MemberAttributes {
    /// Appends the encoding used on disk and on the wire.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.name).list(&self.peer_urls).list(&self.client_urls).field(&self.will_vote);
        out.list(&self.former_peer_urls);
    }

    /// Decodes the output of [`Self::encode_to`].
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            name: r.string("name")?,
            peer_urls: r.list("peer URLs", |r| r.string("URL"))?,
            client_urls: r.list("client URLs", |r| r.string("URL"))?,
            will_vote: r.option("vote", |r| r.bool("vote"))?,
            former_peer_urls: r.list("former peer URLs", |r| r.string("URL"))?,
        })
    }

    /// Returns the addresses of the peer URLs that can be dialed.
    pub fn peer_addrs(&self) -> impl Iterator<Item = String> {
        self.peer_urls.iter().filter_map(|url| dial_addr(url))
    }
}

impl Encode for MemberChange {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Add { id, attributes } => attributes.encode_to(out.tag(1).field(id)),
            Self::Remove { id, term } => term.encode_to(out.tag(2).field(id)),
            Self::UpdateAddress { expected, next } => next.encode_to(out.tag(3).field(expected)),
            Self::Publish { id, attributes } => attributes.encode_to(out.tag(4).field(id)),
            Self::SetPeerUrls { id, urls } => {
                out.tag(5).field(id).list(urls);
            }
            Self::ConfirmPeerUrls { id, urls } => {
                out.tag(6).field(id).list(urls);
            }
            Self::Unpublish { id } => id.encode_to(out.tag(7)),
            Self::SetIntent { id, votes, term } => term.encode_to(out.tag(8).field(id).field(votes)),
        }
    }
}

impl MemberChange {
    /// The term of a removal in the earlier layout of format 1, which has none and applies in any. No leader has it.
    pub const ANY_TERM: u64 = 0;

    /// Decodes the output of [`Encode::encode_to`].
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("member change")? {
            1 => Ok(Self::Add { id: r.u64("member")?, attributes: MemberAttributes::decode_from(r)?.into() }),
            2 => Ok(Self::Remove {
                id: r.u64("member")?,
                term: if r.remaining() == 0 { Self::ANY_TERM } else { r.u64("term")? },
            }),
            3 => Ok(Self::UpdateAddress {
                expected: r.option("move", AddressUpdate::decode_from)?,
                next: r.option("move", AddressUpdate::decode_from)?,
            }),
            4 => Ok(Self::Publish {
                id: r.u64("member")?,
                attributes: MemberAttributes::decode_from(r)?.into(),
            }),
            5 => Ok(Self::SetPeerUrls {
                id: r.u64("member")?,
                urls: r.list("peer URLs", |r| r.string("URL"))?,
            }),
            6 => Ok(Self::ConfirmPeerUrls {
                id: r.u64("member")?,
                urls: r.list("peer URLs", |r| r.string("URL"))?,
            }),
            7 => Ok(Self::Unpublish { id: r.u64("member")? }),
            8 => Ok(Self::SetIntent { id: r.u64("member")?, votes: r.bool("vote")?, term: r.u64("term")? }),
            tag => Err(DecodeError::UnknownTag { field: "member change", tag }),
        }
    }
}

/// Returns the `host:port` of a URL, or the path of a Unix socket.
pub fn url_addr(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, addr)| addr).trim_end_matches('/')
}

/// Returns the `host:port` that peers dial for a peer URL, or `None` for a Unix socket or port 0. As in Go, a
/// wildcard address means this machine.
pub fn dial_addr(url: &str) -> Option<String> {
    if !url.starts_with("http") {
        return None;
    }
    let addr = url_addr(url);
    let (host, port) =
        addr.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok_and(|port| port > 0))?;
    let is_wildcard = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    Some(if is_wildcard { format!("127.0.0.1:{port}") } else { addr.to_owned() })
}

/// Derives a member id from its peer URLs. The id is independent of their order and scheme, so that all nodes
/// agree on it and a cluster can switch to TLS.
pub fn member_id(peer_urls: &[String]) -> NodeId {
    let mut addrs: Vec<_> = peer_urls.iter().map(|url| url_addr(url).to_ascii_lowercase()).collect();
    addrs.sort();
    addrs.dedup();
    let digest: [u8; 32] = Sha256::digest(addrs.join(",").as_bytes()).into();
    let number = digest.first_chunk().map_or(0, |bytes| NodeId::from_be_bytes(*bytes));
    // Zero is not a valid node id.
    (number & MAX_ID).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn member_id_is_stable_and_derived_from_peer_urls() {
        let id = |urls: &[&str]| member_id(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>());
        assert_eq!(id(&["http://10.0.0.1:2380"]), 2_278_010_605_977_880);
        assert_eq!(id(&["https://10.0.0.1:2380/"]), id(&["http://10.0.0.1:2380"]));
        assert_eq!(id(&["http://B:1", "http://a:1"]), 4_424_701_339_793_516);
        assert_eq!(id(&["http://a:1", "http://b:1"]), 4_424_701_339_793_516);
        assert_ne!(id(&["http://a:1"]), id(&["http://a:2"]));
    }
}
