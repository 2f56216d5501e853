//! The same random sequences against two servers, until they differ.
//!
//! A worker has a pair of servers for itself, because sequences that share a store
//! would share its revisions. The sequence with number `n` depends on the seed and `n`
//! alone, so that one that fails can be repeated without those before it.

use std::cell::RefCell;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::Args;
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestCaseError, TestRng, TestRunner};
use tokio::runtime::Handle;

use crate::generate::sequences;
use crate::response::Reply;
use crate::server::{Server, ServerError};
use crate::step::Step;
use crate::users::{Call, Users};
use crate::versions::{Parting, change_between, kept_rule};

/// Two servers, or what stands for them in a test.
pub trait Pair {
    /// Sweeps both, and lets both answer each call.
    ///
    /// # Errors
    /// When a server cannot be asked.
    fn answers(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError>;

    /// True if these two may give these different answers to that call, `is_guarded` or not:
    /// whether they ask callers who they are.
    fn may_differ(&self, call: &Call, left: &Reply, right: &Reply, is_guarded: bool) -> bool;
}

/// Two servers at endpoints, asked at the same time.
pub struct Servers {
    left: Server,
    right: Server,
    runtime: Handle,
}

impl Servers {
    /// Connects to both.
    ///
    /// # Errors
    /// When one cannot be reached.
    pub async fn connect(left: &str, right: &str) -> Result<Self, ServerError> {
        let (left, right) = tokio::try_join!(Server::connect(left), Server::connect(right))?;
        Ok(Self { left, right, runtime: Handle::current() })
    }
}

impl Pair for Servers {
    fn answers(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError> {
        self.runtime.block_on(async { tokio::try_join!(self.left.answers(calls), self.right.answers(calls)) })
    }

    fn may_differ(&self, call: &Call, left: &Reply, right: &Reply, is_guarded: bool) -> bool {
        let (left, right) = ((self.left.version(), left), (self.right.version(), right));
        let (old, new) = if left.0 <= right.0 { (left, right) } else { (right, left) };
        let parting = Parting { call, old: old.1, new: new.1, is_guarded };
        kept_rule(&parting, old.0, new.0) || change_between(&parting, old.0, new.0).is_some()
    }
}

/// A server could not be asked any more; perhaps the sequence has ended its process.
#[derive(Debug, thiserror::Error)]
#[error("sequence {number} came to no end: {calls:#?}")]
pub struct Stopped {
    /// The number of the sequence.
    pub number: u64,
    /// The calls, of which one may be the reason.
    pub calls: Vec<Call>,
    /// The error that was noticed.
    #[source]
    pub source: ServerError,
}

/// A sequence on which the two servers differ, made as short as it could be.
#[derive(Debug)]
pub struct Difference {
    /// Its number; with the seed it repeats the failure.
    pub number: u64,
    /// The calls.
    pub calls: Vec<Call>,
    /// The answers of the left server to them.
    pub left: Vec<Reply>,
    /// The answers of the right server to them.
    pub right: Vec<Reply>,
    /// The first call that was answered differently.
    pub at: usize,
    /// Whether the servers differed again when the sequence was repeated.
    pub is_repeatable: bool,
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.is_repeatable { "at its shortest" } else { "once, and not when it was repeated" };
        writeln!(out, "sequence {} is answered differently; {how}:", self.number)?;
        for (at, call) in self.calls.iter().enumerate() {
            writeln!(out, "  {:>2}. {call:?}", at + 1)?;
        }
        writeln!(out, "answer {}:", self.at + 1)?;
        writeln!(out, "  left:  {:?}", self.left.get(self.at))?;
        writeln!(out, "  right: {:?}", self.right.get(self.at))
    }
}

/// Which sequences are run.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// How many sequences of calls.
    #[arg(long, default_value_t = 10_000)]
    pub sequences: u64,
    /// The number of the first sequence, to repeat one.
    #[arg(long, default_value_t = 0)]
    pub first: u64,
    /// What all choices follow from.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// How many calls a sequence has, from..to.
    #[arg(long, default_value = "1..30", value_parser = lengths)]
    pub steps: RangeInclusive<usize>,
    /// After how many differing sequences a worker ends.
    #[arg(long, default_value_t = 1)]
    pub differences: usize,
}

fn lengths(text: &str) -> Result<RangeInclusive<usize>, String> {
    let numbers = text.split_once("..").and_then(|(from, to)| Some((from.parse().ok()?, to.parse().ok()?)));
    match numbers {
        Some((from, to)) if from <= to => Ok(from..=to),
        _ => Err("expected FROM..TO".into()),
    }
}

/// The results of a comparison.
#[derive(Debug, Default)]
pub struct Findings {
    /// How many sequences were run.
    pub sequences: u64,
    /// How many calls were compared.
    pub calls: u64,
    /// How many sequences were left at an answer that may differ between the versions.
    pub left_early: u64,
    /// The differences between the servers.
    pub differences: Vec<Difference>,
}

impl Findings {
    fn add(&mut self, other: Self) {
        self.sequences += other.sequences;
        self.calls += other.calls;
        self.left_early += other.left_early;
        self.differences.extend(other.differences);
    }

