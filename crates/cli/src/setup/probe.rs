//! Asks the running nodes whether they accept a cluster secret.
//!
//! A node takes the secret as a token, even without a quorum. It is sent only over TLS, to a node whose certificate
//! the cluster's own CA has signed.

use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;
use kvorum_client::{Client, ErrorCode, Tls};

/// How long a node has to respond. The cluster may be down, or not started yet.
const TIMEOUT: Duration = Duration::from_secs(2);

/// What a node says about a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Accepted,
    Rejected,
    /// The node did not respond, or does not check tokens.
    Unknown,
}

/// Returns the verdict of each of `endpoints` on `secret`, in order.
pub(super) async fn ask(endpoints: &[String], ca: &Path, secret: &str) -> Vec<Verdict> {
    join_all(endpoints.iter().map(|endpoint| ask_node(endpoint, ca, secret))).await
}

async fn ask_node(endpoint: &str, ca: &Path, secret: &str) -> Verdict {
    let builder = Client::builder().endpoints([endpoint]).tls(Tls::new().ca(ca)).token(secret);
    let Ok(client) = builder.timeout(TIMEOUT).unreachable_timeout(Duration::ZERO).build() else {
        return Verdict::Unknown;
    };
    if let Err(error) = client.status().await {
        return if error.code() == ErrorCode::InvalidToken { Verdict::Rejected } else { Verdict::Unknown };
    }

    // While authentication is disabled, a node serves its status with any token.
    let checks_tokens = client.auth_status().await.is_ok_and(|status| status.enabled);
    if checks_tokens { Verdict::Accepted } else { Verdict::Unknown }
}
