//! Load generator for etcd-compatible gRPC endpoints and for Kvorum's HTTP API. Prints one line per run.
//! Closed loop by default. With --rate, requests follow a fixed schedule and latency counts from the scheduled time.
use anyhow::{Context, Result, bail};
use bytes::Bytes;
use clap::{Parser, ValueEnum};
use etcd_client::{
    Certificate, Client, Compare, CompareOp, ConnectOptions, GetOptions, TlsOptions, Txn, TxnOp, WatchOptions,
};
use hdrhistogram::Histogram;
use http_body_util::{BodyExt, Full};
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The number of errors after which a client stops retrying a scattered load.
const MAX_LOAD_ERRORS: u64 = 1000;

#[derive(Clone, Copy, PartialEq, ValueEnum, Debug)]
enum Target {
    Grpc,
    Http,
}
#[derive(Clone, Copy, PartialEq, ValueEnum, Debug)]
enum Mode {
    Put,
    Get,
    Sget,
    Mix,
    /// new keys by a transaction, if absent (as Kubernetes creates an object)
    Create,
    /// a transaction on the last known revision of an own key (as Kubernetes updates one)
    Update,
    /// linearizable pages of 500 keys from a random place
    Page,
    /// puts while --watchers streams watch the whole prefix; latency is that of the events
    Watch,
    /// puts and a few gets, while each endpoint has a watch with previous values (as under Kubernetes)
    Churn,
    /// renewals, each client with a lease and a stream of its own
    Renew,
    /// lock and unlock, a name for each client
    Lock,
}

#[derive(Parser, Clone)]
struct Args {
    #[arg(long, value_enum)]
    target: Target,
    /// host:port, comma-separated; clients are spread over them
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
    #[arg(long, value_enum, default_value = "put")]
    mode: Mode,
    #[arg(long, default_value_t = 64)]
    clients: usize,
    /// gRPC connections (HTTP/1.1 has one per client)
    #[arg(long, default_value_t = 16)]
    conns: usize,
    #[arg(long, default_value_t = 256)]
    value: usize,
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    #[arg(long, default_value_t = 10.0)]
    secs: f64,
    #[arg(long, default_value_t = 2.0)]
    warmup: f64,
    #[arg(long, default_value_t = 100)]
    watchers: usize,
    /// requests per second of all clients together (open loop)
    #[arg(long)]
    rate: Option<f64>,
    #[arg(long)]
    cacert: Option<String>,
    /// name:password
    #[arg(long)]
    user: Option<String>,
    /// write keys 0..N once, in order, instead of a timed run
    #[arg(long)]
    load: Option<u64>,
    /// with --load: write the keys in scattered order, this many per transaction, and retry failures
    #[arg(long, requires = "load", value_parser = clap::value_parser!(u64).range(1..))]
    batch: Option<u64>,
}

/// What a client remembers between its calls.
#[derive(Default)]
struct Own {
    n: u64,
    revision: i64,
    /// The first position of a batch that has failed, and the start of its first attempt.
    failed_batch: Option<(u64, Instant)>,
    renewals: Option<(etcd_client::LeaseKeeper, etcd_client::LeaseKeepAliveStream)>,
}

async fn transact(c: &Client, k: String, revision: i64, v: &str) -> Result<i64> {
    let t = Txn::new()
        .when([Compare::mod_revision(k.clone(), CompareOp::Equal, revision)])
        .and_then([TxnOp::put(k.clone(), v, None)])
        .or_else([TxnOp::get(k, None)]);
    let r = c.kv_client().txn(t).await?;
    if !r.succeeded() {
        bail!("the compare failed")
    }
    Ok(r.header().context("header")?.revision())
}

enum Conn {
    Grpc(Client),
    Http(Option<hyper::client::conn::http1::SendRequest<Full<Bytes>>>, String),
}

