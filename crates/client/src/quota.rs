//! Quotas: how many bytes the keys with a prefix may take together.

use bytes::Bytes;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::credentials::Field;
use crate::item::{Base64, either};
use crate::query::encode;
use crate::request::Call;
use crate::{Client, Error};

/// A quota as it is now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quota {
    /// The beginning of its keys.
    pub prefix: Bytes,
    /// The most bytes of all keys and their newest values together.
    pub limit_bytes: u64,
    /// The bytes that they take, as far as they are counted.
    pub used_bytes: u64,
    /// The key that is counted next; `None` once all are. The quota refuses nothing before.
    pub next_key: Option<Bytes>,
}

#[derive(Debug, Deserialize)]
struct QuotaBody {
    prefix: Option<String>,
    prefix_base64: Option<Base64>,
    limit_bytes: u64,
    used_bytes: u64,
    next_key: Option<String>,
    next_key_base64: Option<Base64>,
}

impl From<QuotaBody> for Quota {
    fn from(body: QuotaBody) -> Self {
        let prefix = either(body.prefix, body.prefix_base64).unwrap_or_default();
        let next_key = either(body.next_key, body.next_key_base64);
        Self { prefix, limit_bytes: body.limit_bytes, used_bytes: body.used_bytes, next_key }
    }
}

#[derive(Debug, Deserialize)]
struct OneBody {
    quota: QuotaBody,
}

#[derive(Debug, Deserialize)]
struct AllBody {
    quotas: Vec<QuotaBody>,
}

#[derive(Debug, Deserialize)]
struct RemovedBody {
    deleted: u64,
}

impl Client {
    /// The quotas whose keys the caller may read, in the order of their prefixes.
    pub async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        let AllBody { quotas } =
            self.execute(&Call::read("/v1/quotas").of_field(Field::Oversight)).await?.json()?;
        Ok(quotas.into_iter().map(Quota::from).collect())
    }

    /// Lets the keys that begin with `prefix` take `limit_bytes` together, each with its newest value.
    /// Keys that are there already are counted first; see [`Quota::next_key`].
    pub async fn set_quota(&self, prefix: impl AsRef<[u8]>, limit_bytes: u64) -> Result<Quota, Error> {
        let call = Call::keyed(Method::PUT, path(prefix.as_ref())?);
        let call = call.json(&json!({ "limit_bytes": limit_bytes })).of_field(Field::Management);
        Ok(self.execute(&call).await?.json::<OneBody>()?.quota.into())
    }

    /// Removes the quota that exactly `prefix` has; answers whether there was one.
    pub async fn remove_quota(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let call = Call::keyed(Method::DELETE, path(prefix.as_ref())?);
        let answer = self.execute(&call.of_field(Field::Management)).await?;
        Ok(answer.json::<RemovedBody>()?.deleted > 0)
    }
}

/// The path of a quota, slashes encoded too, so that no prefix is a path of its own.
fn path(prefix: &[u8]) -> Result<String, Error> {
    // URLs have no way to write the last two: even encoded they are steps in a path.
    if [b"".as_slice(), b".", b".."].contains(&prefix) {
        let message = "a quota needs a prefix of at least 1 byte, and it can be neither \".\" nor \"..\"";
        return Err(Error::InvalidInput(message.to_owned()));
    }
    Ok(format!("/v1/quotas/{}", encode(prefix)))
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{Scripted, Step};

    use super::*;

    #[tokio::test]
    async fn calls_send_what_the_api_documents() {
        let whole = r#"{"prefix":"a/","limit_bytes":9,"used_bytes":3,"counted":true}"#;
        let part = r#"{"prefix_base64":"/w==","limit_bytes":9,"used_bytes":3,"next_key_base64":"/2E="}"#;
        let node = Scripted::steps([
            Step::reply(200, format!(r#"{{"revision":5,"quotas":[{whole},{part}]}}"#)),
            Step::reply(200, format!(r#"{{"revision":5,"quota":{whole}}}"#)),
            Step::reply(200, r#"{"revision":5,"deleted":1}"#),
        ])
        .await;
        let client = Client::builder().endpoints([node.addr()]).cluster_secret("s").build().unwrap();
        let quota = |prefix: &'static [u8], next_key: Option<&'static [u8]>| Quota {
            prefix: prefix.into(),
            limit_bytes: 9,
            used_bytes: 3,
            next_key: next_key.map(Bytes::from_static),
        };
        let all = [quota(b"a/", None), quota(b"\xff", Some(b"\xffa"))];
        assert_eq!(client.quotas().await.unwrap(), all);
        assert_eq!(client.set_quota("a/", 9).await.unwrap(), all[0]);
        assert!(client.remove_quota("a/").await.unwrap());
        let requests = node.requests();
        let sent: Vec<_> =
            requests.iter().map(|request| format!("{} {}", request.method, request.target)).collect();
        assert_eq!(sent, ["GET /v1/quotas", "PUT /v1/quotas/a%2F", "DELETE /v1/quotas/a%2F"]);
        assert_eq!(requests[1].body, br#"{"limit_bytes":9}"#);
        assert_eq!(requests[1].header("authorization"), Some("Bearer s"));
    }

    #[tokio::test]
    async fn a_prefix_that_no_path_can_name_is_not_sent() {
        let client = Client::builder().endpoints(["127.0.0.1:9"]).build().unwrap();
        for prefix in ["", ".", ".."] {
            assert_eq!(client.set_quota(prefix, 9).await.unwrap_err().code(), "invalid_input", "{prefix}");
        }
    }
}
