//! `lock` and `elect`: distributed locks and leader election.
//!
//! The lock is released however the command ends, unless the cluster is unreachable, in which case the lease
//! expires, or `--hold` keeps it. While a child command runs under the lock, the child decides when to exit; it is
//! killed only if the lock is lost, or if this process dies.

mod child;
mod elect;
mod grace;
mod hold;
mod loss;

use std::ffi::OsString;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use futures_util::FutureExt as _;
use kvorum_client::{Client, Error, ErrorCode, HOLD_SUFFIX, Leader, LockOptions, Ownership, Session};
use serde_json::json;

use self::child::Job;
pub(crate) use self::elect::{ELECT_HELP, ElectArgs, elect};
use self::hold::Hold;
use crate::args::{ClientArgs, LONG_TIMEOUT, bytes, help, parse_duration, parse_ttl};
use crate::failure::{Exit, Failure};
use crate::output::{Io, cell, escape, key_json};
use crate::signals::StopSignals;

/// Timeout for releasing the lock, after which the lease is left to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// For this long, signals do not interrupt the release: the signal that ended the child may be delivered here
/// late.
const SIGNAL_GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Timeout for looking up the holder after the wait for a lock has ended.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(2);
/// Error code for a lock that another client holds.
const LOCK_HELD: &str = "lock_held";
/// Backoff before queuing again after a lost session.
const REQUEUE_BACKOFF: Duration = Duration::from_millis(500);

pub(crate) const LOCK_HELP: &str = help!(
    "  kvorum lock nightly -- ./backup.sh --full
  kvorum lock nightly --wait 0s --hold 10m -- ./backup.sh
  kvorum lock vip --grace 3s -- ./serve
  kvorum lock deploy --limit 3 -- ./roll
  kvorum lock nightly

Without a command, prints the lock's key and holds the lock until Ctrl-C. With a command,
runs it while holding the lock, releases the lock when it exits, and returns its exit code
(128 plus the signal number if it was killed).

The command gets the key in KVORUM_LOCK_KEY, and in KVORUM_LOCK_REVISION a fencing token
that increases from holder to holder. Pass it to the protected resource and have that reject
lower ones, because a paused holder can lose the lock without noticing.

SIGINT, SIGTERM, SIGHUP and SIGQUIT are forwarded to the command; Ctrl-C on a terminal
reaches it directly. If the lock is lost or this process dies, even by SIGKILL, the command
is killed. So are its children, unless standard input is a terminal or they have left its
process group; after the death of this process, that needs /bin/sh. While this process is
suspended (Ctrl-Z), the lock's lease is not renewed.

If the command exits after a forwarded signal, the lock is kept for those children. They are
killed after --grace or else 10s, or sooner if the last renewal does not last that long.

The lock is lost as soon as its key is deleted or its lease is revoked, and when the lease
could not be renewed for a whole TTL.

With --grace, the command gets SIGTERM that long before the lease could expire, and SIGKILL
when it could. If the lock is already gone, it gets SIGTERM at once and SIGKILL after the
grace, during which the next holder may already run. A command that outlives SIGTERM is not
killed if a renewal succeeds in time, but the exit code is still 6. The grace must be at
least 250ms shorter than two thirds of --ttl; a third leaves room for a failover.

With --hold, nobody else gets the lock until that long after it was acquired, even if the
command fails or this process is killed. With --wait 0s, a host that starts late then skips
the job. The hold is the key KEY.hold, with a lease of its own: delete it to end the hold
early. A leader change can extend it. A command that cannot be started leaves no hold.

With --limit, that many clients hold the lock at once, oldest first, so a resource must not
reject lower tokens. A client whose limit differs from the oldest holder's fails with exit
code 1. No --limit counts as 1. etcd's clients wait for all earlier holders.

With --wait, exit code 4 means that another client holds the lock, and 5 that the cluster
did not respond in time.

The value of the lock's key names the host and process that hold it.
Locks without --limit are compatible with those of `etcdctl lock` and etcd's client libraries.",
    "  6  the lock was lost or about to be, and the command was stopped
  *  with a command, the command's exit code\n"
);

/// Arguments of `lock`.
#[derive(Debug, Args)]
pub struct LockArgs {
    /// The lock's name
    name: OsString,
    /// The command to run while the lock is held, and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    /// How long to wait for the lock; 0s does not wait [default: forever]
    #[arg(long, value_name = "TIME", value_parser = parse_wait)]
    wait: Option<Duration>,
    /// Give the command this long between SIGTERM and SIGKILL if the lock is lost
    #[arg(long, value_name = "TIME", value_parser = parse_duration, requires = "command")]
    grace: Option<Duration>,
    /// Keep the lock for at least this long after acquiring it, even if the command exits earlier
    #[arg(long, value_name = "TIME", value_parser = hold::parse)]
    hold: Option<Duration>,
    /// How many clients may hold the lock at once; all must give the same number [default: 1]
    #[arg(long, value_name = "N")]
    limit: Option<NonZeroU32>,
    /// TTL of the lock's lease: how long the lock outlives this process if it cannot be released
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "10s")]
    ttl: i64,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) fn parse_wait(text: &str) -> Result<Duration, String> {
    kvorum_units::duration_with_unit(text).filter(Duration::is_zero).map_or_else(|| parse_duration(text), Ok)
}

