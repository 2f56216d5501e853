//! Guests: users whose right to some keys is taken away and given back while they work on them.
//!
//! Their host notes when they certainly may use the keys and when they certainly may not, and writes
//! to the keys itself while they may not: nobody may change that, and nobody may be told of it. The
//! calls of the guests are written down like all others, and held to those times at the end.
//!
//! Each round has keys and a role of its own. So a change of the rules of which nobody heard whether
//! it was made, and which is made later, concerns no other round.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all};
use kvorum_rig::rng::Dice;
use tokio::sync::watch;
use tokio::time::Instant;

use super::session::{Session, Shared};
use super::transport::Wire;
use super::{Endpoint, Recorded};
use crate::history::{Call, Compare, Nanos, Operation, Outcome, Step, StepResult, keys};

/// Keys of a round; few, so that guests and host meet.
const KEYS: usize = 2;
/// In how many of a hundred steps a guest watches for a while.
const WATCHES: usize = 4;
/// Longest pause of a guest after a call, in milliseconds.
const PAUSE: usize = 40;

/// A change of users and roles.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a role.
    AddRole(String),
    /// Removes a role, also from its users.
    DeleteRole(String),
    /// Lets a role read and write all keys that begin with a prefix.
    GrantKeys(String, String),
    /// Takes that from a role.
    RevokeKeys(String, String),
    /// Gives the guests a role.
    GrantRole(String),
    /// Takes a role from the guests.
    RevokeRole(String),
}

/// The outcome of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Changed {
    /// The rules are as wished.
    Yes,
    /// The change was certainly not made, and never will be.
    No,
    /// It may have been made, or may yet be.
    Unknown,
}

/// Somebody who may do everything.
#[expect(async_fn_in_trait, reason = "as for `Wire`")]
pub trait Host: Wire {
    /// Changes users and roles; tried once.
    async fn change(&mut self, endpoint: &Endpoint, change: &Change, dice: &mut Dice) -> Changed;
}

/// The calls of a guest, and the values that it was told while it watched, with the time of each.
type Visit = (Vec<Operation>, Vec<(Nanos, String)>);

/// A time during which guests certainly had no right to keys.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Ban {
    /// The beginning of the keys.
    prefix: String,
    /// When the last right was acknowledged to be taken.
    from: Nanos,
    /// When it began to be given back.
    until: Nanos,
    /// The values that the host wrote meanwhile.
    written: Vec<String>,
}

/// A time during which they certainly had it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Leave {
    prefix: String,
    from: Nanos,
    until: Nanos,
}

/// Lets guests work, and takes their right away now and then, until `end` or as long as clients work.
///
/// The outcome tells in [`Recorded::broken`] what was done without a right, or refused with one.
pub async fn entertain<G: Wire>(
    shared: Arc<Shared>,
    mut dice: Dice,
    guests: Vec<G>,
    host: impl Host,
    end: Option<Instant>,
) -> Recorded {
    let (invite, invited) = watch::channel(None);
    let visits = guests.into_iter().map(|guest| {
        let session = Session::new(Arc::clone(&shared), dice.fork(), guest);
        visit(session, invited.clone())
    });
    let visits: Vec<_> = visits.collect();
    let hosting = async {
        let session = Session::new(Arc::clone(&shared), dice.fork(), host);
        let mut hosting = Hosting { session, end, leaves: Vec::new(), bans: Vec::new(), broken: Vec::new() };
        while hosting.round(&invite).await.is_some() {}
        // The guests go when nobody invites them any more.
        drop(invite);
        hosting
    };
    let (hosting, visits) = join(hosting, join_all(visits)).await;
    let Hosting { session, leaves, bans, mut broken, .. } = hosting;
    let (visits, told): (Vec<_>, Vec<_>) = visits.into_iter().unzip();
    let visits: Vec<_> = visits.into_iter().flatten().collect();
    broken.extend(judge(&visits, &bans, &leaves));
    broken.extend(told.iter().flatten().filter_map(|(at, value)| overheard(*at, value, &bans)));
    let operations = session.into_operations().into_iter().chain(visits).collect();
    Recorded { operations, broken, ..Recorded::default() }
}