    /// A line to be read, and the differences before it.
    pub fn report(&self, plan: &Plan, took: Duration) -> String {
        let (seed, from, to) = (plan.seed, plan.steps.start(), plan.steps.end());
        let tell = |difference: &Difference| {
            let first = difference.number;
            format!(
                "{difference}repeat it with --seed {seed} --first {first} --sequences 1 --steps {from}..{to}\n\n"
            )
        };
        let Self { sequences, calls, left_early, differences } = self;
        let sum = format!(
            "{sequences} sequences, {calls} calls, {} differences, {left_early} left early, seed {seed}, {:.1} s\n",
            differences.len(),
            took.as_secs_f64()
        );
        differences.iter().map(tell).chain([sum]).collect()
    }
}

/// The place from which on the two servers can't be compared, and whether that is allowed there.
///
/// An answer that may differ ends a sequence only if one of them may have changed something.
fn first_difference(
    pair: &impl Pair,
    calls: &[Call],
    left: &[Reply],
    right: &[Reply],
) -> Option<(usize, bool)> {
    let mut is_guarded = false;
    for (at, ((call, left), right)) in calls.iter().zip(left).zip(right).enumerate() {
        if left != right {
            let is_allowed = pair.may_differ(call, left, right, is_guarded);
            let is_refused = |answer| matches!(answer, &Reply::Refused { .. });
            if !is_allowed || !(call.step.only_reads() || is_refused(left) && is_refused(right)) {
                return Some((at, is_allowed));
            }
        } else if matches!(left, Reply::Done(_)) {
            is_guarded |= call.step == Step::Users(Users::Enable);
            is_guarded &= call.step != Step::Users(Users::Disable);
        }
    }
    None
}

/// A runner whose choices follow from the seed and the number alone.
fn runner(seed: u64, number: u64) -> TestRunner {
    let mut bytes = [0; 32];
    let halves = seed.to_le_bytes().into_iter().chain(number.to_le_bytes());
    bytes.iter_mut().zip(halves).for_each(|(byte, value)| *byte = value);
    let config = Config { failure_persistence: None, max_shrink_iters: 4000, ..Config::default() };
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
}

/// Runs sequence `number`, and shortens it if the two servers differ on it.
///
/// # Errors
/// When a server cannot be asked.
pub fn run_sequence(
    pair: &mut impl Pair,
    plan: &Plan,
    number: u64,
    findings: &mut Findings,
) -> Result<(), Stopped> {
    let mut runner = runner(plan.seed, number);
    let tree = sequences(plan.steps.clone())
        .new_tree(&mut runner)
        .expect("no choice of a sequence is ever rejected");
    let calls = tree.current();
    let stopped = |source| Stopped { number, calls: calls.clone(), source };
    let (left, right) = pair.answers(&calls).map_err(stopped)?;
    findings.sequences += 1;
    match first_difference(pair, &calls, &left, &right) {
        None => findings.calls += left.len() as u64,
        Some((at, true)) => {
            findings.calls += at as u64;
            findings.left_early += 1;
        }
        Some((at, false)) => {
            findings.calls += at as u64 + 1;
            let seen = Difference { number, calls: calls.clone(), left, right, at, is_repeatable: false };
            findings.differences.push(shorten(pair, runner, tree, seen).map_err(stopped)?);
        }
    }
    Ok(())
}

/// Looks for the shortest sequence that is still answered differently. Answers what was `seen` before
/// if they agree this time.
fn shorten(
    pair: &mut impl Pair,
    mut runner: TestRunner,
    tree: impl ValueTree<Value = Vec<Call>>,
    seen: Difference,
) -> Result<Difference, ServerError> {
    let number = seen.number;
    let pair = RefCell::new(pair);
    let unreachable = RefCell::new(None);
    // A shorter sequence is tried only after a longer one that differed: the last is the shortest.
    let shortest = RefCell::new(seen);
    let _ = runner.run_one(tree, |calls| {
        let mut pair = pair.borrow_mut();
        match pair.answers(&calls) {
            Ok((left, right)) => match first_difference(&**pair, &calls, &left, &right) {
                Some((at, false)) => {
                    let difference = Difference { number, calls, left, right, at, is_repeatable: true };
                    shortest.replace(difference);
                    Err(TestCaseError::fail("the answers differ"))
                }
                Some((_, true)) | None => Ok(()),
            },
            Err(error) => {
                unreachable.borrow_mut().get_or_insert(error);
                Ok(())
            }
        }
    });
    unreachable.into_inner().map_or_else(|| Ok(shortest.into_inner()), Err)
}

/// Runs the plan with a worker for each pair of servers.
///
/// # Errors
/// When a server cannot be asked any more.
pub async fn run(plan: &Plan, pairs: Vec<Servers>) -> Result<Findings, Stopped> {
    let next = Arc::new(AtomicU64::new(plan.first));
    let mut workers = Vec::new();
    for mut servers in pairs {
        let (plan, next) = (plan.clone(), Arc::clone(&next));
        workers.push(tokio::task::spawn_blocking(move || {
            let mut findings = Findings::default();
            while findings.differences.len() < plan.differences {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= plan.first + plan.sequences {
                    break;
                }
                run_sequence(&mut servers, &plan, number, &mut findings)?;
            }
            Ok(findings)
        }));
    }
    let mut findings = Findings::default();
    for worker in workers {
        findings.add(worker.await.expect("a worker does not panic")?);
    }
    Ok(findings)
}

