//! `get --wait`: reads a key once it exists.

use std::time::Duration;

use kvorum_client::{
    Client, Error, ErrorCode, EventKind, Found, GetOptions, Range, WatchMessage, WatchOptions,
};
use tokio::time::timeout;

use crate::args::{ClientArgs, LONG_TIMEOUT};
use crate::failure::Failure;
use crate::outage::Outages;
use crate::output::Io;

/// How long a silent watch is trusted before the key is read again. A frozen node keeps a watch open.
const READ_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout of the read at the deadline.
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits up to `time` for `key`. Returns `None` only if the cluster has confirmed at the deadline that it is absent.
pub(super) async fn get(
    args: &ClientArgs,
    key: &[u8],
    options: GetOptions,
    time: Duration,
    io: &mut Io<'_>,
) -> Result<Option<Found>, Failure> {
    let client = args.client_with_timeout(LONG_TIMEOUT)?;
    if let Ok(outcome) = timeout(time, wait_through_outages(&client, key, options, io)).await {
        return outcome.map(Some);
    }

    // Silence does not show whether the key is absent or the cluster is down.
    client.with_timeout(LAST_READ_TIMEOUT).get_with(key, options).await.map_err(|error| {
        let is_timeout = matches!(error, Error::Timeout { .. });
        Failure::from_client_error(error, is_timeout.then_some("see `kvorum status`, or increase --wait"))
    })
}

async fn wait_through_outages(
    client: &Client,
    key: &[u8],
    options: GetOptions,
    io: &mut Io<'_>,
) -> Result<Found, Failure> {
    let mut outages = Outages::new(true);
    loop {
        let error = match read_and_watch(client, key, options).await {
            Ok(found) => return Ok(found),
            Err(error) => error,
        };

        // Waiting fixes neither a wrong port nor wrong TLS options.
        if matches!(&error, Error::Transport { tls: Some(fault), .. } if fault.is_permanent()) {
            return Err(error.into());
        }
        // After a compaction or a restore, the next read shows what the watch has missed.
        if !matches!(error.code(), ErrorCode::Compacted | ErrorCode::FutureRevision) {
            outages.back_off(error.into(), io).await?;
        }
    }
}

/// Reads the key at once, and again after each message of a watch. The first message says that the watch is
/// established, so no write can fall between a read and the watch.
async fn read_and_watch(client: &Client, key: &[u8], mut options: GetOptions) -> Result<Found, Error> {
    let only = Some(EventKind::Put);
    let mut watch = client.watch(WatchOptions { range: Range::key(key), only, ..WatchOptions::default() });
    loop {
        if let Some(found) = client.get_with(key, options).await? {
            return Ok(found);
        }

        // Read a new key at the revision of its write, because it may have been deleted again.
        let message = timeout(READ_INTERVAL, watch.message()).await.ok().transpose()?;
        options.revision =
            if let Some(WatchMessage::Change { revision, .. }) = message { Some(revision) } else { None };
    }
}
