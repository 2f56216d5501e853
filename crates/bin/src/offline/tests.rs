//! Tests of the offline commands on temporary directories, and of nodes started from their output.

mod archives;
mod node;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Command as Line;
use kvorum::backups::etcd_import::ENGINE_OPTIONS;
use kvorum::node::force_new_cluster;
use kvorum::recovery::new_cluster::adopt_state;
use kvorum::service::Consistency;
use kvorum::store::data_dir::{ClusterId, DataDir, EtcdFiles, LogPosition, force_new_cluster_at_start};
use kvorum::store::generation::initial_store_dir;
use kvorum::store::lineage::former_archive;
use kvorum::store::log::codec::{LeaderId, Payload};
use kvorum::store::{FatalHook, LogOptions, RocksLogStore};
use kvorum::{Entry, LogId, Member, Membership};
use kvorum_backup_format::Header;
use kvorum_config::Config;
use kvorum_core::NodeId;
use kvorum_core::command::Command;
use kvorum_mvcc::{Lease, Store};
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::vote::RaftLeaderId as _;
use serde_json::json;

use self::node::{NOWHERE, Node};
use super::report::Report;
use super::*;

/// Parses arguments as the binary does.
fn parsed<A: clap::Args>(args: &[&str]) -> A {
    let matches = A::augment_args(Line::new("kvorum")).get_matches_from([&["kvorum"], args].concat());
    A::from_arg_matches(&matches).unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn restored(args: &[&str]) -> Result<Report, RecoveryError> {
    restore::restore(&parsed(args))
}

fn recovered(args: &[&str]) -> Result<Report, RecoveryError> {
    recover::recover(&parsed(args))
}

fn names(data_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(data_dir).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

/// Writes a backup into `dir`, with the keys `a` and `b` set alternately at revisions 2 to 11.
fn write_backup(dir: &Path) -> std::path::PathBuf {
    let (copy, path) = (dir.join("copy"), dir.join("kv.backup"));
    let store = Store::open(&dir.join("store"), &ENGINE_OPTIONS).unwrap();
    for number in 2..12 {
        let mut session = store.begin();
        let key = if number % 2 == 0 { "a" } else { "b" };
        session.put(key.into(), number.to_string().into(), 0).unwrap();
        session.set_lease(Lease { id: 7, ttl: 60, expires_at: 1, ending: true, mark: None, owner: 0 });
        session.commit().unwrap();
    }
    store.checkpoint(&copy).unwrap();
    let (revision, state_hash) = store.state_hash();
    let header = Header {
        cluster_id: "00000000000000ab".to_owned(),
        node_id: 2,
        revision,
        compacted: 0,
        state_hash,
        created_ms: 1_893_466_807_120,
        release: "0.1.0".to_owned(),
    };
    pack(&copy, &header, &path);
    path
}

/// Writes the files in `dir` to a backup file.
fn pack(data_dir: &Path, header: &Header, path: &Path) {
    let mut file = Vec::new();
    let packed = kvorum_backup_format::pack(data_dir, header, |chunk| {
        file.extend_from_slice(&chunk);
        Ok(())
    });
    packed.unwrap();
    fs::write(path, file).unwrap();
}

/// Opens the state of a restored data directory.
fn state_of(data_dir: &Path) -> Store {
    Store::open(&initial_store_dir(&data_dir.join("state")), &ENGINE_OPTIONS).unwrap()
}

fn value(store: &Store, key: &str) -> String {
    let record = store.get(key.as_bytes(), None).unwrap().record.unwrap();
    String::from_utf8(record.value.to_vec()).unwrap()
}

#[test]
fn gzip_is_decompressed_and_other_formats_get_a_hint() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("kv.gz");
    let gzip = |bytes: &[u8]| {
        let mut packed = flate2::read::GzEncoder::new(bytes, flate2::Compression::fast());
        std::io::copy(&mut packed, &mut fs::File::create(&file).unwrap()).unwrap();
    };
    let tried = || restored(&["--from", text(&file), "--dry-run"]);
    gzip(&fs::read(write_backup(dir.path())).unwrap());
    let Report { lines, json } = tried().unwrap();
    assert!(json["keys"] == 2 && lines[0].starts_with(text(&file)), "{lines:?}");

    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() - 1]).unwrap();
    assert!(tried().unwrap_err().message.starts_with("cannot decompress "));

    gzip(&[&[0; 257][..], b"ustar"].concat());
    assert_eq!(tried().unwrap_err().hint.unwrap(), format!("decompress it first: `tar -xf {}`", text(&file)));
}

