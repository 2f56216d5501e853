//! End-to-end runs against in-process fake servers that store what they receive, count requests, and fail on
//! demand.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use kvorum_mock_server::{TlsProxy, TlsSettings};
use tokio::net::TcpListener;

use crate::plan::Plan;
use crate::plan::tests::args;
use crate::report::Report;
use crate::run::{Outcome, RunError, execute};
use crate::{FAILED, SUCCESS, UNAVAILABLE, exit_code};

/// The fault that a server injects on every n-th operation.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Reject { retry_after: &'static str },
    Disconnect,
    WrongResponse,
    Hang,
}

#[derive(Debug, Default)]
struct Fake {
    keys: Mutex<HashMap<String, Bytes>>,
    operations: AtomicU64,
    faults: Option<(u64, Fault)>,
    role: &'static str,
    /// The expected token, if authentication is required.
    token: Option<&'static str>,
}

impl Fake {
    fn new(role: &'static str) -> Self {
        Self { role, ..Self::default() }
    }

    fn failing(every: u64, fault: Fault) -> Self {
        Self { role: "leader", faults: Some((every, fault)), ..Self::default() }
    }

    async fn respond(&self, request: Request<Incoming>) -> io::Result<Response<Full<Bytes>>> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.map_err(io::Error::other)?.to_bytes();
        let path = parts.uri.path();
        if path == "/v3/auth/authenticate" {
            let login: serde_json::Value = serde_json::from_slice(&body)?;
            return Ok(if login == serde_json::json!({ "name": "bob", "password": "a:b" }) {
                response(200, format!(r#"{{"token":"{}"}}"#, self.token.unwrap_or_default()))
            } else {
                response(400, r#"{"code":3,"message":"wrong password"}"#)
            });
        }
        let presented = parts.headers.get("authorization").and_then(|value| value.to_str().ok());
        if self.token.is_some() && presented != self.token {
            return Ok(response(401, r#"{"error":{"code":"unauthenticated","message":"m","details":{}}}"#));
        }
        if path == "/v1/status" {
            return Ok(response(200, format!(r#"{{"role":"{}","term":7}}"#, self.role)));
        }
        let number = self.operations.fetch_add(1, SeqCst) + 1;
        match self.faults {
            Some((every, fault)) if number.is_multiple_of(every) => match fault {
                Fault::Reject { retry_after } => {
                    let mut rejected =
                        response(503, r#"{"error":{"code":"unavailable","message":"m","details":{}}}"#);
                    rejected
                        .headers_mut()
                        .insert("retry-after", retry_after.parse().map_err(io::Error::other)?);
                    return Ok(rejected);
                }
                Fault::Disconnect => return Err(io::ErrorKind::ConnectionAborted.into()),
                Fault::WrongResponse => return Ok(response(200, "nonsense")),
                Fault::Hang => std::future::pending().await,
            },
            _ => {}
        }
        let mut keys = self.keys.lock().unwrap();
        let text = std::str::from_utf8(&body).map_err(io::Error::other)?;
        Ok(match (&parts.method, path, path.strip_prefix("/v1/kv/")) {
            (&Method::PUT, _, Some(key)) => {
                let created = keys.insert(key.to_owned(), body).is_none();
                let status = if created { 201 } else { 200 };
                response(status, format!(r#"{{"revision":{number},"created":{created},"version":1}}"#))
            }
            (&Method::GET, _, Some(key)) => match keys.get(key) {
                Some(value) => response(200, value.clone()),
                None => response(404, r#"{"error":{"code":"not_found","message":"m","details":{}}}"#),
            },
            (&Method::POST, "/write", _) => {
                let write: serde_json::Value = serde_json::from_str(text)?;
                let field = |name: &str| write["Put"][name].as_str().map(str::to_owned);
                keys.insert(field("key").expect("a key"), field("value").expect("a value").into());
                response(200, "\"Ok\"")
            }
            (&Method::POST, "/read", _) => {
                let key: String = serde_json::from_str(text)?;
                let value = keys.get(&key).cloned().unwrap_or_default();
                response(200, serde_json::json!({"Ok": String::from_utf8_lossy(&value)}).to_string())
            }
            _ => response(404, "no such route"),
        })
    }

    fn operations(&self) -> u64 {
        self.operations.load(SeqCst)
    }
}

fn response(status: u16, body: impl Into<Bytes>) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status.try_into().expect("a valid status");
    response
}

/// Serves on a free port until the test's runtime shuts down.
async fn serve(fake: Fake) -> (Arc<Fake>, SocketAddr) {
    let fake = Arc::new(fake);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let served = Arc::clone(&fake);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let fake = Arc::clone(&served);
            tokio::spawn(async move {
                let service = service_fn(|request| fake.respond(request));
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    (fake, addr)
}

async fn bench(addrs: &[SocketAddr], words: &[&str]) -> Result<Outcome, RunError> {
    let endpoints: Vec<String> = addrs.iter().map(ToString::to_string).collect();
    let endpoints = endpoints.join(",");
    let words = [&["--endpoints", &endpoints, "--interval", "0", "--keys", "100"], words].concat();
    execute(Plan::new(args(&words)).unwrap()).await
}

#[tokio::test]
async fn load_writes_every_key_once_and_reads_find_them() {
    let (fake, addr) = serve(Fake::new("leader")).await;
    let loaded = bench(&[addr], &["--workload", "load", "--clients", "7"]).await.unwrap();
    assert_eq!((loaded.stats.operations(), loaded.stats.error_count()), (100, 0));
    assert_eq!(fake.operations(), 100);
    assert_eq!(fake.keys.lock().unwrap().len(), 100);
    assert!(fake.keys.lock().unwrap().values().all(|value| value.len() == 256));
    for workload in ["get", "get-local", "base-read"] {
        let words = ["--workload", workload, "--ops", "300", "--clients", "5"];
        let read = bench(&[addr], &words).await.unwrap();
        assert_eq!((read.stats.operations(), read.stats.error_count(), read.stats.absent), (300, 0, 0));
        assert_eq!(exit_code(&read), SUCCESS);
    }
    assert_eq!(fake.operations(), 100 + 3 * 300);
}

#[tokio::test]
async fn run_logs_in_and_sends_token_with_each_request() {
    let (fake, addr) = serve(Fake { token: Some("letters.7"), ..Fake::new("leader") }).await;
    let words = ["--leader-only", "--clients", "2", "--ops", "20", "--user"];
    let run = bench(&[addr], &[&words[..], &["bob:a:b"]].concat()).await.unwrap();
    assert_eq!((run.stats.operations(), run.stats.error_count(), fake.operations()), (20, 0, 20));
    let rejected = bench(&[addr], &[&words[..], &["bob:b"]].concat()).await.unwrap_err();
    assert!(
        matches!(&rejected, RunError::NoLogin(reason) if reason.ends_with("wrong password")),
        "{rejected}"
    );
}

#[tokio::test]
async fn put_and_base_put_write_same_keys() {
    let (fake, addr) = serve(Fake::new("leader")).await;
    let words = ["--ops", "100", "--sequential", "--clients", "2", "--workload"];
    for (workload, value_size) in [("put", "10"), ("base-put", "20")] {
        let words = [&words[..], &[workload, "--value-size", value_size]].concat();
        let run = bench(&[addr], &words).await.unwrap();
        assert_eq!((run.stats.operations(), run.stats.error_count()), (100, 0));
    }
    let keys = fake.keys.lock().unwrap();
    assert_eq!(keys.len(), 100);
    assert!(keys.values().all(|value| value.len() == 20), "the second run overwrote the first one's keys");
}

#[tokio::test]
async fn operation_counts_match_across_servers_and_threads() {
    let (one, first) = serve(Fake::new("leader")).await;
    let (two, second) = serve(Fake::new("follower")).await;
    // Use three threads, so that each has connections to both servers: the OS may let one thread do nearly
    // all the work before another starts.
    let words =
        ["--workload", "mixed", "--clients", "9", "--connections", "6", "--threads", "3", "--ops", "1000"];
    let run = bench(&[first, second], &words).await.unwrap();
    assert_eq!(run.stats.operations(), 1_000);
    assert_eq!(one.operations() + two.operations(), 1_000);
    assert!(one.operations() > 100 && two.operations() > 100);
    assert_eq!(run.stats.latencies().count(), 2, "puts and gets are recorded separately");
    assert_eq!(run.stats.slots.iter().map(|slot| slot.operations).sum::<u64>(), 1_000);
}

#[tokio::test]
async fn timed_run_excludes_warmup_and_lasts_its_duration() {
    let (fake, addr) = serve(Fake::new("leader")).await;
    let run = bench(&[addr], &["--clients", "3", "--warmup", "0.2", "--duration", "0.4"]).await.unwrap();
    assert!(run.elapsed >= Duration::from_millis(400), "{run:?}");
    assert!(run.stats.operations() > 0);
    assert!(run.stats.operations() < fake.operations(), "the warm-up is not counted");
}

#[tokio::test]
async fn failed_writes_are_counted_and_retried() {
    for (fault, kind) in [
        (Fault::Reject { retry_after: "0" }, "status 503 unavailable"),
        (Fault::Disconnect, "transport: the connection was closed"),
    ] {
        let (fake, addr) = serve(Fake::failing(10, fault)).await;
        let run = bench(&[addr], &["--workload", "load", "--clients", "3"]).await.unwrap();
        assert_eq!(fake.keys.lock().unwrap().len(), 100, "every key is eventually written");
        assert_eq!(run.stats.operations(), 100);
        assert_eq!(run.stats.errors.get(kind), Some(&11), "{:?}", run.stats.errors);
        assert_eq!(run.stats.operations() + run.stats.error_count(), fake.operations());
        assert_eq!(exit_code(&run), SUCCESS);
    }
}

#[tokio::test]
async fn retry_after_is_honored_unless_ignored() {
    let words = ["--clients", "1", "--ops", "4"];
    let (_, addr) = serve(Fake::failing(3, Fault::Reject { retry_after: "1" })).await;
    let honored = bench(&[addr], &words).await.unwrap();
    assert!(honored.elapsed >= Duration::from_secs(1));
    assert!(
        honored.stats.longest_gap.length >= Duration::from_secs(1),
        "no write was acknowledged during the wait"
    );
    // Honoring this one would hang the test.
    let (_, addr) = serve(Fake::failing(3, Fault::Reject { retry_after: "86400" })).await;
    let words = [&words[..], &["--ignore-retry-after"]].concat();
    bench(&[addr], &words).await.unwrap();
}

#[tokio::test]
async fn hung_request_counts_as_timeout() {
    let (_, addr) = serve(Fake::failing(3, Fault::Hang)).await;
    let run = bench(&[addr], &["--clients", "1", "--ops", "4", "--timeout", "3"]).await.unwrap();
    assert_eq!((run.stats.operations(), run.stats.errors.get("timeout")), (3, Some(&1)));
}

#[tokio::test]
async fn wrong_response_fails_the_run() {
    let (_, addr) = serve(Fake::failing(5, Fault::WrongResponse)).await;
    let run = bench(&[addr], &["--clients", "2", "--ops", "10"]).await.unwrap();
    assert_eq!((run.stats.operations(), run.stats.errors.get("wrong response")), (8, Some(&2)));
    assert!(run.stats.samples[0].contains("nonsense"));
    assert_eq!(exit_code(&run), FAILED);
}

#[tokio::test]
async fn leader_only_skips_followers() {
    let (follower, first) = serve(Fake::new("follower")).await;
    let (leader, second) = serve(Fake::new("leader")).await;
    let run = bench(&[first, second], &["--leader-only", "--clients", "4", "--ops", "50"]).await.unwrap();
    assert_eq!((run.stats.operations(), leader.operations(), follower.operations()), (50, 50, 0));
    let without = bench(&[first], &["--leader-only", "--ops", "50"]).await;
    assert!(matches!(without, Err(RunError::NoLeader(_))));
}

#[tokio::test]
async fn run_uses_tls_when_given_a_ca() {
    let (fake, plain) = serve(Fake::new("leader")).await;
    let terms = TlsSettings { require_client_cert: true, ..TlsSettings::default() };
    let server = TlsProxy::start(&plain.to_string(), terms).await;
    let (ca, [certificate, key]) = (server.ca(), server.client("bench"));
    let [ca, certificate, key] = [&ca, &certificate, &key].map(|path| path.to_str().unwrap());
    let addr = server.addr().parse().unwrap();
    let words = ["--leader-only", "--clients", "4", "--ops", "50", "--cacert", ca];
    let run = bench(&[addr], &[&words[..], &["--cert", certificate, "--key", key]].concat()).await.unwrap();
    assert_eq!((run.stats.operations(), run.stats.errors.len(), fake.operations()), (50, 0, 50));
    let rejected = bench(&[addr], &["--clients", "1", "--ops", "1", "--cacert", ca]).await.unwrap();
    assert_eq!(rejected.stats.errors.get("connect: TLS"), Some(&1), "{:?}", rejected.stats.errors);
    assert!(rejected.stats.samples[0].contains("--cert and --key"), "{:?}", rejected.stats.samples);
}

#[tokio::test]
async fn clients_fail_over_from_dead_server() {
    let dead = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_addr = dead.local_addr().unwrap();
    drop(dead);
    let (fake, addr) = serve(Fake::new("leader")).await;
    let words = ["--workload", "load", "--clients", "2"];
    let run = bench(&[dead_addr, addr], &words).await.unwrap();
    assert_eq!((run.stats.operations(), fake.operations()), (100, 100));
    assert_eq!(run.stats.errors.get("connect: connection refused"), Some(&1), "{:?}", run.stats.errors);

    let all_dead = bench(&[dead_addr], &["--workload", "failover", "--clients", "2", "--abort-after", "0.3"])
        .await
        .unwrap();
    assert!(all_dead.aborted && all_dead.stats.operations() == 0);
    assert_eq!(exit_code(&all_dead), UNAVAILABLE);
    assert!(all_dead.stats.longest_gap.length >= Duration::from_millis(100), "an open-ended gap counts too");
}

#[tokio::test]
async fn report_has_fields_that_scripts_read() {
    let (_, addr) = serve(Fake::new("leader")).await;
    let pid = std::process::id().to_string();
    let run = bench(&[addr], &["--clients", "2", "--ops", "100", "--pids", &pid]).await.unwrap();
    let report = Report::new(&run);
    let json = serde_json::to_value(&report).unwrap();
    for field in [
        "/workload",
        "/seconds",
        "/operations_per_second",
        "/kinds/0/latency_us/p50",
        "/kinds/0/latency_us/p99_9",
        "/errors/total",
        "/writes/longest_gap_ms",
        "/client/cpu_us_per_operation",
        "/servers/0/resident_bytes_max",
        "/servers_cpu_us_per_operation",
    ] {
        assert!(json.pointer(field).is_some_and(|value| !value.is_null()), "{field} in {json}");
    }
    assert_eq!(json.pointer("/operations"), Some(&100.into()));
    let text = report.text().unwrap();
    assert!(
        text.contains("put") && text.contains("errors: 0") && text.contains("without an acknowledged write")
    );
    assert!(matches!(bench(&[addr], &["--pids", "4294967295"]).await, Err(RunError::NoProcess(u32::MAX))));
}

#[test]
fn timeline_has_one_line_per_slot() {
    let path = std::env::temp_dir().join(format!("kvorum-bench-timeline-{}.csv", std::process::id()));
    let slot = crate::stats::Slot { operations: 3, errors: 1, max_latency: Duration::from_micros(1_500) };
    crate::report::write_timeline(&path, &[slot, slot]).unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert_eq!(text, "seconds,operations,max_latency_ms,errors\n0.0,3,1.500,1\n0.1,3,1.500,1\n");
}
