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
    let mut reign = Reign::default();

    while let Some(service) = weak.upgrade() {
        if !service.node.state_machine.auth_store().is_enabled() {
            // Do not keep the node alive while waiting.
            drop(service);
            if auth_changes.changed().await.is_err() {
                return;
            }
            continue;
        }

        let interval = service.node.state_machine.tokens().ttl() / REPORTS_PER_TTL;
        let started = Instant::now();
        let stores_tokens = service.node.feature_level() >= STORED_LOGINS_LEVEL;
        let has_reported =
            service.report_token_uses().await.is_ok() && service.catch_up_on_tokens().await.is_ok();

        // A use on another node is known only after that node's next report, and none can report during an outage.
        let grace = interval + MIN_INTERVAL;
        if reign.extend(has_reported && service.is_leader(), Instant::now(), 2 * grace) >= grace
            && let Some(cutoff) = started.checked_sub(grace)
            && let Err(error) = service.remove_expired_tokens(cutoff).await
        {
            tracing::debug!(%error, "failed to remove expired tokens; retrying");
        }

        let report_due = service.node.state_machine.tokens().report_due();
        drop(service);

        // The tokens in memory are stored as soon as the feature level allows it.
        let pause = interval.min(MIN_INTERVAL);
        tokio::time::sleep(pause).await;
        if has_reported && stores_tokens {
            tokio::select! {
                () = tokio::time::sleep(interval.saturating_sub(pause)) => {}
                () = report_due => {}
            }
        }
    }
}

/// The first and the last of the consecutive rounds in which this node has led a quorum.
#[derive(Default)]
struct Reign(Option<(Instant, Instant)>);

impl Reign {
    /// Records a round at `now`, and returns for how long the node has led without a break. A gap of more than `max_gap`
    /// is a break too, because a stalled leader notices no failure.
    fn extend(&mut self, is_leading: bool, now: Instant, max_gap: Duration) -> Duration {
        let unbroken = self.0.filter(|(_, last)| is_leading && now.duration_since(*last) <= max_gap);
        let first = unbroken.map_or(now, |(first, _)| first);
        self.0 = is_leading.then_some((first, now));
        now.duration_since(first)
    }
}

impl Service {
    /// Commits the uses of tokens on this node since its last report.
    pub(crate) async fn report_token_uses(&self) -> Result<(), Error> {
        let tokens = self.node.state_machine.tokens();
        let Now { instant, unix_ms: time_ms } = Now::read();
        tokens.use_held(instant);
        if self.node.feature_level() < STORED_LOGINS_LEVEL {
            return Ok(());
        }

        let (unstored, stored) =
            tokens.unreported(instant).into_iter().partition(|it| tokens.is_unstored(&it.token));
        for used in batches(stored) {
            let report = Write::TokenActivity { time_ms, used: used.clone(), expired: Vec::new() };
            self.consensus.commit_internal(report).await?;
            tokens.mark_reported(&used, instant);
        }

        // A report creates no token, so one from before the upgrade was finalized repeats its login.
        for TokenUse { token, name, at, idle_ms } in unstored {
            // Another node may have done so meanwhile.
            if tokens.is_unstored(&token) && self.node.state_machine.auth_store().is_login_valid(&name, at) {
                let login = Write::Login { name, token, at, time_ms: time_ms.saturating_sub(idle_ms) };
                self.consensus.commit_internal(login).await?;
            }
        }
        Ok(())
    }

    /// Applies what the other nodes have reported so far.
    async fn catch_up_on_tokens(&self) -> Result<(), Error> {
        let started = Instant::now();
        self.consensus.wait_for(Consistency::Linearizable, self.node.deadline()).await?;
        self.node.state_machine.tokens().mark_current(started);
        Ok(())
    }

    /// Commits the removal of the stored tokens that had expired at `cutoff`.
    async fn remove_expired_tokens(&self, cutoff: Instant) -> Result<(), Error> {
        for expired in batches(self.node.state_machine.tokens().expired(cutoff)) {
            let removal = Write::TokenActivity { time_ms: Now::read().unix_ms, used: Vec::new(), expired };
            self.consensus.commit_internal(removal).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reign_starts_again_after_a_failure_or_a_stall() {
        let (start, mut reign) = (Instant::now(), Reign::default());
        let rounds = [(0, true), (2, true), (4, false), (6, true), (8, true), (60, true), (62, true)];
        let lengths = rounds.map(|(second, is_leading)| {
            reign.extend(is_leading, start + Duration::from_secs(second), Duration::from_secs(5)).as_secs()
        });
        assert_eq!(lengths, [0, 2, 0, 0, 2, 0, 2]);
    }
}