/// Works on the keys of each round, whatever is told.
async fn visit(mut session: Session<impl Wire>, invited: watch::Receiver<Option<String>>) -> Visit {
    let mut told = Vec::new();
    while invited.has_changed().is_ok() {
        let prefix = invited.borrow().clone();
        if let Some(prefix) = prefix.as_ref().filter(|_| session.dice.chance(WATCHES)) {
            let time = session.dice.millis(200, 2_500);
            told.append(&mut session.watch(prefix, time).await);
        } else if let Some(prefix) = prefix {
            let call = choose(&mut session, &prefix);
            session.call(call).await;
        }
        session.pause(1, PAUSE).await;
        if !session.shared.goes_on() {
            // The host is about to notice it too.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    (session.into_operations(), told)
}

fn choose(session: &mut Session<impl Wire>, prefix: &str) -> Call {
    let mut key = || format!("{prefix}{}", session.dice.below(KEYS));
    let (key, other) = (key(), key());
    let value = format!("v{}", session.shared.new_value());
    let (get, put) = (Step::get(&key), Step::put(&key, value));
    match session.dice.below(100) {
        0..30 => Call::one(get),
        30..40 => Call::read(&[key], true),
        40..65 => Call::one(put),
        65..80 => Call::txn(Vec::new(), vec![Step::get(other), put], Vec::new()),
        80..90 => Call::txn(vec![Compare::CreateRevision { key: other, revision: 0 }], vec![put], vec![get]),
        _ => Call::read(&[key, other], false),
    }
}

/// The host at work.
struct Hosting<H> {
    session: Session<H>,
    end: Option<Instant>,
    leaves: Vec<Leave>,
    bans: Vec<Ban>,
    broken: Vec<String>,
}

impl<H: Host> Hosting<H> {
    fn now(&self) -> Nanos {
        self.session.shared.clock.now()
    }

    /// Makes a change however often it must be tried. Answers whether no attempt is left that may yet
    /// be carried out; `None` if there is no time for more.
    async fn insist(&mut self, change: &Change) -> Option<bool> {
        let mut is_certain = true;
        loop {
            if !self.session.shared.goes_on() || self.end.is_some_and(|end| Instant::now() >= end) {
                return None;
            }
            match self.session.change(change).await {
                Changed::Yes => return Some(is_certain),
                Changed::No => {}
                Changed::Unknown => is_certain = false,
            }
            self.session.pause(10, 200).await;
        }
    }

    /// One right that is given, taken, given back, and given up.
    async fn round(&mut self, invite: &watch::Sender<Option<String>>) -> Option<()> {
        let name = format!("{:016x}", self.session.dice.next());
        let prefix = format!("{}{name}/", keys::GUEST);
        let role = format!("guests-{name}");
        let grant_keys = Change::GrantKeys(role.clone(), prefix.clone());
        let grant_role = Change::GrantRole(role.clone());
        let (give, take) = if self.session.dice.chance(50) {
            (&grant_keys, Change::RevokeKeys(role.clone(), prefix.clone()))
        } else {
            (&grant_role, Change::RevokeRole(role.clone()))
        };
        let mut is_given = true;
        for change in [&Change::AddRole(role.clone()), &grant_keys, &grant_role] {
            is_given &= self.insist(change).await?;
        }
        invite.send_replace(Some(prefix.clone()));
        self.leave(&prefix, 200, 1_500).await;

        let is_taken = self.insist(&take).await?;
        let from = self.now();
        let written = self.write(&prefix).await;
        self.session.pause(50, 1_000).await;
        // One that may be given once more, by an attempt that is still on its way, forbids nothing.
        if is_given {
            self.compare(&written).await;
            let (until, written) = (self.now(), written.into_iter().map(|(_, value)| value).collect());
            self.bans.push(Ban { prefix: prefix.clone(), from, until, written });
        }

        self.insist(give).await?;
        if is_taken {
            self.leave(&prefix, 50, 700).await;
        }
        self.insist(&Change::DeleteRole(role)).await.map(drop)
    }

    /// Lets the guests use the keys for a while.
    async fn leave(&mut self, prefix: &str, least: usize, most: usize) {
        let from = self.now();
        self.session.pause(least, most).await;
        self.leaves.push(Leave { prefix: prefix.to_owned(), from, until: self.now() });
    }

    /// Writes a value to each of the keys; gives those that are certainly there.
    async fn write(&mut self, prefix: &str) -> Vec<(String, String)> {
        let mut written = Vec::new();
        for number in 0..KEYS {
            let (key, value) = (format!("{prefix}{number}"), format!("v{}", self.session.shared.new_value()));
            if let Outcome::Done { .. } = self.session.call(Call::one(Step::put(&key, value.clone()))).await {
                written.push((key, value));
            }
        }
        written
    }

    /// Demands that the keys still have the values that were written.
    async fn compare(&mut self, written: &[(String, String)]) {
        for (key, value) in written {
            let Outcome::Done { results, .. } = self.session.call(Call::one(Step::get(key))).await else {
                continue;
            };
            let found = results.first();
            if !matches!(found, Some(StepResult::Got(Some(record))) if record.value == *value) {
                self.broken.push(format!(
                    "{key} was changed by somebody whose right to it had been taken away: {value} had been written, found was {found:?}"
                ));
            }
        }
    }
}

/// The calls of guests that broke a promise.
fn judge(visits: &[Operation], bans: &[Ban], leaves: &[Leave]) -> Vec<String> {
    let mut broken = Vec::new();
    for visit in visits {
        let Operation { begun, ended, node, .. } = visit;
        let is_local = matches!(visit.call, Call::Txn { local: true, .. });
        for ban in bans.iter().filter(|ban| is_about(&visit.call, &ban.prefix) && *ended <= ban.until) {
            let Outcome::Done { results, .. } = &visit.outcome else { continue };
            if !is_local && *begun >= ban.from {
                broken.push(format!(
                    "node {node} carried out what began {:?} after the right to it had been taken away: {:?}",
                    Duration::from_nanos(begun - ban.from),
                    visit.call
                ));
            } else if let Some(value) = results.iter().find_map(|result| told(result, &ban.written)) {
                broken.push(format!(
                    "node {node} told a user of {value}, which was written after the right to read it had been taken away: {:?}",
                    visit.call
                ));
            }
        }
        if is_unheard(&visit.outcome) {
            broken.push(format!("node {node} did not recognize a user: {:?}", visit.outcome));
        }
        let has_leave = |leave: &Leave| {
            is_about(&visit.call, &leave.prefix) && *begun >= leave.from && *ended <= leave.until
        };
        if is_denied(&visit.outcome) && !is_local && leaves.iter().any(has_leave) {
            broken.push(format!("node {node} refused what was allowed: {:?}", visit.call));
        }
    }
    broken
}

/// A value that a watcher was told without a right to it.
fn overheard(at: Nanos, value: &str, bans: &[Ban]) -> Option<String> {
    let ban =
        bans.iter().find(|ban| at <= ban.until && ban.written.iter().any(|written| written == value))?;
    Some(format!(
        "a watcher below {} was told of {value}, which was written after the right to read it had been taken away",
        ban.prefix
    ))
}

fn is_about(call: &Call, prefix: &str) -> bool {
    let Call::Txn { then, .. } = call else { return false };
    then.iter().any(|step| step.key().starts_with(prefix))
}

fn told<'w>(result: &StepResult, written: &'w [String]) -> Option<&'w String> {
    let StepResult::Got(Some(record)) = result else { return None };
    written.iter().find(|value| **value == record.value)
}