#[test]
fn backup_restores_to_latest_or_earlier_revision() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let mut reached = 1_000_000_010;
    for (wanted, revision, a, b, left_out) in [(None, 11, "10", "11", 0), (Some("4"), 4, "4", "3", 2)] {
        let data_dir = dir.path().join(format!("data-{revision}"));
        let mut args = vec!["--from", text(&file), "--data-dir", text(&data_dir), "--id", "5"];
        args.extend(wanted.iter().flat_map(|wanted| ["--to-revision", *wanted]));
        let Report { lines, json } = restored(&args).unwrap();
        let made = "revision 11, created 2030-01-01 03:00:07 UTC by node 2 of cluster 00000000000000ab";
        assert!(lines[0].contains(made), "{lines:?}");
        let left_out = json!({ "revisions": 11 - revision, "keys": left_out });
        let reported = json!({ "revisions": json["revisions_omitted"], "keys": json["keys_omitted"] });
        assert_eq!((&json["revision"], &json["keys"], reported), (&json!(revision), &json!(2), left_out));

        assert_eq!(names(&data_dir), ["IDENTITY", "LOCK", "state"]);
        let data = DataDir::open(&data_dir, 5).unwrap();
        assert!(data.needs_force_new_cluster());
        let store = state_of(&data_dir);
        // The revision exceeds all in the file, whichever was requested, and all that clients saw after an
        // earlier restore.
        assert!(store.revision() > reached && store.compacted_revision() == store.revision());
        assert_eq!(json["bumped_revision"], store.revision());
        reached = store.revision();
        assert_eq!([value(&store, "a"), value(&store, "b")], [a, b]);
        assert!(store.lease(7).unwrap().unwrap().ending, "a lease that has ended is not revived");
    }
}

#[test]
fn incomplete_command_line_is_rejected_with_hint() {
    let check = |args: &[&str]| parsed::<RestoreArgs>(args).check();
    for args in [&["--at", "10m ago"][..], &["--at", "10m ago", "--from", "s3://backups/kvorum"]] {
        let hint = check(args).unwrap_err().hint.unwrap();
        assert!(hint.contains("--data-dir") && hint.contains("kvorum undo"), "{hint}");
    }
    for args in [&["--from", "a", "--data-dir", "b"][..], &["--from", "a", "--dry-run"]] {
        check(args).unwrap();
    }
}

#[test]
fn dry_run_verifies_backup_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let data_dir = dir.path().join("new/data");
    let before = names(dir.path());
    for more in [&["--data-dir", text(&data_dir)][..], &["--to-revision", "1"]] {
        let args = [&["--from", text(&file), "--dry-run"], more].concat();
        let Report { json, .. } = restored(&args).unwrap();
        assert_eq!((&json["verified_changes"], &json["dry_run"]), (&json!(10), &json!(true)));
        assert_eq!(names(dir.path()), before);
    }
}

/// Writes an etcd snapshot into `dir`, with `key` set at revisions 2 to 4.
fn write_etcd_snapshot(dir: &Path, key: &str) -> std::path::PathBuf {
    use kvorum_etcd_snapshot::{Event, KeyValue, Revision, SnapshotInfo, Writer};

    let file = dir.join("etcd.db");
    let info = SnapshotInfo {
        term: 1,
        applied_index: 9,
        compact_revision: None,
        cluster_version: None,
        members: Vec::new(),
    };
    let open = fs::File::options().read(true).write(true).create_new(true).open(&file).unwrap();
    let mut writer = Writer::new(open, info).unwrap();
    for main in 2..5 {
        let put = KeyValue {
            key: key.to_owned().into(),
            create_revision: 2,
            mod_revision: main,
            version: main - 1,
            value: main.to_string().into(),
            lease: 0,
        };
        writer.push(Revision { main, sub: 0 }, &Event::Put(put)).unwrap();
    }
    writer.finish().unwrap();
    file
}

