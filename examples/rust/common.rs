//! What the three examples share.

use std::time::Duration;

use kvorum_client::{Client, Error};
use tokio::signal::unix::{SignalKind, signal};

/// The TTL of leases: how long a crashed program stays leader or registered.
pub const TTL: Duration = Duration::from_secs(5);

/// The result of `main`.
pub type Exit = Result<(), Box<dyn std::error::Error>>;

/// Returns a client of the nodes in `KVORUM_ENDPOINTS`. It fails over between them and retries by itself.
///
/// # Errors
/// If an endpoint is invalid.
pub fn connect() -> Result<Client, Error> {
    let endpoints = std::env::var("KVORUM_ENDPOINTS");
    let endpoints = endpoints.as_deref().unwrap_or("127.0.0.1:21001,127.0.0.1:21002,127.0.0.1:21003");
    Client::builder().endpoints(endpoints.split(',')).build()
}

/// Returns a future that completes on SIGINT or SIGTERM.
///
/// # Errors
/// If the signal handlers cannot be installed.
pub fn terminated() -> std::io::Result<impl Future<Output = ()>> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// Reports an error that outlasted the client's retries, and waits before the next attempt.
pub async fn back_off(error: &Error) {
    eprintln!("{error}; starting over");
    tokio::time::sleep(Duration::from_secs(1)).await;
}
