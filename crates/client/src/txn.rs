//! Transactions: a list of compares and two branches of operations, executed atomically.
//!
//! The client only builds a [`Txn`]; the cluster validates it. A compare that is false is not an error.

use bytes::Bytes;
use kvorum_api::{
    BytesField, CompareBody, CompareOperator as Relation, CompareTarget, DeleteBody, GetBody, OpBody,
    PutBody, SortTarget as SortBy, TxnBody,
};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::protocol_error;
use crate::request::{ApiRequest, Effect};
use crate::{Client, Consistency, Error, Item, Range};

const PATH: &str = "/v1/txn";

/// The property of a key that is compared, and the operand.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Target {
    /// Its value. If the key does not exist, every comparison is false.
    Value(Bytes),
    /// Number of writes since it was created; 0 if it does not exist.
    Version(i64),
    /// The revision at which it was created; 0 if it does not exist.
    CreateRevision(i64),
    /// The revision of its last write; 0 if it does not exist.
    ModRevision(i64),
    /// Its lease; 0 if it has none or does not exist.
    Lease(i64),
}

/// A condition that must hold for every key in a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The keys.
    pub range: Range,
    /// The comparison operator.
    pub relation: Relation,
    /// The compared property and the operand.
    pub target: Target,
}

impl Compare {
    /// Creates a condition on one key.
    pub fn new(key: impl AsRef<[u8]>, relation: Relation, target: Target) -> Self {
        Self { range: Range::key(key), relation, target }
    }

    /// Creates the condition that the key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Greater, Target::CreateRevision(0))
    }

    /// Creates the condition that the key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Equal, Target::CreateRevision(0))
    }

    fn body(&self) -> CompareBody {
        let (target, value, number) = match &self.target {
            Target::Value(value) => (CompareTarget::Value, Some(value), None),
            Target::Version(number) => (CompareTarget::Version, None, Some(*number)),
            Target::CreateRevision(number) => (CompareTarget::CreateRevision, None, Some(*number)),
            Target::ModRevision(number) => (CompareTarget::ModRevision, None, Some(*number)),
            Target::Lease(number) => (CompareTarget::Lease, None, Some(*number)),
        };
        let value = value.map_or_default(|value| BytesField::shorter(value));
        CompareBody::new(self.range.fields(), target, self.relation, value.text, value.base64, number)
    }
}

/// A put in a transaction or batch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The value; `None` keeps the key's current value.
    pub value: Option<Bytes>,
    /// The lease to attach the key to.
    pub lease: Option<i64>,
    /// Keeps the key's lease; `lease` must then be `None`.
    pub keep_lease: bool,
    /// Returns the previous item.
    pub previous: bool,
}

impl Put {
    fn body(&self) -> PutBody {
        let key = BytesField::shorter(&self.key);
        let value = self.value.as_deref().map_or_default(BytesField::shorter);
        PutBody {
            key: key.text,
            key_base64: key.base64,
            value: value.text,
            value_base64: value.base64,
            lease: self.lease,
            keep_value: self.value.is_none(),
            keep_lease: self.keep_lease,
            previous: self.previous,
        }
    }
}

/// A range read in a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Get {
    /// The keys to read.
    pub range: Range,
    /// Maximum number of keys to return.
    pub limit: Option<u64>,
    /// The past revision to read. If `None`, the read sees the transaction's own earlier writes.
    pub revision: Option<i64>,
    /// Omits values.
    pub keys_only: bool,
    /// Returns only the number of keys.
    pub count_only: bool,
    /// The sort field; the key if `None`.
    pub sort_by: Option<SortBy>,
    /// Sorts in descending order.
    pub descending: bool,
}

impl Get {
    fn body(&self) -> GetBody {
        let Self { ref range, limit, revision, keys_only, count_only, sort_by, descending } = *self;
        GetBody::new(range.fields(), limit, revision, keys_only, count_only, sort_by, descending)
    }
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Operation {
    /// Sets a key.
    Put(Put),
    /// Deletes keys.
    Delete {
        /// The keys to delete.
        range: Range,
        /// Returns the previous items.
        previous: bool,
    },
    /// Reads keys.
    Get(Get),
    /// A nested transaction.
    Txn(Txn),
}

impl Operation {
    /// Sets `key` to `value`.
    pub fn put(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        let key = Bytes::copy_from_slice(key.as_ref());
        Self::Put(Put { key, value: Some(value.into()), ..Put::default() })
    }

    /// Deletes the keys in `range`.
    pub fn delete(range: Range) -> Self {
        Self::Delete { range, previous: false }
    }

    /// Reads the keys in `range`.
    pub fn get(range: Range) -> Self {
        Self::Get(Get { range, ..Get::default() })
    }

    fn is_read_only(&self) -> bool {
        match self {
            Self::Get(_) => true,
            Self::Put(_) | Self::Delete { .. } => false,
            Self::Txn(txn) => txn.is_read_only(),
        }
    }

