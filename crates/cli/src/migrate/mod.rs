//! `migrate`: one cluster takes the place of another, an etcd's or a Kvorum's, and keeps its revisions.
//!
//! Both sides speak etcd's API, so that it goes either way by the same code. History can't be written
//! through that API: a new cluster begins as a copy of the old one, which [`copy`] saves. It then repeats
//! what changes in the old one, revision by revision ([`feed`], [`replay`]), until all keys are proven equal
//! ([`comparison`]). At the hand-over the old cluster stops for a moment ([`brake`]), and the rest follows:
//! the last changes, users and roles ([`access`]), and leases ([`leases`]).
//!
//! No key of the old cluster is ever written. If the command ends before the hand-over is complete, the old
//! cluster goes on, and the next run takes up the new one where it is.

mod auth;
mod change_feed;
mod connect;
mod copy;
mod endpoint;
mod leases;
mod replay;
mod verify;
mod write_freeze;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::{ArgGroup, Args};
use kvorum_client_tls::{Options as TlsOptions, Tls};
use serde_json::json;
use tonic::Status;

use self::change_feed::Feed;
use self::endpoint::{BEGIN_ANEW, MIGRATION, PATIENCE, Side};
use self::replay::Replay;
use self::verify::{Comparison, count_keys};
use self::write_freeze::Brake;
use crate::args::{OutputArgs, help};
use crate::credential_args::LoginArgs;
use crate::failure::{Exit, Failure};
use crate::output::{Io, counted};
use crate::signals::StopSignals;

/// How long a cluster that should be there may take to answer for the first time.
const FIRST_PATIENCE: Duration = Duration::from_secs(5);
/// Changes that may be left when the old cluster is stopped: a moment's work.
const FEW_CHANGES: i64 = 100;
const NO_PANIC: &str = "nobody panics while holding it";

pub(crate) const HELP: &str = help!(
    "  kvorum migrate --from 10.0.0.1:2379 --to 10.0.1.1:2379 --save etcd.db
  kvorum migrate --from 10.0.0.1:2379,10.0.0.2:2379 --to 10.0.1.1:2379
  kvorum migrate --from 10.0.0.1:2379 --to 10.0.1.1:2379 --cutover

Either side is an etcd or a Kvorum: addresses are those of the port for etcd's API.

With --save it saves a copy of the old cluster and says how to make the new one of it.
With --to it repeats there what changes in the old one, compares all keys, and follows
until Ctrl-C; the next run goes on from there. Nobody else may write to the new one.

With --cutover, once both are equal, it stops the old one by the alarms NOSPACE and
CORRUPT, brings the last changes, users, roles and leases over, and leaves the old one
stopped: point clients to the new one then. Revisions stay as they were, so that no
client has to read anything anew. If it fails, the old one goes on as if nothing was.
Clients that still call the old one then get `etcdserver: corrupt cluster`. Nothing is
corrupt: that is etcd's wording for the alarm. With --no-alarms you have stopped all
writers yourself.

The options for TLS and for the user apply to both sides; --from-cacert, --from-cert
and --from-key are for the old one alone. Where authentication is enabled, it takes a
user who has the role root."
);

/// Arguments of `migrate`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").args(["save", "to"]).required(true).multiple(true))]
pub struct MigrateArgs {
    /// The old cluster, which is copied
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// The new cluster, which follows the old one
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    to: Vec<String>,
    /// Save a copy of the old cluster, with its history, of which the new one is to be made
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Once both are equal, stop the old cluster and let the new one take its place
    #[arg(long, requires = "to")]
    cutover: bool,
    /// With --cutover: raise no alarms in the old cluster, for nothing writes there any more
    #[arg(long, requires = "cutover")]
    no_alarms: bool,
    /// Certificates of the authorities by which the old cluster is known, if they are others
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// The certificate to show to the old cluster, if it is another one
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// The key of that certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    login: LoginArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl MigrateArgs {
    /// The end of a run that is ended from outside.
    fn interrupted(&self, phase: Phase) -> Result<(), Failure> {
        let goes_on = Some("the new cluster keeps what it has, and the next run goes on from there");
        let (missing, hint) = match phase {
            Phase::Follow => return Ok(()),
            Phase::GrantLeases => ("all leases were granted", Some(BEGIN_ANEW)),
            Phase::Equal if self.to.is_empty() => ("the copy was complete", None),
            Phase::Equal if self.cutover => ("the hand-over was complete", goes_on),
            Phase::Equal => ("both clusters were equal", goes_on),
        };
        let failure = Failure::failed("interrupted", format!("ended before {missing}"));
        Err(if let Some(hint) = hint { failure.hint(hint) } else { failure })
    }