pub(crate) async fn lock(args: LockArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = bytes(args.name);
    let job = job(&args.command, args.grace, args.ttl, io)?;

    // `behind` says whether another client is known to be ahead in the queue. Only then does a timeout mean that
    // the lock is held.
    let behind = AtomicBool::new(false);
    let acquire = async |session: &Session| {
        behind.store(false, Ordering::Relaxed);
        let options = LockOptions {
            value: this_process().into(),
            reserves_hold: args.hold.is_some(),
            limit: args.limit,
        };
        let candidate = session.enqueue_with(&name, options).await?;
        if args.wait == Some(Duration::ZERO) && !candidate.is_first() {
            return Err(held_error(&name));
        }
        behind.store(!candidate.is_first(), Ordering::Relaxed);
        Ok(candidate.wait().await?)
    };
    let on_timeout = || if behind.load(Ordering::Relaxed) { held_error(&name) } else { timeout_error(&name) };

    // A wait of zero sets no deadline: `acquire` fails as soon as it finds another client ahead.
    let client = args.client.client_with_timeout(LONG_TIMEOUT)?;
    let mut stop = StopSignals::new()?;
    let wait = args.wait.filter(|wait| !wait.is_zero());
    let wait_limit = WaitLimit { deadline: wait.map(|wait| Instant::now() + wait), on_timeout: &on_timeout };
    let (session, held) = match acquire_in_session(&client, args.ttl, acquire, &wait_limit, &mut stop).await {
        Err(failure) if failure.has_code(LOCK_HELD) => return Err(with_holder(failure, &client, &name).await),
        acquired => acquired?,
    };

    // Hold the lock while the command runs, or else until a signal arrives. Release it whatever the outcome.
    let outcome = match Hold::start(args.hold, &session, &held, &mut stop).await {
        Ok(started) => {
            let outcome = work(job.as_ref(), &session, &held, None, &mut stop, io).await;
            started.finish(&outcome).await;
            outcome
        }
        Err(failure) => Err(failure),
    };
    release(session, &mut stop, io).await;
    outcome
}

/// Returns the command to run, if one is given.
fn job<'a>(
    command: &'a [OsString],
    grace: Option<Duration>,
    ttl: i64,
    io: &Io<'_>,
) -> Result<Option<Job<'a>>, Failure> {
    let Some((program, arguments)) = command.split_first() else { return Ok(None) };
    if let Some(period) = grace {
        grace::check(period, Duration::from_secs(ttl.unsigned_abs()))?;
    }
    Ok(Some(Job { program, arguments, own_group: !io.in_is_terminal, grace }))
}

/// Returns the lock's value, which identifies the holder to others.
fn this_process() -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_else(|_| "unknown".to_owned());
    format!("{}, pid {}", host.trim(), std::process::id())
}

/// Adds the holder to a `lock_held` error, if the holder has identified itself.
async fn with_holder(failure: Failure, client: &Client, name: &[u8]) -> Failure {
    match tokio::time::timeout(HOLDER_TIMEOUT, client.observe(name).next()).await {
        Ok(Ok(Some(Leader { value, .. }))) if !value.is_empty() => failure
            .with_message(format!("lock \"{}\" is held by {}", escape(name), cell(&value)))
            .with_details(json!({ "holder": escape(&value) })),
        _ => failure,
    }
}

fn held_error(name: &[u8]) -> Failure {
    let message = format!("lock \"{}\" is held by another client", escape(name));
    Failure::new(Exit::ConditionFailed, LOCK_HELD, message)
}

fn timeout_error(name: &[u8]) -> Failure {
    let message = format!("timed out before the cluster reported whether lock \"{}\" is free", escape(name));
    Failure::new(Exit::Unavailable, ErrorCode::Timeout, message)
        .hint("see `kvorum status`, or increase --wait")
}

/// The deadline for acquiring a lock or leadership.
struct WaitLimit<'a> {
    /// `None` waits forever.
    deadline: Option<Instant>,
    /// Builds the error for an expired deadline.
    on_timeout: &'a dyn Fn() -> Failure,
}

