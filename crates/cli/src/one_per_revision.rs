//! Decides which keys get a revision of their own when a command changes many.

use kvorum_client::{Client, Error, ListOptions, Range};
use kvorum_undo::kubernetes::{self, REGISTRY, ROOT};

use crate::failure::Failure;
use crate::output::escape;

/// What a command prints before it changes one key per revision.
pub(crate) const NOTICE: &str =
    "not atomic: each key gets its own revision, as Kubernetes requires (see --one-per-revision)";

/// The option that overrides the decision.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct OnePerRevision {
    /// Change one key per revision, which is slower and not atomic [default: only for the keys of Kubernetes]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    one_per_revision: Option<bool>,
}

impl OnePerRevision {
    /// Returns the keys that get a revision of their own.
    ///
    /// # Errors
    /// Any [`Error`] of a read, except [`Error::PermissionDenied`].
    pub(crate) async fn resolve(self, client: &Client) -> Result<SplitKeys, Error> {
        if let Some(choice) = self.one_per_revision {
            return Ok(if choice { SplitKeys::ALL } else { SplitKeys::NONE });
        }
        let prefix = kubernetes::prefix(async |prefix| has_keys(client, prefix).await).await?;
        Ok(SplitKeys { prefix: Some(prefix) })
    }

    /// Returns whether each of `keys` gets its own revision, for a command that promises a single one.
    ///
    /// # Errors
    /// A usage error if one of them is Kubernetes' and the option is not given, or the error of a read.
    pub(crate) async fn choose(
        self,
        client: &Client,
        mut keys: impl Iterator<Item = &[u8]> + Clone,
    ) -> Result<bool, Failure> {
        if let Some(choice) = self.one_per_revision {
            return Ok(choice);
        }
        if !keys.clone().any(|key| key.starts_with(ROOT.as_bytes())) {
            return Ok(false);
        }

        let split = self.resolve(client).await?;
        let Some(key) = keys.find(|key| split.contains(key)) else { return Ok(false) };
        let message = format!("{} belongs to Kubernetes, which assumes one key per revision", escape(key));
        Err(Failure::usage(message).hint(
            "add --one-per-revision, which is not atomic; if Kubernetes does not use it, --one-per-revision=false",
        ))
    }
}

/// The keys that each get a revision of their own.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SplitKeys {
    prefix: Option<&'static str>,
}

impl SplitKeys {
    pub(crate) const ALL: Self = Self { prefix: Some("") };
    pub(crate) const NONE: Self = Self { prefix: None };

    pub(crate) fn contains(self, key: &[u8]) -> bool {
        self.prefix.is_some_and(|prefix| key.starts_with(prefix.as_bytes()))
    }

    /// Returns whether deleting `prefix` may delete one of the keys.
    ///
    /// # Errors
    /// Any [`Error`] of a read, except [`Error::PermissionDenied`].
    pub(crate) async fn overlaps(self, client: &Client, prefix: &[u8]) -> Result<bool, Error> {
        if self.contains(prefix) {
            return Ok(true);
        }
        match self.prefix {
            Some(longer) if longer.as_bytes().starts_with(prefix) => has_keys(client, longer).await,
            Some(_) | None => Ok(false),
        }
    }
}

/// Records which prefixes occur among a command's keys, before it is known which keys are split.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct SeenPrefixes {
    /// The longest of the prefixes that [`SplitKeys`] can have. Each starts with the shorter ones.
    longest: &'static str,
}

impl SeenPrefixes {
    pub(crate) fn add(&mut self, key: &[u8]) {
        for prefix in [ROOT, REGISTRY] {
            if prefix.len() > self.longest.len() && key.starts_with(prefix.as_bytes()) {
                self.longest = prefix;
            }
        }
    }

    /// Returns whether one of the added keys is in `split`.
    pub(crate) fn has_any(self, split: SplitKeys) -> bool {
        split.contains(self.longest.as_bytes())
    }
}

/// Returns whether this user can see a key with `prefix`.
async fn has_keys(client: &Client, prefix: &'static str) -> Result<bool, Error> {
    let range = Range::Prefix(prefix.into());
    let options = ListOptions { range, limit: Some(1), keys_only: true, ..ListOptions::default() };
    match client.list(&options, None).await {
        Ok(page) => Ok(!page.items.is_empty()),
        Err(Error::PermissionDenied { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}
