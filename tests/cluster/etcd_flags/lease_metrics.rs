//! Tests etcd's lease metrics, against what each member of etcd reports after the same requests.

use serde_json::json;

use super::{Member, wait_for_agreement};
use crate::support::eventually;

/// Returns the value of `series` on `member`.
async fn metric(member: &Member, series: &str) -> u64 {
    let text = member.http.get(&member.client_addr, "/metrics").await.ok().text();
    let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.expect(series).parse::<f64>().unwrap() as u64
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_metrics_count_on_the_same_members_as_in_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = ["a", "b"].map(|name| Member::new(dir.path(), name));
    let list = members.each_ref().map(Member::entries).join(",");
    for member in &mut members {
        member.start_with(&list, "new", &["--election-timeout=5000"]);
    }
    wait_for_agreement(&members).await;
    for member in &members {
        member.wait_until_passes("/readyz").await;
    }
    if metric(&members[0], "etcd_server_is_leader").await == 0 {
        members.reverse();
    }
    let [leader, follower] = &members;

    // The second lease gets the minimum TTL, and expires. Lease 9 does not exist.
    for (path, body) in [
        ("grant", json!({ "ID": 7, "TTL": 600 })),
        ("grant", json!({ "ID": 8, "TTL": 1 })),
        ("keepalive", json!({ "ID": 7 })),
        ("keepalive", json!({ "ID": 7 })),
        ("keepalive", json!({ "ID": 9 })),
        ("revoke", json!({ "ID": 7 })),
    ] {
        follower.post(&format!("/v3/lease/{path}"), &body).await.unwrap();
    }
    follower.post("/v3/lease/revoke", &json!({ "ID": 9 })).await.unwrap_err();

    for member in &members {
        eventually("both leases have ended", async || {
            let revoked = metric(member, "etcd_debugging_lease_revoked_total").await;
            if revoked == 2 { Ok(()) } else { Err(revoked.to_string()) }
        })
        .await;
        for (series, value) in [
            ("count", 2),
            ("sum", 602),
            (r#"bucket{le="2"}"#, 1),
            (r#"bucket{le="512"}"#, 1),
            (r#"bucket{le="1024"}"#, 2),
            (r#"bucket{le="8.388608e+06"}"#, 2),
        ] {
            assert_eq!(
                metric(member, &format!("etcd_debugging_lease_ttl_total_{series}")).await,
                value,
                "{series}"
            );
        }
    }

    // A renewal whose response is late is executed again.
    assert!(metric(leader, "etcd_debugging_lease_renewed_total").await >= 2);
    assert_eq!(metric(follower, "etcd_debugging_lease_renewed_total").await, 0);
}
