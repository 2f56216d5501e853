//! Tests that the plan of an undo needs read permission on all keys that it covers.

use serde_json::json;

use super::{enable_auth, fast_auth_cluster};

#[tokio::test(flavor = "multi_thread")]
async fn undo_plan_is_denied_beyond_the_readable_keys() {
    let cluster = fast_auth_cluster().bootstrap(1).await;
    let addr = cluster.addr(1);
    for key in ["a", "b/1", "c"] {
        cluster.put(1, key, "v").await.ok();
    }
    let authorization = format!("Bearer {}", enable_auth(&cluster).await.bob);
    let headers = [("authorization", authorization.as_str())];
    let plan = async |keys: &str| {
        cluster.http.call("GET", addr, &format!("/v1/undo-plan?since=1&{keys}"), &headers, "").await
    };

    for keys in ["", "prefix=b", "start=b/", "start=a&end=b0"] {
        plan(keys).await.error(403, "permission_denied");
    }
    for keys in ["prefix=b/", "start=b/&end=b0", "prefix=b/&start=a&end=d"] {
        let page = plan(keys).await.ok().json();
        let changes = page["changes"].as_array().unwrap();
        assert_eq!(
            changes.iter().map(|change| change["key"].clone()).collect::<Vec<_>>(),
            [json!("b/1")],
            "{keys}"
        );
    }
}
