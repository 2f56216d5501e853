//! Quotas, which limit the total size of the keys under a prefix.

use bytes::Bytes;
use kvorum_api::RemoveQuotaResponse;
use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::credentials::AuthScope;
use crate::item::{Base64, text_or_base64};
use crate::query::encode;
use crate::request::ApiRequest;
use crate::{Client, Error};

/// A quota and its current usage.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quota {
    /// The key prefix.
    pub prefix: Bytes,
    /// Maximum total size of the keys and their latest values, in bytes.
    pub limit_bytes: u64,
    /// Bytes used by the keys counted so far.
    pub used_bytes: u64,
    /// The next key to count; `None` once all are counted. The quota is not enforced until then.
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
        let prefix = text_or_base64(body.prefix, body.prefix_base64).unwrap_or_default();
        let next_key = text_or_base64(body.next_key, body.next_key_base64);
        Self { prefix, limit_bytes: body.limit_bytes, used_bytes: body.used_bytes, next_key }
    }
}

#[derive(Debug, Deserialize)]
struct SetQuotaBody {
    quota: QuotaBody,
}

#[derive(Debug, Deserialize)]
struct ListQuotasBody {
    quotas: Vec<QuotaBody>,
}

impl Client {
    /// Returns the quotas whose keys the caller may read, ordered by prefix.
    pub async fn quotas(&self) -> Result<Vec<Quota>, Error> {
        let ListQuotasBody { quotas } =
            self.execute(&ApiRequest::read("/v1/quotas").with_scope(AuthScope::Admin)).await?.json()?;
        Ok(quotas.into_iter().map(Quota::from).collect())
    }

    /// Limits the keys under `prefix` and their latest values to `limit_bytes` in total. Existing keys are
    /// counted first; see [`Quota::next_key`].
    pub async fn set_quota(&self, prefix: impl AsRef<[u8]>, limit_bytes: u64) -> Result<Quota, Error> {
        let request = ApiRequest::keyed(Method::PUT, path(prefix.as_ref())?);
        let request = request.json(&json!({ "limit_bytes": limit_bytes })).with_scope(AuthScope::Management);
        Ok(self.execute(&request).await?.json::<SetQuotaBody>()?.quota.into())
    }

    /// Sets the maximum number of leases in the cluster, which must be positive. Existing leases are kept.
    pub async fn set_lease_limit(&self, limit: u64) -> Result<(), Error> {
        let request = ApiRequest::keyed(Method::PUT, "/v1/lease-limit").json(&json!({ "limit": limit }));
        self.execute(&request.with_scope(AuthScope::Management)).await.map(drop)
    }

    /// Removes the quota on exactly `prefix`, and returns whether there was one.
    pub async fn remove_quota(&self, prefix: impl AsRef<[u8]>) -> Result<bool, Error> {
        let request = ApiRequest::keyed(Method::DELETE, path(prefix.as_ref())?);
        let response = self.execute(&request.with_scope(AuthScope::Management)).await?;
        Ok(response.json::<RemoveQuotaResponse>()?.deleted > 0)
    }
}

/// Returns the URL path of a quota. Slashes are encoded too, so the prefix is always one path segment.
fn path(prefix: &[u8]) -> Result<String, Error> {
    // URLs cannot express the last two: even when encoded, they are dot segments.
    if [b"".as_slice(), b".", b".."].contains(&prefix) {
        let message = "a quota needs a prefix of at least 1 byte, and it can be neither \".\" nor \"..\"";
        return Err(Error::InvalidInput(message.to_owned()));
    }
    Ok(format!("/v1/quotas/{}", encode(prefix)))
}

#[cfg(test)]
mod tests {
    use kvorum_mock_server::{MockServer, Step};

    use super::*;

    #[tokio::test]
    async fn quota_requests_match_api() {
        let whole = r#"{"prefix":"a/","limit_bytes":9,"used_bytes":3,"counted":true}"#;
        let part = r#"{"prefix_base64":"/w==","limit_bytes":9,"used_bytes":3,"next_key_base64":"/2E="}"#;
        let node = MockServer::steps([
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
    async fn prefix_invalid_in_url_is_not_sent() {
        let client = Client::builder().endpoints(["127.0.0.1:9"]).build().unwrap();
        for prefix in ["", ".", ".."] {
            assert_eq!(client.set_quota(prefix, 9).await.unwrap_err().code(), "invalid_input", "{prefix}");
        }
    }
}
