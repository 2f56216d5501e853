//! `elect`: campaigns in an election or observes one. A leader holds its key as `lock` does.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use kvorum_client::{Client, Leader, Session};
use serde_json::json;

use super::{WaitLimit, acquire_in_session, interrupted, job, release, work};
use crate::args::{ClientArgs, LONG_TIMEOUT, bytes, help, parse_duration, parse_ttl};
use crate::failure::Failure;
use crate::output::{Io, escape, key_json, or_dash};
use crate::signals::StopSignals;

pub(crate) const ELECT_HELP: &str = help!(
    "  kvorum elect scheduler \"$(hostname)\"
  kvorum elect scheduler \"$(hostname)\" --grace 3s -- ./scheduler
  kvorum elect scheduler --observe

Campaigns until it is elected, prints its key, and leads until Ctrl-C. With --observe, it
does not campaign but prints the leader's key and value, separated by a tab, now and on
every change; `-` if there is no leader.

With a command, runs it while it leads instead of printing the key, resigns when it exits,
and returns its exit code. The command's environment, its signals and --grace are those of
`kvorum lock`. It does not campaign again after a loss; leave that to a service manager.

Elections are compatible with those of `etcdctl elect` and etcd's client libraries.",
    "  6  leadership was lost or about to be, and the command was stopped
  *  with a command, the command's exit code\n"
);

/// Arguments of `elect`.
#[derive(Debug, Args)]
pub struct ElectArgs {
    /// The election's name
    name: OsString,
    /// The value that observers see for this leader
    #[arg(default_value = "", hide_default_value = true, conflicts_with = "observe")]
    value: OsString,
    /// The command to run while this process leads, and its arguments
    #[arg(last = true, value_name = "COMMAND", conflicts_with = "observe")]
    command: Vec<OsString>,
    /// Give the command this long between SIGTERM and SIGKILL if leadership is lost
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    #[arg(requires = "command", conflicts_with = "observe")]
    grace: Option<Duration>,
    /// Print the current leader without campaigning
    #[arg(long)]
    observe: bool,
    /// TTL of the lease: how long the leadership outlives this process if it cannot resign
    #[arg(long, value_name = "TIME", value_parser = parse_ttl, default_value = "10s")]
    ttl: i64,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

pub(crate) async fn elect(args: ElectArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let name = bytes(args.name);
    let client = args.client.client_with_timeout(LONG_TIMEOUT)?;
    if args.observe {
        return observe(&client, &name, io).await;
    }

    let job = job(&args.command, args.grace, args.ttl, io)?;
    let value = bytes(args.value);
    let campaign = async |session: &Session| Ok(session.elect(&name, value.clone()).await?);
    let mut stop = StopSignals::new()?;
    let wait_limit = WaitLimit { deadline: None, on_timeout: &interrupted };
    let (session, held) = acquire_in_session(&client, args.ttl, campaign, &wait_limit, &mut stop).await?;
    let outcome = work(job.as_ref(), &session, &held, Some(&value), &mut stop, io).await;
    release(session, &mut stop, io).await;
    outcome
}

async fn observe(client: &Client, name: &[u8], io: &mut Io<'_>) -> Result<(), Failure> {
    let mut observer = client.observe(name);
    loop {
        let leader = observer.next().await?;
        let text =
            leader.as_ref().map(|leader| format!("{}\t{}", escape(&leader.key), escape(&leader.value)));
        let leader = leader.map(|Leader { key, value, revision, .. }| {
            key_json(&key).bytes("value", &value).with("revision", revision)
        });
        if io.is_json() {
            io.json(&json!({ "leader": leader }))?;
        } else {
            io.raw_line(&or_dash(text))?;
        }
        io.out.flush()?;
    }
}