impl Conn {
    async fn http(addr: &str) -> Result<hyper::client::conn::http1::SendRequest<Full<Bytes>>> {
        let s = tokio::net::TcpStream::connect(addr).await?;
        s.set_nodelay(true)?;
        let (tx, conn) = hyper::client::conn::http1::handshake(hyper_util::rt::TokioIo::new(s)).await?;
        tokio::spawn(conn);
        Ok(tx)
    }
    async fn post(&mut self, path: &str, body: String) -> Result<Bytes> {
        let Conn::Http(tx, addr) = self else { bail!("not http") };
        if tx.as_ref().map_or(true, |t| t.is_closed()) {
            *tx = Some(Self::http(addr).await?);
        }
        let req = hyper::Request::post(path)
            .header("host", addr.as_str())
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body)))?;
        let t = tx.as_mut().context("conn")?;
        t.ready().await?;
        let r = t.send_request(req).await?;
        let ok = r.status().is_success();
        let b = r.into_body().collect().await?.to_bytes();
        if !ok {
            bail!("{}", String::from_utf8_lossy(&b))
        }
        Ok(b)
    }
    async fn put(&mut self, k: String, v: &str) -> Result<()> {
        match self {
            Conn::Grpc(c) => {
                c.kv_client().put(k, v, None).await?;
            }
            Conn::Http(..) => {
                self.post("/write", format!(r#"{{"Put":{{"key":"{k}","value":"{v}"}}}}"#)).await?;
            }
        }
        Ok(())
    }
    async fn get(&mut self, k: String, serializable: bool) -> Result<()> {
        match self {
            Conn::Grpc(c) => {
                let o = serializable.then(|| GetOptions::new().with_serializable());
                c.kv_client().get(k, o).await?;
            }
            Conn::Http(..) => {
                let p =
                    if serializable { "/read?consistency=local" } else { "/read?consistency=linearizable" };
                self.post(p, format!("\"{k}\"")).await?;
            }
        }
        Ok(())
    }
}

#[allow(clippy::too_many_arguments)]
async fn call(
    g: &Client,
    a: &Args,
    v: &str,
    c: usize,
    start: Instant,
    epoch: Instant,
    own: &mut Own,
    rng: &mut SmallRng,
) -> Result<()> {
    match a.mode {
        Mode::Create => {
            transact(g, format!("created/{:?}/{c}/{}", start, own.n).replace([' ', '{', '}'], ""), 0, v)
                .await?;
        }
        Mode::Update => {
            let k = format!("updated/{c}");
            if own.revision == 0 {
                if let Some(kv) = g.kv_client().get(k.clone(), None).await?.kvs().first() {
                    own.revision = kv.mod_revision();
                }
            }
            own.revision = transact(g, k, own.revision, v).await?;
        }
        Mode::Page => {
            let r = g
                .kv_client()
                .get(
                    key(rng.random_range(0..a.keys)),
                    Some(GetOptions::new().with_range("bench/kez").with_limit(500)),
                )
                .await?;
            if r.kvs().is_empty() {
                bail!("an empty page")
            }
        }
        Mode::Watch => {
            g.kv_client()
                .put(format!("watched/{c}"), format!("{} {v}", epoch.elapsed().as_micros()), None)
                .await?;
        }
        Mode::Renew => {
            if own.renewals.is_none() {
                let id = g.lease_client().grant(600, None).await?.id();
                own.renewals = Some(g.lease_client().keep_alive(id).await?);
            }
            let (keeper, answers) = own.renewals.as_mut().context("renewals")?;
            keeper.keep_alive().await?;
            answers.message().await?.context("the stream ended")?;
        }
        Mode::Lock => {
            let l = g.lock_client().lock(format!("lock/{c}"), None).await?;
            g.lock_client().unlock(l.key().to_vec()).await?;
        }
        Mode::Put | Mode::Get | Mode::Sget | Mode::Mix | Mode::Churn => {}
    }
    Ok(())
}

/// Text from which values are cut: field names and random ids, which compress to about 40 %, as Kubernetes objects do.
fn corpus() -> &'static str {
    const WORDS: [&str; 8] =
        ["metadata", "name", "uid", "labels", "containers", "image", "status", "annotations"];
    let (mut rng, mut text) = (SmallRng::seed_from_u64(7), String::new());
    while text.len() < 32 << 20 {
        text += &format!("{}:{:012x},", WORDS[rng.random_range(0..8)], rng.random::<u64>() >> 16)
    }
    text.leak()
}

fn key(i: u64) -> String {
    format!("bench/key-{i:012}")
}