#[test]
fn restore_that_skips_a_key_leaves_nothing_unless_allowed() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_etcd_snapshot(dir.path(), &"k".repeat(70_000));
    let data_dir = dir.path().join("new/data");
    let args = ["--from", text(&file), "--data-dir", text(&data_dir)];
    for more in [&[][..], &["--dry-run"], &["--keep-revisions"]] {
        let refusal = restored(&[&args, more].concat()).unwrap_err().to_string();
        assert!(refusal.contains("1 key of over") && refusal.ends_with("--allow-incomplete"), "{refusal}");
        assert_eq!(names(dir.path()), ["etcd.db"]);
    }

    let Report { lines, json } = restored(&[&args[..], &["--allow-incomplete"]].concat()).unwrap();
    assert!(json["incomplete"] == true && !lines.concat().contains("omitted: nothing"), "{lines:?}");
}

#[test]
fn keep_revisions_works_only_for_etcd_snapshots() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_etcd_snapshot(dir.path(), "a");
    let data_dir = dir.path().join("data");
    let keep =
        |file: &Path| restored(&["--from", text(file), "--data-dir", text(&data_dir), "--keep-revisions"]);
    let Report { lines, json } = keep(&file).unwrap();
    assert_eq!((&json["revision"], &json["bumped_revision"]), (&json!(4), &json!(4)));
    assert!(lines.iter().any(|line| line.contains("kvorum migrate")), "{lines:?}");
    let store = state_of(&data_dir);
    assert_eq!((store.revision(), value(&store, "a").as_str()), (4, "4"));
    assert_eq!(store.get(b"a", Some(3)).unwrap().record.unwrap().value, "3");

    let error = keep(&write_backup(dir.path())).unwrap_err();
    assert!(error.message.contains("not an etcd snapshot"), "{error:?}");
}

#[test]
fn failed_restore_leaves_directory_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let data_dir = dir.path().join("data");
    fs::create_dir(&data_dir).unwrap();
    fs::write(data_dir.join("secret"), "horse").unwrap();
    let restore_error = |file: &Path, more: &[&str]| {
        let args = [&["--from", text(file), "--data-dir", text(&data_dir)], more].concat();
        let error = restored(&args).unwrap_err().message;
        assert_eq!(names(&data_dir), ["secret"], "{error}");
        error
    };
    let later = restore_error(&file, &["--to-revision", "12"]);
    assert!(later.contains("has revisions from 1 to 11"), "{later}");
    assert!(restore_error(&dir.path().join("none"), &[]).contains("cannot read"));
    let whole = fs::read(&file).unwrap();
    let cut = dir.path().join("cut.backup");
    fs::write(&cut, &whole[..whole.len() - 9]).unwrap();
    restore_error(&cut, &[]);
    fs::write(&cut, "neither of the two").unwrap();
    assert!(restore_error(&cut, &[]).contains("neither a Kvorum backup nor an etcd snapshot"));
    // An intact file whose header does not match its state.
    let header = Header { revision: 12, ..kvorum_backup_format::read_header(&file).unwrap() };
    pack(&dir.path().join("copy"), &header, &cut);
    let another = restore_error(&cut, &[]);
    assert!(another.contains("claims revision 12, but the data has 11"), "{another}");

    // A killed restore has left files, which the next one clears.
    fs::create_dir_all(data_dir.join("restoring/state/gen-000001")).unwrap();
    fs::create_dir_all(data_dir.join("state/gen-000001")).unwrap();
    let args = ["--from", text(&file), "--data-dir", text(&data_dir)];
    restored(&args).unwrap();
    assert_eq!(names(&data_dir), ["IDENTITY", "LOCK", "secret", "state"]);
    let again = restored(&args).unwrap_err().message;
    assert!(again.contains("is already a node's data directory"), "{again}");
}

