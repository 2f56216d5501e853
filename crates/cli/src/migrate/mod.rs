//! `migrate`: live migration between etcd and Kvorum clusters that preserves revisions.
//!
//! Both sides are accessed through etcd's API, so the same code works in either direction. That API cannot
//! write history, so the new cluster starts from a snapshot of the old one, which [`copy`] saves. It then
//! replays the old cluster's changes, revision by revision ([`change_feed`], [`replay`]), until all keys are
//! verified to be equal ([`verify`]). The cutover copies users, passwords and roles ([`auth`]), freezes
//! writes to the old cluster ([`write_freeze`]), replays the last changes, and grants the leases ([`leases`]). Its
//! [`summary`] names whatever is not as it was (I16).
//!
//! No key of the old cluster is ever written. If the command ends before the cutover is complete, the old
//! cluster keeps serving, and the next run resumes from where the new one is.
//!
//! The old cluster's leases are not revoked either, because its waiters would then get the locks. It goes on
//! renewing them until the operator stops it, so a second process renews them in the new one too ([`renewals`]). That
//! process can be killed or cut off, so the summary still gives the safe order in which to switch clients.

mod auth;
mod auth_steps;
mod change_feed;
mod connect;
mod copy;
mod download;
mod endpoint;
mod leased_keys;
mod leases;
mod passwords;
mod renewals;
mod replay;
mod summary;
mod verify;
mod write_freeze;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::{ArgGroup, Args};
use kvorum_client_tls::Options as TlsOptions;
use serde_json::json;
use tonic::Status;

use self::auth::AuthSync;
use self::change_feed::Feed;
use self::endpoint::{Login, MIGRATION, OLD_CLUSTER, RESTART_HINT, RETRY_TIMEOUT, Side};
use self::leases::{Lease, Verdict};
use self::renewals::{Launch, Renewals};
use self::replay::Replay;
use self::summary::{STILL_RENEWS, Summary, VerifiedLeases, switch_order};
use self::verify::{Comparison, KeyCount, check_count, count_keys};
use self::write_freeze::{DISARM, WriteFreeze};
use crate::args::{OutputArgs, help, read_secret};
use crate::credential_args::{Credentials, LoginArgs, Password, no_password};
use crate::failure::{Exit, Failure};
use crate::output::{Io, pluralize};
use crate::signals::StopSignals;

/// Timeout for the first request to a cluster that should be running.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum lag, in revisions, at which the old cluster is frozen. Replaying that many is quick.
const MAX_CUTOVER_LAG: i64 = 100;
/// Maximum number of leases that the message about differing leases names.
const MAX_NAMED_LEASES: usize = 10;
/// How to complete a cutover whose leases could not be verified.
const REPAIR_LEASES: &str = "list each lease's keys with `etcdctl lease timetolive ID --keys` in the old cluster. \
                             Attach them in the new one with `etcdctl put KEY --lease ID --ignore-value`, or \
                             delete them if the lease has expired there";
/// How to complete a cutover whose last password could not be set.
const REPAIR_PASSWORD: &str = "set the outdated passwords in the new cluster with `etcdctl user passwd`";
/// The step of every way back that follows the stop of the new cluster. The process may otherwise last ten more minutes.
const END_RENEWALS: &str = "end the process that renews leases with `kill` if it is still running";
const NO_PANIC: &str = "the lock is never held across a panic";

