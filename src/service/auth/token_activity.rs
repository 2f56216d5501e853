//! Tells the other nodes which tokens are in use on this one, and has the leader remove the expired ones.
//!
//! A node reports ten times per token TTL, and only if a token was used, so requests cause no writes of their own. It
//! reports early only for a token that was idle for half of its TTL.

use std::sync::Weak;
use std::time::{Duration, Instant};

use kvorum_core::command::{STORED_LOGINS_LEVEL, TokenUse, Write};
use kvorum_core::error::Error;

use crate::consensus::consistency::Consistency;
use crate::service::Service;
use crate::store::auth_tokens::Now;

/// Number of regular reports per token TTL.
const REPORTS_PER_TTL: u32 = 10;
/// Minimum time between two reports, unless the regular ones are more frequent. Also the backoff after a failure.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// Size at which a command takes no more tokens.
const MAX_COMMAND_BYTES: usize = 256 << 10;
/// Encoded size of a token, apart from its user's name.
const TOKEN_BYTES: usize = 56;

/// Reports while authentication is enabled, until the node shuts down.
pub(in crate::service) async fn run(weak: Weak<Service>) {
    let Some(mut auth_changes) = weak.upgrade().map(|service| service.node.state_machine.watch_auth_store())
    else {
        return;
    };
    let mut leading_since: Option<Instant> = None;

    while let Some(service) = weak.upgrade() {
        if !service.node.state_machine.auth_store().is_enabled() {
            // Do not keep the node alive while waiting.
            drop(service);
            if auth_changes.changed().await.is_err() {
                return;
            }
            continue;
        }

        // During an outage, the other nodes could not report. They get one interval for that before any token expires.
        let interval = service.node.state_machine.tokens().ttl() / REPORTS_PER_TTL;
        let may_expire = leading_since.is_some_and(|since| since.elapsed() >= interval);
        let has_reported = service.report_tokens(may_expire).await.is_ok();
        let is_leading = has_reported && service.is_leader();
        leading_since = is_leading.then(|| leading_since.unwrap_or_else(Instant::now));

        let may_report_early = service.node.feature_level() >= STORED_LOGINS_LEVEL;
        let report_due = service.node.state_machine.tokens().report_due();
        drop(service);

        let pause = interval.min(MIN_INTERVAL);
        tokio::time::sleep(pause).await;
        if has_reported {
            tokio::select! {
                () = tokio::time::sleep(interval.saturating_sub(pause)) => {}
                () = report_due, if may_report_early => {}
            }
        }
    }
}

impl Service {
    /// Commits the uses of tokens since the last report. If this node `may_expire` tokens, it also removes those.
    async fn report_tokens(&self, may_expire: bool) -> Result<(), Error> {
        let tokens = self.node.state_machine.tokens();
        let started = Instant::now();
        tokens.use_held(started);

        // A node that is behind would revive tokens that others have removed, and remove those that others have used.
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        tokens.mark_current(started);
        if self.node.feature_level() < STORED_LOGINS_LEVEL {
            return Ok(());
        }

        let Now { instant, unix_ms: time_ms } = Now::read();
        for used in batches(tokens.unreported(instant)) {
            let report = Write::TokenActivity { time_ms, used: used.clone(), expired: Vec::new() };
            self.consensus.commit_internal(report).await?;
            tokens.mark_reported(&used, instant);
        }

        // Later uses on other nodes may still be unknown, so only the time before the read index counts.
        if may_expire && self.is_leader() {
            for expired in batches(tokens.expired(started)) {
                let removal = Write::TokenActivity { time_ms, used: Vec::new(), expired };
                self.consensus.commit_internal(removal).await?;
            }
        }
        Ok(())
    }
}

/// Splits `tokens` into the contents of commands.
fn batches(tokens: Vec<TokenUse>) -> Vec<Vec<TokenUse>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for token in tokens {
        bytes += TOKEN_BYTES + token.name.len();
        batch.push(token);
        if bytes >= MAX_COMMAND_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }
    if !batch.is_empty() {
        batches.push(batch);
    }
    batches
}
