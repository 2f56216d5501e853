//! Tests nodes with a low file descriptor limit and many idle connections.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use kvorum_config::ByteSize;

use crate::support::cluster::{Builder, TestCluster};
use crate::support::eventually;

const OPEN_FILES: usize = 1_024;
const IDLE_CLIENTS: usize = 650;

/// Opens a connection, completes one request, and leaves it open.
fn idle_client(addr: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(addr).ok()?;
    stream.set_read_timeout(Some(Duration::from_secs(10))).ok()?;
    stream.write_all(format!("GET /health HTTP/1.1\r\nHost: {addr}\r\n\r\n").as_bytes()).ok()?;
    let mut status = [0; 12];
    stream.read_exact(&mut status).ok()?;
    status.ends_with(b"200").then_some(stream)
}

async fn metric(cluster: &TestCluster, id: u64, name: &str) -> usize {
    eventually("the node serves its metrics", async || {
        let headers = [("accept", "text/plain")];
        let response = cluster.http.send("GET", cluster.addr(id), "/metrics", &headers, "").await;
        let text = response.map_err(|error| error.to_string())?.text();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.parse().ok()).ok_or(text)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_do_not_exhaust_file_descriptors_for_writes() {
    kvorum_core::fd_limit::raise_limit();
    let small_files = |options: &mut kvorum_config::Options| {
        options.write_buffer_bytes = Some(ByteSize(1 << 20));
    };
    let cluster = Builder::new().open_files(OPEN_FILES).options(small_files).bootstrap(3).await;
    let mut idle = Vec::new();
    for id in cluster.ids() {
        for _ in 0..IDLE_CLIENTS {
            let addr = cluster.addr(id).to_owned();
            let client = async || {
                let addr = addr.clone();
                let client = tokio::task::spawn_blocking(move || idle_client(&addr)).await.unwrap();
                client.ok_or_else(|| "refused".to_owned())
            };
            idle.push(eventually("a client is served", client).await);
        }
    }
    for nth in 0..15 {
        for id in cluster.ids() {
            let path = format!("/v1/kv/large-{nth}");
            eventually("a large write succeeds", async || {
                let value = vec![b'v'; 1_000_000];
                match cluster.http.send("PUT", cluster.addr(id), &path, &[], value).await {
                    Ok(response) if response.status < 300 => Ok(()),
                    Ok(response) => Err(response.text()),
                    Err(error) => Err(error.to_string()),
                }
            })
            .await;
        }
    }
    for id in cluster.ids() {
        assert_eq!(metric(&cluster, id, "process_max_fds").await, OPEN_FILES);
        let (open, connections) = (
            metric(&cluster, id, "process_open_fds").await,
            metric(&cluster, id, "kvorum_connections").await,
        );
        assert!(connections > 300, "idle connections are kept while there is capacity: {connections}");
        assert!(open < connections + 350, "expected one descriptor per connection: {open} for {connections}");
    }
    drop(idle);
    cluster.converge().await;
}
