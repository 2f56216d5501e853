//! Backups over HTTP, for clients that read them and for those that don't.

use std::io::Read as _;
use std::time::{Duration, Instant};

use kvorum_backup_format::Verified;

use super::{Client, Fixture, Setup, eventually};
use crate::network::http::server::Patience;

/// How many copies of the state lie there for backups.
fn copies(t: &Fixture) -> usize {
    let entries = std::fs::read_dir(t.node.replica.store.snapshots().folder()).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.starts_with("unfinished-")).count()
}

/// Sets 40 MB of values that nothing makes smaller, more than any socket holds.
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

/// A client that has read the first byte of a backup, and no more.
fn begin(t: &Fixture) -> Client {
    let client = t.client();
    client.send(b"GET /v1/backup HTTP/1.1\r\nHost: x\r\n\r\n");
    client.stream().read_exact(&mut [0; 1]).unwrap();
    client
}

#[test]
fn a_backup_is_a_file_whose_revision_is_told() {
    let t = Fixture::new();
    t.put(b"k", b"v");
    let answer = t.call("GET", "/v1/backup", "");
    assert_eq!((answer.status, answer.header("content-type")), (200, Some("application/octet-stream")));
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("b.backup");
    std::fs::write(&path, &answer.body).unwrap();
    let Verified { header, .. } = kvorum_backup_format::verify(&path).unwrap();
    assert_eq!(header.revision, t.revision());
    assert_eq!(answer.header("x-kvorum-revision"), Some(header.revision.to_string().as_str()));

    let head = t.call("HEAD", "/v1/backup", "");
    assert_eq!((head.status, head.body.len()), (200, 0));
    t.call("GET", "/v1/backup?revision=1", "").error(400, "invalid_request");
}

#[test]
fn a_client_that_hangs_up_leaves_no_copy_behind() {
    let t = Fixture::new();
    fill(&t);
    let client = begin(&t);
    assert_eq!(copies(&t), 1);
    drop(client);
    eventually(|| copies(&t) == 0);
    t.assert_serves();
}

#[test]
fn a_server_that_stops_does_not_wait_for_a_client_that_takes_its_time() {
    let t = Fixture::new();
    fill(&t);
    let mut slow = begin(&t);
    let begun = Instant::now();
    t.node.run(t.server.stop(true)).unwrap();
    assert!(begun.elapsed() < Duration::from_secs(9), "it waited for the time limit");
    assert!(slow.answer_is_cut(), "what it has is no whole answer");
}

#[test]
fn a_client_that_takes_no_more_of_a_backup_is_cut_off() {
    let patience = Patience { stall: Duration::from_millis(100), ..Patience::default() };
    let t = Setup { patience, ..Setup::default() }.start();
    fill(&t);
    let mut stuck = begin(&t);
    eventually(|| copies(&t) == 0);
    assert!(stuck.answer_is_cut(), "what it has is no whole answer");
}
