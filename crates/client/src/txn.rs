//! Transactions: compare, then one of two lists of operations, as one write.
//!
//! A [`Txn`] is built here and judged by the cluster alone: which operations make
//! no sense together, it says. A comparison that does not hold is no error.

use bytes::Bytes;
use reqwest::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::error::strange;
use crate::item::{insert_shorter, without_defaults};
use crate::request::{Call, Effect};
use crate::{Client, Consistency, Error, Item, Range};

const PATH: &str = "/v1/txn";

/// How what a key has relates to what is compared with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Relation {
    /// It is the same.
    #[serde(rename = "=")]
    Equal,
    /// It is not the same.
    #[serde(rename = "!=")]
    NotEqual,
    /// It is greater.
    #[serde(rename = ">")]
    Greater,
    /// It is less.
    #[serde(rename = "<")]
    Less,
}

/// The property of a key that is compared, and the operand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// Its value; of a key that does not exist, no relation to any value holds.
    Value(Bytes),
    /// How many times it was set since it was created; 0 if it does not exist.
    Version(i64),
    /// The revision at which it was created; 0 if it does not exist.
    CreateRevision(i64),
    /// The revision of its last write; 0 if it does not exist.
    ModRevision(i64),
    /// Its lease; 0 if it has none or does not exist.
    Lease(i64),
}

/// A condition that must hold of every key of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The keys.
    pub range: Range,
    /// How they must relate to the target.
    pub relation: Relation,
    /// The property and value that they are compared with.
    pub target: Target,
}

impl Compare {
    /// A condition that must hold of one key.
    pub fn new(key: impl AsRef<[u8]>, relation: Relation, target: Target) -> Self {
        Self { range: Range::key(key), relation, target }
    }

    /// The key exists.
    pub fn exists(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Greater, Target::CreateRevision(0))
    }

    /// The key does not exist.
    pub fn absent(key: impl AsRef<[u8]>) -> Self {
        Self::new(key, Relation::Equal, Target::CreateRevision(0))
    }

    fn json(&self) -> Value {
        let (target, number) = match self.target {
            Target::Value(_) => ("value", None),
            Target::Version(number) => ("version", Some(number)),
            Target::CreateRevision(number) => ("create_revision", Some(number)),
            Target::ModRevision(number) => ("mod_revision", Some(number)),
            Target::Lease(number) => ("lease", Some(number)),
        };
        let mut object =
            without_defaults(json!({ "target": target, "relation": self.relation, "number": number }));
        self.range.add_to_json(&mut object);
        if let Target::Value(value) = &self.target {
            insert_shorter(&mut object, "value", value);
        }
        object.into()
    }
}

/// The value and lease that a put of a transaction or batch sets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Put {
    /// The key.
    pub key: Bytes,
    /// The value; `None` keeps the value that the key has.
    pub value: Option<Bytes>,
    /// The lease to attach the key to.
    pub lease: Option<i64>,
    /// Keeps the key's lease; `lease` must then be `None`.
    pub keep_lease: bool,
    /// Asks for the item as it was before.
    pub previous: bool,
}

/// How a get of a transaction reads.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Get {
    /// Which keys.
    pub range: Range,
    /// The most keys to return.
    pub limit: Option<u64>,
    /// The past revision to read; what the transaction has made so far if `None`.
    pub revision: Option<i64>,
    /// Leaves the values out.
    pub keys_only: bool,
    /// Asks for the number of keys alone.
    pub count_only: bool,
    /// By what the items are sorted; by key if `None`.
    pub sort_by: Option<SortBy>,
    /// Begins with the greatest.
    pub descending: bool,
}

/// By what items are sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    /// The key.
    Key,
    /// How many times it was set since it was created.
    Version,
    /// The revision at which it was created.
    CreateRevision,
    /// The revision of its last write.
    ModRevision,
    /// The value.
    Value,
}

/// One step of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Sets a key.
    Put(Put),
    /// Removes keys.
    Delete {
        /// Which keys.
        range: Range,
        /// Asks for the items as they were before.
        previous: bool,
    },
    /// Reads keys.
    Get(Get),
    /// A transaction within the transaction.
    Txn(Txn),
}

impl Operation {
    /// Sets `key` to `value`.
    pub fn put(key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Self {
        let key = Bytes::copy_from_slice(key.as_ref());
        Self::Put(Put { key, value: Some(value.into()), ..Put::default() })
    }

    /// Removes the keys of `range`.
    pub fn delete(range: Range) -> Self {
        Self::Delete { range, previous: false }
    }

    /// Reads the keys of `range`.
    pub fn get(range: Range) -> Self {
        Self::Get(Get { range, ..Get::default() })
    }

    fn only_reads(&self) -> bool {
        match self {
            Self::Get(_) => true,
            Self::Put(_) | Self::Delete { .. } => false,
            Self::Txn(txn) => txn.only_reads(),
        }
    }

    pub(crate) fn json(&self) -> Value {
        match self {
            Self::Put(Put { key, value, lease, keep_lease, previous }) => {
                let mut put = without_defaults(json!({
                    "keep_value": value.is_none(), "lease": lease, "keep_lease": keep_lease,
                    "previous": previous
                }));
                insert_shorter(&mut put, "key", key);
                if let Some(value) = value {
                    insert_shorter(&mut put, "value", value);
                }
                json!({ "put": put })
            }
            Self::Delete { range, previous } => {
                let mut delete = without_defaults(json!({ "previous": previous }));
                range.add_to_json(&mut delete);
                json!({ "delete": delete })
            }
            Self::Get(Get { range, limit, revision, keys_only, count_only, sort_by, descending }) => {
                let mut get = without_defaults(json!({
                    "limit": limit, "revision": revision, "keys_only": keys_only, "count_only": count_only,
                    "sort_by": sort_by, "descending": descending
                }));
                range.add_to_json(&mut get);
                json!({ "get": get })
            }
            Self::Txn(txn) => json!({ "txn": txn.json() }),
        }
    }
}

/// A transaction: if every comparison holds, `then` is carried out, else
/// `otherwise`; all of it at one revision, or nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    compares: Vec<Compare>,
    then: Vec<Operation>,
    otherwise: Vec<Operation>,
}