/// Waits until the node elects itself leader.
fn wait_for_leadership(node: &Node) {
    let until = Instant::now() + Duration::from_secs(60);
    while !node.replica.service.is_leader() {
        assert!(Instant::now() < until, "the node did not elect itself");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn recovered_node_leads_new_cluster_despite_interruptions() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let node = Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(&data));
    node.run(node.anyone().write(Command::put("k", "v"))).unwrap();
    let (former, revision) = (node.replica.service.cluster_id(), node.replica.service.revision());
    drop(node);

    let identity = fs::read(data.join("IDENTITY")).unwrap();
    let Report { json, .. } = recovered(&["--data-dir", text(&data)]).unwrap();
    assert_eq!((&json["has_quorum"], &json["may_lack_writes"]), (&json!(true), &json!(false)));
    assert_eq!(json["data_dirs"][0]["members"][0]["role"], "voter");
    assert_eq!(fs::read(data.join("IDENTITY")).unwrap(), identity, "inspection changes nothing");

    let begun = DataDir::open_stopped(&data).unwrap();
    begun.begin_recovery().unwrap();
    drop(begun);
    let inspection = recovered(&["--data-dir", text(&data)]).unwrap();
    let output = inspection.lines.join("\n");
    assert!(output.ends_with("run the command again with --yes."), "{output}");
    assert!(!output.contains("Start the nodes"), "{output}");
    assert_eq!(
        (&inspection.json["is_interrupted"], &inspection.json["recovered"]),
        (&json!(true), &json!(false))
    );
    let Report { json, .. } = recovered(&["--data-dir", text(&data), "--yes"]).unwrap();
    assert_eq!((&json["revision"], &json["recovered"]), (&json!(revision), &json!(true)));
    assert_eq!(fs::read(data.join("IDENTITY.old")).unwrap(), identity);
    recovered(&["--data-dir", text(&data), "--yes"]).unwrap();

    // Interrupt the first start before the new cluster has an id.
    let data_dir = DataDir::open(&data, 1).unwrap();
    let end = adopt_state(
        &data_dir,
        [(data_dir.node_id(), Member { addr: "elsewhere:1".to_owned() })].into(),
        false,
        &ENGINE_OPTIONS,
    )
    .unwrap();
    drop(data_dir);
    for _ in 0..2 {
        let node = Node::start(NOWHERE, |config| config.data_dir.clone_from(&data));
        wait_for_leadership(&node);
        let read = node.run(node.anyone().get(b"k", None, Consistency::Linearizable)).unwrap();
        assert_eq!(read.record.unwrap().value, "v");
        assert!(read.revision > 1_000_000_000);
        node.run(node.anyone().write(Command::put("l", "w"))).unwrap();
        let cluster = node.replica.service.cluster_id();
        assert!(cluster.is_some() && cluster != former);
        assert!(node.replica.service.status().last_log_index > Some(end.index));
        assert!(node.replica.state_machine.has_member(1));
        assert_eq!(former_archive(&node.replica.state_machine.mvcc()).unwrap(), former);
    }
}

/// Creates the data directory of one member of a two-node cluster, with `length` log entries.
fn make_member(data_dir: &Path, id: NodeId, length: u64, vote_after: Option<LogPosition>) {
    let data = DataDir::open(data_dir, id).unwrap();
    data.join(ClusterId(7), vote_after).unwrap();
    let entry = |index| {
        let members = [1, 2].map(|id| (id, Member { addr: format!("10.0.0.{id}:21001") }));
        let membership = Membership::new(vec![[1, 2].into()], BTreeMap::from(members)).unwrap();
        Entry { log_id: LogId::new(LeaderId::new(1, 1), index), payload: Payload::Membership(membership) }
    };
    let entries: Vec<_> = (0..length).map(entry).collect();
    let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
    let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal).unwrap();
    let writing = async {
        log.append(entries, IOFlushed::noop()).await.unwrap();
        log.close().await.unwrap();
    };
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(writing);
}

