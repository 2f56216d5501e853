//! Short descriptions of requests and responses, optionally restricted to one key.

use crate::history::{ClientRequest, Compare, Operation, Outcome, Record, Reply, Step, StepResult};

/// Maximum length of a value that is shown in full.
const MAX_VALUE_CHARS: usize = 28;
/// Maximum number of transaction parts that are shown.
const MAX_PARTS: usize = 6;

/// Truncates a long value to its tail, which is where lists differ.
fn truncate_value(value: &str) -> String {
    let length = value.chars().count();
    if length <= MAX_VALUE_CHARS {
        return value.to_owned();
    }
    format!("…{}", value.chars().skip(length - MAX_VALUE_CHARS).collect::<String>())
}

/// Returns whether `key` passes the filter `only`.
fn is_selected(key: &str, only: Option<&str>) -> bool {
    only.is_none_or(|only| only == key)
}

/// Prefixes `text` with the key, unless the filter already implies it.
fn with_key(key: &str, only: Option<&str>, text: &str) -> String {
    if only.is_some() { text.to_owned() } else { format!("{key} {text}") }
}

fn join_parts(parts: Vec<String>) -> String {
    let more = parts.len().saturating_sub(MAX_PARTS);
    let text = parts.into_iter().take(MAX_PARTS).collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{text}, {more} more") } else { text }
}

/// Describes a request, for all keys or `only` one.
pub(super) fn describe_request(request: &ClientRequest, only: Option<&str>) -> String {
    match request {
        ClientRequest::Txn { compares, then, otherwise, local } => {
            let compares = compares.iter().filter_map(|compare| condition(compare, only)).collect::<Vec<_>>();
            let then = then.iter().filter_map(|step| step_text(step, only)).collect::<Vec<_>>();
            let otherwise = otherwise.iter().filter_map(|step| step_text(step, only)).collect::<Vec<_>>();
            let mut text = String::new();
            if !compares.is_empty() {
                text = format!("if {}: ", join_parts(compares));
            }
            text.push_str(&join_parts(then));
            if !otherwise.is_empty() {
                text = format!("{text}; else {}", join_parts(otherwise));
            }
            if *local {
                text.push_str(" (local)");
            }
            text
        }
        ClientRequest::BaseWrite { key, value: Some(value) } => {
            with_key(key, only, &format!("write {}", truncate_value(value)))
        }
        ClientRequest::BaseWrite { key, value: None } => with_key(key, only, "delete"),
        ClientRequest::BaseRead { key } => with_key(key, only, "read"),
        ClientRequest::Rpc(rpc) => format!("{rpc:?}"),
    }
}

fn condition(compare: &Compare, only: Option<&str>) -> Option<String> {
    let (key, text) = match compare {
        Compare::ModRevision { key, revision: 0 } | Compare::CreateRevision { key, revision: 0 } => {
            (key, "absent".to_owned())
        }
        Compare::ModRevision { key, revision } => (key, format!("mod={revision}")),
        Compare::CreateRevision { key, revision } => (key, format!("create={revision}")),
        Compare::Version { key, version } => (key, format!("version={version}")),
        Compare::Value { key, value } => (key, format!("value={}", truncate_value(value))),
    };
    is_selected(key, only).then(|| with_key(key, only, &text))
}

fn step_text(step: &Step, only: Option<&str>) -> Option<String> {
    let (key, text) = match step {
        Step::Get { key } => (key, "get".to_owned()),
        Step::Put { key, value, lease: None } => (key, format!("put {}", truncate_value(value))),
        Step::Put { key, value, lease: Some(lease) } => {
            (key, format!("put {} lease {lease}", truncate_value(value)))
        }
        Step::Delete { key } => (key, "delete".to_owned()),
    };
    is_selected(key, only).then(|| with_key(key, only, &text))
}

