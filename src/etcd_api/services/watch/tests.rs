//! Tests the conversion of create requests to the hub's format.

use kvorum_core::auth::AuthError;
use kvorum_core::error::Error;

use super::*;

fn request(key: &'static str, end: &'static str) -> pb::WatchCreateRequest {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    pb::WatchCreateRequest { key: bytes(key), range_end: bytes(end), ..Default::default() }
}

#[test]
fn range_end_selects_watched_keys() {
    let keys = |key, end| watch_request(request(key, end)).unwrap().keys;
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(keys("a", ""), KeyRange::One(bytes("a")));
    assert_eq!(keys("a", "\0"), KeyRange::From(bytes("a")));
    assert_eq!(keys("", "\0"), KeyRange::From(Bytes::new()));
    assert_eq!(keys("a", "b"), KeyRange::Between { start: bytes("a"), end: bytes("b") });
    assert_eq!(keys("", ""), KeyRange::One(bytes("\0")));
}

#[test]
fn empty_range_is_rejected_like_etcd() {
    for (key, end) in [("b", "a"), ("a", "a")] {
        assert_eq!(watch_request(request(key, end)).unwrap_err(), "mvcc: watcher range is empty");
    }
}

#[test]
fn unauthorized_watcher_gets_etcd_cancel_reason() {
    for (error, expected) in [
        (AuthError::Anonymous, "InvalidArgument desc = etcdserver: user name is empty"),
        (AuthError::InvalidToken, "Unauthenticated desc = etcdserver: invalid auth token"),
        (AuthError::OldRevision, "InvalidArgument desc = etcdserver: revision of auth store is old"),
        (AuthError::Denied, "PermissionDenied desc = etcdserver: permission denied"),
    ] {
        let reason = cancel_reason(&WatchCallError::Failed(Error::Auth(error)));
        assert_eq!(reason, format!("rpc error: code = {expected}"));
    }
}

#[test]
fn zero_revision_and_id_mean_unset() {
    let converted = watch_request(request("a", "")).unwrap();
    assert_eq!((converted.from, converted.id), (None, None));
    let from = |start_revision| {
        watch_request(pb::WatchCreateRequest { start_revision, watch_id: -7, ..request("a", "") }).unwrap()
    };
    assert_eq!((from(5).from, from(5).id), (Some(5), Some(-7)));
}

#[test]
fn negative_start_revision_is_rejected_as_compacted() {
    let rejected = watch_request(pb::WatchCreateRequest { start_revision: -1, ..request("a", "") });
    assert_eq!(rejected.unwrap_err(), "etcdserver: mvcc: required revision has been compacted");
}

#[test]
fn filters_and_options_are_passed_through() {
    let converted = watch_request(pb::WatchCreateRequest {
        filters: vec![FilterType::Nodelete.into(), 99],
        progress_notify: true,
        prev_kv: true,
        fragment: true,
        ..request("a", "")
    })
    .unwrap();
    assert!(converted.no_delete && !converted.no_put);
    assert!(converted.progress && converted.with_previous && converted.fragment);
}