#[cfg(test)]
mod tests {
    //! Servers that are stood in for by a small store, one of which answers falsely:
    //! the difference must be found, shortened, and repeatable.

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use kvorum_etcd_proto::etcdserverpb as pb;

    use super::*;
    use crate::step::Put;

    /// Counts the writes of each key. One of the two forgets their previous values.
    struct Fakes {
        /// How many sequences it still forgets them in.
        forgetful: usize,
        excused: bool,
    }

    fn fake_answers(calls: &[Call], forgetful: bool) -> Vec<Reply> {
        let mut keys: BTreeMap<Bytes, i64> = BTreeMap::new();
        let mut revision = 0;
        calls
            .iter()
            .map(|call| {
                if let Step::Put(Put { key, previous, .. }) = &call.step {
                    revision += 1;
                    let before = keys.insert(key.clone(), revision);
                    let shown = before.filter(|_| *previous && !forgetful);
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    let prev_kv = shown.map(|mod_revision| kvorum_etcd_proto::mvccpb::KeyValue {
                        key: key.clone(),
                        mod_revision,
                        ..Default::default()
                    });
                    Reply::Put(pb::PutResponse { header: Some(header), prev_kv })
                } else {
                    Reply::Refused { code: tonic::Code::Unimplemented, message: "only writes".into() }
                }
            })
            .collect()
    }

    impl Pair for Fakes {
        fn answers(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError> {
            let is_forgetful = self.forgetful > 0;
            self.forgetful = self.forgetful.saturating_sub(1);
            Ok((fake_answers(calls, false), fake_answers(calls, is_forgetful)))
        }

        fn may_differ(&self, _: &Call, _: &Reply, _: &Reply, _: bool) -> bool {
            self.excused
        }
    }

    fn plan() -> Plan {
        Plan { seed: 7, first: 0, sequences: 200, steps: 1..=30, differences: 1 }
    }

    fn run_all(pair: &mut Fakes, plan: &Plan) -> Findings {
        let mut findings = Findings::default();
        for number in plan.first..plan.first + plan.sequences {
            run_sequence(pair, plan, number, &mut findings).unwrap();
            if !findings.differences.is_empty() {
                break;
            }
        }
        findings
    }

    #[test]
    fn equal_servers_have_no_differences() {
        let findings = run_all(&mut Fakes { forgetful: 0, excused: false }, &plan());
        assert_eq!((findings.sequences, findings.differences.len()), (200, 0));
        assert!(findings.calls > 1000);
    }

    #[test]
    fn a_false_answer_is_found_and_shortened_to_the_calls_it_takes() {
        let findings = run_all(&mut Fakes { forgetful: usize::MAX, excused: false }, &plan());
        let difference = findings.differences.first().expect("the forgetful server is found out");
        let steps = difference.calls.iter().map(|call| &call.step).collect::<Vec<_>>();
        let [Step::Put(first), Step::Put(second)] = steps[..] else {
            panic!("two writes are enough: {difference}");
        };
        assert_eq!((&first.key, second.previous), (&second.key, true));
        assert_eq!((difference.at, difference.is_repeatable), (1, true));
        // Nothing is left of what did not matter.
        assert_eq!((first.lease, first.previous, &first.value[..]), (0, false, &b"x"[..]));
    }

    #[test]
    fn a_false_answer_that_is_not_repeated_is_told_as_it_was() {
        let plan = Plan { steps: 30..=30, ..plan() };
        let number =
            run_all(&mut Fakes { forgetful: usize::MAX, excused: false }, &plan).differences[0].number;
        let plan = Plan { first: number, sequences: 1, ..plan };
        let findings = run_all(&mut Fakes { forgetful: 1, excused: false }, &plan);
        let difference = findings.differences.first().expect("it was seen once");
        assert_eq!((difference.calls.len(), difference.is_repeatable), (30, false));
        assert_ne!(difference.left[difference.at], difference.right[difference.at]);
    }

    #[test]
    fn a_sequence_follows_from_the_seed_and_its_number() {
        let all = run_all(&mut Fakes { forgetful: usize::MAX, excused: false }, &plan());
        let number = all.differences[0].number;
        let again = run_all(
            &mut Fakes { forgetful: usize::MAX, excused: false },
            &Plan { first: number, sequences: 1, ..plan() },
        );
        assert_eq!(again.differences[0].calls, all.differences[0].calls);
    }

    #[test]
    fn what_versions_may_differ_in_ends_a_sequence_without_blame() {
        let findings = run_all(&mut Fakes { forgetful: usize::MAX, excused: true }, &plan());
        assert!(findings.differences.is_empty());
        assert!(findings.left_early > 0);
    }
}
