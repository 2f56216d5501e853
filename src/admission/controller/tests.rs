//! Tests of the admission controller.

use super::*;

fn open(limits: &Limits) -> Arc<AdmissionController> {
    AdmissionController::open(7, limits, &MemoryBudget::new(10), None).unwrap()
}

#[test]
fn requests_above_limit_are_rejected_unless_exempt() {
    let admission = open(&Limits { max_inflight_requests: 2, ..Limits::default() });
    let put = || admission.admit_headers(Api::Http, caller(GREEDY), "PUT", "/v1/kv/k");
    let (first, _second) = (put().unwrap(), put().unwrap());
    assert!(matches!(put(), Err(Error::Overloaded { limit: LimitKind::InflightRequests, .. })));
    admission.admit_headers(Api::Http, caller(GREEDY), "GET", "/v1/leases/7").unwrap_err();
    admission
        .admit_headers(Api::Etcd, caller(GREEDY), "POST", "/etcdserverpb.KV/Put")
        .expect("each API has its own permits");
    for (method, path) in [("DELETE", "/v1/kv/k"), ("POST", "/v1/leases/7/keep-alive")] {
        let spare: Vec<_> =
            std::iter::from_fn(|| admission.admit_headers(Api::Http, caller(GREEDY), method, path).ok())
                .collect();
        assert_eq!(spare.len(), SPARE_REQUESTS);
        let other = |method| admission.admit_headers(Api::Http, FlowKey::user("other"), method, "/v1/kv/k");
        let _regular_and_spare = ["PUT", "DELETE"].map(|method| other(method).unwrap());
    }
    drop(first);
    put().unwrap();
}

#[tokio::test]
async fn large_bodies_wait_for_memory_up_to_a_limit() {
    use futures_util::FutureExt as _;
    let admission = open(&Limits::default());
    let reserve = |timeout| Box::pin(admission.reserve_body(caller(GREEDY), 10, timeout));
    let first = reserve(Duration::ZERO).await.unwrap();
    reserve(Duration::from_millis(1)).await.unwrap_err();
    let mut waiting: Vec<_> = (0..MAX_WAITING_BODIES).map(|_| reserve(Duration::from_secs(3_600))).collect();
    assert!(waiting.iter_mut().all(|body| tokio::task::unconstrained(body).now_or_never().is_none()));
    let rejected = reserve(Duration::from_secs(3_600)).await;
    assert!(matches!(rejected, Err(Error::Overloaded { limit: LimitKind::InflightBytes, .. })));
    drop(first);
    for body in waiting {
        body.await.unwrap();
    }
}

