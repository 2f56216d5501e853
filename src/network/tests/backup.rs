//! Backup downloads over HTTP, including clients that stop reading.

use std::io::Read as _;
use std::time::Duration;

use kvorum_backup_format::Verified;

use super::{Client, Fixture, Setup, eventually};
use crate::network::http::server::Timeouts;

/// Counts the temporary checkpoints held for backups.
fn checkpoint_count(t: &Fixture) -> usize {
    let entries = std::fs::read_dir(t.node.replica.state_machine.snapshots().dir()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("unfinished-")).count()
}

/// Writes 40 MB of incompressible values, more than any socket buffer holds.
fn fill(t: &Fixture) {
    let mut noise = 1_u32;
    let value: Vec<_> = (0..100_000)
        .map(|_| {
            noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (noise >> 24) as u8
        })
        .collect();
    t.fill((0..400).map(|n| format!("{n:04}")), &value);
}

/// Starts a backup download and reads only its first byte.
fn start_download(t: &Fixture) -> Client {
    let client = t.client();
    client.send(b"GET /v1/backup HTTP/1.1\r\nHost: x\r\n\r\n");
    client.stream().read_exact(&mut [0; 1]).unwrap();
    client
}

#[test]
fn backup_is_valid_and_reports_its_revision() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let response = t.request("GET", "/v1/backup", "");
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/octet-stream")));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("b.backup");
    std::fs::write(&path, &response.body).unwrap();
    let Verified { header, .. } = kvorum_backup_format::verify(&path).unwrap();
    assert_eq!(header.revision, t.revision());
    assert_eq!(response.header("x-kvorum-revision"), Some(header.revision.to_string().as_str()));

    let head = t.request("HEAD", "/v1/backup", "");
    assert_eq!((head.status, head.body.len()), (200, 0));
    t.request("GET", "/v1/backup?revision=1", "").error(400, "invalid_request");
}

#[test]
fn backup_checkpoint_is_removed_on_disconnect() {
    let t = Fixture::new();
    fill(&t);
    let client = start_download(&t);
    assert_eq!(checkpoint_count(&t), 1);
    drop(client);
    eventually(|| checkpoint_count(&t) == 0);
    t.assert_serves();
}

#[test]
fn shutdown_does_not_wait_for_slow_backup_client() {
    let t = Fixture::new();
    fill(&t);
    let mut slow = start_download(&t);
    t.node.run(t.server.stop(true)).unwrap();
    assert!(slow.response_is_truncated(), "the response must be truncated");
}

#[test]
fn stalled_backup_client_is_disconnected() {
    let timeouts = Timeouts { stall: Duration::from_millis(100), ..Timeouts::default() };
    let t = Setup { timeouts, ..Setup::default() }.start();
    fill(&t);
    let mut stuck = start_download(&t);
    eventually(|| checkpoint_count(&t) == 0);
    assert!(stuck.response_is_truncated(), "the response must be truncated");
}
