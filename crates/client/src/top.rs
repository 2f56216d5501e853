//! A node's load in the last minute, by user, address or prefix.

use bytes::Bytes;
use serde::Deserialize;

use crate::credentials::AuthScope;
use crate::item::{Base64, text_or_base64};
use crate::request::ApiRequest;
use crate::{Client, Error, LoadCounts, TopBy, TopMember};

/// The load of one node's clients in the last minute.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Top {
    /// The node's ID.
    pub node_id: u64,
    /// Heaviest first. Their counts are exact if `other` is zero, and otherwise lower bounds.
    pub rows: Vec<TopRow>,
    /// The load that is in no row, because there were too many names.
    pub other: LoadCounts,
    /// The members that the node knows, each of which has counts of its own.
    pub members: Vec<TopMember>,
}

/// The load of one user, address or prefix.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "RowBody")]
#[non_exhaustive]
pub struct TopRow {
    /// Whose load it is.
    pub name: TopName,
    /// The counts.
    pub counts: LoadCounts,
}

/// Whose load a row has.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopName {
    /// A user, an IP address or a prefix. Keys without a slash have the empty prefix.
    Named(Bytes),
    /// Holders of the cluster secret.
    Operator,
    /// Clients without a user, or without an IP address.
    Unknown,
}

impl Client {
    /// Returns the last minute's load of the responding node; use [`Client::only`] to choose it.
    ///
    /// # Errors
    /// As for [`Client::slow_requests`], and `Api` with code `unknown_route` from a node of release 0.1.0.
    pub async fn top(&self, by: TopBy) -> Result<Top, Error> {
        let request = ApiRequest::read("/v1/top").parameter("by", Some(by.name()));
        self.execute(&request.with_scope(AuthScope::Admin)).await?.json()
    }
}

#[derive(Deserialize)]
struct RowBody {
    #[serde(alias = "user", alias = "address")]
    prefix: Option<String>,
    prefix_base64: Option<Base64>,
    #[serde(default)]
    operator: bool,
    #[serde(flatten)]
    counts: LoadCounts,
}

impl From<RowBody> for TopRow {
    fn from(RowBody { prefix, prefix_base64, operator, counts }: RowBody) -> Self {
        let unnamed = if operator { TopName::Operator } else { TopName::Unknown };
        Self { name: text_or_base64(prefix, prefix_base64).map_or(unnamed, TopName::Named), counts }
    }
}