    /// The old cluster, and the new one if it is named.
    fn sides(&self) -> Result<(Arc<Side>, Option<Side>), Failure> {
        let tls = self.tls.tls().map_err(Failure::usage)?;
        let mut to_old = tls.clone().unwrap_or_default();
        if let Some(ca) = &self.from_cacert {
            to_old = to_old.ca(ca);
        }
        if let (Some(certificate), Some(key)) = (&self.from_cert, &self.from_key) {
            to_old = to_old.certificate(certificate, key);
        }
        let to_old = Some(to_old).filter(|to_old| *to_old != Tls::new());
        let credentials = self.login.credentials()?;
        let old = Side::new("the old cluster", &self.from, to_old.as_ref(), credentials.clone())?;
        let new = || Side::new("the new cluster", &self.to, tls.as_ref(), credentials);
        let new = (!self.to.is_empty()).then(new).transpose()?;
        Ok((Arc::new(old), new))
    }
}

pub(crate) async fn migrate(args: MigrateArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    args.login.ask(io)?;
    let (old, new) = args.sides()?;
    let mut stop = StopSignals::new()?;
    let mut brake = Brake::new(!args.no_alarms);
    let phase = Mutex::new(Phase::Equal);
    let run = Run { args: &args, old: &old, brake: &mut brake, phase: &phase };
    let ended = tokio::select! {
        biased;
        _ = stop.next() => args.interrupted(*phase.lock().expect(NO_PANIC)),
        ended = Box::pin(run.carry_out(new.as_ref(), io)) => ended,
    };
    io.clear_progress();
    if ended.is_err() {
        brake.release(&old, io).await;
    }
    ended
}

/// The thing that a migration is about to do, which says what is left if it is ended.
#[derive(Clone, Copy)]
enum Phase {
    /// To make both clusters equal.
    Equal,
    /// To follow the old one, for as long as the caller likes.
    Follow,
    /// To change in the new cluster what no other run can make equal.
    GrantLeases,
}

/// The new cluster has taken the place of the old one.
struct HandedOver {
    revision: i64,
    keys: u64,
    leases: u64,
    without_password: Vec<String>,
}

/// A migration under way.
struct Run<'a> {
    args: &'a MigrateArgs,
    old: &'a Arc<Side>,
    brake: &'a mut Brake,
    phase: &'a Mutex<Phase>,
}

