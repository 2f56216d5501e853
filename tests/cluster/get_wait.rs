//! Tests `kvorum get --wait`.

use std::process::Stdio;

use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::cli::Cli;
use crate::support::cluster::Builder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_waits_for_the_cluster_and_then_for_the_key() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    cluster.node(1).kill();
    let mut waiter = cli.command(&["get", "k", "--wait", "1m"]).stderr(Stdio::piped()).spawn().unwrap();
    let mut stderr = BufReader::new(waiter.stderr.take().unwrap()).lines();
    assert!(stderr.next_line().await.unwrap().unwrap().ends_with("; retrying"));

    cluster.node(1).start().await;
    cli.ok(&["put", "k", "ready", "--timeout", "1m"]).await;
    let output = waiter.wait_with_output().await.unwrap();
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(0), b"ready".as_slice()));
    assert_eq!(cli.ok(&["get", "k", "--wait", "1ms"]).await, "ready");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadline_tells_an_absent_key_from_an_unavailable_cluster() {
    let mut cluster = Builder::new().bootstrap(1).await;
    let cli = Cli::new(&cluster);
    let get = ["get", "k", "--wait", "300ms"];
    assert_eq!(cli.code(&get).await, Some(3));
    cluster.node(1).pause();
    assert_eq!(cli.code(&get).await, Some(5));
    cluster.node(1).kill();
    assert_eq!(cli.code(&get).await, Some(5));
}
