//! Range checker: each page equals the state at its revision, and each revision in a response respects real time.

use super::Verdict;
use super::realtime_bounds::Floor;
use super::reference_order::EventOrder;
use crate::history::{History, Page, Range, Record, Reply, Rpc};

const CHECK: &str = "range";

/// Checks all ranges, and the revisions that the other [`Rpc`]s report. `floors` is indexed by operation.
pub(super) fn check(history: &History, order: &EventOrder<'_>, floors: &[Floor], verdict: &mut Verdict) {
    for (index, operation, rpc, reply) in history.rpcs() {
        let floor =
            floors.get(index).filter(|_| !operation.request.is_local()).map_or(0, |floor| floor.revision);
        let (requested, last) = (rpc.revision().unwrap_or(0), order.last_revision());
        let is_possible = match operation.outcome.revision() {
            Some(revision) => (floor.max(requested)..=last).contains(&revision),
            None => reply != Some(&Reply::FutureRevision) || requested > floor,
        };
        if !is_possible {
            verdict.problem((CHECK, "revision"), None, &[index], || {
                let found = operation
                    .outcome
                    .revision()
                    .map_or_else(|| format!("below {requested}"), |it| it.to_string());
                format!("{rpc:?} found the store at revision {found}, but it was between {floor} and {last}")
            });
        } else if let (Rpc::Range(range), Some(Reply::Page(page))) = (rpc, reply) {
            check_page(index, range, page, order, verdict);
        }
    }
}

fn check_page(index: usize, range: &Range, page: &Page, order: &EventOrder<'_>, verdict: &mut Verdict) {
    let revision = range.revision.unwrap_or(page.revision);
    for (name, applies) in [
        ("range.pages", true),
        ("range.at_a_past_revision", revision < page.revision),
        ("range.limited", page.more),
        ("range.local", range.local),
        ("range.streamed", range.streamed),
    ] {
        verdict.count(name, u64::from(applies));
    }
    let mut all = order.range(&range.start, range.end.as_deref(), revision);
    if range.descending {
        all.reverse();
    }
    let limit = if range.count_only { 0 } else { range.limit.unwrap_or(usize::MAX) };
    let item = |(key, record): &(&str, &Record)| {
        let value = if range.keys_only { String::new() } else { record.value.clone() };
        ((*key).to_owned(), Record { value, ..**record })
    };
    let expected: Vec<_> = all.iter().take(limit).map(item).collect();
    let mut pairs = (0..=expected.len()).map(|position| (page.items.get(position), expected.get(position)));
    let (count, more) = (all.len(), !range.count_only && all.len() > limit);
    if let Some((found, expected)) = pairs.find(|(found, expected)| found != expected) {
        verdict.problem((CHECK, "items"), found.or(expected).map(|(key, _)| key.as_str()), &[index], || {
            format!("at revision {revision}, {range:?} returned {found:?}, expected {expected:?}")
        });
    } else if (page.count, page.more) != (count, more) {
        verdict.problem((CHECK, "count"), None, &[index], || {
            format!("at revision {revision}, {range:?} returned count {} and more = {}, expected {count} and {more}", page.count, page.more)
        });
    }
}
