//! Tests of `kvorum restore` on archives built from a store's changes.

use std::path::PathBuf;

use kvorum::recovery::restore::SourceSpec;
use kvorum::store::lineage::former_archive;
use kvorum::store::replay::keys_changed_between;
use kvorum_archive::{Archive, ChainEnd, Position, Sample, Segment, SegmentHeader, Target};
use kvorum_cli::history::HistorySource as _;
use kvorum_core::codec::Writer as _;

use super::*;

const ONE: &str = "00000000000000ab";
const OTHER: &str = "00000000000000cd";
/// 2020-01-01 12:00:00 UTC.
const NOON: u64 = 1_577_880_000_000;

/// Writes an archive to `dir/target` for a cluster that sets the keys `a` and `b` alternately at revisions 2
/// to 11, one per second from `start_ms`.
fn write_archive(dir: &Path, cluster: &str, started_ms: u64) -> PathBuf {
    let target = dir.join("target");
    let [store, copy, packed] = ["store", "copy", "packed"].map(|name| dir.join(format!("{cluster}-{name}")));
    fs::create_dir_all(&target).unwrap();
    let store = Store::open(&store, &ENGINE_OPTIONS).unwrap();
    store.checkpoint(&copy).unwrap();
    let header = Header {
        cluster_id: cluster.to_owned(),
        node_id: 1,
        revision: 1,
        compacted: 0,
        state_hash: store.state_hash().1,
        created_ms: started_ms,
        release: "0.1.0".to_owned(),
    };
    pack(&copy, &header, &packed);
    let archive = Target::open(text(&target), None).unwrap().archive(cluster);
    let writing = async {
        let begin = Position { index: 0, revision: 1, time_ms: started_ms };
        let mut base = archive.write_base(&begin).await.unwrap();
        base.write(fs::read(&packed).unwrap().into()).await.unwrap();
        base.finish().await.unwrap();
        for _ in 0..2 {
            ship(&archive, &store, 5).await;
        }
    };
    run(writing);
    target
}

fn spec(args: &[&str]) -> SourceSpec {
    parsed::<restore::SourceArgs>(args).spec()
}

/// Appends an empty segment that spans `time_ms` milliseconds.
async fn append_idle(archive: &Archive, store: &Store, time_ms: u64) {
    append_idle_with(archive, store, time_ms, Vec::new()).await;
}

async fn append_idle_with(archive: &Archive, store: &Store, time_ms: u64, samples: Vec<Sample>) {
    let ChainEnd { position: begin, checksum: previous } = archive.end().await.unwrap().unwrap();
    let end = Position { time_ms: begin.time_ms + time_ms, ..begin };
    let (release, state_hash) = ("0.1.0".to_owned(), store.state_hash().1);
    let header = SegmentHeader { node_id: 1, release, begin, end, state_hash, samples, previous };
    archive.append(&Segment { header, entries: Vec::new().into() }).await.unwrap();
}

/// Makes `count` more changes and archives them.
async fn ship(archive: &Archive, store: &Store, count: u64) {
    ship_with(archive, store, count, |_| {}).await;
}

/// Like [`ship`], but lets `edit` change the samples.
async fn ship_with(archive: &Archive, store: &Store, count: u64, edit: impl FnOnce(&mut Vec<Sample>)) {
    let ChainEnd { position: begin, checksum: previous } = archive.end().await.unwrap().unwrap();
    let (mut end, mut samples, mut entries) = (begin, Vec::new(), Vec::new());
    for _ in 0..count {
        let revision = store.revision() + 1;
        let (key, value) = (if revision % 2 == 0 { "a" } else { "b" }, revision.to_string());
        let payload = Payload::Normal(Command::put(key, value.clone()).encode());
        entries.field(&Entry { log_id: LogId::new(LeaderId::new(1, 1), end.index), payload });
        let mut session = store.begin();
        session.put(key.into(), value.into(), 0).unwrap();
        session.commit().unwrap();
        end = Position { index: end.index + 1, revision, time_ms: end.time_ms + 1_000 };
        samples.push(Sample { time_ms: end.time_ms, revision, auth_version: 0, current_ms: end.time_ms });
    }
    edit(&mut samples);
    let (release, state_hash) = ("0.1.0".to_owned(), store.state_hash().1);
    let header = SegmentHeader { node_id: 1, release, begin, end, state_hash, samples, previous };
    archive.append(&Segment { header, entries: entries.into() }).await.unwrap();
}

