//! Helper that sends many requests of one kind from concurrent clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{ScenarioError, Servers};
use crate::grpc::{Call, Connection, RpcError};

/// Number of clients used for setup, and of the connections they share.
const CLIENTS: usize = 256;
const CONNECTIONS: usize = 16;
/// Maximum retries of a rejected request.
const MAX_RETRIES: u32 = 20;

/// Sends `request(n)` for every `n` below `count`, retrying requests that the servers reject.
pub(super) async fn spread<C: Call + 'static>(
    servers: &Servers,
    count: u64,
    request: impl Fn(u64) -> C + Send + Sync + 'static,
) -> Result<(), ScenarioError> {
    let mut connections = Vec::with_capacity(CONNECTIONS);
    for number in 0..CONNECTIONS {
        connections.push(servers.connection(number).await?);
    }
    let (next, request) = (Arc::new(AtomicU64::new(0)), Arc::new(request));
    let request_timeout = servers.timeout;
    let mut clients: JoinSet<Result<(), ScenarioError>> = JoinSet::new();
    for connection in connections.iter().cycle().take(CLIENTS) {
        let (mut connection, next, request) = (connection.clone(), Arc::clone(&next), Arc::clone(&request));
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Relaxed);
                if number >= count {
                    return Ok(());
                }
                call_with_retry(&mut connection, &request(number), request_timeout).await?;
            }
        });
    }
    while let Some(joined) = clients.join_next().await {
        joined.map_err(|_| ScenarioError::TaskLost)??;
    }
    Ok(())
}

async fn call_with_retry<C: Call>(
    connection: &mut Connection,
    request: &C,
    request_timeout: Duration,
) -> Result<(), ScenarioError> {
    let mut retries_left = MAX_RETRIES;
    loop {
        let result = timeout(request_timeout, connection.call(request)).await;
        match result.map_err(|_| ScenarioError::Timeout("for a response"))? {
            Ok(_) => return Ok(()),
            Err(RpcError::Rejected { .. }) if retries_left > 0 => {
                retries_left = retries_left.saturating_sub(1);
                sleep(Duration::from_millis(100)).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}
