//! Tests for message conversion and validation.

use tonic::Code;

use super::*;

fn bytes(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

fn put_op(key: &'static str) -> pb::RequestOp {
    let put = pb::PutRequest { key: bytes(key), ..pb::PutRequest::default() };
    pb::RequestOp { request: Some(Request::RequestPut(put)) }
}

fn nested(txn: pb::TxnRequest) -> pb::RequestOp {
    pb::RequestOp { request: Some(Request::RequestTxn(txn)) }
}

/// Returns the code and message of an error.
fn error_of<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

#[test]
fn range_end_selects_key_range() {
    assert_eq!(keys(bytes("a"), Bytes::new()).unwrap(), KeyRange::One(bytes("a")));
    assert_eq!(keys(bytes("a"), bytes("\0")).unwrap(), KeyRange::From(bytes("a")));
    let backwards = KeyRange::Between { start: bytes("b"), end: bytes("a") };
    assert_eq!(keys(bytes("b"), bytes("a")).unwrap(), backwards);
    for end in ["", "\0", "b"] {
        let error = error_of(keys(Bytes::new(), bytes(end)));
        assert_eq!(error, (Code::InvalidArgument, "etcdserver: key is not provided".to_owned()));
    }
}

#[test]
fn sort_defaults_to_ascending_and_key_order_is_free() {
    let sort = |order: SortOrder, target: SortTarget| {
        let (sort_order, sort_target) = (order.into(), target.into());
        range(pb::RangeRequest { key: bytes("a"), sort_order, sort_target, ..Default::default() })
            .unwrap()
            .sort
    };
    assert_eq!(sort(SortOrder::None, SortTarget::Key), None);
    assert_eq!(sort(SortOrder::Ascend, SortTarget::Key), None);
    assert_eq!(sort(SortOrder::Descend, SortTarget::Key), Some(Sort::descending(SortBy::Key)));
    let limit_first = Sort { first_only: true, ..Sort::ascending(SortBy::Value) };
    assert_eq!(sort(SortOrder::None, SortTarget::Value), Some(limit_first));
    assert_eq!(sort(SortOrder::Ascend, SortTarget::Mod), Some(Sort::ascending(SortBy::ModRevision)));
    assert_eq!(sort(SortOrder::Descend, SortTarget::Version), Some(Sort::descending(SortBy::Version)));
}

#[test]
fn unknown_sort_options_are_rejected() {
    for (sort_order, sort_target) in [(3, 0), (-1, 0), (0, 5), (1, 17)] {
        let request = pb::RangeRequest { key: bytes("a"), sort_order, sort_target, ..Default::default() };
        let error = error_of(range(request));
        assert_eq!(error, (Code::InvalidArgument, "etcdserver: invalid sort option".to_owned()));
    }
}

#[test]
fn nonpositive_limit_and_revision_mean_unset() {
    let request =
        |limit, revision| pb::RangeRequest { key: bytes("a"), limit, revision, ..Default::default() };
    for number in [0, -1, i64::MIN] {
        let read = range(request(number, number)).unwrap();
        assert_eq!((read.limit, read.at), (None, None));
    }
    let read = range(request(3, 7)).unwrap();
    assert_eq!((read.limit, read.at), (Some(3), Some(7)));
}

#[test]
fn put_ignore_flags_conflict_with_given_value_or_lease() {
    let plain = pb::PutRequest { key: bytes("a"), value: bytes("1"), lease: 7, ..Default::default() };
    let op = put(plain.clone()).unwrap();
    assert_eq!((op.value, op.lease, op.want_previous), (Some(bytes("1")), Some(7), false));
    let error = error_of(put(pb::PutRequest { ignore_value: true, ..plain.clone() }));
    assert_eq!(error, (Code::InvalidArgument, "etcdserver: value is provided".to_owned()));
    let error = error_of(put(pb::PutRequest { ignore_lease: true, ..plain.clone() }));
    assert_eq!(error, (Code::InvalidArgument, "etcdserver: lease is provided".to_owned()));
    let keeping =
        pb::PutRequest { value: Bytes::new(), lease: 0, ignore_value: true, ignore_lease: true, ..plain };
    let op = put(keeping).unwrap();
    assert_eq!((op.value, op.lease), (None, None));
}

#[test]
fn txn_op_limit_counts_longest_list_and_nesting() {
    let txn_request =
        |count: usize| pb::TxnRequest { success: vec![put_op("a"); count], ..Default::default() };
    assert!(txn(txn_request(4), 4).is_ok());
    let too_many = (Code::InvalidArgument, "etcdserver: too many operations in txn request".to_owned());
    assert_eq!(error_of(txn(txn_request(5), 4)), too_many);
    let around = |inner| pb::TxnRequest { failure: vec![nested(inner)], ..Default::default() };
    assert!(txn(around(txn_request(3)), 4).is_ok());
    assert_eq!(error_of(txn(around(txn_request(4)), 4)), too_many);
}

#[test]
fn txn_empty_op_is_rejected_like_etcd() {
    let request = pb::TxnRequest { success: vec![pb::RequestOp { request: None }], ..Default::default() };
    assert_eq!(error_of(txn(request, 4)), (Code::InvalidArgument, "etcdserver: key not found".to_owned()));
}

#[test]
fn compare_without_operand_uses_zero_value() {
    let convert = |target: CompareTarget, target_union| {
        let request =
            pb::Compare { key: bytes("a"), target: target.into(), target_union, ..Default::default() };
        compare(request).unwrap().target
    };
    assert_eq!(convert(CompareTarget::Version, Some(TargetUnion::Version(3))), Target::Version(3));
    assert_eq!(convert(CompareTarget::Version, None), Target::Version(0));
    // An operand of the wrong type is treated as missing.
    assert_eq!(convert(CompareTarget::Mod, Some(TargetUnion::Version(3))), Target::ModRevision(0));
    assert_eq!(
        convert(CompareTarget::Create, Some(TargetUnion::CreateRevision(4))),
        Target::CreateRevision(4)
    );
    assert_eq!(convert(CompareTarget::Lease, Some(TargetUnion::Lease(5))), Target::Lease(5));
    assert_eq!(
        convert(CompareTarget::Value, Some(TargetUnion::Value(bytes("v")))),
        Target::Value(bytes("v"))
    );
    assert_eq!(convert(CompareTarget::Value, Some(TargetUnion::Lease(5))), Target::Value(Bytes::new()));
}

#[test]
fn unknown_compares_are_rejected() {
    for (result, target) in [(4, 0), (0, 5), (-1, 0), (0, -1)] {
        let request = pb::Compare { key: bytes("a"), result, target, ..Default::default() };
        assert_eq!(error_of(compare(request)).0, Code::InvalidArgument);
    }
}

#[test]
fn txn_is_serializable_only_if_all_reads_are() {
    let read = |serializable| {
        let read = pb::RangeRequest { key: bytes("a"), serializable, ..Default::default() };
        pb::RequestOp { request: Some(Request::RequestRange(read)) }
    };
    let txn_request = |success, failure| pb::TxnRequest { success, failure, ..Default::default() };
    assert!(is_serializable(&txn_request(vec![read(true)], vec![read(true)])));
    assert!(!is_serializable(&txn_request(vec![read(true)], vec![read(false)])));
    assert!(!is_serializable(&txn_request(vec![read(true), put_op("a")], vec![])));
    // Even without operations, its compares may determine a result.
    assert!(!is_serializable(&txn_request(vec![], vec![])));
}

#[test]
fn txn_inner_headers_carry_only_revision() {
    let outcome = |responses| TxnOutcome { succeeded: true, responses, ..TxnOutcome::default() };
    let outcome = outcome(vec![
        OpOutcome::Deleted { revision: 4, count: 2, previous: Vec::new() },
        OpOutcome::Range { revision: 5, found: RangeResult::default() },
        OpOutcome::Txn(outcome(vec![OpOutcome::Put { revision: 5, previous: None }])),
    ]);
    let outer = pb::ResponseHeader { cluster_id: 1, member_id: 2, revision: 5, raft_term: 3 };
    let response = txn_response(outer, outcome);
    assert_eq!(response.header, Some(outer));
    let inside = |revision| Some(pb::ResponseHeader { revision, ..Default::default() });
    let headers = response.responses.into_iter().map(|op| match op.response.unwrap() {
        Response::ResponseRange(response) => response.header,
        Response::ResponsePut(response) => response.header,
        Response::ResponseDeleteRange(response) => response.header,
        Response::ResponseTxn(response) => response.header,
    });
    assert_eq!(headers.collect::<Vec<_>>(), [inside(4), inside(5), inside(0)]);
}
