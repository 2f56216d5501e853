//! The cards of members: their names, and the URLs at which other members and clients reach them, as etcd
//! tells both.
//!
//! Raft knows members by number and address and needs no more, so a card changes nothing but lists. A node
//! that was started by etcd's options writes its own. A member that is to come has one before it runs.
//! The move of a member to another address is announced beside the cards.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::NodeId;
use crate::codec::{DecodeError, Encode, Reader, Writer as _};

/// The highest id that is made of URLs: programs that read JSON keep all up to it exact.
const MAX_ID: NodeId = (1 << 53) - 1;

/// The names of a member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberCard {
    /// The name that its operator gave it; empty as long as it has not started.
    pub name: String,
    /// The URLs at which the other members reach it.
    pub peer_urls: Vec<String>,
    /// The URLs at which clients reach it.
    pub client_urls: Vec<String>,
    /// Whether it is to vote, as long as it has not started; `None` if it has written the card itself.
    pub will_vote: Option<bool>,
}

/// The announced move of a member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberMove {
    /// The member.
    pub id: NodeId,
    /// The address at which peers are to reach it, `host:port`.
    pub addr: String,
}

/// A change of the cards, or of the announced move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberChange {
    /// Writes the card of a member, whether there was one or not.
    Write {
        /// The member.
        id: NodeId,
        /// Its card.
        attributes: MemberCard,
    },
    /// Removes a member's card, if there is one.
    Remove {
        /// The member.
        id: NodeId,
    },
    /// Announces a move or clears it. Does nothing if another change came first.
    UpdateAddress {
        /// The move that has to be stored now.
        expected: Option<MemberMove>,
        /// The move that takes its place.
        next: Option<MemberMove>,
    },
}

impl Encode for MemberMove {
    fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.id).field(&self.addr);
    }
}

impl MemberMove {
    /// Reads what [`Encode::encode_to`] wrote.
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { id: r.u64("member")?, addr: r.string("address")? })
    }
}

impl MemberCard {
    /// Appends the form that is stored and sent.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        out.field(&self.name).list(&self.peer_urls).list(&self.client_urls).field(&self.will_vote);
    }

    /// Reads what [`Self::encode_to`] wrote.
    pub fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            name: r.string("name")?,
            peer_urls: r.list("URLs for peers", |r| r.string("URL"))?,
            client_urls: r.list("URLs for clients", |r| r.string("URL"))?,
            will_vote: r.option("vote", |r| r.bool("vote"))?,
        })
    }
}

impl Encode for MemberChange {
    fn encode_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Write { id, attributes } => attributes.encode_to(out.tag(1).field(id)),
            Self::Remove { id } => id.encode_to(out.tag(2)),
            Self::UpdateAddress { expected, next } => next.encode_to(out.tag(3).field(expected)),
        }
    }
}

impl MemberChange {
    /// Reads what [`Encode::encode_to`] wrote.
    pub(super) fn decode_from(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("change of a card")? {
            1 => Ok(Self::Write { id: r.u64("member")?, attributes: MemberCard::decode_from(r)? }),
            2 => Ok(Self::Remove { id: r.u64("member")? }),
            3 => Ok(Self::UpdateAddress {
                expected: r.option("move", MemberMove::decode_from)?,
                next: r.option("move", MemberMove::decode_from)?,
            }),
            tag => Err(DecodeError::UnknownTag { field: "change of a card", tag }),
        }
    }
}

/// The `host:port` of a URL, or the path of a socket.
pub fn place_of(url: &str) -> &str {
    url.split_once("://").map_or(url, |(_, place)| place).trim_end_matches('/')
}

/// The id of the member that others reach at these URLs. Everybody derives the same one, in whatever order
/// the URLs stand, and whether TLS is spoken there or not: a cluster may go over to it.
pub fn member_id(peer_urls: &[String]) -> NodeId {
    let mut places: Vec<_> = peer_urls.iter().map(|url| place_of(url).to_ascii_lowercase()).collect();
    places.sort();
    places.dedup();
    let digest: [u8; 32] = Sha256::digest(places.join(",").as_bytes()).into();
    let number = digest.first_chunk().map_or(0, |bytes| NodeId::from_be_bytes(*bytes));
    // No node has the id 0.
    (number & MAX_ID).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_member_comes_of_where_others_reach_it_and_is_fixed_for_good() {
        let id = |urls: &[&str]| member_id(&urls.iter().map(|url| (*url).to_owned()).collect::<Vec<_>>());
        assert_eq!(id(&["http://10.0.0.1:2380"]), 2_278_010_605_977_880);
        assert_eq!(id(&["https://10.0.0.1:2380/"]), id(&["http://10.0.0.1:2380"]));
        assert_eq!(id(&["http://B:1", "http://a:1"]), 4_424_701_339_793_516);
        assert_eq!(id(&["http://a:1", "http://b:1"]), 4_424_701_339_793_516);
        assert_ne!(id(&["http://a:1"]), id(&["http://a:2"]));
    }
}