#[test]
fn longest_log_is_chosen_even_if_node_was_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let data_dirs = [dir.path().join("whole"), dir.path().join("catching-up")];
    make_member(&data_dirs[0], 1, 5, None);
    make_member(&data_dirs[1], 2, 8, Some(LogPosition { term: 1, index: 9 }));
    let args = ["--data-dir", text(&data_dirs[0]), "--data-dir", text(&data_dirs[1])];
    let Report { json, .. } = recovered(&args).unwrap();
    assert_eq!(json["chosen"], text(&data_dirs[1]));
    assert_eq!(json["data_dirs"][1]["last"], json!({ "term": 1, "index": 7 }));
}

#[test]
fn force_new_cluster_on_single_node_keeps_later_members() {
    let dir = tempfile::tempdir().unwrap();
    let [missing, staged, alone] = ["missing", "laid", "alone"].map(|name| dir.path().join(name));
    fs::create_dir(&staged).unwrap();
    force_new_cluster_at_start(&staged, 1).unwrap();
    drop(Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(&alone)));
    force_new_cluster(&Config::with_defaults(1, &alone)).unwrap();
    let data = DataDir::open(&alone, 1).unwrap();
    assert!(data.was_recovered() && data.cluster_state().is_some());

    for data_dir in [&missing, &staged] {
        force_new_cluster(&Config::with_defaults(2, data_dir)).unwrap();
        let data = DataDir::open(data_dir, 2).unwrap();
        assert_eq!((data.needs_force_new_cluster(), data.cluster_state()), (data_dir == &staged, None));
        drop(data);
        make_member(data_dir, 2, 5, None);
        // The flag is still set when the node restarts.
        force_new_cluster(&Config::with_defaults(2, data_dir)).unwrap();
        let cluster_state = DataDir::open(data_dir, 2).unwrap().cluster_state();
        assert_eq!(cluster_state.map(|it| it.cluster_id), Some(ClusterId(7)));
    }
}

#[test]
fn recover_rejects_directories_of_different_clusters() {
    let dir = tempfile::tempdir().unwrap();
    let data_dirs = [dir.path().join("one"), dir.path().join("two")];
    for data in &data_dirs {
        drop(Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(data)));
    }
    let args = ["--data-dir", text(&data_dirs[0]), "--data-dir", text(&data_dirs[1]), "--yes"];
    assert_eq!(recovered(&args).unwrap_err().hint.unwrap(), "pass the data directories of one cluster");
    let missing = recovered(&["--data-dir", text(dir.path())]).unwrap_err().message;
    assert!(missing.contains("no IDENTITY file"), "{missing}");
    let indirect = data_dirs[0].join("../one");
    let twice = recovered(&["--data-dir", text(&data_dirs[0]), "--data-dir", text(&indirect)]).unwrap_err();
    assert!(twice.message.ends_with("is given twice"), "{}", twice.message);
}

#[test]
fn recover_rejects_an_unfinished_takeover_and_keeps_its_log() {
    for is_importer in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("member/kvorum");
        EtcdFiles::new(&root).begin(1, "fingerprint").unwrap();
        if is_importer {
            force_new_cluster_at_start(&root, 1).unwrap();
            let data = DataDir::open(&root, 1).unwrap();
            fs::write(data.log().join("CURRENT"), "MANIFEST-000001\n").unwrap();
        } else {
            make_member(&root, 1, 5, None);
        }
        let log_files = names(&root.join("log"));

        let refusal = recovered(&["--data-dir", text(dir.path()), "--yes"]).unwrap_err();
        assert!(refusal.message.starts_with("the takeover of etcd's data"), "{}", refusal.message);
        assert_eq!(names(&root.join("log")), log_files);
    }
}
