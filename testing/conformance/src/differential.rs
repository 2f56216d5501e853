//! Differential testing: runs the same random sequences against two servers until they diverge.
//!
//! Each worker has its own pair of servers, because sequences that shared a store would share its revisions.
//! Sequence `n` depends only on the seed and `n`, so a failing one can be reproduced without those before it.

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
use crate::users::{Call, UserOp};
use crate::versions::{Divergence, change_between, is_known_etcd_bug, is_unadopted_change};

/// Two servers, or fakes of them in tests.
pub trait Pair {
    /// Resets both servers, sends every call to both, and returns their responses.
    ///
    /// # Errors
    /// [`ServerError`] if a server cannot be reached or reset.
    fn run_calls(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError>;

    /// Returns whether these servers are allowed to respond differently to `call` in this way. `auth_enabled`
    /// says whether authentication is on at that point.
    fn may_differ(&self, call: &Call, left: &Reply, right: &Reply, auth_enabled: bool) -> bool;
}

/// Two real servers, queried concurrently.
pub struct Servers {
    left: Server,
    right: Server,
    runtime: Handle,
}

impl Servers {
    /// Connects to both servers.
    ///
    /// # Errors
    /// [`ServerError`] if one cannot be reached or does not report its status.
    pub async fn connect(left: &str, right: &str) -> Result<Self, ServerError> {
        let (left, right) = tokio::try_join!(Server::connect(left), Server::connect(right))?;
        Ok(Self { left, right, runtime: Handle::current() })
    }
}

impl Pair for Servers {
    fn run_calls(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError> {
        self.runtime
            .block_on(async { tokio::try_join!(self.left.run_calls(calls), self.right.run_calls(calls)) })
    }

    fn may_differ(&self, call: &Call, left: &Reply, right: &Reply, auth_enabled: bool) -> bool {
        let (left, right) = ((self.left.version(), left), (self.right.version(), right));
        let (old, new) = if left.0 <= right.0 { (left, right) } else { (right, left) };
        let divergence = Divergence { call, old: old.1, new: new.1, auth_enabled };
        is_known_etcd_bug(&divergence, old.0, new.0)
            || is_unadopted_change(&divergence, old.0, new.0)
            || change_between(&divergence, old.0, new.0).is_some()
    }
}

/// A server became unavailable. The sequence may have crashed it.
#[derive(Debug, thiserror::Error)]
#[error("sequence {number} did not finish: {calls:#?}")]
pub struct SequenceAborted {
    /// The sequence number.
    pub number: u64,
    /// The calls, one of which may be the cause.
    pub calls: Vec<Call>,
    /// The error that was observed.
    #[source]
    pub source: ServerError,
}

/// A sequence on which the two servers differ, shrunk as far as possible.
#[derive(Debug)]
pub struct Difference {
    /// The sequence number. Together with the seed, it reproduces the failure.
    pub number: u64,
    /// The calls.
    pub calls: Vec<Call>,
    /// The left server's responses.
    pub left: Vec<Reply>,
    /// The right server's responses.
    pub right: Vec<Reply>,
    /// Index of the first call with different responses.
    pub at: usize,
    /// Whether the servers differed again when the sequence was repeated.
    pub is_repeatable: bool,
}

impl fmt::Display for Difference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.is_repeatable { "shrunk to" } else { "not reproduced when repeated" };
        writeln!(out, "sequence {} got different responses; {how}:", self.number)?;
        for (at, call) in self.calls.iter().enumerate() {
            writeln!(out, "  {:>2}. {}", at + 1, abridged(call))?;
        }
        writeln!(out, "response {}:", self.at + 1)?;
        writeln!(out, "  left:  {}", abridged(&self.left.get(self.at)))?;
        writeln!(out, "  right: {}", abridged(&self.right.get(self.at)))
    }
}

/// Formats a call or a response, which may have megabytes, in at most 4,000 characters.
fn abridged(value: &impl fmt::Debug) -> String {
    let text = format!("{value:?}");
    if text.len() <= 4_000 { text } else { format!("{text:.4000}… ({} bytes)", text.len()) }
}

/// Which sequences to run.
#[derive(Clone, Debug, Args)]
pub struct Plan {
    /// Number of sequences.
    #[arg(long, default_value_t = 10_000)]
    pub sequences: u64,
    /// Number of the first sequence; use it to reproduce one.
    #[arg(long, default_value_t = 0)]
    pub first: u64,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of calls per sequence, as FROM..TO.
    #[arg(long, default_value = "1..30", value_parser = lengths)]
    pub steps: RangeInclusive<usize>,
    /// Stop a worker after this many differing sequences.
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
    /// Number of sequences run.
    pub sequences: u64,
    /// Number of calls compared.
    pub calls: u64,
    /// Number of sequences cut short at a response that is allowed to differ between the versions.
    pub cut_short: u64,
    /// The differences between the servers.
    pub differences: Vec<Difference>,
}