impl WaitLimit<'_> {
    /// Waits for the deadline or a stop signal, and returns the matching error.
    async fn expired(&self, stop: &mut StopSignals) -> Failure {
        let deadline = async {
            match self.deadline {
                Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = stop.next() => interrupted(),
            () = deadline => (self.on_timeout)(),
        }
    }
}

fn interrupted() -> Failure {
    Failure::failed("interrupted", "interrupted while waiting for the lock or election")
}

/// Opens a session and runs `acquire` in it. If the session is lost or its queue entry is deleted before that
/// succeeds, nothing was held yet, so it queues again in a new session. Leaves nothing behind on failure or
/// interruption.
async fn acquire_in_session(
    client: &Client,
    ttl: i64,
    acquire: impl AsyncFn(&Session) -> Result<Ownership, Failure>,
    wait_limit: &WaitLimit<'_>,
    stop: &mut StopSignals,
) -> Result<(Session, Ownership), Failure> {
    let ttl = Duration::from_secs(u64::try_from(ttl).unwrap_or_default());
    let mut client = client.clone();
    loop {
        let session = tokio::select! {
            biased;
            failure = wait_limit.expired(stop) => return Err(failure),
            session = client.session(ttl) => session,
        };

        let failure = match session {
            Ok(session) => {
                let outcome = tokio::select! {
                    biased;
                    failure = wait_limit.expired(stop) => Err(failure),
                    held = acquire(&session) => held,
                };
                match outcome {
                    Ok(held) => return Ok((session, held)),
                    Err(failure) => {
                        client = session.client().clone();
                        // Otherwise later waiters would have to wait for its lease to expire.
                        let _ = tokio::time::timeout(RELEASE_TIMEOUT, session.end()).await;
                        failure
                    }
                }
            }
            Err(error) => error.into(),
        };

        // Only a lost session or queue entry is worth another attempt.
        if failure.exit() != Exit::LeaseLost {
            return Err(failure);
        }
        tokio::select! {
            biased;
            failure = wait_limit.expired(stop) => return Err(failure),
            () = tokio::time::sleep(REQUEUE_BACKOFF) => {}
        }
    }
}

/// Runs `job` until it exits. Without one, prints the acquired key and holds it until a stop signal.
async fn work(
    job: Option<&Job<'_>>,
    session: &Session,
    held: &Ownership,
    value: Option<&Bytes>,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    if let Some(job) = job {
        return child::run(job, session, held, stop).await;
    }

    let json = key_json(&held.key).some_bytes("value", value);
    io.done(&escape(&held.key), &json.with("revision", held.revision).with("lease", session.lease()))?;
    io.out.flush()?;

    tokio::select! {
        biased;
        _ = stop.next() => Ok(()),
        lost = session.ownership_lost(held) => Err(loss::failure(lost, session).await),
    }
}

/// Ends the session, unless that times out or another stop signal arrives.
async fn release(session: Session, stop: &mut StopSignals, io: &mut Io<'_>) {
    let ttl = session.ttl().as_secs();
    // Earlier signals were not meant to interrupt the release.
    while stop.next().now_or_never().is_some() {}
    let second_signal = async {
        tokio::time::sleep(SIGNAL_GRACE_PERIOD).await;
        stop.next().await
    };
    let outcome: Result<(), Option<Error>> = tokio::select! {
        biased;
        outcome = session.end() => outcome.map_err(Some),
        _ = second_signal => Err(None),
        () = tokio::time::sleep(RELEASE_TIMEOUT) => Err(None),
    };
    if let Err(error) = outcome {
        let reason = error.map_or_else(String::new, |error| format!(": {error}"));
        io.notice(&format!("failed to revoke the lease; it expires within {ttl} s{reason}"));
    }
}

/// Returns whether `key` is a queue entry of a lock or an election: `NAME/LEASE`, with its own lease ID in
/// hexadecimal, or the hold of such an entry.
///
/// A copy without the lease would hold the lock forever. Copies made by one write would also share a create
/// revision, and each of their owners would then be first in the queue.
pub(crate) fn is_lock_key(key: &[u8], lease: i64) -> bool {
    // A hold has a lease of its own, so only the form of the ID in its name can be checked.
    if let Some(owner) = key.strip_suffix(HOLD_SUFFIX.as_bytes()) {
        let digits = owner.iter().rev().take_while(|byte| byte.is_ascii_hexdigit()).count();
        return lease != 0 && digits > 0 && owner.iter().rev().nth(digits) == Some(&b'/');
    }

    // Go prints a negative ID with a sign, and Rust as its two's complement.
    let names = [format!("/{lease:x}"), format!("/-{:x}", lease.unsigned_abs())];
    lease != 0 && names.iter().any(|name| key.ends_with(name.as_bytes()))
}

#[cfg(test)]
mod tests;
