//! Model-based test: random operations and restarts, compared with the model after each.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

#[derive(Debug, Clone)]
enum Action {
    Step(RandomInput),
    Restart,
}

fn actions() -> impl Strategy<Value = Vec<Action>> {
    let step = (any::<u8>(), any::<u16>(), any::<u16>())
        .prop_map(|(kind, a, b)| Action::Step(RandomInput { kind, a, b }));
    vec(prop_oneof![20 => step, 1 => Just(Action::Restart)], 1..80)
}

async fn run(actions: Vec<Action>, cache_bytes: usize) {
    let dir = tempfile::tempdir().unwrap();
    let options =
        LogOptions { cache_bytes, read_bytes: 4096, write_buffer_bytes: 64 * 1024, ..LogOptions::default() };
    let open = || RocksLogStore::open(dir.path(), options.clone(), panicking()).unwrap();
    let (mut store, mut model) = (open(), Model::default());
    for action in actions {
        match action {
            Action::Step(input) => {
                let step = model.choose(input);
                execute(&store, &step).await;
                model.apply(&step);
                if step.is_acknowledged() {
                    assert_eq!(*store.durable().borrow(), model.last());
                }
            }
            Action::Restart => {
                store.close().await.unwrap();
                store = open();
                assert_eq!(*store.durable().borrow(), model.last());
            }
        }
        let found = Model::from_store(&store).await;
        assert!(found.agrees_with(&model), "found {found:?}\nexpected {model:?}");
        // A committed log id past the end, which a purge can reach, is written later.
        assert_eq!(found.committed, model.committed);
        let start = model.purged.map_or(0, |purged| purged.index() + 1);
        let mut reader = store.get_log_reader().await;
        let limited = reader.limited_get_log_entries(start, u64::MAX).await.unwrap();
        assert_eq!(limited.is_empty(), model.entries.is_empty());
        assert!(limited.iter().eq(model.entries.values().take(limited.len())));
    }
    store.close().await.unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn random_operations_and_restarts_match_model(
        acts in actions(),
        cache_bytes in prop_oneof![Just(0), Just(5_000), Just(1 << 20)],
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run(acts, cache_bytes));
    }
}