impl Txn {
    /// A transaction that does nothing yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds something that must hold.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.compares.push(compare);
        self
    }

    /// Adds something to do if everything holds.
    #[must_use]
    pub fn then(mut self, operation: Operation) -> Self {
        self.then.push(operation);
        self
    }

    /// Adds something to do if anything does not hold.
    #[must_use]
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.otherwise.push(operation);
        self
    }

    /// The document that the API takes.
    pub fn json(&self) -> Value {
        let compares: Value = self.compares.iter().map(Compare::json).collect();
        let list = |operations: &[Operation]| operations.iter().map(Operation::json).collect::<Value>();
        let (then, otherwise) = (list(&self.then), list(&self.otherwise));
        without_defaults(json!({ "compare": compares, "then": then, "else": otherwise })).into()
    }

    fn only_reads(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(Operation::only_reads)
    }
}

/// How to carry a transaction out.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TxnOptions {
    /// As in [`PutOptions::idempotency_key`](crate::PutOptions::idempotency_key).
    pub idempotency_key: Option<String>,
    /// How fresh the answer must be, if the transaction only reads.
    pub consistency: Consistency,
}

/// The answer to a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct TxnAnswer {
    /// The store's revision after it.
    pub revision: i64,
    /// True if everything held, so that `then` was carried out.
    pub succeeded: bool,
    /// The results of the operations, in their order.
    #[serde(default)]
    pub results: Vec<OperationResult>,
    #[serde(skip)]
    document: Bytes,
}

/// The result of one operation.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationResult {
    /// A key was set.
    Put {
        /// The revision of the write.
        revision: i64,
        /// The item as it was before, if it was asked for and existed.
        previous: Option<Item>,
    },
    /// Keys were removed.
    Delete {
        /// The store's revision after it.
        revision: i64,
        /// How many.
        deleted: u64,
        /// The items as they were before, if they were asked for.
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
        /// How many keys there are, whatever the limit.
        count: u64,
        /// True if keys are left beyond the limit.
        #[serde(default)]
        more: bool,
    },
    /// A transaction within was carried out.
    Txn {
        /// True if everything in it held.
        succeeded: bool,
        /// The results of its operations.
        #[serde(default)]
        results: Vec<OperationResult>,
    },
}

impl Client {
    /// Carries a transaction out. If the answer is lost, it is sent again, and happens once.
    ///
    /// # Errors
    /// `Api` with code `duplicate_key`, `too_many_operations`, `lease_not_found`, …
    /// if it makes no sense, `OutcomeUnknown` if it was sent and no definite answer
    /// came. That a comparison does not hold is no error.
    pub async fn txn(&self, txn: &Txn) -> Result<TxnAnswer, Error> {
        self.txn_with(txn, TxnOptions::default()).await
    }

    /// Carries a transaction out with the caller's idempotency key, or reads less fresh.
    ///
    /// # Errors
    /// As for [`Self::txn`].
    pub async fn txn_with(&self, txn: &Txn, options: TxnOptions) -> Result<TxnAnswer, Error> {
        let call = if txn.only_reads() {
            options.consistency.add_to(Call::new(Method::POST, PATH, Effect::Read))
        } else {
            self.txn_call(&options)?
        };
        self.carry_out(call.json(&txn.json())).await
    }

    /// Carries out a transaction that stands in a JSON document of the API's form. It
    /// is sent byte by byte, so that the cluster judges what was written.
    ///
    /// # Errors
    /// As for [`Self::txn`].
    pub async fn txn_document(
        &self,
        document: impl Into<Bytes>,
        options: TxnOptions,
    ) -> Result<TxnAnswer, Error> {
        self.carry_out(self.txn_call(&options)?.document(document.into())).await
    }

    /// A transaction that is repeated when its answer is lost, even by a client that sends its callers'
    /// writes once. A copy which arrives when the keys have changed again does nothing.
    pub(crate) async fn repeatable_txn(&self, txn: &Txn) -> Result<TxnAnswer, Error> {
        self.carry_out(Call::keyed(Method::POST, PATH).json(&txn.json())).await
    }

    fn txn_call(&self, options: &TxnOptions) -> Result<Call, Error> {
        let call = self.write_call(Method::POST, PATH.to_owned(), options.idempotency_key.as_deref())?;
        Ok(options.consistency.add_to(call))
    }

    async fn carry_out(&self, call: Call) -> Result<TxnAnswer, Error> {
        let answer = self.execute(&call).await?;
        Ok(TxnAnswer { document: answer.body.clone(), ..answer.json()? })
    }
}

impl TxnAnswer {
    /// The answer as the cluster wrote it, in JSON.
    pub fn document(&self) -> &Bytes {
        &self.document
    }

    /// The result at `index` if it is that of a get.
    pub(crate) fn items(&self, index: usize, endpoint: &str) -> Result<&[Item], Error> {
        match self.results.get(index) {
            Some(OperationResult::Get { items, .. }) => Ok(items),
            other => Err(strange(endpoint, format!("a get was asked for, and the result is {other:?}"))),
        }
    }
}

#[cfg(test)]
mod tests;