impl Findings {
    fn add(&mut self, other: Self) {
        self.sequences += other.sequences;
        self.calls += other.calls;
        self.cut_short += other.cut_short;
        self.differences.extend(other.differences);
    }

    /// Formats the differences, followed by a summary line.
    pub fn report(&self, plan: &Plan, elapsed: Duration) -> String {
        let (seed, from, to) = (plan.seed, plan.steps.start(), plan.steps.end());
        let describe = |difference: &Difference| {
            let first = difference.number;
            format!(
                "{difference}reproduce with --seed {seed} --first {first} --sequences 1 --steps {from}..{to}\n\n"
            )
        };
        let Self { sequences, calls, cut_short, differences } = self;
        let summary = format!(
            "{sequences} sequences, {calls} calls, {} differences, {cut_short} cut short, seed {seed}, {:.1} s\n",
            differences.len(),
            elapsed.as_secs_f64()
        );
        differences.iter().map(describe).chain([summary]).collect()
    }
}

/// Returns the index from which the two servers can no longer be compared, and whether the difference there
/// is allowed.
///
/// An allowed difference ends the sequence only if the call may have changed the state of either server.
fn first_difference(
    pair: &impl Pair,
    calls: &[Call],
    left: &[Reply],
    right: &[Reply],
) -> Option<(usize, bool)> {
    let mut auth_enabled = false;
    for (at, ((call, left), right)) in calls.iter().zip(left).zip(right).enumerate() {
        if left != right {
            let is_allowed = pair.may_differ(call, left, right, auth_enabled);
            let is_rejected = |reply| matches!(reply, &Reply::Rejected { .. });
            if !is_allowed || !(call.step.is_read_only() || is_rejected(left) && is_rejected(right)) {
                return Some((at, is_allowed));
            }
        } else if matches!(left, Reply::Done(_)) {
            auth_enabled |= call.step == Step::Users(UserOp::Enable);
            auth_enabled &= call.step != Step::Users(UserOp::Disable);
        }
    }
    None
}

/// Creates a runner whose randomness depends only on `seed` and `number`.
fn runner(seed: u64, number: u64) -> TestRunner {
    let mut bytes = [0; 32];
    let halves = seed.to_le_bytes().into_iter().chain(number.to_le_bytes());
    bytes.iter_mut().zip(halves).for_each(|(byte, value)| *byte = value);
    let config = Config { failure_persistence: None, max_shrink_iters: 4000, ..Config::default() };
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &bytes))
}

/// Runs sequence `number`, and shrinks it if the two servers differ on it.
///
/// # Errors
/// [`SequenceAborted`] if a server becomes unavailable.
pub fn run_sequence(
    pair: &mut impl Pair,
    plan: &Plan,
    number: u64,
    findings: &mut Findings,
) -> Result<(), SequenceAborted> {
    let mut runner = runner(plan.seed, number);
    let tree =
        sequences(plan.steps.clone()).new_tree(&mut runner).expect("the strategy never rejects a sequence");
    let calls = tree.current();
    let aborted = |source| SequenceAborted { number, calls: calls.clone(), source };
    let (left, right) = pair.run_calls(&calls).map_err(aborted)?;
    findings.sequences += 1;
    match first_difference(pair, &calls, &left, &right) {
        None => findings.calls += left.len() as u64,
        Some((at, true)) => {
            findings.calls += at as u64;
            findings.cut_short += 1;
        }
        Some((at, false)) => {
            findings.calls += at as u64 + 1;
            let seen = Difference { number, calls: calls.clone(), left, right, at, is_repeatable: false };
            findings.differences.push(shrink(pair, runner, tree, seen).map_err(aborted)?);
        }
    }
    Ok(())
}