/// True if a client was told that it has no right to do what it asked for.
fn is_denied(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    reason.contains("permission_denied") || reason.starts_with("PermissionDenied")
}

/// True if a client that said who it is was told that it did not, or not truly. A token may have
/// ended, and no more is said of it.
fn is_unheard(outcome: &Outcome) -> bool {
    let Outcome::Failed { reason } = outcome else { return false };
    let answers = ["unauthenticated", "wrong_password", "user name is empty", "invalid user ID or password"];
    answers.iter().any(|answer| reason.contains(answer))
}

/// Refusals of users who may do all that they asked for, each kind once.
pub fn wrongly_refused(operations: &[Operation]) -> Vec<String> {
    let mut told: Vec<_> = operations
        .iter()
        .filter(|operation| !is_about(&operation.call, keys::GUEST))
        .map(|operation| &operation.outcome)
        .filter(|outcome| is_denied(outcome) || is_unheard(outcome))
        .map(|outcome| format!("a user was refused what is always allowed: {outcome:?}"))
        .collect();
    told.sort_unstable();
    told.dedup();
    told
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Record, Way};

    const PREFIX: &str = "reg/guest/1/";

    fn visit(begun: Nanos, ended: Nanos, step: Step, outcome: Outcome) -> Operation {
        Operation { client: 1, node: 1, way: Way::Grpc, begun, ended, call: Call::one(step), outcome }
    }

    fn get() -> Step {
        Step::Get { key: format!("{PREFIX}0") }
    }

    fn done(value: &str) -> Outcome {
        let record =
            Record { value: value.to_owned(), create_revision: 2, mod_revision: 2, version: 1, lease: 0 };
        Outcome::Done { revision: 2, succeeded: true, results: vec![StepResult::Got(Some(record))] }
    }

    fn denied() -> Outcome {
        Outcome::Failed { reason: "403 permission_denied".to_owned() }
    }

    fn judged(visit: Operation) -> usize {
        let prefix = PREFIX.to_owned();
        let ban = Ban { prefix: prefix.clone(), from: 100, until: 200, written: vec!["secret".to_owned()] };
        let leaves = [Leave { prefix: prefix.clone(), from: 10, until: 90 }];
        judge(&[visit], &[ban], &leaves).len()
    }

    #[test]
    fn what_is_done_without_a_right_is_found() {
        assert_eq!(judged(visit(100, 200, get(), done("v"))), 1);
        for (begun, ended) in [(99, 150), (150, 201), (20, 30)] {
            assert_eq!(judged(visit(begun, ended, get(), done("v"))), 0, "{begun} to {ended}");
        }
        assert_eq!(judged(visit(120, 150, get(), denied())), 0);
        let other = Step::Get { key: "reg/guest/2/0".to_owned() };
        assert_eq!(judged(visit(120, 150, other, done("v"))), 0);
    }

    #[test]
    fn what_was_written_meanwhile_is_told_to_nobody() {
        assert_eq!(judged(visit(50, 150, get(), done("secret"))), 1);
        assert_eq!(judged(visit(50, 201, get(), done("secret"))), 0, "the right may be back");
    }

    #[test]
    fn a_watcher_is_told_nothing_of_it_either() {
        let secret = "secret".to_owned();
        let ban = Ban { prefix: PREFIX.to_owned(), from: 100, until: 200, written: vec![secret.clone()] };
        let heard = |at, value: &str| overheard(at, value, std::slice::from_ref(&ban)).is_some();
        assert!(heard(200, &secret) && !heard(201, &secret) && !heard(150, "v"));
    }

    #[test]
    fn a_refusal_of_what_is_allowed_is_found() {
        assert_eq!(judged(visit(10, 90, get(), denied())), 1);
        assert_eq!(judged(visit(9, 90, get(), denied())) + judged(visit(10, 91, get(), denied())), 0);
        let other = Step::Get { key: "reg/1".to_owned() };
        let refused = [visit(10, 90, other, denied()), visit(10, 90, get(), denied())];
        assert_eq!(wrongly_refused(&refused).len(), 1);
    }
}
