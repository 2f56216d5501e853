//! `lease`: grants, renews, shows and revokes leases.

use std::time::Duration;

use clap::Subcommand;
use kvorum_client::{Error, Lease, LeaseStatus};
use serde_json::json;

use crate::args::{ClientArgs, Format, help, parse_lease_id, parse_ttl};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, escape, key_json};

pub(crate) const HELP: &str = help!(
    "  LEASE=$(kvorum lease grant 30s)
  kvorum put online/me yes --lease $LEASE
  kvorum lease keep-alive $LEASE
  kvorum lease show $LEASE --keys
  kvorum lease revoke $LEASE

A lease that nobody renews in time ends, and its keys are deleted with it."
);
const GRANT_HELP: &str = help!("  kvorum lease grant 30s\n  kvorum lease grant 1h --id 7");
const REVOKE_HELP: &str = help!("  kvorum lease revoke 7");
const KEEP_ALIVE_HELP: &str = help!("  kvorum lease keep-alive 7\n  kvorum lease keep-alive 7 --once");
const LIST_HELP: &str = help!("  kvorum lease list\n  kvorum lease list -o json");
const SHOW_HELP: &str = help!("  kvorum lease show 7\n  kvorum lease show 7 --keys");

/// The subcommands of `lease`.
#[derive(Debug, Subcommand)]
pub enum LeaseAction {
    /// Grant a lease and print its id
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// How long it lives unless it is renewed: 30s, 2m, 1h, 7d
        #[arg(value_name = "TIME", value_parser = parse_ttl)]
        ttl: i64,
        /// The lease's id; the cluster chooses one unless given
        #[arg(long, value_parser = parse_lease_id)]
        id: Option<i64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// End a lease and delete its keys
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The lease
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Renew a lease again and again, until Ctrl-C
    #[command(after_help = KEEP_ALIVE_HELP)]
    KeepAlive {
        /// The lease
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        /// Renew it once only
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the ids of all leases
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show how long a lease still lives
    #[command(after_help = SHOW_HELP)]
    Show {
        /// The lease
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        /// Show its keys too
        #[arg(long)]
        keys: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl LeaseAction {
    pub(crate) fn client(&self) -> &ClientArgs {
        match self {
            Self::Grant { client, .. }
            | Self::Revoke { client, .. }
            | Self::KeepAlive { client, .. }
            | Self::List { client }
            | Self::Show { client, .. } => client,
        }
    }
}

pub(crate) async fn lease(action: LeaseAction, io: &mut Io<'_>) -> Result<(), Failure> {
    match action {
        LeaseAction::Grant { ttl, id, client } => {
            let (client, ttl) = (client.client()?, Duration::from_secs(ttl.unsigned_abs()));
            let lease = match id {
                Some(id) => client.lease_grant_with_id(ttl, id).await?,
                None => client.lease_grant(ttl).await?,
            };
            print_lease(&lease, &lease.id.to_string(), io)
        }
        LeaseAction::Revoke { id, client } => {
            let done = client.client()?.lease_revoke(id).await?;
            let text = format!("revoked {} (revision {})", done.revoked, done.revision);
            io.record(&text, &done, ["REVOKED", "REVISION"], [&done.revoked, &done.revision])
        }
        LeaseAction::KeepAlive { id, once, client } => keep_alive(id, once, &client, io).await,
        LeaseAction::List { client } => {
            let leases = client.client()?.leases().await?;
            let row = |id: &i64| vec![id.to_string(), hexadecimal(*id)];
            io.note_if_empty(leases.leases.is_empty(), "there are no leases");
            io.list(&leases.leases, &leases, i64::to_string, &["LEASE", "HEXADECIMAL"], row)
        }
        LeaseAction::Show { id, keys, client } => show(id, keys, &client, io).await,
    }
}

fn print_lease(lease: &Lease, text: &str, io: &mut Io<'_>) -> Result<(), Failure> {
    io.record(text, lease, ["LEASE", "TTL"], [&lease.id, &lease.ttl])
}

async fn keep_alive(id: i64, once: bool, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut keep_alive = args.client()?.keep_alive(id);
    loop {
        let lease = keep_alive.next().await.map_err(not_renewed)?;
        print_lease(&lease, &format!("lease {id} lives {} s", lease.ttl), io)?;
        io.out.flush()?;
        if once {
            return Ok(());
        }
    }
}

/// Nothing here rests on the lease, and the cluster may know better than this clock.
fn not_renewed(error: Error) -> Failure {
    if let Error::LeaseLost { message } = error {
        return Failure::new(Exit::Unavailable, "lease_lost", message)
            .hint("`kvorum lease show` tells whether it has ended");
    }
    error.into()
}

/// An id as `etcdctl` writes it, and as the keys of locks end.
fn hexadecimal(id: i64) -> String {
    format!("{id:x}")
}

async fn show(id: i64, keys: bool, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let status = args.client()?.lease_time_to_live(id, keys).await?;
    let LeaseStatus { revision, id, ttl, granted_ttl, keys } = status;
    let keys = keys.as_deref();
    match io.format {
        Format::Json => {
            let lease = json!({ "revision": revision, "id": id, "ttl": ttl, "granted_ttl": granted_ttl });
            let keys = keys.map(|keys| keys.iter().map(key_json).collect::<Vec<_>>());
            io.json(&Object::new(lease).some("keys", keys))
        }
        Format::Text => {
            io.line(&format!("lease {id} ({}) lives {ttl} s of {granted_ttl} s", hexadecimal(id)))?;
            keys.unwrap_or_default().iter().try_for_each(|key| io.line(&escape(key)))
        }
        Format::Table => {
            let mut row = vec![id.to_string(), hexadecimal(id), ttl.to_string(), granted_ttl.to_string()];
            let mut header = vec!["LEASE", "HEXADECIMAL", "TTL", "GRANTED TTL"];
            if let Some(keys) = keys {
                header.push("KEYS");
                row.push(keys.iter().map(|key| escape(key)).collect::<Vec<_>>().join("\n"));
            }
            io.rows(&header, vec![row])
        }
    }
}

#[cfg(test)]
mod tests;
