//! The commands on folders and files of their own, and nodes that start with what they have made.

mod archives;
mod node;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Command as Line;
use kvorum::command::Command;
use kvorum::mvcc::{Lease, Store};
use kvorum::service::Consistency;
use kvorum::store::data_dir::{ClusterId, DataDir, LogPosition, refound_at_start};
use kvorum::store::log::codec::{LeaderId, Payload};
use kvorum::store::recovery::force_new_cluster::{adopt_state, former_of, place_of_store};
use kvorum::store::{FatalHook, LogOptions, RocksLogStore};
use kvorum::{Entry, LogId, Member, Membership, NodeId};
use kvorum_backup_format::Header;
use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::vote::RaftLeaderId as _;
use serde_json::json;

use self::node::{NOWHERE, Node};
use super::report::Report;
use super::*;

/// Reads arguments as the binary does.
fn parsed<A: clap::Args>(words: &[&str]) -> A {
    let matches = A::augment_args(Line::new("kvorum")).get_matches_from([&["kvorum"], words].concat());
    A::from_arg_matches(&matches).unwrap()
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn restored(words: &[&str]) -> Result<Report, Failure> {
    restore::restore(&parsed(words))
}

fn recovered(words: &[&str]) -> Result<Report, Failure> {
    recover::recover(&parsed(words))
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

/// Writes a backup into `dir`: of the keys `a` and `b`, set in turn at the revisions 2 to 11.
fn write_backup(dir: &Path) -> std::path::PathBuf {
    let (copy, path) = (dir.join("copy"), dir.join("kv.backup"));
    let store = Store::open(&dir.join("store"), &OPTIONS).unwrap();
    for number in 2..12 {
        let mut session = store.begin();
        let key = if number % 2 == 0 { "a" } else { "b" };
        session.put(key.into(), number.to_string().into(), 0).unwrap();
        session.set_lease(Lease { id: 7, ttl: 60, expires_at: 1, ending: true });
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

/// Makes a backup of the files in `folder`.
fn pack(folder: &Path, header: &Header, path: &Path) {
    let mut file = Vec::new();
    let packed = kvorum_backup_format::pack(folder, header, |piece| {
        file.extend_from_slice(&piece);
        Ok(())
    });
    packed.unwrap();
    fs::write(path, file).unwrap();
}

/// The state in a data folder that was restored.
fn state_of(folder: &Path) -> Store {
    Store::open(&place_of_store(&folder.join("state")), &OPTIONS).unwrap()
}

fn value(store: &Store, key: &str) -> String {
    let record = store.get(key.as_bytes(), None).unwrap().record.unwrap();
    String::from_utf8(record.value.to_vec()).unwrap()
}

#[test]
fn gzip_is_unpacked_and_another_packing_is_refused_with_its_command() {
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
    assert!(tried().unwrap_err().message.starts_with("cannot unpack "));

    gzip(&[&[0; 257][..], b"ustar"].concat());
    assert_eq!(tried().unwrap_err().hint.unwrap(), format!("unpack it first: `tar -xf {}`", text(&file)));
}

#[test]
fn a_backup_is_restored_to_its_end_or_to_an_earlier_revision() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let mut reached = 1_000_000_010;
    for (wanted, revision, a, b, left_out) in [(None, 11, "10", "11", 0), (Some("4"), 4, "4", "3", 2)] {
        let folder = dir.path().join(format!("data-{revision}"));
        let mut words = vec!["--from", text(&file), "--data-dir", text(&folder), "--id", "5"];
        words.extend(wanted.iter().flat_map(|wanted| ["--to-revision", *wanted]));
        let Report { lines, json } = restored(&words).unwrap();
        let made = "revision 11, made 2030-01-01 03:00:07 UTC by node 2 of cluster 00000000000000ab";
        assert!(lines[0].contains(made), "{lines:?}");
        let left_out = json!({ "revisions": 11 - revision, "keys": left_out });
        let told = json!({ "revisions": json["revisions_omitted"], "keys": json["keys_omitted"] });
        assert_eq!((&json["revision"], &json["keys"], told), (&json!(revision), &json!(2), left_out));

        assert_eq!(names(&folder), ["IDENTITY", "LOCK", "state"]);
        let data = DataDir::open(&folder, 5).unwrap();
        assert!(data.refounds());
        let store = state_of(&folder);
        // Above all that was in the file, whichever revision was wanted, and above what clients have seen
        // of an earlier restore.
        assert!(store.revision() > reached && store.compacted_revision() == store.revision());
        assert_eq!(json["bumped_revision"], store.revision());
        reached = store.revision();
        assert_eq!([value(&store, "a"), value(&store, "b")], [a, b]);
        // A lease that was ending has lost keys, which are back only if their removal was taken back.
        assert_eq!(store.lease(7).unwrap().unwrap().ending, wanted.is_none());
    }
}

#[test]
fn a_command_line_that_leaves_out_what_or_where_is_refused_with_the_way_on() {
    let check = |words: &[&str]| parsed::<RestoreArgs>(words).check();
    for words in [&["--at", "10m ago"][..], &["--at", "10m ago", "--from", "s3://backups/kvorum"]] {
        let hint = check(words).unwrap_err().hint.unwrap();
        assert!(hint.contains("--data-dir") && hint.contains("kvorum undo"), "{hint}");
    }
    for (words, line) in [
        (&["--prefix", "a b", "--to-revision", "7", "--yes"][..], "`kvorum undo 'a b' --since 7`"),
        (&["--prefix", "a", "--from", "kv.backup"], "`kvorum undo a --archive kv.backup`"),
    ] {
        assert!(check(words).unwrap_err().hint.unwrap().ends_with(line), "{line}");
    }
    for words in [&["--from", "a", "--data-dir", "b"][..], &["--from", "a", "--dry-run"]] {
        check(words).unwrap();
    }
}

#[test]
fn a_dry_run_proves_the_backup_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let folder = dir.path().join("new/data");
    let before = names(dir.path());
    for more in [&["--data-dir", text(&folder)][..], &["--to-revision", "1"]] {
        let words = [&["--from", text(&file), "--dry-run"], more].concat();
        let Report { json, .. } = restored(&words).unwrap();
        assert_eq!((&json["verified_changes"], &json["dry_run"]), (&json!(10), &json!(true)));
        assert_eq!(names(dir.path()), before);
    }
}

#[test]
fn revisions_stay_as_they_are_for_a_cluster_that_follows_an_etcd_alone() {
    use kvorum_etcd_snapshot::{Event, KeyValue, Revision, SnapshotInfo, Writer};

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("etcd.db");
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
            key: "a".into(),
            create_revision: 2,
            mod_revision: main,
            version: main - 1,
            value: main.to_string().into(),
            lease: 0,
        };
        writer.push(Revision { main, sub: 0 }, &Event::Put(put)).unwrap();
    }
    writer.finish().unwrap();
    let folder = dir.path().join("data");
    let keep =
        |file: &Path| restored(&["--from", text(file), "--data-dir", text(&folder), "--keep-revisions"]);
    let Report { lines, json } = keep(&file).unwrap();
    assert_eq!((&json["revision"], &json["bumped_revision"]), (&json!(4), &json!(4)));
    assert!(lines.iter().any(|line| line.contains("kvorum migrate")), "{lines:?}");
    let store = state_of(&folder);
    assert_eq!((store.revision(), value(&store, "a").as_str()), (4, "4"));
    assert_eq!(store.get(b"a", Some(3)).unwrap().record.unwrap().value, "3");

    let refused = keep(&write_backup(dir.path())).unwrap_err();
    assert!(refused.message.contains("not an etcd snapshot"), "{refused:?}");
}

