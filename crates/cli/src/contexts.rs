//! Contexts: the clusters that `login` has saved by name, and the file that stores them.
//!
//! The file holds addresses, paths and tokens, but never a password or the cluster secret. Invariant: a
//! context is only selected if all given endpoints belong to it, so that its credentials are never sent to
//! other hosts.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, Error};
use serde::{Deserialize, Serialize};

use crate::atomic_file::{SECRET, parent_dir, replace};
use crate::failure::Failure;
use crate::output::Environment;

const CODE: &str = "contexts";
/// Timeout for checking a token on one node.
const TOKEN_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the other nodes once one has accepted the token.
const GRACE_PERIOD: Duration = Duration::from_millis(50);

/// A saved cluster. Paths are absolute.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    pub(crate) endpoints: Vec<String>,
    pub(crate) cacert: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) insecure_skip_tls_verify: bool,
    pub(crate) cluster_secret_file: Option<PathBuf>,
    pub(crate) user: Option<String>,
    pub(crate) token: Option<String>,
}

impl Context {
    /// Returns whether all `endpoints` belong to this context. An added `http://` does not match, because it
    /// would disable TLS.
    pub(crate) fn has_endpoints(&self, endpoints: &[String]) -> bool {
        let is_saved = |endpoint: &str| self.endpoints.iter().any(|saved| saved == endpoint);
        endpoints
            .iter()
            .all(|endpoint| is_saved(endpoint) || endpoint.strip_prefix("https://").is_some_and(is_saved))
    }
}

/// All saved clusters.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// The name of the context of the last login.
    pub(crate) current: Option<String>,
    pub(crate) clusters: BTreeMap<String, Context>,
}

fn file(environment: &Environment) -> Option<PathBuf> {
    Some(environment.config_home.as_ref()?.join("kvorum/clusters.json"))
}

impl Contexts {
    /// Reads the contexts file. A missing file means no contexts.
    pub(crate) fn read(environment: &Environment) -> Result<Self, Failure> {
        let Some(path) = file(environment) else { return Ok(Self::default()) };
        match kvorum_text_file::read(&path).and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => read.map_err(|error| {
                Failure::failed(CODE, format!("cannot read {}: {error}", path.display()))
                    .hint("repair or delete the file and run `kvorum login` again, or pass --endpoints")
            }),
        }
    }

    /// Applies `change` to the current contents of the file, under a lock against other processes.
    pub(crate) fn update(environment: &Environment, change: impl FnOnce(&mut Self)) -> Result<(), Failure> {
        let path = file(environment).ok_or_else(|| {
            Failure::failed(CODE, "there is no configuration directory in which to save clusters")
                .hint("set HOME or XDG_CONFIG_HOME")
        })?;
        let write_error = |error: io::Error| Failure::cannot_write(&path, error);
        DirBuilder::new().recursive(true).mode(0o700).create(parent_dir(&path)).map_err(write_error)?;
        let dir = File::open(parent_dir(&path)).map_err(write_error)?;
        // Some file systems do not support locks; the file is replaced atomically in any case.
        let _ = dir.lock();
        let mut all = Self::read(environment)?;
        change(&mut all);
        let text = serde_json::to_string_pretty(&all).map_err(|error| write_error(error.into()))?;
        replace(&path, text.as_bytes(), SECRET).map_err(write_error)
    }

    /// Returns the context called `name`.
    pub(crate) fn named(&self, name: &str) -> Result<&Context, Failure> {
        self.clusters.get(name).ok_or_else(|| {
            Failure::usage(format!("no cluster is saved as {name:?}"))
                .hint("`kvorum login --list` shows the names; `kvorum login NAME …` adds one")
        })
    }

    /// Returns the name of a context that has all `endpoints`, preferring the current one.
    pub(crate) fn name_for(&self, endpoints: &[String]) -> Option<&String> {
        let fits =
            |name: &&String| self.clusters.get(*name).is_some_and(|context| context.has_endpoints(endpoints));
        if endpoints.is_empty() {
            return self.current.as_ref().filter(fits);
        }
        self.current.iter().chain(self.clusters.keys()).find(fits)
    }

    /// Selects the context for a command that was given a `name`, `endpoints`, both or neither.
    pub(crate) fn choose(
        environment: &Environment,
        name: Option<&str>,
        endpoints: &[String],
    ) -> Result<Option<(String, Context)>, Failure> {
        let all = match Self::read(environment) {
            // A script with explicit endpoints must not depend on the file.
            Err(_) if name.is_none() && !endpoints.is_empty() => return Ok(None),
            read => read?,
        };
        let Some(name) = name.or_else(|| all.name_for(endpoints).map(String::as_str)) else {
            return Ok(None);
        };
        let context = all.named(name)?;
        if !context.has_endpoints(endpoints) {
            let message =
                format!("{name} is saved with {}, not {}", context.endpoints.join(","), endpoints.join(","));
            return Err(Failure::usage(message)
                .hint("omit --endpoints or --context, or unset KVORUM_ENDPOINTS or KVORUM_CONTEXT"));
        }
        Ok(Some((name.to_owned(), context.clone())))
    }
}

/// The result of checking a token on all endpoints.
#[derive(Default)]
pub(crate) struct TokenCheck {
    /// The indexes of the endpoints that accept it.
    pub(crate) accepted_by: Vec<usize>,
    /// Whether any endpoint rejected it.
    pub(crate) is_rejected: bool,
}

impl TokenCheck {
    /// Sends the token of `client` to all its endpoints. Until an upgrade from 0.1.0 is finalized, each node
    /// expires idle tokens on its own, so this also keeps the token alive on nodes that are only needed for failover.
    pub(crate) async fn run(client: &Client, waits_for_all: bool) -> Self {
        let client = client.with_timeout(TOKEN_CHECK_TIMEOUT);
        let check = async |(index, endpoint)| (index, async { client.only(endpoint)?.status().await }.await);
        let mut responses: FuturesUnordered<_> = client.endpoints().enumerate().map(check).collect();
        let mut result = Self::default();
        loop {
            let timeout = if waits_for_all || result.accepted_by.is_empty() {
                2 * TOKEN_CHECK_TIMEOUT
            } else {
                GRACE_PERIOD
            };
            match tokio::time::timeout(timeout, responses.next()).await {
                Ok(Some((index, Ok(_)))) => result.accepted_by.push(index),
                Ok(Some((_, Err(Error::Unauthenticated { .. } | Error::Api { status: 401, .. })))) => {
                    result.is_rejected = true;
                }
                Ok(Some((_, Err(_)))) => {}
                Ok(None) | Err(_) => return result,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use kvorum_test_support::assert_encoding;

    use super::*;

    #[test]
    fn saved_logins_keep_their_encoding() {
        let context = Context {
            endpoints: vec!["kv1:21001".to_owned()],
            cacert: Some("/certs/ca.crt".into()),
            cert: Some("/certs/bob.crt".into()),
            key: Some("/certs/bob.key".into()),
            insecure_skip_tls_verify: true,
            cluster_secret_file: Some("/secret".into()),
            user: Some("bob".to_owned()),
            token: Some("token.7".to_owned()),
        };
        let clusters = BTreeMap::from([("prod".to_owned(), context)]);
        let all = Contexts { current: Some("prod".to_owned()), clusters };
        assert_encoding("saved-logins", 1, [serde_json::to_vec(&all).unwrap()]);
    }
}
