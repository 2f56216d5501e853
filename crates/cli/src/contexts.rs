//! The clusters that `login` has saved under a name, and the file that holds them.
//!
//! The file has addresses, paths and tokens, and never a password or the cluster's secret. Invariant: a saved
//! cluster is chosen only for endpoints that are all its own, so that nothing of it is shown to other hosts.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use kvorum_client::{Client, Error};
use serde::{Deserialize, Serialize};

use crate::atomic_file::{PRIVATE, folder_of, replace};
use crate::failure::Failure;
use crate::output::Environment;

const CODE: &str = "contexts";
/// How long a node may take to say whether it knows a token.
const ASKING: Duration = Duration::from_secs(2);
/// How long the others are waited for once one node knows it.
const GRACE: Duration = Duration::from_millis(50);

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
    /// Whether all of `endpoints` are its own, to the letter: `http://` before one would do without TLS.
    pub(crate) fn has(&self, endpoints: &[String]) -> bool {
        endpoints.iter().all(|endpoint| self.endpoints.contains(endpoint))
    }
}

/// All saved clusters.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Contexts {
    /// The one of the last login.
    pub(crate) current: Option<String>,
    pub(crate) clusters: BTreeMap<String, Context>,
}

fn file(environment: &Environment) -> Option<PathBuf> {
    Some(environment.config_home.as_ref()?.join("kvorum/clusters.json"))
}

impl Contexts {
    /// Reads the file; there are none without it.
    pub(crate) fn read(environment: &Environment) -> Result<Self, Failure> {
        let Some(path) = file(environment) else { return Ok(Self::default()) };
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            read => read.map_err(|error| {
                Failure::failed(CODE, format!("cannot read {}: {error}", path.display()))
                    .hint("repair or delete the file and run `kvorum login` again, or pass --endpoints")
            }),
        }
    }

    /// Changes the file as it is now; other processes that do so wait meanwhile.
    pub(crate) fn change(environment: &Environment, change: impl FnOnce(&mut Self)) -> Result<(), Failure> {
        let path = file(environment).ok_or_else(|| {
            Failure::failed(CODE, "there is no folder to save clusters in")
                .hint("set HOME or XDG_CONFIG_HOME")
        })?;
        let cannot = |error: io::Error| Failure::cannot_write(&path, error);
        DirBuilder::new().recursive(true).mode(0o700).create(folder_of(&path)).map_err(cannot)?;
        let folder = File::open(folder_of(&path)).map_err(cannot)?;
        // Some file systems have no locks; the file is replaced as a whole in any case.
        let _ = folder.lock();
        let mut all = Self::read(environment)?;
        change(&mut all);
        let text = serde_json::to_string_pretty(&all).map_err(|error| cannot(error.into()))?;
        replace(&path, &text, PRIVATE).map_err(cannot)
    }

    /// The cluster called `name`.
    pub(crate) fn named(&self, name: &str) -> Result<&Context, Failure> {
        self.clusters.get(name).ok_or_else(|| {
            Failure::usage(format!("no cluster is saved as {name:?}"))
                .hint("`kvorum login --list` shows the names; `kvorum login NAME …` adds one")
        })
    }

    /// The name of the current cluster, or of another one if only that has all of `endpoints`.
    pub(crate) fn name_for(&self, endpoints: &[String]) -> Option<&String> {
        let others = self.clusters.keys().filter(|_| !endpoints.is_empty());
        let fits = |name: &&String| self.clusters.get(*name).is_some_and(|context| context.has(endpoints));
        self.current.iter().chain(others).find(fits)
    }

    /// The cluster for a command that was given a `name`, `endpoints`, both or neither.
    pub(crate) fn choose(
        environment: &Environment,
        name: Option<&str>,
        endpoints: &[String],
    ) -> Result<Option<(String, Context)>, Failure> {
        let all = match Self::read(environment) {
            // A script that says where to go does not depend on the file.
            Err(_) if name.is_none() && !endpoints.is_empty() => return Ok(None),
            read => read?,
        };
        let Some(name) = name.or_else(|| all.name_for(endpoints).map(String::as_str)) else {
            return Ok(None);
        };
        let context = all.named(name)?;
        if !context.has(endpoints) {
            let message =
                format!("{name} is saved with {}, not {}", context.endpoints.join(","), endpoints.join(","));
            return Err(Failure::usage(message)
                .hint("leave out --endpoints or --context, or unset KVORUM_ENDPOINTS or KVORUM_CONTEXT"));
        }
        Ok(Some((name.to_owned(), context.clone())))
    }
}

/// The answers of nodes to a token.
#[derive(Default)]
pub(crate) struct Reception {
    /// The places among the endpoints of those that know it.
    pub(crate) known_at: Vec<usize>,
    /// One of them has forgotten it.
    pub(crate) is_refused: bool,
}

impl Reception {
    /// Shows the token of `client` to all of its endpoints. Each node forgets a token that it has not seen
    /// for a while, so this also keeps it alive at those which are needed only when another one fails.
    pub(crate) async fn of(client: &Client, waits_for_all: bool) -> Self {
        let client = client.with_timeout(ASKING);
        let ask = async |(place, endpoint)| (place, async { client.only(endpoint)?.status().await }.await);
        let mut answers: FuturesUnordered<_> = client.endpoints().enumerate().map(ask).collect();
        let mut heard = Self::default();
        loop {
            let patience = if waits_for_all || heard.known_at.is_empty() { 2 * ASKING } else { GRACE };
            match tokio::time::timeout(patience, answers.next()).await {
                Ok(Some((place, Ok(_)))) => heard.known_at.push(place),
                Ok(Some((_, Err(Error::Unauthenticated { .. } | Error::Api { status: 401, .. })))) => {
                    heard.is_refused = true;
                }
                Ok(Some((_, Err(_)))) => {}
                Ok(None) | Err(_) => return heard,
            }
        }
    }
}