/// Describes a response, for all keys or `only` one.
pub(super) fn describe_response(operation: &Operation, only: Option<&str>) -> String {
    match &operation.outcome {
        Outcome::Done { revision, succeeded, results } => {
            let steps: &[Step] = match &operation.request {
                ClientRequest::Txn { then, .. } if *succeeded => then,
                ClientRequest::Txn { otherwise, .. } => otherwise,
                ClientRequest::BaseWrite { .. } | ClientRequest::BaseRead { .. } | ClientRequest::Rpc(_) => {
                    &[]
                }
            };
            let parts = steps.iter().zip(results).filter(|(step, _)| is_selected(step.key(), only));
            let parts = parts.map(|(step, result)| with_key(step.key(), only, &result_text(result)));
            let text = join_parts(parts.collect());
            let held = if *succeeded { "" } else { "compare failed; " };
            format!("@{revision} {held}{text}").trim_end_matches([' ', ';']).to_owned()
        }
        Outcome::BaseWritten => "ok".to_owned(),
        Outcome::BaseFound { value } if value.is_empty() => "absent".to_owned(),
        Outcome::BaseFound { value } => truncate_value(value),
        Outcome::Replied(Reply::Page(page)) => {
            format!("@{} {} of {} keys", page.revision, page.items.len(), page.count)
        }
        Outcome::Replied(reply) => format!("{reply:?}"),
        Outcome::Failed { reason } => format!("failed: {reason}"),
        Outcome::Unknown { reason } => format!("unknown: {reason}"),
    }
}

fn result_text(result: &StepResult) -> String {
    match result {
        StepResult::Got(None) => "absent".to_owned(),
        StepResult::Got(Some(Record { value, mod_revision, .. })) => {
            format!("{} mod={mod_revision}", truncate_value(value))
        }
        StepResult::Put => "ok".to_owned(),
        StepResult::Deleted(count) => format!("deleted {count}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::ClientApi;

    fn operation(outcome: Outcome) -> Operation {
        let key = |name: &str| format!("list/{name}");
        let request = ClientRequest::Txn {
            compares: vec![
                Compare::ModRevision { key: key("a"), revision: 7 },
                Compare::ModRevision { key: key("b"), revision: 0 },
            ],
            then: vec![
                Step::Put { key: key("a"), value: "1,2".to_owned(), lease: None },
                Step::Get { key: key("b") },
            ],
            otherwise: vec![Step::Get { key: key("a") }],
            local: false,
        };
        Operation { client: 1, node: 1, api: ClientApi::Http, start: 0, end: 1, request, outcome }
    }

    #[test]
    fn txn_is_described_for_one_key_or_all() {
        let results = vec![StepResult::Put, StepResult::Got(None)];
        let done = operation(Outcome::Done { revision: 9, succeeded: true, results });
        assert_eq!(describe_request(&done.request, Some("list/a")), "if mod=7: put 1,2; else get");
        assert_eq!(describe_response(&done, Some("list/a")), "@9 ok");
        assert_eq!(
            describe_request(&done.request, None),
            "if list/a mod=7, list/b absent: list/a put 1,2, list/b get; else list/a get"
        );
        assert_eq!(describe_response(&done, None), "@9 list/a ok, list/b absent");
        let record =
            Record { value: "1".to_owned(), create_revision: 2, mod_revision: 8, version: 1, lease: 0 };
        let results = vec![StepResult::Got(Some(record))];
        let missed = operation(Outcome::Done { revision: 9, succeeded: false, results });
        assert_eq!(describe_response(&missed, Some("list/a")), "@9 compare failed; 1 mod=8");
        let empty = operation(Outcome::Done { revision: 9, succeeded: false, results: Vec::new() });
        assert_eq!(describe_response(&empty, Some("list/a")), "@9 compare failed");
        let unknown = operation(Outcome::Unknown { reason: "no response".to_owned() });
        assert_eq!(describe_response(&unknown, None), "unknown: no response");
    }

    #[test]
    fn long_values_keep_their_tail() {
        let value = (0..100).map(|number| number.to_string()).collect::<Vec<_>>().join(",");
        assert_eq!(truncate_value(&value).chars().count(), MAX_VALUE_CHARS + 1);
        assert!(truncate_value(&value).ends_with("98,99"));
        assert_eq!(describe_request(&ClientRequest::BaseRead { key: "k".to_owned() }, None), "k read");
    }
}