/// Searches for the shortest sequence that still gets different responses. Returns `seen` unchanged if the
/// servers agree this time.
fn shrink(
    pair: &mut impl Pair,
    mut runner: TestRunner,
    tree: impl ValueTree<Value = Vec<Call>>,
    seen: Difference,
) -> Result<Difference, ServerError> {
    let number = seen.number;
    let pair = RefCell::new(pair);
    let unreachable = RefCell::new(None);
    // A shorter sequence is tried only after a longer one failed, so the last failure is the shortest.
    let shortest = RefCell::new(seen);
    let _ = runner.run_one(tree, |calls| {
        let mut pair = pair.borrow_mut();
        match pair.run_calls(&calls) {
            Ok((left, right)) => match first_difference(&**pair, &calls, &left, &right) {
                Some((at, false)) => {
                    let difference = Difference { number, calls, left, right, at, is_repeatable: true };
                    shortest.replace(difference);
                    Err(TestCaseError::fail("the responses differ"))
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

/// Runs the plan with one worker per pair of servers.
///
/// # Errors
/// [`SequenceAborted`] if a server becomes unavailable.
pub async fn run(plan: &Plan, pairs: Vec<Servers>) -> Result<Findings, SequenceAborted> {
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
    //! Tests with two fake servers, one of which responds incorrectly. The difference must be found, shrunk,
    //! and reproducible.

    use std::collections::BTreeMap;

    use bytes::Bytes;
    use kvorum_etcd_proto::etcdserverpb as pb;

    use super::*;
    use crate::step::Put;

    /// Two fakes that track each key's last write. The right one can be made to omit `prev_kv`.
    struct Fakes {
        /// Number of remaining runs in which it omits `prev_kv`.
        forgetful: usize,
        allowed: bool,
    }

    fn fake_replies(calls: &[Call], forgetful: bool) -> Vec<Reply> {
        let mut keys: BTreeMap<Bytes, i64> = BTreeMap::new();
        let mut revision = 0;
        calls
            .iter()
            .map(|call| {
                if let Step::Put(Put { key, previous, .. }) = &call.step {
                    revision += 1;
                    let before = keys.insert(key.clone(), revision);
                    let previous_revision = before.filter(|_| *previous && !forgetful);
                    let header = pb::ResponseHeader { revision, ..Default::default() };
                    let prev_kv = previous_revision.map(|mod_revision| kvorum_etcd_proto::mvccpb::KeyValue {
                        key: key.clone(),
                        mod_revision,
                        ..Default::default()
                    });
                    Reply::Put(pb::PutResponse { header: Some(header), prev_kv })
                } else {
                    Reply::Rejected { code: tonic::Code::Unimplemented, message: "only writes".into() }
                }
            })
            .collect()
    }

    impl Pair for Fakes {
        fn run_calls(&mut self, calls: &[Call]) -> Result<(Vec<Reply>, Vec<Reply>), ServerError> {
            let is_forgetful = self.forgetful > 0;
            self.forgetful = self.forgetful.saturating_sub(1);
            Ok((fake_replies(calls, false), fake_replies(calls, is_forgetful)))
        }

        fn may_differ(&self, _: &Call, _: &Reply, _: &Reply, _: bool) -> bool {
            self.allowed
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
        let findings = run_all(&mut Fakes { forgetful: 0, allowed: false }, &plan());
        assert_eq!((findings.sequences, findings.differences.len()), (200, 0));
        assert!(findings.calls > 1000);
    }

    #[test]
    fn difference_is_found_and_shrunk() {
        let findings = run_all(&mut Fakes { forgetful: usize::MAX, allowed: false }, &plan());
        let difference = findings.differences.first().expect("the faulty server is detected");
        let steps = difference.calls.iter().map(|call| &call.step).collect::<Vec<_>>();
        let [Step::Put(first), Step::Put(second)] = steps[..] else {
            panic!("two writes are enough: {difference}");
        };
        assert_eq!((&first.key, second.previous), (&second.key, true));
        assert_eq!((difference.at, difference.is_repeatable), (1, true));
        // Everything irrelevant has been shrunk away.
        assert_eq!((first.lease, first.previous, &first.value[..]), (0, false, &b"x"[..]));
    }

    #[test]
    fn unreproducible_difference_is_reported_unshrunk() {
        let plan = Plan { steps: 30..=30, ..plan() };
        let number =
            run_all(&mut Fakes { forgetful: usize::MAX, allowed: false }, &plan).differences[0].number;
        let plan = Plan { first: number, sequences: 1, ..plan };
        let findings = run_all(&mut Fakes { forgetful: 1, allowed: false }, &plan);
        let difference = findings.differences.first().expect("the difference was seen once");
        assert_eq!((difference.calls.len(), difference.is_repeatable), (30, false));
        assert_ne!(difference.left[difference.at], difference.right[difference.at]);
    }

    #[test]
    fn sequence_is_determined_by_seed_and_number() {
        let all = run_all(&mut Fakes { forgetful: usize::MAX, allowed: false }, &plan());
        let number = all.differences[0].number;
        let again = run_all(
            &mut Fakes { forgetful: usize::MAX, allowed: false },
            &Plan { first: number, sequences: 1, ..plan() },
        );
        assert_eq!(again.differences[0].calls, all.differences[0].calls);
    }

    #[test]
    fn allowed_difference_cuts_sequence_short() {
        let findings = run_all(&mut Fakes { forgetful: usize::MAX, allowed: true }, &plan());
        assert!(findings.differences.is_empty());
        assert!(findings.cut_short > 0);
    }
}
