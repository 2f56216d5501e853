//! `local`: runs a whole cluster on this machine, for evaluation and development.
//!
//! Each node is a child process running an ordinary `serve`. They keep their data under one directory, and
//! running the command again on that directory restarts the same cluster. Nodes are not restarted
//! automatically: one that dies stays down, so that users can watch the failover.

mod formation;
mod plan;
mod processes;
mod secret;
mod tls;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_archive::Target;
use kvorum_client::Client;

use crate::args::{SecretArgs, help};
use crate::failure::Failure;
use crate::output::{Io, pluralize, shell_quote, shell_quote_path};
use crate::signals::StopSignals;
use plan::Plan;
use processes::NodeProcesses;
pub(crate) use secret::find as found_secret;
use tls::Certificates;

/// Default directory of a local cluster.
const DEFAULT_DIR: &str = "./kvorum-data";
/// Error code for failures of a local cluster.
const LOCAL_ERROR: &str = "local";

pub(crate) const HELP: &str = help!(
    "  kvorum local
  kvorum local --nodes 5
  kvorum local --tls
  kvorum local --archive-url ./kvorum-backups
  kvorum local --data-dir /tmp/try --base-port 31001 --grpc-base-port 0
  kvorum local --serve-arg=--log-format --serve-arg=json

Ctrl-C stops all nodes. Their data stays in the data directory: run the command again to
restart the same cluster, with more --nodes to grow it, or delete the directory to start
over. A node that dies is not restarted, but the command to start it is printed. If this
process is killed with SIGKILL, its nodes keep running and must be stopped manually."
);

/// Arguments of `local`.
#[derive(Debug, Args)]
pub struct LocalArgs {
    /// Number of nodes to start
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=99))]
    nodes: u16,
    /// Directory for the nodes' data and logs
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    data_dir: PathBuf,
    /// Port of node 1 on 127.0.0.1; the other nodes use the following ports
    #[arg(long, value_name = "PORT", default_value_t = 21001, value_parser = clap::value_parser!(u16).range(1..))]
    base_port: u16,
    /// etcd API port of node 1; the other nodes use the following ports, or 22379, 32379 and so on after
    /// 2379; 0 disables it
    #[arg(long, value_name = "PORT", default_value_t = 2379)]
    grpc_base_port: u16,
    /// Serve only TLS, with certificates generated in the data directory
    #[arg(long)]
    tls: bool,
    /// Archive all changes to this directory or bucket, for point-in-time recovery
    #[arg(long, value_name = "TARGET")]
    archive_url: Option<OsString>,
    /// An extra argument for each node's `serve` (repeatable)
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    serve_arg: Vec<OsString>,
    #[command(flatten)]
    secret: SecretArgs,
}

pub(crate) async fn run(args: LocalArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    // The nodes would reject it too, but only after the cluster's directories have been created.
    if let Some(target) = &args.archive_url {
        let checked = Target::normalize(&target.to_string_lossy());
        checked.map_err(|error| Failure::usage(format!("--archive-url: {error}")))?;
    }

    let given = args.secret.read()?;
    let plan = Plan::new(args.nodes, &args.data_dir, args.base_port, args.grpc_base_port)?;
    plan.check_ports()?;
    plan.create_dirs()?;
    let secret = match &given {
        Some(given) => given.clone(),
        None => secret::load_or_create(&plan)?,
    };
    let certificates = if args.tls { Some(Certificates::issue(&plan)?) } else { None };

    // Catch signals before any node starts, so that Ctrl-C cannot leave one running.
    let mut stop = StopSignals::new()?;

    let mut builder = Client::builder().endpoints(plan.addrs()).cluster_secret(&secret);
    if let Some(certificates) = &certificates {
        builder = builder.tls(certificates.tls());
    }
    let client = builder.build()?;

    io.stage(&format!("starting {} in {}", nodes(plan.nodes.len()), plan.dir.display()));
    let backup = args.archive_url.into_iter().flat_map(|target| ["--archive-url".into(), target]);
    let serve_args: Vec<OsString> = backup.chain(args.serve_arg).collect();
    let mut processes = NodeProcesses::start(&plan, certificates.as_ref(), &serve_args, &secret)?;

    // Wait until the cluster is ready, unless a signal arrives or a node exits first.
    let bootstrapped = tokio::select! {
        biased;
        _ = stop.next() => Ok(false),
        (node, status) = processes.next_exit() => Err(processes.exited_early(&node, &status)),
        bootstrapped = formation::bootstrap(&plan, &client, io) => bootstrapped.map(|()| true),
    };
    io.clear_progress();

    // Run the cluster until it is stopped. An error must not return early, because the nodes are stopped below.
    let outcome = match bootstrapped {
        Ok(true) => {
            let auth_enabled = client.auth_status().await.is_ok_and(|status| status.enabled);
            let user = if auth_enabled { "\n  export KVORUM_USER=root" } else { "" };
            let printed = print_banner(&plan, &processes, given.is_none(), certificates.as_ref(), user, io);
            if printed.is_ok() {
                supervise(&mut processes, given.is_some(), &mut stop, io).await
            } else {
                printed
            }
        }
        Ok(false) => Ok(()),
        Err(failure) => Err(failure),
    };

    if processes.alive() > 0 {
        io.stage(&format!("stopping {}", nodes(processes.alive())));
        processes.stop(&mut stop).await;
        io.clear_progress();
    }
    outcome
}