#[test]
fn rejection_names_caller_limit_and_retry_delay() {
    let rates = vec!["user=ci,class=writes,per_second=2".parse().unwrap()];
    let admission = open(&Limits { max_inflight_requests: 256, rates, ..Limits::default() });
    let ci = Principal::user("ci", 1);
    let user = Requester { principal: &ci, from: None, flow_key: FlowKey::user("ci"), is_exempt: false };
    let from = [10, 0, 0, 1].into();
    let client = Requester {
        principal: &Principal::Anonymous,
        from: Some(from),
        flow_key: FlowKey::from_addr(from),
        is_exempt: false,
    };
    let message = |rejected: Result<ConcurrencyPermit<'_>, Error>| rejected.err().unwrap().to_string();

    let _two = [
        admission.admit(RequestClass::Writes, user).unwrap(),
        admission.admit(RequestClass::Writes, user).unwrap(),
    ];
    let rejected = message(admission.admit(RequestClass::Writes, user));
    assert!(rejected.starts_with("user \"ci\" exceeds its rate limit on node 7"), "{rejected}");
    assert!(rejected.contains("(user=ci,class=writes,per_second=2)"), "{rejected}");
    assert!(rejected.ends_with("not executed, retry in 1 s"), "{rejected}");

    let mut held = Vec::new();
    let rejected = loop {
        match admission.admit(RequestClass::Ranges, client) {
            Ok(permit) => held.push(permit),
            rejected @ Err(_) => break message(rejected),
        }
    };
    let expected = "client 10.0.0.1 exceeds its fair share on node 7, with 180 requests of class \"ranges\"";
    assert!(rejected.starts_with(expected), "{rejected}");
    assert!(admission.admit(RequestClass::Ranges, user).is_ok());

    let (load, timeout) =
        (WriteLoad { pending: 2, expected: Some(Duration::from_millis(12_300)) }, Duration::from_secs(5));
    let write = |is_exempt, frees_space| {
        admission.admit_write(RequestClass::Writes, Requester { is_exempt, ..client }, load, timeout, || {
            frees_space
        })
    };
    let late = write(false, false).err().unwrap();
    assert_eq!(
        late.to_string(),
        "estimated write latency on node 7 is 12.3 s, which exceeds the 5.0 s deadline (limit: deadline); not executed, retry in 8 s"
    );
    assert_eq!(late.code(), "overloaded");
    let mut metrics = MetricSet::default();
    admission.collect_metrics(&mut metrics);
    let text = metrics.encode(kvorum_core::metrics::ExpositionFormat::Classic);
    for labels in
        [r#""writes",reason="deadline""#, r#""writes",reason="rate""#, r#""ranges",reason="fair_share""#]
    {
        assert!(text.contains(&format!("kvorum_requests_rejected_total{{class={labels}}} 1\n")), "{text}");
    }
    assert!(write(true, false).is_ok() && write(false, true).is_ok());
}

#[test]
fn only_the_callers_that_cause_a_backlog_miss_their_deadlines() {
    let admission = open(&Limits::default());
    let write = |name, expected| {
        let flow_key = FlowKey::user(name);
        let requester =
            Requester { principal: &Principal::Anonymous, from: None, flow_key, is_exempt: false };
        let load = WriteLoad { pending: 100, expected };
        admission.admit_write(RequestClass::Writes, requester, load, Duration::ZERO, || false)
    };
    let _pending: Vec<_> = (0..100).map(|_| write("greedy", None).unwrap()).collect();
    assert!(write("greedy", Some(RETRY_AFTER)).is_err() && write("modest", Some(RETRY_AFTER)).is_ok());
}

const GREEDY: [u8; 4] = [10, 0, 0, 1];

fn caller(addr: impl Into<std::net::IpAddr>) -> FlowKey {
    FlowKey::from_addr(addr.into())
}

/// Acquires permits until a request is rejected.
fn acquire_all(
    limiter: &ConcurrencyLimiter,
    class: RequestClass,
    caller_for: impl Fn(u8) -> FlowKey,
) -> (Vec<ConcurrencyPermit<'_>>, AcquireError) {
    let mut permits = Vec::new();
    loop {
        match limiter.try_acquire(class, caller_for((permits.len() % 256) as u8)) {
            Ok(permit) => permits.push(permit),
            Err(error) => return (permits, error),
        }
    }
}

#[test]
fn greedy_caller_leaves_permits_for_others() {
    let limiter = ConcurrencyLimiter::new(1_000);
    let (held, error) = acquire_all(&limiter, RequestClass::Reads, |_| caller(GREEDY));
    assert_eq!((held.len(), error), (701, AcquireError::OverFairShare(701)));
    let others: Vec<_> = (2..=100_u8)
        .map(|last| limiter.try_acquire(RequestClass::Reads, caller([10, 0, 0, last])).unwrap())
        .collect();
    assert!(limiter.try_acquire(RequestClass::Reads, caller(GREEDY)).is_err());
    // Exceeding the fair share in one class does not block the caller in another.
    let writing = limiter.try_acquire(RequestClass::Writes, caller(GREEDY));
    assert!(writing.is_ok());
    drop((held, others, writing));
    let (held, _) = acquire_all(&limiter, RequestClass::Reads, |_| caller(GREEDY));
    assert_eq!(held.len(), 701, "all permits were released");
}

#[test]
fn busy_class_leaves_reserved_permits_to_other_classes() {
    let limiter = ConcurrencyLimiter::new(1_000);
    let (reads, error) = acquire_all(&limiter, RequestClass::Reads, |last| caller([10, 0, 0, last]));
    assert_eq!((reads.len(), error), (1_000 - 4 * 31, AcquireError::Exhausted));
    for class in RequestClass::ALL.into_iter().filter(|class| *class != RequestClass::Reads) {
        let (reserved, error) = acquire_all(&limiter, class, |last| caller([10, 0, 0, last]));
        assert_eq!((reserved.len(), error), (31, AcquireError::Exhausted));
    }
    drop(reads);
    assert!(RequestClass::ALL.into_iter().all(|class| limiter.in_use(class) == 0));
    assert_eq!(limiter.shared_in_use.load(Ordering::Relaxed), 0);
}

#[test]
fn greedy_caller_leaves_streams_for_others_and_for_renewals() {
    let admission = open(&Limits { max_streams: 8, ..Limits::default() });
    let watch = |caller| admission.admit_stream(caller, "/etcdserverpb.Watch/Watch").ok();
    let held: Vec<_> = std::iter::from_fn(|| watch(caller(GREEDY))).collect();
    assert_eq!((held.len(), watch(FlowKey::user("other")).is_some()), (8, true));
    admission.admit_stream(caller(GREEDY), "/etcdserverpb.Lease/LeaseKeepAlive").unwrap();
}
