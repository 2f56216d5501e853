//! Nodes that are left when a majority is gone: their holdings, and how the rest of their log is applied.

use std::cmp::Reverse;
use std::path::PathBuf;
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage as _};
use openraft::type_config::TypeConfigExt as _;

use super::*;
use crate::TypeConfig;
use crate::store::recovery::inspect::{Part, Survivor, finish_log};
use crate::store::recovery::salvage::{Laid, Way, beyond_log};
use crate::store::{FatalHook, LogOptions, RocksLogStore, generation};

/// The folder of a node that has applied the made-up log up to `last`, and is stopped.
async fn stopped_at(last: u64) -> (DataDir, TempDir) {
    let node = Node::new();
    node.apply_to(last).await;
    let Node { store, data, dir, .. } = node;
    drop(store);
    (data, dir)
}

/// Writes a log of these entries into the folder.
async fn write_log(data: &DataDir, entries: Vec<Entry>) {
    let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
    let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal).unwrap();
    let (flushed, written) = TypeConfig::oneshot();
    log.append(entries, IOFlushed::signal(flushed)).await.unwrap();
    written.await.unwrap().unwrap();
    log.close().await.unwrap();
}

#[tokio::test]
async fn all_of_a_survivors_log_comes_into_its_state() {
    let (data, _dir) = stopped_at(30).await;
    write_log(&data, (0..=60).map(entry).collect()).await;
    for _ in 0..2 {
        let survivor = Survivor::look(&data).unwrap();
        assert_eq!((survivor.applied, survivor.end), (30, Some(log_id(60))));
        assert!(survivor.members().iter().any(|(id, _, votes)| *id == 101 && !votes), "as entry 57 has it");
        assert!(survivor.others_had_majority(&[1].into()) && !survivor.others_had_majority(&[1, 3].into()));
        assert!(survivor.is_majority(&[1, 3].into()) && !survivor.is_majority(&[1, 101].into()));
    }

    let store = finish_log(&data, true, &small()).await.unwrap();
    let whole = Node::new();
    whole.apply_to(60).await;
    assert_eq!(store.applied_log_id(), Some(log_id(60)));
    assert_same(&dump(&store.store()), &whole.dump());
}

/// The end of a node whose log has an entry of each of these leaders, all of one term.
async fn end_of(leaders: &[u64]) -> Option<LogId> {
    let (data, _dir) = stopped_at(0).await;
    let entry = |(index, leader): (u64, &u64)| {
        let log_id = LogId::new(LeaderId::new(5, *leader), index);
        Entry { log_id, payload: Payload::Blank }
    };
    write_log(&data, (0..).zip(leaders).map(entry).collect()).await;
    Survivor::look(&data).unwrap().end
}

#[tokio::test]
async fn of_two_logs_of_one_term_that_of_the_later_leader_has_the_most() {
    // Openraft lets a node depose one with a lower id without another term.
    assert!(end_of(&[1, 1, 2]).await > end_of(&[1, 1, 1, 1, 1]).await);
}

#[tokio::test]
async fn a_snapshot_that_was_being_taken_over_counts_with_a_log_and_without() {
    let ahead = Node::new();
    ahead.apply_to(200).await;
    let (_, snapshot) = ahead.build().await;
    for has_log in [false, true] {
        let (data, _dir) = stopped_at(10).await;
        if has_log {
            write_log(&data, (0..=10).map(entry).collect()).await;
        }
        copy_tree(snapshot.path(), &data.snapshots().join(snapshot.id())).unwrap();
        let survivor = Survivor::look(&data).unwrap();
        assert_eq!((survivor.log == Part::Whole, survivor.end), (has_log, Some(log_id(200))));
        assert_eq!(survivor.revision, ahead.hash().0);

        let store = finish_log(&data, has_log, &small()).await.unwrap();
        assert_eq!(store.applied_log_id(), Some(log_id(200)));
        assert_eq!(store.store().state_hash(), ahead.hash());
    }
}

/// The tables of the state, the largest first.
fn tables(data: &DataDir) -> Vec<PathBuf> {
    let state = generation::folder(&data.state(), generation::FIRST);
    let files = fs::read_dir(state).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<_> =
        files.filter(|path| path.extension().is_some_and(|name| name == "sst")).collect();
    tables.sort_by_key(|path| (Reverse(path.metadata().unwrap().len()), path.clone()));
    tables
}

/// Flips a bit at the begin of one of them, or flips it back.
fn flip_bit(data: &DataDir, table: usize) {
    let table = &tables(data)[table];
    let mut bytes = fs::read(table).unwrap();
    bytes[10] ^= 1;
    fs::write(table, bytes).unwrap();
}

/// The contents of the folder, all of which was read.
fn read(data: &DataDir) -> Survivor {
    let mut survivor = Survivor::look(data).unwrap();
    survivor.read_all(data).unwrap();
    survivor
}

/// Takes the state, and compares what the log makes of it with a node that has applied it up to entry 60.
async fn assert_leads_to_all(laid: Laid, data: &DataDir) {
    laid.take(data).unwrap();
    let store = finish_log(data, true, &small()).await.unwrap();
    let whole = Node::new();
    whole.apply_to(60).await;
    assert_same(&dump(&store.store()), &whole.dump());
}