/// Writes the keys at `positions` in a permutation of `0..keys`, in one transaction.
async fn put_scattered(conn: &Conn, positions: Range<u64>, keys: u64, values: &[&str]) -> Result<()> {
    /// Multiplication by a prime that exceeds `keys` permutes them.
    const PRIME: u64 = 2_654_435_761;
    let Conn::Grpc(client) = conn else { bail!("--batch needs gRPC") };
    let put = |(position, value): (u64, &&str)| TxnOp::put(key(position * PRIME % keys), *value, None);
    let puts: Vec<_> = positions.zip(values).map(put).collect();
    client.kv_client().txn(Txn::new().and_then(puts)).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let a = Args::parse();
    let text = corpus();
    let mut shared = vec![];
    if a.target == Target::Grpc {
        for i in 0..a.conns.min(a.clients) {
            let mut o = ConnectOptions::new();
            if let Some(f) = &a.cacert {
                o = o.with_tls(
                    TlsOptions::new()
                        .ca_certificate(Certificate::from_pem(std::fs::read(f)?))
                        .domain_name("localhost"),
                );
            }
            if let Some((u, p)) = a.user.as_ref().and_then(|u| u.split_once(':')) {
                o = o.with_user(u, p);
            }
            let e = &a.endpoints[i % a.endpoints.len()];
            shared.push(
                Client::connect(
                    [if a.cacert.is_some() { format!("https://{e}") } else { e.clone() }],
                    Some(o),
                )
                .await?,
            );
        }
    }
    let (seen, told) = (
        std::sync::Arc::new(std::sync::Mutex::new(Histogram::<u64>::new_with_bounds(1, 60_000_000, 3)?)),
        std::sync::Arc::new(std::sync::atomic::AtomicBool::new(false)),
    );
    let epoch = Instant::now();
    if a.mode == Mode::Watch {
        for w in 0..a.watchers {
            let mut c = shared[w % shared.len()].clone();
            let mut stream = c.watch("watched/", Some(WatchOptions::new().with_prefix())).await?;
            let (seen, told) = (seen.clone(), told.clone());
            tokio::spawn(async move {
                while let Ok(Some(m)) = stream.message().await {
                    let now = epoch.elapsed().as_micros() as u64;
                    if !told.load(std::sync::atomic::Ordering::Relaxed) {
                        continue;
                    }
                    let mut h = seen.lock().unwrap();
                    for e in m.events() {
                        if let Some(t) = e
                            .kv()
                            .and_then(|kv| kv.value_str().ok())
                            .and_then(|v| v.split(' ').next()?.parse::<u64>().ok())
                        {
                            h.record(now.saturating_sub(t).max(1)).ok();
                        }
                    }
                }
            });
        }
    }
    if a.mode == Mode::Churn {
        for client in shared.iter_mut().take(a.endpoints.len()) {
            let mut stream =
                client.watch("bench/", Some(WatchOptions::new().with_prefix().with_prev_key())).await?;
            tokio::spawn(async move {
                while stream.message().await.is_ok_and(|response| response.is_some_and(|it| !it.canceled())) {
                }
                eprintln!("a watch has ended before the run");
                std::process::exit(1);
            });
        }
    }
    let start = Instant::now();
    let (from, to) =
        (start + Duration::from_secs_f64(a.warmup), start + Duration::from_secs_f64(a.warmup + a.secs));
    let next = std::sync::Arc::new(std::sync::atomic::AtomicU64::new(0));
    let mut tasks = vec![];
    for c in 0..a.clients {
        let (a, next, told) = (a.clone(), next.clone(), told.clone());
        let mut conn = match a.target {
            Target::Grpc => Conn::Grpc(shared[c % shared.len()].clone()),
            Target::Http => Conn::Http(None, a.endpoints[c % a.endpoints.len()].clone()),
        };
        tasks.push(tokio::spawn(async move {
            let mut h = Histogram::<u64>::new_with_bounds(1, 60_000_000, 3).unwrap();
            let mut own = Own::default();
            let (mut errs, mut last, mut rng) = (0u64, String::new(), SmallRng::seed_from_u64(c as u64 + 1));
            loop {
                let mut t = Instant::now();
                if let Some(rate) = a.rate {
                    let due =
                        start + Duration::from_secs_f64((own.n * a.clients as u64 + c as u64) as f64 / rate);
                    if due >= to {
                        break;
                    }
                    // The timer's own lateness is not the server's.
                    if due > t {
                        tokio::time::sleep_until(due.into()).await;
                        t = Instant::now()
                    } else {
                        t = due
                    }
                }
                let at = rng.random_range(0..text.len() - a.value);
                let v = &text[at..at + a.value];
                let r = if let (Some(keys), Some(batch)) = (a.load, a.batch) {
                    let claim = || (next.fetch_add(batch, std::sync::atomic::Ordering::Relaxed), t);
                    let (first, started) = own.failed_batch.unwrap_or_else(claim);
                    // The latency includes the failed attempts.
                    t = started;
                    if first >= keys {
                        break;
                    }
                    let offsets = (0..batch).map(|_| rng.random_range(0..text.len() - a.value));
                    let values: Vec<_> = offsets.map(|at| &text[at..at + a.value]).collect();
                    let result = put_scattered(&conn, first..keys.min(first + batch), keys, &values).await;
                    own.failed_batch = result.is_err().then_some((first, started));
                    assert!(errs < MAX_LOAD_ERRORS, "the load has failed too often: {last}");
                    result
                } else if let Some(n) = a.load {
                    let i = next.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
                    if i >= n {
                        break;
                    }
                    conn.put(key(i), v).await
                } else {
                    if t >= to {
                        break;
                    }
                    let k = key(rng.random_range(0..a.keys));
                    if t >= from {
                        told.store(true, std::sync::atomic::Ordering::Relaxed)
                    }
                    own.n += 1;
                    match a.mode {
                        Mode::Create | Mode::Update | Mode::Page | Mode::Watch | Mode::Renew | Mode::Lock => {
                            let Conn::Grpc(g) = &conn else { panic!("this mode needs gRPC") };
                            call(g, &a, v, c, start, epoch, &mut own, &mut rng).await
                        }
                        Mode::Churn if rng.random_bool(0.05) => conn.get(k, false).await,
                        Mode::Put | Mode::Churn => conn.put(k, v).await,
                        Mode::Get => conn.get(k, false).await,
                        Mode::Sget => conn.get(k, true).await,
                        Mode::Mix => {
                            if rng.random_bool(0.5) {
                                conn.put(k, v).await
                            } else {
                                conn.get(k, false).await
                            }
                        }
                    }
                };
                match r {
                    Ok(()) => {
                        if a.load.is_some() || t >= from {
                            h.record(t.elapsed().as_micros().max(1) as u64).ok();
                        }
                    }
                    Err(e) => {
                        errs += 1;
                        last = e.to_string();
                        tokio::time::sleep(Duration::from_millis(20)).await
                    }
                }
            }
            (h, errs, last)
        }));
    }
    let mut all = Histogram::<u64>::new_with_bounds(1, 60_000_000, 3)?;
    let (mut errs, mut last) = (0, String::new());
    for t in tasks {
        let (h, e, l) = t.await?;
        all.add(h)?;
        errs += e;
        if !l.is_empty() {
            last = l
        }
    }
    if a.mode == Mode::Watch {
        let h = seen.lock().unwrap();
        println!(
            "events/s={:.0} p50={} p99={} max={} us",
            h.len() as f64 / a.secs,
            h.value_at_quantile(0.5),
            h.value_at_quantile(0.99),
            h.max()
        );
    }
    let secs = if a.load.is_some() { start.elapsed().as_secs_f64() } else { a.secs };
    println!(
        "{:?} {:?} clients={} ops/s={:.0} p50={} p90={} p99={} p99.9={} max={} us errors={}{}",
        a.target,
        if a.load.is_some() { Mode::Put } else { a.mode },
        a.clients,
        all.len() as f64 / secs,
        all.value_at_quantile(0.5),
        all.value_at_quantile(0.9),
        all.value_at_quantile(0.99),
        all.value_at_quantile(0.999),
        all.max(),
        errs,
        if last.is_empty() { String::new() } else { format!(" last={last}") }
    );
    Ok(())
}