#[test]
fn archive_restores_to_point_in_time() {
    let dir = tempfile::tempdir().unwrap();
    let (target, data_dir) = (write_archive(dir.path(), ONE, NOON), dir.path().join("data"));
    let from = ["--from", text(&target), "--at", "2020-01-01 12:00:03.5"];

    let Report { lines, json } = restored(&[&from[..], &["--dry-run"]].concat()).unwrap();
    let fields = ["revision", "time_ms", "last_revision", "revisions_omitted", "keys_omitted"];
    let expected = json!([4, NOON + 3_000, 11, 7, 2]);
    assert_eq!(json!(fields.map(|name| &json[name])), expected, "{lines:?}");
    assert_eq!(json["verified_changes"], 3);
    let newest = format!("cluster {ONE}, revision 11 at 2020-01-01 12:00:10 UTC");
    assert!(lines[0].contains(&newest), "{lines:?}");
    assert_eq!(lines[1], "restored: revision 4 at 2020-01-01 12:00:03 UTC, 2 keys");
    let Report { lines, .. } =
        restored(&["--from", text(&target), "--to-revision", "2", "--dry-run"]).unwrap();
    assert_eq!(lines[1], "restored: revision 2 at 2020-01-01 12:00:01 UTC, 1 key");

    let Report { json, .. } = restored(&[&from[..], &["--data-dir", text(&data_dir)]].concat()).unwrap();
    let fields = ["source", "cluster_id", "revision", "keys_omitted"].map(|name| &json[name]);
    assert_eq!(json!(fields), json!(["archive", ONE, 4, null]));
    assert_eq!(names(&data_dir), ["IDENTITY", "LOCK", "state"]);
    let store = state_of(&data_dir);
    assert_eq!([value(&store, "a"), value(&store, "b")], ["4", "3"]);
    assert!(store.revision() > 1_000_000_000);

    let past =
        archive_reader::ArchiveReader::open(&spec(&["--from", text(&target), "--to-revision", "9"])).unwrap();
    assert_eq!((past.revision(), past.time_ms()), (9, Some(NOON + 8_000)));
    assert_eq!([value(&past.store, "a"), value(&past.store, "b")], ["8", "9"]);
    let times = [1, 2, 6, 9].map(|revision| past.times.time_of(revision));
    assert_eq!(times, [None, Some(NOON + 1_000), Some(NOON + 5_000), Some(NOON + 8_000)]);
}

#[test]
fn restore_and_dry_run_name_an_interval_without_times() {
    let dir = tempfile::tempdir().unwrap();
    let target = write_archive(dir.path(), ONE, NOON);
    let archive = Target::open(text(&target), None).unwrap().archive(ONE);
    let store = Store::open(&dir.path().join(format!("{ONE}-store")), &ENGINE_OPTIONS).unwrap();
    // The node was down from revision 13 to revision 29, and its backlog fills two segments.
    for _ in 0..2 {
        run(ship_with(&archive, &store, 10, |samples| samples.retain(|it| !(13..30).contains(&it.revision))));
    }

    let data_dir = dir.path().join("data");
    let within = ["--from", text(&target), "--at", "2020-01-01 12:00:19"];
    for mode in [&["--dry-run"][..], &["--data-dir", text(&data_dir)]] {
        let refusal = restored(&[&within[..], mode].concat()).unwrap_err();
        assert!(refusal.to_string().contains("has no times") && !data_dir.exists(), "{refusal}");
        let Report { lines, json } =
            restored(&[&within[..], mode, &["--allow-incomplete"]].concat()).unwrap();
        let note = json["warnings"][0].as_str().unwrap();
        assert_eq!(json["revision"], 12);
        assert!(note.contains("between 2020-01-01 12:00:11 UTC and 2020-01-01 12:00:29 UTC"), "{note}");
        assert!(note.contains("from 12 to 30, with --to-revision"), "{note}");
        assert!(lines.contains(&format!("note: {note}")), "{lines:?}");
    }
    let undo = archive_reader::ArchiveReader::open(&spec(&within)).unwrap();
    assert!(undo.origin().contains("has no times"), "{}", undo.origin());

    for (target_option, revision) in [(["--at", "2020-01-01 12:00:29"], 30), (["--to-revision", "21"], 21)] {
        let json =
            restored(&[&["--from", text(&target), "--dry-run"][..], &target_option].concat()).unwrap().json;
        assert_eq!(json!([json["revision"], json["warnings"]]), json!([revision, []]));
    }
}

