//! `local`: a whole cluster on this machine, for trying and developing.
//!
//! Nodes are child processes of this one, each an ordinary `serve`. They keep
//! their data in one folder, and running the command again on that folder starts
//! the same cluster again. Nothing is restarted by itself: a node that dies stays
//! down, so that one can see what the others do without it.

mod formation;
mod plan;
mod processes;
mod secret;
mod tls;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_client::Client;

use crate::args::{SecretArgs, help};
use crate::failure::Failure;
use crate::output::{Io, counted};
use crate::signals::StopSignals;
use plan::Plan;
use processes::Fleet;
pub(crate) use secret::found as found_secret;
use tls::Certificates;

/// The folder of a cluster unless another one is given.
const DEFAULT_FOLDER: &str = "./kvorum-data";
/// The code of failures to start or go on.
const FAILED: &str = "local";

pub(crate) const HELP: &str = help!(
    "  kvorum local
  kvorum local --nodes 5
  kvorum local --tls
  kvorum local --archive-url ./kvorum-backups
  kvorum local --data-dir /tmp/try --base-port 31001 --grpc-base-port 0
  kvorum local --serve-arg=--log-format --serve-arg=json

Ctrl-C stops all nodes. Their data stays in the data folder: run the command again
to go on with the same cluster, with more --nodes to enlarge it, or delete the
folder to begin anew. A node that dies is not restarted, but the line that starts it is
printed. If this process itself is killed with SIGKILL, its nodes go on running and
must be ended by hand."
);

/// Arguments of `local`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// How many nodes to start
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=99))]
    nodes: u16,
    /// Where the nodes keep their data and logs
    #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER)]
    data_dir: PathBuf,
    /// Node 1 listens on this port of 127.0.0.1, the next ones on the ports that follow
    #[arg(long, value_name = "PORT", default_value_t = 21001, value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// Node 1 serves etcd's API on this port, the next ones on the ports that follow, or after 2379 on
    /// 22379, 32379 and so on; 0 is none
    #[arg(long, value_name = "PORT", default_value_t = 2379)]
    grpc_base_port: u16,
    /// Speak TLS only, by certificates that are made for it in the data folder
    #[arg(long)]
    tls: bool,
    /// Archive all that the cluster does in this folder or bucket, from which any moment can be restored
    #[arg(long, value_name = "TARGET")]
    archive_url: Option<OsString>,
    /// One more argument for each node's `serve`; repeat it for several
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    serve_arg: Vec<OsString>,
    #[command(flatten)]
    secret: SecretArgs,
}

pub(crate) async fn run(args: LocalArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let given = args.secret.read()?;
    let plan = Plan::new(args.nodes, &args.data_dir, args.base_port, args.grpc_base_port)?;
    plan.check_ports()?;
    plan.create_folders()?;
    let secret = match &given {
        Some(given) => given.clone(),
        None => secret::of(&plan)?,
    };
    let certificates = args.tls.then(|| Certificates::make(&plan)).transpose()?;
    let mut stop = StopSignals::new()?;
    let mut builder = Client::builder().endpoints(plan.addrs()).cluster_secret(&secret);
    if let Some(certificates) = &certificates {
        builder = builder.tls(certificates.tls());
    }
    let client = builder.build()?;
    io.stage(&format!("starting {} in {}", nodes(plan.nodes.len()), plan.folder.display()));
    let backup = args.archive_url.into_iter().flat_map(|target| ["--archive-url".into(), target]);
    let serve_args: Vec<OsString> = backup.chain(args.serve_arg).collect();
    let mut fleet = Fleet::start(&plan, certificates.as_ref(), &serve_args, &secret)?;
    let formed = tokio::select! {
        biased;
        _ = stop.next() => Ok(false),
        (node, status) = fleet.next_exit() => Err(fleet.exited_early(&node, &status)),
        formed = formation::form(&plan, &client, io) => formed.map(|()| true),
    };
    io.clear_progress();
    let outcome = match formed {
        Ok(true) => {
            let asks = client.auth_status().await.is_ok_and(|status| status.enabled);
            let user = if asks { "\n  export KVORUM_USER=root" } else { "" };
            let greeted = greet(&plan, &fleet, given.is_none(), certificates.as_ref(), user, io);
            if greeted.is_ok() {
                supervise(&mut fleet, given.is_some(), &mut stop, io).await
            } else {
                greeted
            }
        }
        Ok(false) => Ok(()),
        Err(failure) => Err(failure),
    };
    if fleet.alive() > 0 {
        io.stage(&format!("stopping {}", nodes(fleet.alive())));
        fleet.stop(&mut stop).await;
        io.clear_progress();
    }
    outcome
}