/// Waits for a stop signal, reporting each node that exits.
async fn supervise(
    processes: &mut NodeProcesses,
    needs_secret: bool,
    stop: &mut StopSignals,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    while processes.alive() > 0 {
        let (node, status) = tokio::select! {
            biased;
            _ = stop.next() => return Ok(()),
            exit = processes.next_exit() => exit,
        };
        let rest = match processes.alive() {
            0 => "no node is running".to_owned(),
            1 => "1 node is still running".to_owned(),
            count => format!("{} are still running", nodes(count)),
        };
        let log = node.log.display();
        io.notice(&format!("node {} exited ({status}), {rest}; its log is {log}", node.id));
        if processes.alive() > 0 {
            let secret = if needs_secret { " with the secret in KVORUM_CLUSTER_SECRET" } else { "" };
            io.notice(&format!("start it again in another terminal{secret}:"));
            io.notice(&format!("  {}", processes.start_command(node.id)));
        }
    }
    Err(Failure::failed("local", "all nodes have exited"))
}

/// Prints the cluster's addresses and example commands.
fn print_banner(
    plan: &Plan,
    processes: &NodeProcesses,
    has_own_secret: bool,
    certificates: Option<&Certificates>,
    user: &str,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let scheme = if certificates.is_some() { "https" } else { "http" };
    io.lines(&format!("A cluster of {} is ready:\n", nodes(plan.nodes.len())))?;
    for node in &plan.nodes {
        let pid = processes.pid(node.id).map_or_else(String::new, |pid| format!("  pid {pid}"));
        let log = node.log.display();
        let etcd = node.grpc_addr.as_ref().map_or_else(String::new, |addr| format!("  etcd API {addr}"));
        io.line(&format!("  node {}  {scheme}://{}{etcd}{pid}  log {log}", node.id, node.addr))?;
    }

    // The examples include only the variables and options that this cluster needs.
    let program = shell_quote(&std::env::args().next().unwrap_or_else(|| "kvorum".to_owned()));
    let (Some(first), Some(last)) = (plan.nodes.first(), plan.nodes.last()) else { return Ok(()) };
    let endpoints = plan.addrs().collect::<Vec<_>>().join(",");
    // Commands find the secret in the default directory on their own.
    let secret = if has_own_secret && plan.dir != Path::new(DEFAULT_DIR) {
        let path = std::path::absolute(secret::file(&plan.dir))?;
        format!("\n  export KVORUM_CLUSTER_SECRET_FILE={}", shell_quote_path(&path))
    } else {
        String::new()
    };
    let ca = certificates.map(|certificates| shell_quote_path(&certificates.ca));
    let (exports, trust) = ca.map_or_else(Default::default, |file| {
        (format!("\n  export KVORUM_CACERT={file}"), format!("\nYour browser must trust {file}."))
    });
    let options = certificates.map_or("", |_| tls::OPTIONS);
    let etcdctl = first.grpc_addr.as_ref().map_or_else(String::new, |addr| {
        format!("\n  ETCDCTL_API=3 etcdctl --endpoints {scheme}://{addr}{options} get greeting")
    });

    io.lines(&format!(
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
        plan.dir.display()
    ))?;
    Ok(io.out.flush()?)
}

fn nodes(count: usize) -> String {
    pluralize(count as u64, "node")
}
