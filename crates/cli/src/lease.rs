//! `lease`: grants, renews, shows and revokes leases.

use std::time::Duration;

use clap::Subcommand;
use kvorum_client::{Error, ErrorCode, Lease, LeaseDetail, LeaseDetails, LeaseStatus};
use serde_json::json;

use crate::args::{ClientArgs, Format, help, parse_lease_id, parse_ttl};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, cell, escape, key_json};

pub(crate) const HELP: &str = help!(
    "  LEASE=$(kvorum lease grant 30s)
  kvorum put online/me yes --lease $LEASE
  kvorum lease keep-alive $LEASE
  kvorum lease show $LEASE --keys
  kvorum lease revoke $LEASE

A lease that is not renewed in time expires, and its keys are deleted."
);
const GRANT_HELP: &str = help!("  kvorum lease grant 30s\n  kvorum lease grant 1h --id 7");
const REVOKE_HELP: &str = help!("  kvorum lease revoke 7");
const KEEP_ALIVE_HELP: &str = help!("  kvorum lease keep-alive 7\n  kvorum lease keep-alive 7 --once");
const LIST_HELP: &str = help!(
    "  kvorum lease list
  kvorum lease list | cut -f 1    only the IDs
  kvorum lease list -o json

Prints each lease's ID, remaining TTL and first key, separated by tabs, shortest TTL first. Leases
with keys that you may not read are omitted."
);
const SHOW_HELP: &str = help!("  kvorum lease show 7\n  kvorum lease show 7 --keys");

/// The subcommands of `lease`.
#[derive(Debug, Subcommand)]
pub enum LeaseAction {
    /// Grant a lease and print its ID
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// Its time to live (TTL): 30s, 2m, 1h, 7d
        #[arg(value_name = "TIME", value_parser = parse_ttl)]
        ttl: i64,
        /// The lease ID [default: assigned by the cluster]
        #[arg(long, value_parser = parse_lease_id)]
        id: Option<i64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a lease and delete its keys
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The lease ID
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Keep renewing a lease until Ctrl-C
    #[command(after_help = KEEP_ALIVE_HELP)]
    KeepAlive {
        /// The lease ID
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        /// Renew it only once
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the leases, with their remaining TTL and first key
    #[command(after_help = LIST_HELP)]
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a lease's remaining TTL
    #[command(after_help = SHOW_HELP)]
    Show {
        /// The lease ID
        #[arg(value_parser = parse_lease_id)]
        id: i64,
        /// Also show the keys attached to it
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
            let client = client.client()?;
            let ttl = Duration::from_secs(ttl.unsigned_abs());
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
        LeaseAction::List { client } => list(&client, io).await,
        LeaseAction::Show { id, keys, client } => show(id, keys, &client, io).await,
    }
}

fn print_lease(lease: &Lease, text: &str, io: &mut Io<'_>) -> Result<(), Failure> {
    io.record(text, lease, ["LEASE", "TTL"], [&lease.id, &lease.ttl])
}

async fn keep_alive(id: i64, once: bool, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut keep_alive = args.client()?.keep_alive(id);
    loop {
        let lease = keep_alive.next().await.map_err(renewal_error)?;
        print_lease(&lease, &format!("lease {id} renewed with TTL {} s", lease.ttl), io)?;
        io.out.flush()?;
        if once {
            return Ok(());
        }
    }
}

/// Converts a renewal error. A lease lost by the client's clock is reported as unavailable: nothing here
/// depends on it, and it may still be alive in the cluster.
fn renewal_error(error: Error) -> Failure {
    if let Error::LeaseLost { message } = error {
        return Failure::new(Exit::Unavailable, ErrorCode::LeaseLost, message)
            .hint("`kvorum lease show` shows whether it has expired");
    }
    error.into()
}

/// Formats an ID as `etcdctl` does, and as it appears in lock keys.
fn hexadecimal(id: i64) -> String {
    format!("{id:x}")
}

async fn list(args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let details = args.client()?.lease_details().await?;
    match io.format {
        Format::Json => return io.json(&list_json(&details)),
        Format::Text => {
            for LeaseDetail { id, ttl, first_key, .. } in &details.leases {
                let key = first_key.as_ref().map_or_else(String::new, |key| format!("\t{}", escape(key)));
                io.raw_line(&format!("{id}\t{ttl} s{key}"))?;
            }
        }
        Format::Table => {
            let row = |lease: &LeaseDetail| {
                let key = cell(lease.first_key.as_deref().unwrap_or_default());
                vec![lease.id.to_string(), hexadecimal(lease.id), lease.ttl.to_string(), key]
            };
            io.rows(&["LEASE", "HEXADECIMAL", "TTL", "FIRST KEY"], details.leases.iter().map(row))?;
        }
    }

    if details.is_incomplete {
        io.out.flush()?;
        io.notice("warning: leases with keys that you may not read are omitted");
    } else {
        io.notice_if_empty(details.leases.is_empty(), "there are no leases");
    }
    Ok(())
}

fn list_json(details: &LeaseDetails) -> Object {
    let detail = |lease: &LeaseDetail| {
        Object::new(json!({ "id": lease.id, "ttl": lease.ttl, "granted_ttl": lease.granted_ttl }))
            .some("first_key", lease.first_key.as_ref().map(key_json))
    };
    let ids: Vec<_> = details.leases.iter().map(|lease| lease.id).collect();
    Object::new(json!({ "revision": details.revision, "leases": ids }))
        .with("details", details.leases.iter().map(detail).collect::<Vec<_>>())
        .with("incomplete", details.is_incomplete)
}

async fn show(id: i64, keys: bool, args: &ClientArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let status = args.client()?.lease_time_to_live(id, keys).await?;
    let LeaseStatus { revision, id, ttl, granted_ttl, keys, .. } = status;
    let keys = keys.as_deref();

    match io.format {
        Format::Json => {
            let lease = json!({ "revision": revision, "id": id, "ttl": ttl, "granted_ttl": granted_ttl });
            let keys = keys.map(|keys| keys.iter().map(key_json).collect::<Vec<_>>());
            io.json(&Object::new(lease).some("keys", keys))
        }
        Format::Text => {
            io.line(&format!(
                "lease {id} ({}) has {ttl} s left of its {granted_ttl} s TTL",
                hexadecimal(id)
            ))?;
            for key in keys.unwrap_or_default() {
                io.line(&escape(key))?;
            }
            Ok(())
        }
        Format::Table => {
            let mut row = vec![id.to_string(), hexadecimal(id), ttl.to_string(), granted_ttl.to_string()];
            let mut header = vec!["LEASE", "HEXADECIMAL", "TTL", "GRANTED TTL"];
            let Some(keys) = keys else { return io.rows(&header, [row]) };

            // Each further key continues the last column.
            header.push("KEYS");
            let blank = vec![String::new(); row.len()];
            let mut keys = keys.iter().map(|key| escape(key));
            row.push(keys.next().unwrap_or_default());
            let further = keys.map(|key| blank.iter().cloned().chain([key]).collect::<Vec<_>>());
            io.rows(&header, std::iter::once(row).chain(further))
        }
    }
}

#[cfg(test)]
mod tests;