#[tokio::test]
async fn a_damaged_state_is_made_anew_out_of_a_log_that_has_everything() {
    let (data, _dir) = stopped_at(30).await;
    write_log(&data, (0..=60).map(entry).collect()).await;
    flip_bit(&data, 0);
    let survivor = read(&data);
    assert!(survivor.log == Part::Whole && matches!(survivor.state, Part::Damaged(_)), "{survivor:?}");
    let way = Way::find(&data, &survivor, &[]).unwrap().unwrap();
    assert_eq!(way, Way::Log);
    assert_leads_to_all(way.lay(&data, &[], &small()).unwrap(), &data).await;
}

#[tokio::test]
async fn what_one_damaged_copy_lacks_is_taken_from_another_one_at_the_same_entry() {
    let [(one, _one), (two, _two)] = [stopped_at(45).await, stopped_at(30).await];
    for data in [&one, &two] {
        write_log(data, (0..=60).map(entry).collect()).await;
        let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
        let mut log = RocksLogStore::open(&data.log(), LogOptions::default(), fatal).unwrap();
        log.purge(log_id(20)).await.unwrap();
        log.close().await.unwrap();
    }
    flip_bit(&one, 0);
    assert_eq!(Way::find(&one, &read(&one), &[]).unwrap(), None, "nothing leads there");
    let whole = read(&two);
    let way = Way::find(&one, &read(&one), &[&whole]).unwrap().unwrap();
    assert!(matches!(&way, Way::Copy(from) if from.starts_with(two.root())), "{way:?}");

    // Two holds less, and what is damaged there may be needed to bring it on. Whatever it is, what comes out is
    // whole or nothing.
    let mut laid = Vec::new();
    for table in 0..tables(&two).len() {
        flip_bit(&two, table);
        if let Some(way @ Way::Together(_)) = Way::find(&one, &read(&one), &[&read(&two)]).unwrap() {
            laid.extend(way.lay(&one, &[], &small()).map(|laid| (way, laid)));
        }
        flip_bit(&two, table);
    }
    let (_, last) = laid.last().expect("some damage is in nobody's way");
    assert!(last.mended > 0 && last.proven > 0, "{last:?}");
    assert_leads_to_all(*last, &one).await;
}

/// Changes a byte in the largest file of the log that ends with `extension`, after so many tenths of it.
fn damage_log(data: &DataDir, extension: &str, tenths: usize) {
    let files = fs::read_dir(data.log()).unwrap().map(|entry| entry.unwrap().path());
    let file = files.filter(|path| path.extension().is_some_and(|it| it == extension));
    let file = file.max_by_key(|path| path.metadata().unwrap().len()).unwrap();
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.len() * tenths / 10;
    bytes[at] ^= 1;
    fs::write(file, bytes).unwrap();
}

#[tokio::test]
async fn logs_that_are_damaged_at_different_places_make_a_whole_one() {
    let fatal: FatalHook = Arc::new(|error| panic!("{error}"));
    for (first, second) in [(("log", 2), ("log", 7)), (("sst", 1), ("log", 5))] {
        let [(one, _one), (two, _two)] = [stopped_at(10).await, stopped_at(5).await];
        for (data, (extension, tenths)) in [(&one, first), (&two, second)] {
            // The next start moves these into a table.
            write_log(data, (0..=30).map(entry).collect()).await;
            let mut log =
                RocksLogStore::open(&data.log(), LogOptions::default(), Arc::clone(&fatal)).unwrap();
            for index in 31..=60 {
                let (flushed, written) = TypeConfig::oneshot();
                log.append([entry(index)], IOFlushed::signal(flushed)).await.unwrap();
                written.await.unwrap().unwrap();
            }
            log.close().await.unwrap();
            damage_log(data, extension, tenths);
            assert!(read(data).log.damage().is_some(), "{extension} {tenths}");
        }
        let survivor = read(&one);
        let alone = beyond_log(&one, &survivor, &[]).unwrap();
        assert!(alone.last().is_none_or(|last| last.log_id < log_id(60)), "nothing is taken behind a gap");
        let beyond = beyond_log(&one, &survivor, &[&two]).unwrap();
        Way::of_whole(&survivor).unwrap().lay(&one, &beyond, &small()).unwrap().take(&one).unwrap();
        let whole = Node::new();
        whole.apply_to(60).await;
        assert_same(&dump(&finish_log(&one, false, &small()).await.unwrap().store()), &whole.dump());
    }
}

#[tokio::test]
async fn a_log_whose_ends_can_be_read_and_whose_middle_can_not_counts_for_nothing_by_itself() {
    let (data, _dir) = stopped_at(10).await;
    let large = |index| {
        let mut dice = Dice(index);
        let value: Vec<_> = (0..8_000).map(|_| dice.roll(256) as u8).collect();
        normal(index, &Command::put("k", value))
    };
    write_log(&data, (0..=10).map(entry).chain((11..=60).map(large)).collect()).await;
    // This start moves them into a table of several blocks.
    write_log(&data, vec![entry(61)]).await;
    damage_log(&data, "sst", 5);
    let survivor = read(&data);
    assert!(survivor.log.damage().is_some());
    assert_eq!(survivor.end, Some(log_id(10)));
    let last = beyond_log(&data, &survivor, &[]).unwrap().pop().unwrap().log_id;
    assert!(log_id(10) < last && last < log_id(60), "{last}");
}