    pub(crate) fn body(&self) -> OpBody {
        let mut body = OpBody::default();
        match self {
            Self::Put(put) => body.put = Some(Box::new(put.body())),
            Self::Delete { range, previous } => {
                body.delete = Some(Box::new(DeleteBody::new(range.fields(), *previous)));
            }
            Self::Get(get) => body.get = Some(Box::new(get.body())),
            Self::Txn(txn) => body.txn = Some(Box::new(txn.body())),
        }
        body
    }
}

/// A transaction: executes `then` if every compare holds, and `otherwise` if not. All of its writes are
/// applied atomically at one revision.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    compares: Vec<Compare>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

impl Txn {
    /// Creates an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a compare.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds an operation to execute if every compare holds.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds an operation to execute if any compare fails.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    /// Returns the transaction in the API's JSON format.
    pub fn json(&self) -> Value {
        json!(self.body())
    }

    fn body(&self) -> TxnBody {
        TxnBody {
            compare: self.compares.iter().map(Compare::body).collect(),
            then: self.then.iter().map(Operation::body).collect(),
            otherwise: self.otherwise.iter().map(Operation::body).collect(),
        }
    }

    fn is_read_only(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(Operation::is_read_only)
    }
}

/// Options of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TxnOptions {
    /// See [`PutOptions::idempotency_key`](crate::PutOptions::idempotency_key).
    pub idempotency_key: Option<String>,
    /// The read consistency level, if the transaction is read-only.
    pub consistency: Consistency,
}

/// The response to a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct TxnResponse {
    /// The store's revision after the transaction.
    pub revision: i64,
    /// Whether every compare held, so that `then` was executed.
    pub succeeded: bool,
    /// The results of the operations, in order.
    #[serde(default)]
    pub results: Vec<OperationResult>,
    #[serde(skip)]
    document: Bytes,
}

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum OperationResult {
    /// A key was set.
    Put {
        /// The revision of the write.
        revision: i64,
        /// The previous item, if it was requested and existed.
        previous: Option<Item>,
    },
    /// Keys were deleted.
    Delete {
        /// The store's revision after the delete.
        revision: i64,
        /// Number of keys deleted.
        deleted: u64,
        /// The previous items, if they were requested.
        #[serde(default)]
        previous: Vec<Item>,
    },
    /// Keys were read.
    Get {
        /// The store's revision.
        revision: i64,
        /// The items.
        #[serde(default)]
        items: Vec<Item>,
        /// Number of keys in the range, regardless of the limit.
        count: u64,
        /// Whether the limit truncated the result.
        #[serde(default)]
        more: bool,
    },
    /// A nested transaction was executed.
    Txn {
        /// Whether all of its compares held.
        succeeded: bool,
        /// The results of its operations.
        #[serde(default)]
        results: Vec<OperationResult>,
    },
}

impl Client {
    /// Executes a transaction. If the response is lost, it is retried and executes once.
    ///
    /// # Errors
    /// `Api` with code `duplicate_key`, `too_many_operations`, `lease_not_found`, … if it is invalid;
    /// `OutcomeUnknown` if it was sent and no definite response arrived. A failed compare is not an error.
    pub async fn txn(&self, txn: &Txn) -> Result<TxnResponse, Error> {
        self.txn_with(txn, TxnOptions::default()).await
    }

    /// Executes a transaction with the caller's idempotency key, or with weaker read consistency.
    ///
    /// # Errors
    /// Same as [`Self::txn`].
    pub async fn txn_with(&self, txn: &Txn, options: TxnOptions) -> Result<TxnResponse, Error> {
        let request = if txn.is_read_only() {
            options.consistency.add_to(ApiRequest::new(Method::POST, PATH, Effect::Read))
        } else {
            self.txn_request(&options)?
        };
        let document = txn.body().to_json();
        self.execute_txn(request.document(document.into())).await
    }

    /// Executes a transaction given in the API's JSON format. The document is sent unchanged, so the cluster
    /// validates exactly what was written.
    ///
    /// # Errors
    /// Same as [`Self::txn`].
    pub async fn txn_document(
        &self,
        document: impl Into<Bytes>,
        options: TxnOptions,
    ) -> Result<TxnResponse, Error> {
        self.execute_txn(self.txn_request(&options)?.document(document.into())).await
    }

    /// Executes a transaction that is retried after a lost response, even if the client has write retries
    /// disabled. A late duplicate does nothing.
    pub(crate) async fn retryable_txn(&self, txn: &Txn) -> Result<TxnResponse, Error> {
        let document = txn.body().to_json();
        self.execute_txn(ApiRequest::keyed(Method::POST, PATH).document(document.into())).await
    }

    fn txn_request(&self, options: &TxnOptions) -> Result<ApiRequest, Error> {
        let request =
            self.write_request(Method::POST, PATH.to_owned(), options.idempotency_key.as_deref())?;
        Ok(options.consistency.add_to(request))
    }

    async fn execute_txn(&self, request: ApiRequest) -> Result<TxnResponse, Error> {
        let response = self.execute(&request).await?;
        Ok(TxnResponse { document: response.body.clone(), ..response.json()? })
    }
}

impl TxnResponse {
    /// Returns the raw JSON response.
    pub fn document(&self) -> &Bytes {
        &self.document
    }

    /// Returns the items of the result at `index`, which must be a get.
    pub(crate) fn items(&self, index: usize, endpoint: &str) -> Result<&[Item], Error> {
        match self.results.get(index) {
            Some(OperationResult::Get { items, .. }) => Ok(items),
            other => {
                Err(protocol_error(endpoint, format!("expected the result of a get, but got {other:?}")))
            }
        }
    }
}

#[cfg(test)]
mod tests;