pub(crate) const HELP: &str = help!(
    "  kvorum migrate --from 10.0.0.1:2379 --to 10.0.1.1:2379 --save etcd.db
  kvorum migrate --from 10.0.0.1:2379,10.0.0.2:2379 --to 10.0.1.1:2379
  kvorum migrate --from 10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379 --to 10.0.1.1:2379 --cutover

Either side can be etcd or Kvorum; use the addresses of the etcd API port.

With --save, it saves a snapshot of the old cluster and shows how to create the new one from it.
With --to, it replays the old cluster's changes there, compares all keys, and keeps following
until Ctrl-C; the next run resumes from there. No other client may write to the new cluster.

With --cutover, once both are equal, it freezes the old cluster with the alarms NOSPACE and
CORRUPT, copies the last changes, users, passwords, roles and leases, and leaves the old cluster
frozen. Revisions are preserved, so no client has to reload its keys; only leased keys get a new
version and mod revision. If the cutover fails, the old cluster is unfrozen and continues as
before. If it fails after the leases are granted, it stays frozen, and the command shows how to
go on or back.

The old cluster still renews leases. The cutover leaves a background process, which renews them
in the new cluster too, and once more when the old one falls silent. List all members in --from.
If that process is killed or cut off, a lock can have a holder in each cluster, so keep this
order once the cutover has succeeded, in either direction:

  1. Stop all members of the old cluster, before any client switches.
  2. Switch the clients that hold locks, such as Patroni's primary. If a lock's TTL has passed
     since step 1, stop all of them before you switch any. If you do not know them, wait
     instead for the longest TTL of a lock, and five seconds more, from step 1.
  3. Switch the other clients.

Clients that still use the old cluster then get `etcdserver: corrupt cluster`. Nothing is
corrupt: that is etcd's message for the alarm. With --no-alarms, you must stop all writers
yourself.

Each side gets only its own credentials: --from-user, --from-token-file and --from-cert are for
the old cluster, and --user, --token-file and --cert for the new one. A user needs the root
role. A token file, KVORUM_USER, KVORUM_PASSWORD and KVORUM_PASSWORD_FILE are never sent to
etcd."
);

/// Arguments of `migrate`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("destination").args(["save", "to"]).required(true).multiple(true))]
pub struct MigrateArgs {
    /// Endpoints of the old cluster, to migrate from
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', required = true)]
    from: Vec<String>,
    /// Endpoints of the new cluster, which follows the old one
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',')]
    to: Vec<String>,
    /// Save a snapshot of the old cluster, with its history, from which to create the new one
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Once both are equal, freeze the old cluster and cut over to the new one
    #[arg(long, requires = "to")]
    cutover: bool,
    /// With --cutover: raise no alarms in the old cluster, because all its writers are stopped
    #[arg(long, requires = "cutover")]
    no_alarms: bool,
    /// Run as the process that a cutover starts to renew leases
    #[arg(long, hide = true, requires = "to", conflicts_with_all = ["save", "cutover"])]
    renew_leases: bool,
    /// CA certificates for the old cluster, if different from --cacert
    #[arg(long, value_name = "FILE")]
    from_cacert: Option<PathBuf>,
    /// Client certificate for the old cluster
    #[arg(long, value_name = "FILE", requires = "from_key")]
    from_cert: Option<PathBuf>,
    /// The private key of that certificate
    #[arg(long, value_name = "FILE", requires = "from_cert")]
    from_key: Option<PathBuf>,
    /// The user for the old cluster; prompts for the password if none is given
    #[arg(long, value_name = "NAME[:PASSWORD]")]
    from_user: Option<String>,
    /// That user's password
    #[arg(long, value_name = "PASSWORD", env = "KVORUM_FROM_PASSWORD", hide_env_values = true)]
    from_password: Option<String>,
    /// A file with a token or the cluster secret, if the old cluster is Kvorum
    #[arg(long, value_name = "FILE", conflicts_with = "from_user")]
    from_token_file: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsOptions,
    #[command(flatten)]
    login: LoginArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

impl MigrateArgs {
    /// Returns the result of a run that is interrupted in `phase`.
    fn interrupted(&self, phase: Phase) -> Result<(), Failure> {
        let resume_hint =
            Some("the new cluster keeps the replayed changes, and the next run resumes from there");
        let ways_out = self.ways_out(REPAIR_LEASES);
        let (missing, hint) = match phase {
            Phase::Follow => return Ok(()),
            Phase::GrantLeases => ("all leases were granted", Some(RESTART_HINT)),
            Phase::VerifyLeases => ("the leases were verified", Some(ways_out.as_str())),
            Phase::Sync if self.to.is_empty() => ("the snapshot was complete", None),
            Phase::Sync if self.cutover => ("the cutover was complete", resume_hint),
            Phase::Sync => ("both clusters were equal", resume_hint),
        };
        let failure = Failure::failed("interrupted", format!("interrupted before {missing}"));
        Err(if let Some(hint) = hint { failure.hint(hint) } else { failure })
    }

