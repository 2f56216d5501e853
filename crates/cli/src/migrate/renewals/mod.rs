//! Renews in the new cluster the leases that the old one still renews, so that no lock has a holder in each.
//!
//! The renewals last until the operator stops the old cluster, which a script does only after the command has exited.
//! So they run in a second process. The cutover starts it before it grants the first lease ([`launch`], [`job`]), and
//! this file is its entry point. The [`renewer`] sends the [`requests`] that the [`schedule`] asks for.

mod job;
mod launch;
mod renewer;
mod requests;
mod schedule;

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Duration;

use jiff::Timestamp;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::Instant;

use self::job::{Job, READY};
pub(super) use self::launch::{Launch, Renewals};
use self::renewer::Renewer;
use self::requests::LeaseRequests;
use super::MigrateArgs;
use crate::failure::{Exit, Failure};
use crate::output::Io;
use crate::signals::StopSignals;

/// How long the process tries to reach each cluster at its start. The old one is frozen meanwhile.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the renewal process.
///
/// # Errors
/// A [`Failure`] if its input is no [`Job`], or it cannot reach a cluster at its start.
pub(super) async fn run(args: &MigrateArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    // In its own session, it gets neither the terminal's signals nor those for the command's process group.
    let _ = rustix::process::setsid();
    let mut stop = StopSignals::new()?;

    let mut input = BufReader::new(tokio::io::stdin()).lines();
    let line = input.next_line().await.ok().flatten().unwrap_or_default();
    let job: Job = serde_json::from_str(&line)
        .map_err(|_| Failure::usage("--renew-leases is only for the process that --cutover starts"))?;
    let mut old = LeaseRequests::new(args.old_side(job.old.into_login())?, None);
    let later_new = job.later_new.map(|login| args.new_side(login.into_login())).transpose()?;
    let mut new = LeaseRequests::new(args.new_side(job.new.into_login())?, later_new);

    // Log in before the first lease starts to run out.
    if let Err(error) = tokio::try_join!(Box::pin(connect(&mut old)), Box::pin(connect(&mut new))) {
        io.line(&error)?;
        return Err(Failure::Quiet(Exit::Unavailable));
    }
    let mut log = job.log.and_then(|path| OpenOptions::new().append(true).open(path).ok());
    let renewer = Renewer::new(&job.ttls);
    io.line(READY)?;
    io.out.flush()?;

    let mut report = |text: &str| {
        io.notice(text);
        if let Some(log) = &mut log {
            let _ = writeln!(log, "{:.0} {text}", Timestamp::now());
        }
    };
    let granted = async {
        let _ = input.next_line().await;
    };
    let end = Box::pin(renewer.run(&mut old, &mut new, granted, &mut stop, &mut report)).await;
    report(&end);
    Ok(())
}

/// Waits until a node of the cluster responds.
async fn connect(cluster: &mut LeaseRequests) -> Result<(), String> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        let result = cluster.look_up(&[]).await;
        if result.is_ok() || Instant::now() >= deadline {
            return result.map(drop);
        }
    }
}