#[test]
fn interval_without_times_is_refused_only_if_something_changed_in_it() {
    for (auth_version, is_refused) in [(0, false), (9, true)] {
        let dir = tempfile::tempdir().unwrap();
        let target = write_archive(dir.path(), ONE, NOON);
        let archive = Target::open(text(&target), None).unwrap().archive(ONE);
        let store = Store::open(&dir.path().join(format!("{ONE}-store")), &ENGINE_OPTIONS).unwrap();
        // The cluster was down for a minute, and no key changed.
        let back = Sample { time_ms: NOON + 70_000, revision: 11, auth_version, current_ms: NOON + 70_000 };
        run(append_idle_with(&archive, &store, 60_000, vec![back]));

        let restored = restored(&["--from", text(&target), "--at", "2020-01-01 12:00:40", "--dry-run"]);
        assert_eq!(
            restored.as_ref().err().map(|error| error.code),
            is_refused.then_some("restore_incomplete")
        );
    }
}

#[test]
fn restore_fails_if_only_an_unusable_base_backup_has_the_last_changes() {
    let dir = tempfile::tempdir().unwrap();
    let target = write_archive(dir.path(), ONE, NOON);
    let archive = Target::open(text(&target), None).unwrap().archive(ONE);
    run(async {
        let begin = Position { index: 20, revision: 21, time_ms: NOON + 20_000 };
        let mut base = archive.write_base(&begin).await.unwrap();
        base.write("corrupt".into()).await.unwrap();
        base.finish().await.unwrap();
    });

    let from = ["--from", text(&target), "--dry-run"];
    assert_eq!(restored(&from).unwrap_err().code, "restore_incomplete");
    for more in [&["--allow-incomplete"][..], &["--to-revision", "11"]] {
        assert_eq!(restored(&[&from, more].concat()).unwrap().json["revision"], 11);
    }
}

#[test]
fn lost_segment_error_offers_a_revision_that_can_be_restored() {
    // The first segment, one in the middle, and the last one before a segment without entries.
    for (lost, offered) in [(0, 1), (1, 6), (2, 11)] {
        let dir = tempfile::tempdir().unwrap();
        let target = write_archive(dir.path(), ONE, NOON);
        let archive = Target::open(text(&target), None).unwrap().archive(ONE);
        let store = Store::open(&dir.path().join(format!("{ONE}-store")), &ENGINE_OPTIONS).unwrap();
        run(ship(&archive, &store, 5));
        run(append_idle(&archive, &store, 60_000));
        let log = target.join(ONE).join("log");
        fs::remove_file(log.join(&names(&log)[lost])).unwrap();

        let dry_run = |more: &[&str]| restored(&[&["--from", text(&target), "--dry-run"], more].concat());
        for more in [&[][..], &["--at", "2020-01-01 12:01:00"]] {
            let hint = dry_run(more).unwrap_err().hint.unwrap();
            assert!(hint.ends_with(&format!("--to-revision {offered}")), "{lost}: {hint}");
        }
        assert_eq!(dry_run(&["--to-revision", &offered.to_string()]).unwrap().json["revision"], offered);
    }
}