    /// Returns the hint for a cutover that has granted all leases, and lacks only `repair`.
    fn ways_out(&self, repair: &str) -> String {
        let go_on = format!("To go on, {repair}. {STILL_RENEWS} {}", switch_order(&self.to).join(" "));
        let go_back = format!("To go back instead, delete the new cluster, {END_RENEWALS}, and");
        if self.no_alarms {
            return format!(
                "keep the writers stopped for now. {go_on} {go_back} let the writers use the old one"
            );
        }
        format!("the old cluster stays frozen. {go_on} {go_back} unfreeze the old one with {DISARM}")
    }

    /// Returns clients for the old cluster and, if given, the new one.
    fn sides(&self, io: &mut Io<'_>) -> Result<(Arc<Side>, Option<Arc<Side>>), Failure> {
        let hint = "pass a user with the root role with --from-user, or Kvorum's cluster secret with --from-token-file";
        let login = Login {
            credentials: self.old_credentials(io)?,
            is_for_kvorum: self.from_token_file.is_some(),
            hint,
        };
        let old = self.old_side(login)?;
        if self.to.is_empty() {
            return Ok((Arc::new(old), None));
        }

        self.login.prompt_for_password(io)?;
        let credentials = self.login.credentials()?;
        // The variables are exported for a Kvorum cluster, which is the old one in a migration back to etcd.
        let is_for_kvorum = matches!(credentials, Credentials::Token(_))
            || self.login.is_user_exported()
            || self.login.is_password_exported();
        let hint = "pass a user with the root role with --user, or Kvorum's cluster secret with --token-file; for etcd, unset KVORUM_PASSWORD and KVORUM_PASSWORD_FILE";
        let new = self.new_side(Login { credentials, is_for_kvorum, hint })?;
        Ok((Arc::new(old), Some(Arc::new(new))))
    }

    fn old_side(&self, login: Login) -> Result<Side, Failure> {
        let tls = TlsOptions {
            ca: self.from_cacert.clone().map(Into::into).or_else(|| self.tls.ca.clone()),
            certificate: self.from_cert.clone().map(Into::into),
            key: self.from_key.clone().map(Into::into),
            skip_verify: self.tls.skip_verify,
        };
        Side::new(OLD_CLUSTER, &self.from, tls.tls().map_err(Failure::usage)?.as_ref(), login)
    }

    fn new_side(&self, login: Login) -> Result<Side, Failure> {
        Side::new("the new cluster", &self.to, self.tls.tls().map_err(Failure::usage)?.as_ref(), login)
    }

    fn old_credentials(&self, io: &mut Io<'_>) -> Result<Credentials, Failure> {
        if let Some(file) = &self.from_token_file {
            let hint = "pass the correct file with --from-token-file";
            return read_secret(file, "the token", "token_file", hint).map(Credentials::Token);
        }
        let Some(user) = &self.from_user else { return Ok(Credentials::Anonymous) };
        let (name, password) = match (user.split_once(':'), &self.from_password) {
            (Some((name, password)), _) => (name, Some(password.to_owned())),
            (None, Some(password)) => (user.as_str(), Some(password.clone())),
            (None, None) => (
                user.as_str(),
                io.terminal.prompt_hidden(&format!("Password for {user} in the old cluster: "))?,
            ),
        };
        let missing = || no_password(name).hint("pass it with KVORUM_FROM_PASSWORD or --from-password");
        let password = Password::Fixed(password.ok_or_else(missing)?);
        Ok(Credentials::User { name: name.to_owned(), password })
    }
}