/// Waits for the user to end the cluster, telling when a node dies.
async fn supervise(
    fleet: &mut Fleet,
    needs_secret: bool,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    while fleet.alive() > 0 {
        let (node, status) = tokio::select! {
            biased;
            _ = stop.next() => return Ok(()),
            exit = fleet.next_exit() => exit,
        };
        let rest = match fleet.alive() {
            0 => "no node is left".to_owned(),
            1 => "1 node goes on".to_owned(),
            left => format!("{} go on", nodes(left)),
        };
        let log = node.log.display();
        io.note(&format!("node {} has ended ({status}), {rest}; its log is {log}", node.id));
        if fleet.alive() > 0 {
            let secret = if needs_secret { " that has the secret in KVORUM_CLUSTER_SECRET" } else { "" };
            io.note(&format!("start it again in another terminal{secret}:\n  {}", fleet.start_line(node.id)));
        }
    }
    Err(Failure::failed("local", "all nodes have ended"))
}

/// Says where everything is and what to try.
fn greet(
    plan: &Plan,
    fleet: &Fleet,
    has_own_secret: bool,
    certificates: Option<&Certificates>,
    user: &str,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let scheme = if certificates.is_some() { "https" } else { "http" };
    io.line(&format!("A cluster of {} is ready:\n", nodes(plan.nodes.len())))?;
    for node in &plan.nodes {
        let pid = fleet.pid(node.id).map_or_else(String::new, |pid| format!("  pid {pid}"));
        let log = node.log.display();
        let etcd = node.grpc_addr.as_ref().map_or_else(String::new, |addr| format!("  etcd API {addr}"));
        io.line(&format!("  node {}  {scheme}://{}{etcd}{pid}  log {log}", node.id, node.addr))?;
    }
    let program = std::env::args().next().unwrap_or_else(|| "kvorum".to_owned());
    let (Some(first), Some(last)) = (plan.nodes.first(), plan.nodes.last()) else { return Ok(()) };
    let endpoints = plan.addrs().collect::<Vec<_>>().join(",");
    // Commands look into the usual folder by themselves.
    let secret = if has_own_secret && plan.folder != Path::new(DEFAULT_FOLDER) {
        let path = std::path::absolute(secret::file(&plan.folder))?;
        format!("\n  export KVORUM_CLUSTER_SECRET_FILE={}", path.display())
    } else {
        String::new()
    };
    let authority = certificates.map(|certificates| certificates.authority.display());
    let (exports, trust) = authority.map_or_else(Default::default, |file| {
        (format!("\n  export KVORUM_CACERT={file}"), format!("\nYour browser has to trust {file}."))
    });
    let options = certificates.map_or("", |_| tls::OPTIONS);
    let etcdctl = first.grpc_addr.as_ref().map_or_else(String::new, |addr| {
        format!("\n  ETCDCTL_API=3 etcdctl --endpoints {scheme}://{addr}{options} get greeting")
    });
    io.line(&format!(
        "
Open the console: {scheme}://{}/console/{trust}

Try, in another terminal:

  export KVORUM_ENDPOINTS={endpoints}{secret}{exports}{user}
  {program} put greeting hello
  {program} get greeting
  {program} status
  curl{options} -X PUT --data-binary hello {scheme}://{}/v1/kv/greeting
  curl{options} {scheme}://{}/v1/kv/greeting{etcdctl}

API documentation: {scheme}://{}/docs/
Ctrl-C stops the cluster; its data stays in {}.",
        first.addr,
        first.addr,
        last.addr,
        first.addr,
        plan.folder.display()
    ))?;
    Ok(io.out.flush()?)
}

fn nodes(count: usize) -> String {
    counted(count as u64, "node")
}