#[test]
fn what_can_t_be_restored_leaves_the_folder_as_it_was() {
    let dir = tempfile::tempdir().unwrap();
    let file = write_backup(dir.path());
    let folder = dir.path().join("data");
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("secret"), "horse").unwrap();
    let refusal = |file: &Path, more: &[&str]| {
        let words = [&["--from", text(file), "--data-dir", text(&folder)], more].concat();
        let refused = restored(&words).unwrap_err().message;
        assert_eq!(names(&folder), ["secret"], "{refused}");
        refused
    };
    let later = refusal(&file, &["--to-revision", "12"]);
    assert!(later.contains("has those from 1 to 11"), "{later}");
    assert!(refusal(&dir.path().join("none"), &[]).contains("cannot read"));
    let whole = fs::read(&file).unwrap();
    let cut = dir.path().join("cut.backup");
    fs::write(&cut, &whole[..whole.len() - 9]).unwrap();
    refusal(&cut, &[]);
    fs::write(&cut, "neither of the two").unwrap();
    assert!(refusal(&cut, &[]).contains("neither a backup of Kvorum nor a snapshot of etcd"));
    // A whole file, but of another state than it says.
    let header = Header { revision: 12, ..kvorum_backup_format::read_header(&file).unwrap() };
    pack(&dir.path().join("copy"), &header, &cut);
    let another = refusal(&cut, &[]);
    assert!(another.contains("says that it has revision 12, and has 11"), "{another}");

    // One that was killed has left its work, which the next one clears.
    fs::create_dir_all(folder.join("restoring/state/gen-000001")).unwrap();
    fs::create_dir_all(folder.join("state/gen-000001")).unwrap();
    let words = ["--from", text(&file), "--data-dir", text(&folder)];
    restored(&words).unwrap();
    assert_eq!(names(&folder), ["IDENTITY", "LOCK", "secret", "state"]);
    let again = restored(&words).unwrap_err().message;
    assert!(again.contains("is a node's data folder already"), "{again}");
}