impl Run<'_> {
    async fn carry_out(mut self, new: Option<&Side>, io: &mut Io<'_>) -> Result<(), Failure> {
        let old_id = Brake::refuse_stopped(self.old, FIRST_PATIENCE).await?;
        let (mut feed, mut saved_revision) = (None, None);
        if let Some(path) = &self.args.save {
            // From before the copy on, so that nothing is missing between the two.
            let revision = self.old_revision().await?;
            feed = new.map(|_| Feed::start(Arc::clone(self.old), revision + 1));
            let saved = copy::save(self.old, path, io).await?;
            io.clear_progress();
            io.done(&saved.text(), &saved.json())?;
            io.out.flush()?;
            saved_revision = Some(saved.revision);
        }
        let Some(new) = new else { return Ok(()) };
        let mut replay = self.meet(new, saved_revision, io).await?;
        Brake::refuse_unfit(new, old_id).await?;
        let mut feed = feed.unwrap_or_else(|| Feed::start(Arc::clone(self.old), replay.revision + 1));

        io.stage("catching up with the old cluster");
        let revision = self.old_revision().await?;
        replay.reach(revision, &mut feed, io).await?;
        io.stage("comparing all keys");
        self.compare(Comparison::of_values(), &mut replay, &mut feed, io).await?;
        let revision = self.catch_up(&mut replay, &mut feed, io).await?;
        if self.args.cutover {
            let done = self.hand_over(&mut replay, &mut feed, io).await?;
            io.clear_progress();
            return self.tell(&done, io);
        }
        let keys = count_keys(new, revision).await?;
        io.clear_progress();
        let text = format!("equal at revision {revision}: {}", counted(keys, "key"));
        io.done(&text, &json!({ "verified_revision": revision, "keys": keys }))?;
        io.out.flush()?;
        io.stage("following the old cluster until Ctrl-C");
        self.enter(Phase::Follow);
        loop {
            replay.repeat(&mut feed).await?;
            io.detail(&format!("revision {}", replay.revision));
        }
    }

    fn enter(&self, phase: Phase) {
        *self.phase.lock().expect(NO_PANIC) = phase;
    }

    async fn old_revision(&self) -> Result<i64, Failure> {
        self.old.revision(PATIENCE).await.map_err(|status| self.old.failure(&status))
    }

    /// Finds out where the new cluster is, and that it is a copy of the old one, before anything is written.
    /// After a copy was saved, the cluster is still being made, and is waited for.
    async fn meet<'n>(
        &mut self,
        new: &'n Side,
        saved_revision: Option<i64>,
        io: &mut Io<'_>,
    ) -> Result<Replay<'n>, Failure> {
        io.stage("waiting for the new cluster");
        let revision = loop {
            match new.revision(FIRST_PATIENCE).await {
                Ok(revision) => break revision,
                Err(status) if saved_revision.is_some() && new.may_pass(&status) => {}
                Err(status) => return Err(new.failure(&status)),
            }
        };
        // The old cluster may have compacted that revision since, and hardly another one has just the same.
        if let Some(saved) = saved_revision {
            if revision == saved {
                return Ok(Replay::new(new, revision));
            }
            let message = format!("the new cluster is at revision {revision}, and the copy is of {saved}");
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
                .hint("make the new cluster of the copy, and run this again without --save"));
        }
        let reached = self.old_revision().await?;
        if revision > reached {
            let places = format!("the new cluster is at revision {revision}, and the old one at {reached}");
            let message = format!("{places}: somebody else has written to the new one");
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(BEGIN_ANEW));
        }
        // The first keys, and how many there are in all, tell it from any other.
        let mut first = Comparison::of_values();
        while first.keys == 0
            && let Some(page) = first.ask(self.old, Some(revision)).await?
        {
            first.check(page, new).await?;
        }
        Ok(Replay::new(new, revision))
    }

    /// Compares all keys while both clusters go on; answers the comparison at its end.
    async fn compare(
        &mut self,
        mut comparison: Comparison,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<Comparison, Failure> {
        while let Some(page) = comparison.ask(self.old, None).await? {
            replay.reach(page.revision, feed, io).await?;
            comparison.check(page, replay.new).await?;
            io.detail(&format!("{} so far", counted(comparison.keys, "key")));
        }
        Ok(comparison)
    }

    /// Repeats what the old cluster has done meanwhile, until that is little, or no less than the last time:
    /// so much is left to do when the old one is stopped. Answers the revision that both have had.
    async fn catch_up(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<i64, Failure> {
        let mut last = i64::MAX;
        loop {
            let revision = self.old_revision().await?;
            let left = revision - replay.revision;
            replay.reach(revision, feed, io).await?;
            if left <= FEW_CHANGES || left >= last {
                return Ok(revision);
            }
            last = left;
        }
    }

    /// Stops the old cluster and brings over what is left.
    async fn hand_over(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<HandedOver, Failure> {
        let old: &Side = self.old;
        let new = replay.new;
        let of_old = |status: Status| old.failure(&status);
        io.stage("stopping the old cluster");
        let revision = self.brake.end_puts(old).await.map_err(of_old)?;
        replay.reach(revision, feed, io).await?;
        io.stage("comparing all keys once more");
        let comparison = self.compare(Comparison::of_revisions(), replay, feed, io).await?;
        let leases = leases::read(old, comparison.leased).await.map_err(of_old)?;
        let carried = auth::carry(old, new).await;
        let without_password = carried.unwrap_or_else(|status| {
            // Keys are what counts now, and users can be changed later.
            io.clear_progress();
            let why = status.message();
            io.note(&format!("warning: not all users and roles are carried over: {why}"));
            Vec::new()
        });
        let revision = self.brake.end_changes(old).await.map_err(of_old)?;
        replay.reach(revision, feed, io).await?;
        if !self.brake.raises_alarms && self.old_revision().await? != revision {
            let message = "the old cluster is still written to";
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
                .hint("stop all that writes there, or leave out --no-alarms"));
        }
        // Deletions went on after the comparison.
        let keys = count_keys(new, revision).await?;
        io.stage("granting leases");
        self.enter(Phase::GrantLeases);
        let count = leases.len() as u64;
        leases::grant(new, leases).await.map_err(|status| new.failure(&status).hint(BEGIN_ANEW))?;
        self.brake.keep();
        Ok(HandedOver { revision, keys, leases: count, without_password })
    }

    fn tell(&self, done: &HandedOver, io: &mut Io<'_>) -> Result<(), Failure> {
        let HandedOver { revision, keys, leases, without_password } = done;
        let place = self.args.to.join(",");
        let (held, tied) = (counted(*keys, "key"), counted(*leases, "lease"));
        let mut lines = vec![
            format!("handed over at revision {revision}: {held}, {tied}"),
            format!("Point all clients to {place}; they go on with the revisions that they remember."),
        ];
        if self.brake.raises_alarms {
            let back = "until somebody writes to the new one, `etcdctl alarm disarm` there is the way back";
            lines.push(format!("The old cluster takes no writes any more; {back}."));
        }
        if !without_password.is_empty() {
            lines.push(format!("These users are new, and need a password: {}", without_password.join(", ")));
        }
        let json = json!({
            "cutover_revision": revision,
            "keys": keys,
            "leases": leases,
            "users_without_password": without_password,
        });
        io.done(&lines.join("\n"), &json)
    }
}
