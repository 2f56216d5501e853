//! `/v1/undo-plan`: the keys that differ between two revisions, and what an undo would do with each.

use actix_web::HttpResponse;
use kvorum_core::keyspace::KeyRange;
use kvorum_undo::{Rules, Skip};
use serde::Serialize;
use utoipa::ToSchema;

use super::changes::parse_limit;
use super::history::AuthorItem;
use super::kv::{InBase64, Item, bounds_within_prefix, text_or_base64};
use super::leases::KeyItem;
use crate::network::error::{ErrorResponse, HttpError};
use crate::network::http::query::CONSISTENCY;
use crate::network::http::request::HttpRequestContext;
use crate::network::http::streaming_body::{self, MeteredJson};
use crate::service::{Consistency, UndoAction, UndoChange, UndoQuery};

/// Default number of keys per page.
const DEFAULT_PAGE_KEYS: usize = 1_000;

const PARAMETERS: &[&str] = &[
    "prefix",
    "start",
    "end",
    "since",
    "until",
    "revision",
    "delete_created",
    "include_leased",
    "include_expired",
    "limit",
    CONSISTENCY,
];

/// A key that differs between `since` and `until`.
#[derive(Serialize, ToSchema)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub(in crate::network) struct UndoPlanItem<'a> {
    /// The key, if it is valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    /// The key in base64, if it is not valid UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    key_base64: Option<InBase64<'a>>,
    /// The key at `since`, which an undo restores; absent if it did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    before: Option<Item<'a>>,
    /// The key at `until`; absent if it did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    after: Option<Item<'a>>,
    /// Why an undo leaves it as it is: `undone`, `newer`, `created`, `leased` or `lease_expired`. Absent if it is
    /// reverted.
    #[serde(skip_serializing_if = "Option::is_none")]
    skipped: Option<&'static str>,
    /// Whether the lease of `before` has expired, so that the key would be restored without it.
    lease_expired: bool,
    /// Whether reverting it could acquire or release a lock.
    changes_lease_holder: bool,
    /// Whether it belongs to Kubernetes, and so needs a revision of its own.
    one_per_revision: bool,
    /// Set for a leased key that would be recreated. Write these last, in this order, each at a revision of its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue_position: Option<i64>,
    /// Who made its last 1,000 changes between the two revisions.
    authors: Vec<AuthorItem<'a>>,
    /// Whether it has more changes, or any whose author was not recorded.
    unknown_authors: bool,
}

impl<'a> UndoPlanItem<'a> {
    fn new(change: &'a UndoChange, kubernetes_prefix: Option<&str>) -> Self {
        let (key, key_base64) = text_or_base64(&change.key);
        let skipped = match change.action {
            UndoAction::Revert => None,
            UndoAction::AlreadyUndone => Some("undone"),
            UndoAction::Skip(Skip::Newer) => Some("newer"),
            UndoAction::Skip(Skip::Created) => Some("created"),
            UndoAction::Skip(Skip::Leased) => Some("leased"),
            UndoAction::Skip(Skip::Expired) => Some("lease_expired"),
        };
        Self {
            key,
            key_base64,
            before: change.before.as_ref().map(|item| Item::new(item, false)),
            after: change.after.as_ref().map(|item| Item::new(item, false)),
            skipped,
            lease_expired: change.lease_expired,
            changes_lease_holder: change.changes_lease_holder,
            one_per_revision: kubernetes_prefix
                .is_some_and(|prefix| change.key.starts_with(prefix.as_bytes())),
            queue_position: change.queue_position,
            authors: change.authors.iter().map(AuthorItem::from).collect(),
            unknown_authors: change.has_unknown_authors,
        }
    }
}

/// One page of a plan.
#[derive(Serialize, ToSchema)]
pub(in crate::network) struct UndoPlanResponse<'a> {
    /// The revision up to which later writes were considered. Pass it as `revision` for the next page.
    revision: i64,
    /// The revision after the last change to undo.
    until: i64,
    /// The keys, in bytewise order.
    changes: Vec<UndoPlanItem<'a>>,
    /// Pass this key as `start` for the next page; absent on the last.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<KeyItem<'a>>,
}

/// Plan an undo.
///
/// Lists the keys that differ between two revisions, and says which of them `kvorum undo` would revert. Writes
/// nothing. Each page compares a bounded number of keys, and may be empty.
#[utoipa::path(
    get,
    path = "/v1/undo-plan",
    operation_id = "plan_undo",
    tag = "history",
    params(
        ("since" = i64, Query, description = "the revision to restore"),
        ("until" = Option<i64>, Query, description = "undo only changes up to this revision, and skip every key written later"),
        ("prefix" = Option<String>, Query, description = "only keys with this prefix"),
        ("start" = Option<String>, Query, description = "only keys from this one on"),
        ("end" = Option<String>, Query, description = "only keys before this one; empty means unbounded"),
        ("revision" = Option<i64>, Query, description = "`revision` of the previous page"),
        ("delete_created" = Option<bool>, Query, description = "also revert the creation of keys"),
        ("include_leased" = Option<bool>, Query, description = "also restore and delete leased keys"),
        ("include_expired" = Option<bool>, Query, description = "like `include_leased`, but also restore keys whose lease has expired"),
        ("limit" = Option<u64>, Query, description = "maximum keys per page (default and at most 1000)"),
        ("consistency" = Option<String>, Query, description = "linearizable (the default) or local"),
    ),
    responses(
        (status = 200, description = "a page; it may be empty even if more pages follow", body = UndoPlanResponse, content_type = "application/json"),
        (status = "default", description = "the request was rejected or failed", body = ErrorResponse),
    )
)]
pub(in crate::network) async fn plan(ctx: HttpRequestContext) -> Result<HttpResponse, HttpError> {
    let query = ctx.query(PARAMETERS)?;
    // A bound may be one byte longer than a key.
    ctx.check_query_keys(&query, &["prefix"])?;
    let consistency = query.consistency(Consistency::Linearizable)?;
    let Some(since) = query.number("since", 1)? else {
        return Err(HttpError::invalid("since is missing; it is the revision to restore"));
    };

    let (start, end) = bounds_within_prefix(&query)?;
    let request = UndoQuery {
        keys: KeyRange::from_bounds(start, end),
        since,
        until: query.number("until", 1)?,
        revision: query.number("revision", 1)?,
        rules: Rules {
            since: Some(since),
            delete_created: query.flag("delete_created")?,
            include_leased: query.flag("include_leased")?,
            include_expired: query.flag("include_expired")?,
        },
        limit: parse_limit(&query, "limit", DEFAULT_PAGE_KEYS)?,
        max_bytes: ctx.caller().max_page_bytes(),
    };

    let permit = ctx.admit().await?;
    let (page, reservation) = ctx.caller().undo_plan(request, consistency).await?;

    let source = streaming_body::SourceSize::of_read(page.bytes, reservation);
    let write = move |json: &mut MeteredJson| {
        let changes = page.changes.iter().map(|change| UndoPlanItem::new(change, page.kubernetes_prefix));
        json.serialize(&UndoPlanResponse {
            revision: page.revision,
            until: page.until,
            changes: changes.collect(),
            next: page.next.as_deref().map(KeyItem::new),
        })
    };
    streaming_body::respond_json(&ctx, permit, &mut HttpResponse::Ok(), source, write).await
}
