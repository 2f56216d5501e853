//! Completes the status responses of tests, which state only the fields that they are about.

use serde_json::{Value, json};

/// Adds the required fields that a response of `/v1/status` or `/v1/members` lacks. Other bodies stay as they are.
pub fn complete_status(mut body: Value) -> Value {
    // The members in etcd's API have no role.
    let is_ours = |members: &&mut Vec<Value>| members.iter().all(|member| member.get("role").is_some());
    if let Some(members) = body.get_mut("members").and_then(Value::as_array_mut).filter(is_ours) {
        for member in members {
            fill(member, json!({ "client_addr": member.get("addr"), "leader": false, "reachable": false }));
            if let Some(status) = member.get_mut("status") {
                *status = complete_status(status.take());
            }
        }
        fill(
            &mut body,
            json!({ "advice": [], "backup_health": "disabled", "mismatches": [], "backup_errors": [] }),
        );
    } else if body.get("node_id").and(body.get("role")).is_some() {
        let defaults = json!({
            "version": "0.1.0", "feature_level": 0, "max_feature_level": 0, "auto_finalize": false, "addr": "",
            "http_addr": "", "role": "follower", "term": 1, "ready": false, "revision": 1, "compacted_revision": 0,
            "data_bytes": 0, "disk_free_bytes": 0, "disk_total_bytes": 0, "disk_reserve_bytes": 0,
            "resident_bytes": 0, "uptime_seconds": 0, "alarms": [], "peers_authenticated": false, "settings": {},
            "security_warnings": [], "leader_priority": 1, "lag_seconds": 0,
        });
        fill(&mut body, defaults);
    }
    body
}

fn fill(object: &mut Value, defaults: Value) {
    let (Value::Object(fields), Value::Object(defaults)) = (object, defaults) else { return };
    for (name, value) in defaults {
        fields.entry(name).or_insert(value);
    }
}