#[test]
fn changed_keys_are_counted_up_to_given_end_revision() {
    let dir = tempfile::tempdir().unwrap();
    let archive = Target::open(text(&write_archive(dir.path(), ONE, NOON)), None).unwrap().archive(ONE);
    let counted = [5, 11].map(|end| {
        let scratch = tempfile::tempdir().unwrap();
        run(keys_changed_between(&archive, 4, end, scratch.path(), &ENGINE_OPTIONS)).unwrap()
    });
    assert_eq!(counted, [Some(1), Some(2)]);
}

/// Blocks on an archive operation.
fn run<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

/// Returns the cluster that a restore from `target` selects.
fn chosen(target: &Path, more: &[&str]) -> Result<String, RecoveryError> {
    let report = restored(&[&["--from", text(target), "--dry-run"], more].concat());
    report.map(|report| report.json["cluster_id"].as_str().unwrap().to_owned())
}

/// Returns the cluster selected for restoring keys into the `running` cluster.
fn chosen_for_undo(target: &Path, running: &str, more: &[&str]) -> Result<String, RecoveryError> {
    let mut args = spec(&[&["--from", text(target)], more].concat());
    args.running = Some(running.to_owned());
    let past = archive_reader::ArchiveReader::open(&args)?;
    Ok(past.origin().rsplit(' ').next().unwrap().to_owned())
}

#[test]
fn new_cluster_next_to_lost_one_requires_explicit_choice() {
    let dir = tempfile::tempdir().unwrap();
    let target = write_archive(dir.path(), ONE, NOON);
    write_archive(dir.path(), OTHER, NOON + 20_000);
    let rejected = |rejected: Result<String, RecoveryError>| {
        let RecoveryError { message, hint, .. } = rejected.unwrap_err();
        assert!(message.contains(&format!("{ONE}: from 2020-01-01 12:00:00 UTC")), "{message}");
        assert!(message.contains(&format!("{OTHER}: from 2020-01-01 12:00:20 UTC")), "{message}");
        let dry_run = format!("kvorum restore --from {} --cluster {ONE} --dry-run", text(&target));
        assert!(hint.unwrap().contains(&dry_run));
    };
    // Both have that revision, and the lost cluster is also a candidate for the later time.
    for more in [&[][..], &["--to-revision", "5"], &["--at", "2020-01-01 12:00:25"]] {
        rejected(chosen(&target, more));
        rejected(chosen_for_undo(&target, OTHER, more));
    }
    assert_eq!(chosen(&target, &["--cluster", ONE]).unwrap(), ONE);
    assert_eq!(chosen(&target, &["--at", "2020-01-01 12:00:02"]).unwrap(), ONE, "the other had not started");
    assert_eq!(chosen_for_undo(&target, OTHER, &["--at", "2020-01-01 12:00:02"]).unwrap(), ONE);
    let unknown = chosen(&target, &["--cluster", "00000000000000ef"]).unwrap_err();
    assert!(unknown.message.contains("no archive of cluster"), "{unknown:?}");
}

#[test]
fn restore_selects_ancestor_that_covers_requested_time() {
    let dir = tempfile::tempdir().unwrap();
    let target = write_archive(dir.path(), ONE, NOON);
    write_archive(dir.path(), OTHER, NOON + 8_000);
    let archives = Target::open(text(&target), None).unwrap();
    run(archives.archive(OTHER).record_predecessor(ONE)).unwrap();
    assert_eq!(chosen(&target, &[]).unwrap(), OTHER);
    assert_eq!(chosen(&target, &["--at", "2020-01-01 12:00:02"]).unwrap(), ONE);
    assert_eq!(chosen(&target, &["--at", "2020-01-01 12:00:15"]).unwrap(), OTHER);
    chosen(&target, &["--at", "2020-01-01 12:00:09"]).unwrap_err();

    // A running cluster gets keys from its own history, as far back as that goes.
    for more in [&[][..], &["--to-revision", "5"], &["--at", "2020-01-01 12:00:09"]] {
        assert_eq!(chosen_for_undo(&target, ONE, more).unwrap(), ONE, "{more:?}");
    }
    assert_eq!(chosen_for_undo(&target, OTHER, &["--at", "2020-01-01 12:00:02"]).unwrap(), ONE);

    // A cluster that keeps running for hours was not lost: the restore was only a trial.
    let store = Store::open(&dir.path().join("rest"), &ENGINE_OPTIONS).unwrap();
    run(append_idle(&archives.archive(ONE), &store, 7_200_000));
    for more in [&[][..], &["--to-revision", "5"]] {
        let both = chosen(&target, more).unwrap_err();
        assert!(both.message.contains(ONE) && both.message.contains(OTHER), "{both:?}");
    }
}

