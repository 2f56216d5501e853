//! Tests `kvorum lease list` against real nodes. `auth/leases.rs` tests its permissions.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::cli::Cli;
use crate::support::cluster::Builder;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_list_shows_remaining_ttl_and_first_key_on_every_node() {
    let cluster = Builder::new().bootstrap(3).await;
    let cli = Cli::new(&cluster);
    cli.ok(&["lease", "grant", "10h", "--id", "7"]).await;
    cli.ok(&["lease", "grant", "1h", "--id", "9"]).await;
    for key in ["z", "a\n\x1b"] {
        cli.ok(&["put", key, "v", "--lease", "7"]).await;
    }

    for node in 1..=3 {
        let text = cli.ok(&["lease", "list", "--endpoints", cluster.addr(node)]).await;
        let lines: Vec<Vec<_>> = text.lines().map(|line| line.split('\t').collect()).collect();
        let [empty, with_keys] = &lines[..] else { panic!("{text}") };
        assert_eq!((empty[0], empty.len()), ("9", 2), "{text}");
        assert_eq!((with_keys[0], with_keys[2]), ("7", "a\\n\\x1b"), "{text}");
        let ttl: i64 = with_keys[1].strip_suffix(" s").unwrap().parse().unwrap();
        assert!((3_601..=36_000).contains(&ttl), "{text}");
    }

    let listed: Value = serde_json::from_str(&cli.ok(&["lease", "list", "--json"]).await).unwrap();
    assert_eq!(listed["leases"], json!([9, 7]));
    assert_eq!(listed["details"][1]["first_key"], json!({ "key": "a\n\x1b" }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_list_has_every_lease_of_several_pages_once() {
    let cluster = Builder::new().bootstrap(1).await;
    // The first page ends at a negative ID.
    let ids: Vec<i64> = (-1_050..=50).filter(|id| *id != 0).collect();
    for batch in ids.chunks(50) {
        let grants: Vec<_> = batch.iter().map(|id| json!({ "ttl": 3_600, "id": id })).collect();
        let granted = grants.iter().map(|grant| cluster.http.post(cluster.addr(1), "/v1/leases", grant));
        for response in join_all(granted).await {
            response.ok();
        }
    }

    let text = Cli::new(&cluster).ok(&["lease", "list"]).await;
    let mut listed: Vec<i64> =
        text.lines().map(|line| line.split('\t').next().unwrap().parse().unwrap()).collect();
    listed.sort_unstable();
    assert_eq!(listed, ids);
}
