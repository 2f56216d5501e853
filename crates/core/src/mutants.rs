//! Bugs that are planted on purpose, to show that the fault tests would find them.
//!
//! They are compiled into this crate's own tests, and into a build with the feature `mutants`;
//! otherwise the compiler removes them. The variable `KVORUM_MUTANT` names the one that is awake,
//! and without it none is. A build for users must never have that feature, and a node with a
//! mutant awake says so when it starts.

use std::sync::OnceLock;

/// The variable that wakes a mutant.
const VARIABLE: &str = "KVORUM_MUTANT";

/// A planted bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    /// The log is acknowledged before it is on disk.
    AcknowledgeUnsynced,
    /// A linearizable read is served without the read index.
    ReadWithoutIndex,
    /// A restarted leader goes on in its old term.
    LeaderRestore,
    /// The first command after a restart is applied twice.
    ApplyTwice,
    /// A write with a stale stamp is executed.
    LateDuplicate,
    /// The vote is not written.
    ForgetVote,
    /// A watch from a compacted revision begins behind the gap.
    WatchGap,
    /// A snapshot counts as applied before its data is there.
    TornInstall,
    /// A deposed leader ends leases.
    DeposedLessor,
    /// Rights are not asked for inside a transaction, at whatever depth.
    UncheckedTxn,
    /// A new leader leaves the first log entry out of what it archives.
    ArchiveGap,
    /// A state is passed on and taken over without a look at its checksums.
    TakeOverUnread,
    /// A node whose log has lost its last entries goes on voting.
    VoteAfterLoss,
}

impl Mutant {
    /// All of them.
    pub const ALL: [Self; 13] = [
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
        Self::TakeOverUnread,
        Self::VoteAfterLoss,
    ];

    /// Its name in `KVORUM_MUTANT`.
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
            Self::TakeOverUnread => "take-over-unread",
            Self::VoteAfterLoss => "vote-after-loss",
        }
    }

    /// Whether the bug is there.
    #[inline]
    pub fn is_awake(self) -> bool {
        cfg!(any(test, feature = "mutants")) && awake() == Some(self)
    }
}

fn awake() -> Option<Mutant> {
    static AWAKE: OnceLock<Option<Mutant>> = OnceLock::new();
    *AWAKE.get_or_init(|| {
        let named = std::env::var(VARIABLE).ok()?;
        Mutant::ALL.into_iter().find(|mutant| mutant.name() == named)
    })
}

/// Says in the log which bug is awake, if any.
pub fn announce() {
    if let Some(mutant) = Mutant::ALL.into_iter().find(|mutant| mutant.is_awake()) {
        tracing::warn!(mutant = mutant.name(), "THIS NODE HAS A PLANTED BUG; it is for tests and loses data");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mutant_has_a_test_that_is_to_catch_it() {
        let lines = include_str!("../../../tests/mutants.txt").lines().filter(|line| !line.starts_with('#'));
        let named: Vec<_> = lines.filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(named, Mutant::ALL.map(Mutant::name));
    }
}