pub(crate) async fn migrate(args: MigrateArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    if args.renew_leases {
        return Box::pin(renewals::run(&args, io)).await;
    }

    let (old, new) = args.sides(io)?;
    let mut stop = StopSignals::new()?;
    let mut freeze = WriteFreeze::new(!args.no_alarms);
    let phase = Mutex::new(Phase::Sync);
    let mut auth = AuthSync::default();
    let mut renewals = None;
    let run = Run {
        args: &args,
        old: &old,
        freeze: &mut freeze,
        auth: &mut auth,
        renewals: &mut renewals,
        phase: &phase,
    };
    let result = tokio::select! {
        biased;
        _ = stop.next() => args.interrupted(*phase.lock().expect(NO_PANIC)),
        result = Box::pin(run.execute(new.as_ref(), io)) => result,
    };
    io.clear_progress();
    if result.is_err() {
        freeze.release(&old, io).await;
        // The next run will find these passwords in both clusters, and cannot name their users.
        if let Some(notice) = auth.report.copied_passwords_notice() {
            io.notice(&notice);
        }

        // In any earlier phase, the next run sets them.
        let is_last_run = matches!(*phase.lock().expect(NO_PANIC), Phase::VerifyLeases);
        if is_last_run && let Some(warning) = auth.outdated_passwords_warning() {
            io.notice(&warning);
        }
        if let Some(renewals) = &renewals {
            io.notice(&renewals.notice());
        }
    }
    result
}

/// The phase of a migration, which determines what an interruption leaves behind.
#[derive(Clone, Copy)]
enum Phase {
    /// Making both clusters equal.
    Sync,
    /// Following the old cluster until interrupted.
    Follow,
    /// Granting leases in the new cluster, which a later run cannot resume.
    GrantLeases,
    /// Verifying the leases, and setting the last password. The old cluster stays frozen, whatever happens.
    VerifyLeases,
}

/// A migration in progress.
struct Run<'a> {
    args: &'a MigrateArgs,
    old: &'a Arc<Side>,
    freeze: &'a mut WriteFreeze,
    auth: &'a mut AuthSync,
    /// The renewal process, once it is certain to outlive the command.
    renewals: &'a mut Option<Renewals>,
    phase: &'a Mutex<Phase>,
}