#[test]
fn a_temporary_folder_of_a_killed_command_goes_and_that_of_a_living_one_stays() {
    let living = staging_dir::Site::temporary().unwrap();
    let killed = std::env::temp_dir().join(format!("kvorum-restore-{}", std::process::id()));
    fs::create_dir_all(killed.join("restoring/state")).unwrap();
    fs::write(killed.join("LOCK"), "").unwrap();
    drop(staging_dir::Site::temporary().unwrap());
    // Another test may be about to remove it.
    let until = Instant::now() + Duration::from_secs(60);
    while killed.exists() {
        assert!(Instant::now() < until, "{} stays", killed.display());
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(living.state().exists());
}

/// Waits until the node leads, which nobody has told it to.
fn until_it_leads(node: &Node) {
    let until = Instant::now() + Duration::from_secs(60);
    while !node.replica.service.is_leader() {
        assert!(Instant::now() < until, "it does not elect itself");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_recovered_node_leads_a_new_cluster_however_often_it_was_interrupted() {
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
    assert_eq!(fs::read(data.join("IDENTITY")).unwrap(), identity, "it only looks");

    let begun = DataDir::open_stopped(&data).unwrap();
    begun.begin_recovery().unwrap();
    drop(begun);
    let look = recovered(&["--data-dir", text(&data)]).unwrap();
    let said = look.lines.join("\n");
    assert!(said.ends_with("run the command again with --yes."), "{said}");
    assert!(!said.contains("Start the nodes"), "{said}");
    assert_eq!((&look.json["is_interrupted"], &look.json["recovered"]), (&json!(true), &json!(false)));
    let Report { json, .. } = recovered(&["--data-dir", text(&data), "--yes"]).unwrap();
    assert_eq!((&json["revision"], &json["recovered"]), (&json!(revision), &json!(true)));
    assert_eq!(fs::read(data.join("IDENTITY.old")).unwrap(), identity);
    recovered(&["--data-dir", text(&data), "--yes"]).unwrap();

    // The first start ends before the new cluster has its id.
    let folder = DataDir::open(&data, 1).unwrap();
    let end = adopt_state(
        &folder,
        [(folder.node_id(), Member { addr: "elsewhere:1".to_owned() })].into(),
        &OPTIONS,
    )
    .unwrap();
    drop(folder);
    for _ in 0..2 {
        let node = Node::start(NOWHERE, |config| config.data_dir.clone_from(&data));
        until_it_leads(&node);
        let read = node.run(node.anyone().get(b"k", None, Consistency::Linearizable)).unwrap();
        assert_eq!(read.record.unwrap().value, "v");
        assert!(read.revision > 1_000_000_000);
        node.run(node.anyone().write(Command::put("l", "w"))).unwrap();
        let cluster = node.replica.service.cluster_id();
        assert!(cluster.is_some() && cluster != former);
        assert!(node.replica.service.status().last_log_index > Some(end.index));
        assert!(node.replica.store.has_member(1));
        assert_eq!(former_of(&node.replica.store.store()).unwrap(), former);
    }
}

/// Makes the folder of a member of a cluster of two, whose log has so many entries.
fn make_member(folder: &Path, id: NodeId, length: u64, vote_after: Option<LogPosition>) {
    let data = DataDir::open(folder, id).unwrap();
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
fn the_folder_with_the_longest_log_is_taken_even_if_its_node_was_still_catching_up() {
    let dir = tempfile::tempdir().unwrap();
    let folders = [dir.path().join("whole"), dir.path().join("catching-up")];
    make_member(&folders[0], 1, 5, None);
    make_member(&folders[1], 2, 8, Some(LogPosition { term: 1, index: 9 }));
    let words = ["--data-dir", text(&folders[0]), "--data-dir", text(&folders[1])];
    let Report { json, .. } = recovered(&words).unwrap();
    assert_eq!(json["chosen"], text(&folders[1]));
    assert_eq!(json["data_dirs"][1]["last"], json!({ "term": 1, "index": 7 }));
}

#[test]
fn a_node_that_was_to_leave_its_cluster_when_it_was_alone_stays_with_those_who_join_later() {
    let dir = tempfile::tempdir().unwrap();
    let [missing, laid, alone] = ["missing", "laid", "alone"].map(|name| dir.path().join(name));
    fs::create_dir(&laid).unwrap();
    refound_at_start(&laid, 1).unwrap();
    drop(Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(&alone)));
    force_new_cluster(&Config::with_defaults(1, &alone)).unwrap();
    let data = DataDir::open(&alone, 1).unwrap();
    assert!(data.was_recovered() && data.belonging().is_some());

    for folder in [&missing, &laid] {
        force_new_cluster(&Config::with_defaults(2, folder)).unwrap();
        let data = DataDir::open(folder, 2).unwrap();
        assert_eq!((data.refounds(), data.belonging()), (folder == &laid, None));
        drop(data);
        make_member(folder, 2, 5, None);
        // The option is still there when the node starts again.
        force_new_cluster(&Config::with_defaults(2, folder)).unwrap();
        let belonging = DataDir::open(folder, 2).unwrap().belonging();
        assert_eq!(belonging.map(|it| it.cluster_id), Some(ClusterId(7)));
    }
}

#[test]
fn folders_of_two_clusters_are_not_recovered_together() {
    let dir = tempfile::tempdir().unwrap();
    let folders = [dir.path().join("one"), dir.path().join("two")];
    for data in &folders {
        drop(Node::start_alone(NOWHERE, |config| config.data_dir.clone_from(data)));
    }
    let words = ["--data-dir", text(&folders[0]), "--data-dir", text(&folders[1]), "--yes"];
    assert_eq!(recovered(&words).unwrap_err().hint.unwrap(), "give the folders of one cluster");
    let missing = recovered(&["--data-dir", text(dir.path())]).unwrap_err().message;
    assert!(missing.contains("no IDENTITY file"), "{missing}");
    let roundabout = folders[0].join("../one");
    let twice = recovered(&["--data-dir", text(&folders[0]), "--data-dir", text(&roundabout)]).unwrap_err();
    assert!(twice.message.ends_with("is given twice"), "{}", twice.message);
}
