//! Follows the configuration under a prefix: `config PREFIX`.

use std::collections::BTreeMap;
use std::convert::Infallible;

use futures_util::TryStreamExt as _;
use kvorum_client::{Client, Error, Event, ListOptions, Range, WatchMessage, WatchOptions};
use kvorum_examples::{Exit, back_off, connect};

#[tokio::main]
async fn main() -> Exit {
    let prefix = std::env::args().nth(1).ok_or("usage: config PREFIX")?;
    let client = connect()?;
    loop {
        // After `compacted` or `future_revision`, only a new listing is safe.
        let Err(error) = follow(&client, &prefix).await;
        back_off(&error).await;
    }
}

async fn follow(client: &Client, prefix: &str) -> Result<Infallible, Error> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let name = |key: &[u8]| text(&key[prefix.len()..]);
    let (range, mut config) = (Range::prefix(prefix), BTreeMap::new());

    let mut scan = client.scan(ListOptions { range: range.clone(), ..Default::default() });
    while let Some(item) = scan.try_next().await? {
        config.insert(name(&item.key), text(item.value()));
    }
    apply(&config);

    // The watch has its own watchdog: it resumes on another node if it misses three heartbeats.
    let from_revision = scan.revision().map(|revision| revision + 1);
    let mut watch = client.watch(WatchOptions { range, from_revision, ..Default::default() });
    loop {
        let WatchMessage::Change { events, .. } = watch.message().await? else { continue };
        // Apply the whole revision first, so that half of a transaction is never used.
        for event in events {
            match event {
                Event::Put { item, .. } => config.insert(name(&item.key), text(item.value())),
                Event::Delete { key, .. } => config.remove(&name(&key)),
                // A later release may add kinds of events.
                _ => None,
            };
        }
        apply(&config);
    }
}

/// Replace this with your own code.
fn apply(config: &BTreeMap<String, String>) {
    println!("config: {}", serde_json::json!(config));
}