#[test]
fn confirmed_timeline_is_selected_back_to_its_start() {
    let dir = tempfile::tempdir().unwrap();
    let timeline = format!("{ONE}-0123abcd");
    let target = write_archive(dir.path(), ONE, NOON);
    write_archive(dir.path(), &timeline, NOON + 5_000);
    for more in [&[][..], &["--at", "2020-01-01 12:00:12"]] {
        chosen(&target, more).unwrap_err();
        chosen_for_undo(&target, ONE, more).unwrap_err();
    }
    run(Target::open(text(&target), None).unwrap().archive(&timeline).confirm()).unwrap();
    for more in [&[][..], &["--at", "2020-01-01 12:00:12"]] {
        assert_eq!(chosen(&target, more).unwrap(), timeline);
        assert_eq!(chosen_for_undo(&target, ONE, more).unwrap(), timeline);
    }
    let before = chosen(&target, &["--at", "2020-01-01 12:00:02"]).unwrap_err();
    assert!(before.message.contains(&format!("{ONE}: from")), "{before:?}");
}

#[test]
fn restore_records_predecessor_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let (target, file) = (write_archive(dir.path(), ONE, NOON), write_backup(dir.path()));
    for from in [&target, &file] {
        let data_dir = tempfile::tempdir().unwrap();
        restored(&["--from", text(from), "--data-dir", text(data_dir.path())]).unwrap();
        assert_eq!(former_archive(&state_of(data_dir.path())).unwrap().as_deref(), Some(ONE));
    }
}

#[test]
fn unavailable_time_error_names_available_range() {
    let dir = tempfile::tempdir().unwrap();
    let target = write_archive(dir.path(), ONE, NOON);
    let (file, data_dir) = (write_backup(dir.path()), dir.path().join("data"));
    let hint = |from: &Path, at: &str| {
        let rejected =
            restored(&["--from", text(from), "--at", at, "--data-dir", text(&data_dir)]).unwrap_err();
        assert!(!data_dir.exists());
        rejected.hint.unwrap()
    };
    let early = hint(&target, "2020-01-01 11:59:59");
    assert!(early.contains("2020-01-01 12:00:00 UTC to 2020-01-01 12:00:10 UTC"), "{early}");
    // A time after the end selects the latest state, with a warning.
    let late = ["--from", text(&target), "--at", "2020-01-01 12:05:10", "--dry-run"];
    let warning = &restored(&late).unwrap().json["warnings"][0];
    let age = "the archive ends at 2020-01-01 12:00:10 UTC, 5 min before the requested time";
    assert_eq!(warning, age);
    assert!(hint(&file, "2020-01-01 12:00:03").contains("--to-revision"));
}

#[test]
fn time_in_the_future_is_refused_unless_the_archive_has_reached_it() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    // 2100-01-01 12:00:00 UTC, as if this machine's clock were behind.
    let target = write_archive(dir.path(), ONE, 4_102_488_000_000);
    let restore_at = |at| restored(&["--from", text(&target), "--at", at, "--data-dir", text(&data_dir)]);

    // The second is a bumped revision.
    for at in ["2100-01-01 13:00:03", "5193740728423"] {
        let error = restore_at(at).unwrap_err();
        assert!(error.message.ends_with("UTC is in the future") && !data_dir.exists(), "{error}");
        assert_eq!(source_exit_code(&error), USAGE);
        assert!(archive_reader::ArchiveReader::open(&spec(&["--from", text(&target), "--at", at])).is_err());
    }
    assert_eq!(restore_at("2100-01-01 12:00:03").unwrap().json["revision"], 4);
}
