//! Deliberately planted bugs, which show that the fault tests can detect them.
//!
//! Mutants are compiled only into this crate's tests and into builds with the `mutants` feature.
//! `KVORUM_MUTANT` selects the active one; by default none is active. Release builds must never enable the
//! feature, and a node with an active mutant logs a warning at startup.
//!
//! `./test.sh mutants` verifies that a regular test fails for each. `./torture.sh mutants` must detect them too, except
//! `late-duplicate`, because its clients send no stamps, and `minority-confirms`, `forget-renewal` and
//! `early-log-removal`, whose windows are too short.
//!
//! `./simulate.sh test` verifies that `short-count`, `ignore-revision`, `early-compaction` and `split-revocation` are
//! each caught by exactly one checker, and that `defer-late-renewal`, `forget-renewal` and `skip-extension` make a
//! lease expire early.

use std::sync::OnceLock;

/// The environment variable that activates a mutant.
const ENV_VAR: &str = "KVORUM_MUTANT";

/// A planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// Log entries are acknowledged before they are fsynced.
    AcknowledgeUnsynced,
    /// A linearizable read is served without the read index.
    ReadWithoutIndex,
    /// A restarted leader resumes leadership in its old term.
    LeaderRestore,
    /// The first command after a restart is applied twice.
    ApplyTwice,
    /// A write with a stale stamp is executed.
    LateDuplicate,
    /// The vote is not persisted.
    ForgetVote,
    /// A watch from a compacted revision silently skips the gap.
    WatchGap,
    /// A snapshot is marked as applied before its data is installed.
    TornInstall,
    /// A deposed leader expires leases.
    DeposedLessor,
    /// Permissions are not checked inside a transaction, at any depth.
    UncheckedTxn,
    /// A new leader omits the first log entry from the archive.
    ArchiveGap,
    /// A state transfer is sent and installed without verifying its checksums.
    UnverifiedTransfer,
    /// A node that has lost the tail of its log keeps voting.
    VoteAfterLoss,
    /// The count of a range omits the keys beyond its limit.
    ShortCount,
    /// A range at a past revision returns the current records.
    IgnoreRevision,
    /// A read at the compacted revision itself is rejected.
    EarlyCompaction,
    /// A revocation deletes each of the lease's keys at a revision of its own.
    SplitRevocation,
    /// A follower's read index request confirms its leader, even if the two are no quorum.
    MinorityConfirms,
    /// A renewal is deferred however little of its lease is left.
    DeferLateRenewal,
    /// Deferred renewals are forgotten once they are proposed, even if the proposal fails.
    ForgetRenewal,
    /// A new leader advances the lease clock without extending any lease.
    SkipExtension,
    /// A recovery removes the log before its state is durable.
    EarlyLogRemoval,
}

impl Mutant {
    /// All mutants.
    pub const ALL: [Self; 22] = [
        Self::AcknowledgeUnsynced,
        Self::ReadWithoutIndex,
        Self::LeaderRestore,
        Self::ApplyTwice,
        Self::LateDuplicate,
        Self::ForgetVote,
        Self::WatchGap,
        Self::TornInstall,
        Self::DeposedLessor,
        Self::UncheckedTxn,
        Self::ArchiveGap,
        Self::UnverifiedTransfer,
        Self::VoteAfterLoss,
        Self::ShortCount,
        Self::IgnoreRevision,
        Self::EarlyCompaction,
        Self::SplitRevocation,
        Self::MinorityConfirms,
        Self::DeferLateRenewal,
        Self::ForgetRenewal,
        Self::SkipExtension,
        Self::EarlyLogRemoval,
    ];

    /// Returns the mutant's name in `KVORUM_MUTANT`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::AcknowledgeUnsynced => "acknowledge-unsynced",
            Self::ReadWithoutIndex => "read-without-index",
            Self::LeaderRestore => "leader-restore",
            Self::ApplyTwice => "apply-twice",
            Self::LateDuplicate => "late-duplicate",
            Self::ForgetVote => "forget-vote",
            Self::WatchGap => "watch-gap",
            Self::TornInstall => "torn-install",
            Self::DeposedLessor => "deposed-lessor",
            Self::UncheckedTxn => "unchecked-txn",
            Self::ArchiveGap => "archive-gap",
            Self::UnverifiedTransfer => "unverified-transfer",
            Self::VoteAfterLoss => "vote-after-loss",
            Self::ShortCount => "short-count",
            Self::IgnoreRevision => "ignore-revision",
            Self::EarlyCompaction => "early-compaction",
            Self::SplitRevocation => "split-revocation",
            Self::MinorityConfirms => "minority-confirms",
            Self::DeferLateRenewal => "defer-late-renewal",
            Self::ForgetRenewal => "forget-renewal",
            Self::SkipExtension => "skip-extension",
            Self::EarlyLogRemoval => "early-log-removal",
        }
    }

    /// Returns whether this mutant is active.
    #[inline]
    pub fn is_active(self) -> bool {
        cfg!(any(test, feature = "mutants")) && active() == Some(self)
    }
}

fn active() -> Option<Mutant> {
    static ACTIVE: OnceLock<Option<Mutant>> = OnceLock::new();
    *ACTIVE.get_or_init(|| {
        let named = std::env::var(ENV_VAR).ok()?;
        Mutant::ALL.into_iter().find(|mutant| mutant.name() == named)
    })
}

/// Logs a warning if a mutant is active.
pub fn announce() {
    if let Some(mutant) = Mutant::ALL.into_iter().find(|mutant| mutant.is_active()) {
        tracing::warn!(
            code = "mutant_active",
            mutant = mutant.name(),
            "THIS NODE HAS A PLANTED BUG; it is for tests and loses data"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_has_a_test_that_catches_it() {
        let lines = include_str!("../../../tests/mutants.txt").lines().filter(|line| !line.starts_with('#'));
        let named: Vec<_> = lines.filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(named, Mutant::ALL.map(Mutant::name));
    }
}