impl Run<'_> {
    async fn execute(mut self, new: Option<&Arc<Side>>, io: &mut Io<'_>) -> Result<(), Failure> {
        let old_id = WriteFreeze::ensure_not_frozen(self.old, FIRST_REQUEST_TIMEOUT, io).await?;

        let mut feed = None;
        let mut saved_revision = None;
        if let Some(path) = &self.args.save {
            // Start the feed before the snapshot, so that there is no gap between them.
            let revision = self.old_revision().await?;
            feed = new.map(|_| Feed::start(Arc::clone(self.old), revision + 1));
            let saved = copy::save(self.old, path, io).await?;
            io.clear_progress();
            io.done_lines(&saved.text(), &saved.json())?;
            io.out.flush()?;
            saved_revision = Some(saved.revision);
        }

        // Without a new cluster, saving the snapshot is all there is to do.
        let Some(new) = new else { return Ok(()) };
        let mut replay = self.attach(new, saved_revision, io).await?;
        WriteFreeze::check_new_cluster(new, old_id).await?;
        let mut feed = feed.unwrap_or_else(|| Feed::start(Arc::clone(self.old), replay.revision + 1));

        io.stage("catching up with the old cluster");
        let revision = self.old_revision().await?;
        replay.replay_until(revision, &mut feed, io).await?;
        io.stage("comparing all keys");
        self.compare(&mut replay, &mut feed, io).await?;

        if self.args.cutover {
            let summary = self.cut_over(&mut replay, &mut feed, io).await?;
            io.clear_progress();
            return io.done_lines(&summary.text(self.args), &summary.json(self.args));
        }

        // Without a cutover, report that the clusters are equal, and keep them so.
        let revision = self.catch_up(&mut replay, &mut feed, io).await?;
        let keys = count_keys(new, Some(revision)).await?.keys;
        io.clear_progress();
        let text = format!("equal at revision {revision}: {}", pluralize(keys, "key"));
        io.done(&text, &json!({ "verified_revision": revision, "keys": keys }))?;
        io.out.flush()?;
        io.stage("following the old cluster until Ctrl-C");
        self.enter(Phase::Follow);
        loop {
            replay.replay_batch(&mut feed).await?;
            io.detail(&format!("revision {}", replay.revision));
        }
    }

    fn enter(&self, phase: Phase) {
        *self.phase.lock().expect(NO_PANIC) = phase;
    }

    async fn old_revision(&self) -> Result<i64, Failure> {
        self.old.revision(RETRY_TIMEOUT).await.map_err(|status| self.old.failure(&status))
    }

    /// Determines the new cluster's revision and checks that it is a copy of the old one, before anything is
    /// written. If a snapshot was just saved, waits for the new cluster to be created from it.
    async fn attach<'n>(
        &mut self,
        new: &'n Arc<Side>,
        saved_revision: Option<i64>,
        io: &mut Io<'_>,
    ) -> Result<Replay<'n>, Failure> {
        io.stage("waiting for the new cluster");
        let revision = loop {
            match new.revision(FIRST_REQUEST_TIMEOUT).await {
                Ok(revision) => break revision,
                Err(status) if saved_revision.is_some() && new.is_retryable(&status) => {}
                Err(status) => return Err(new.failure(&status)),
            }
        };

        // The old cluster may have compacted that revision since, and an unrelated cluster is unlikely to be
        // at exactly the same one.
        if let Some(saved) = saved_revision {
            if revision == saved {
                return Ok(Replay::new(new, revision));
            }
            let message =
                format!("the new cluster is at revision {revision}, but the snapshot is at {saved}");
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
                .hint("create the new cluster from the snapshot, and run this again without --save"));
        }

        // A copy cannot be ahead of the old cluster.
        let reached = self.old_revision().await?;
        if revision > reached {
            return Err(foreign_write(revision, reached));
        }

        // The first keys and the total key count identify a copy.
        let mut first = Comparison::new();
        while first.keys == 0
            && let Some(page) = first.fetch_page(self.old, Some(revision)).await?
        {
            first.check(page, new).await?;
        }
        Ok(Replay::new(new, revision))
    }

    /// Compares all keys while both clusters keep running, and records their leases.
    async fn compare(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<(), Failure> {
        let mut comparison = Comparison::new();
        loop {
            comparison.bound_page(replay.new).await?;
            let Some(page) = comparison.fetch_page(self.old, None).await? else { return Ok(()) };

            // The replay may go past the page's revision, and its later leases must win.
            for kv in page.kvs() {
                replay.leased.record(kv);
            }
            replay.replay_until(page.revision, feed, io).await?;

            comparison.check(page, replay.new).await?;
            io.detail(&format!("{} so far", pluralize(comparison.keys, "key")));
        }
    }

    /// Replays the old cluster's changes until the lag is small or stops shrinking, since that lag is what
    /// remains to do during the freeze. Returns the revision that both have reached.
    async fn catch_up(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<i64, Failure> {
        let mut last = i64::MAX;
        loop {
            let revision = self.old_revision().await?;
            let lag = revision - replay.revision;
            replay.replay_until(revision, feed, io).await?;
            if lag <= MAX_CUTOVER_LAG || lag >= last {
                return Ok(revision);
            }
            last = lag;
        }
    }

    /// Freezes the old cluster and copies what remains.
    async fn cut_over(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<Summary, Failure> {
        let old: &Side = self.old;
        let new = replay.new;

        // What is done now does not prolong the freeze, and what fails now does not begin one.
        io.stage("copying users and roles");
        self.auth.sync(old, new, io).await?;
        self.catch_up(replay, feed, io).await?;

        io.stage("freezing the old cluster");
        let last = self.freeze_and_catch_up(replay, feed, io).await?;
        let leases =
            leases::read(old, replay.leased.by_lease()).await.map_err(|status| old.failure(&status))?;
        self.auth.verify(old, new, io).await?;

        // The renewals start first, because granting and verifying many leases can outlast the shortest.
        io.stage("granting leases");
        let launch = Box::pin(self.launch_renewals(new, &leases, io)).await?;
        self.enter(Phase::GrantLeases);
        let grant_began = Instant::now();
        let granted = leases::grant(new, &leases, last.revision).await;
        granted.map_err(|status| match new.limit_hint(&status) {
            Some(hint) => new.failure(&status).hint(format!("{hint}, and {RESTART_HINT}")),
            None => new.failure(&status).hint(RESTART_HINT),
        })?;

        // No run can resume from here, and the new cluster may well be usable, so the operator must choose.
        self.freeze.make_permanent();
        *self.renewals = launch.map(Launch::detach);
        io.stage("verifying leases");
        self.enter(Phase::VerifyLeases);
        let verified = self.verify_leases(new, &leases, grant_began).await;

        // The operator may go on although the leases differ, so the passwords are completed either way.
        let finished = self.auth.finish(new).await;
        let verified = verified.map_err(|failure| failure.hint(self.args.ways_out(REPAIR_LEASES)))?;
        finished.map_err(|failure| failure.hint(self.args.ways_out(REPAIR_PASSWORD)))?;
        Ok(Summary::new(&last, &leases, verified, self.auth.report.clone(), self.renewals.clone()))
    }

    /// Starts the process that renews `leases`, unless there are none.
    async fn launch_renewals(
        &self,
        new: &Side,
        leases: &[Lease],
        io: &mut Io<'_>,
    ) -> Result<Option<Launch>, Failure> {
        let ttls = leases::ttls(leases);
        if ttls.is_empty() {
            return Ok(None);
        }
        let old: &Side = self.old;
        let later = self.auth.later_credentials(old, new).await?;
        Launch::start(self.args, [old, new], later, ttls, io).await.map(Some)
    }

    /// Freezes the old cluster and replays its last changes. Returns its final revision and number of keys.
    async fn freeze_and_catch_up(
        &mut self,
        replay: &mut Replay<'_>,
        feed: &mut Feed,
        io: &mut Io<'_>,
    ) -> Result<KeyCount, Failure> {
        let old: &Side = self.old;
        let old_error = |status: Status| old.failure(&status);

        // Kvorum serves no range once all changes are blocked, so count the keys before that.
        self.freeze.block_puts(old).await.map_err(old_error)?;
        let in_old = count_keys(old, None).await?;
        replay.replay_until(in_old.revision, feed, io).await?;
        check_count(&in_old, replay.new).await?;

        // Deletes and lease expiry were still possible.
        let revision = self.freeze.block_changes(old).await.map_err(old_error)?;
        replay.replay_until(revision, feed, io).await?;
        if !self.freeze.raises_alarms && self.old_revision().await? != revision {
            let message = "the old cluster is still receiving writes";
            return Err(Failure::new(Exit::ConditionFailed, MIGRATION, message)
                .hint("stop all its writers, or omit --no-alarms"));
        }

        // The replay notices a foreign write only at the next revision, and none follows.
        let last = count_keys(replay.new, None).await?;
        if last.revision != revision {
            return Err(foreign_write(last.revision, revision));
        }
        Ok(last)
    }

    /// Verifies the leases that were granted since `grant_began`.
    async fn verify_leases(
        &self,
        new: &Side,
        leases: &[Lease],
        grant_began: Instant,
    ) -> Result<VerifiedLeases, Failure> {
        let revision = new.revision(RETRY_TIMEOUT).await.map_err(|status| new.failure(&status))?;
        let mut expired_leases = 0;
        let mut differences = Vec::new();
        for verdict in leases::verify(self.old, new, leases, grant_began).await? {
            match verdict {
                Verdict::Equal => {}
                Verdict::Expired => expired_leases += 1,
                Verdict::Different(difference) => differences.push(difference.to_string()),
            }
        }
        if differences.is_empty() {
            return Ok(VerifiedLeases { first_revision_with_leases: revision, expired_leases });
        }

        let mut named: Vec<_> = differences.iter().take(MAX_NAMED_LEASES).cloned().collect();
        if differences.len() > named.len() {
            named.push(format!("and {} more", differences.len() - named.len()));
        }
        let message = format!("the leases differ after the cutover: {}", named.join("; "));
        Err(Failure::failed(MIGRATION, message).with_details(json!({ "differences": differences })))
    }
}

/// Returns the failure for a new cluster that is ahead of the old one.
fn foreign_write(new_revision: i64, old_revision: i64) -> Failure {
    let positions =
        format!("the new cluster is at revision {new_revision}, and the old one at {old_revision}");
    let message = format!("{positions}: another client has written to the new one");
    Failure::new(Exit::ConditionFailed, MIGRATION, message).hint(RESTART_HINT)
}
