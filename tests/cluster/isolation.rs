//! Runs each kind of noisy user beside a quiet one at the same address, whose requests must all succeed.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, stream};
use kvorum_config::{ByteSize, TimeSpan};
use kvorum_etcd_proto::etcdserverpb::watch_client::WatchClient;
use kvorum_etcd_proto::etcdserverpb::watch_request::RequestUnion;
use kvorum_etcd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Streaming};

use super::support::cluster::{Builder, TestCluster};
use super::support::http::{Http, TestResponse};
use super::support::{WAIT_TIMEOUT, eventually};

const SLOTS: usize = 24;
const MEMORY: usize = 16 << 20;
const OPEN_FILES: usize = 512;
/// Enough keys for a long scan.
const MANY_KEYS: usize = 18_000;
/// Enough keys for a transaction that scans them thousands of times to outlast the quiet user by far.
const NOISY_KEYS: usize = 100_000;
const LARGE_VALUE: usize = 500_000;

/// A user with access to the prefix `NAME/`.
#[derive(Clone)]
struct User {
    name: &'static str,
    token: String,
    addr: String,
    http: Http,
}

impl User {
    fn key(&self, suffix: &str) -> String {
        format!("{}/{suffix}", self.name)
    }

    fn range(&self) -> Value {
        json!({ "key": STANDARD.encode(self.key("")), "range_end": STANDARD.encode(format!("{}0", self.name)) })
    }

    async fn call(&self, method: &str, path: &str, body: String) -> TestResponse {
        let headers = [("authorization", self.token.as_str()), ("x-kvorum-timeout-ms", "600000")];
        self.http.call(method, &self.addr, path, &headers, body).await
    }

    async fn post(&self, path: &str, body: &Value) -> TestResponse {
        self.call("POST", path, body.to_string()).await
    }

    async fn put(&self, suffix: &str, bytes: usize) -> TestResponse {
        self.call("PUT", &format!("/v1/kv/{}", self.key(suffix)), "v".repeat(bytes)).await
    }

    /// Puts `count` small keys under `dir`. Those under `deleted` are deleted again, in batches too small for a range
    /// tombstone.
    async fn fill(&self, dir: &str, count: usize) {
        for batch in 0..count / 1_000 {
            let prefix = self.key(&format!("{dir}/{batch}/"));
            let puts = (0..1_000).map(|n| json!({ "put": { "key": format!("{prefix}{n}"), "value": "" } }));
            self.post("/v1/txn", &json!({ "then": puts.collect::<Vec<_>>() })).await.ok();
            if dir == "deleted" {
                self.post("/v1/txn", &json!({ "then": [{ "delete": { "prefix": prefix } }] })).await.ok();
            }
        }
    }

    async fn fill_large(&self, bytes: usize) {
        for n in 0..bytes / LARGE_VALUE {
            self.put(&format!("large/{n}"), LARGE_VALUE).await.ok();
        }
    }

    fn scan(&self, dir: &str) -> Value {
        json!({ "get": { "prefix": self.key(dir), "limit": 1, "sort_by": "mod_revision" } })
    }

    /// Returns a transaction that reads the large values, and then scans the deleted and the small keys many times.
    fn slow_txn(&self, deleted: usize, small: usize) -> String {
        let large = vec![json!({ "get": { "prefix": self.key("large/") } })];
        let gets = [large, vec![self.scan("deleted/"); deleted], vec![self.scan("small/"); small]].concat();
        json!({ "then": gets }).to_string()
    }

    fn lock_request(&self) -> Value {
        json!({ "name": STANDARD.encode(self.key("lock")) })
    }

    /// Sends `count` copies of a request at once.
    fn flood(&self, count: usize, method: &'static str, path: &str, body: &str) -> JoinSet<TestResponse> {
        let requests = std::iter::repeat_n((self.clone(), path.to_owned(), body.to_owned()), count);
        requests.map(|(user, path, body)| async move { user.call(method, &path, body).await }).collect()
    }

    /// Sends a request, and reads only the status of its response. Returns the connection if that is 200.
    async fn start(&self, line: &str, body: &str) -> Option<TcpStream> {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 << 10).unwrap();
        let (mut stream, mut status) = (socket.connect(self.addr.parse().unwrap()).await.unwrap(), [0; 12]);
        let headers = format!("Host: h\r\nAuthorization: {}\r\nContent-Length: {}", self.token, body.len());
        stream.write_all(format!("{line} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await.unwrap();
        stream.read_exact(&mut status).await.unwrap();
        status.ends_with(b"200").then_some(stream)
    }
}

struct SharedNode {
    cluster: TestCluster,
    grpc: Endpoint,
    quiet: User,
}

async fn add_user(cluster: &TestCluster, name: &'static str) -> User {
    let http = Http::new().with_timeout(2 * WAIT_TIMEOUT);
    let user = User { name, token: String::new(), addr: cluster.addr(1).to_owned(), http };
    let (login, mut perm) = (json!({ "name": name, "password": "p" }), user.range());
    perm["permType"] = "READWRITE".into();
    change_auth(cluster, "user/add", &login).await;
    change_auth(cluster, "role/add", &json!({ "name": name })).await;
    change_auth(cluster, "role/grant", &json!({ "name": name, "perm": perm })).await;
    change_auth(cluster, "user/grant", &json!({ "user": name, "role": name })).await;
    let response = user.http.post(&user.addr, "/v3/auth/authenticate", &login).await.ok().json();
    User { token: response["token"].as_str().unwrap().to_owned(), ..user }
}

async fn change_auth(cluster: &TestCluster, path: &str, body: &Value) {
    cluster.http.post(cluster.addr(1), &format!("/v3/auth/{path}"), body).await.ok();
}

/// Opens a stream with `count` watchers of one key.
async fn watch(channel: Channel, user: &User, suffix: &str, count: usize) -> Streaming<WatchResponse> {
    let create = WatchCreateRequest { key: user.key(suffix).into(), ..WatchCreateRequest::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut request = Request::new(stream::repeat(create).take(count));
    request.metadata_mut().insert("token", user.token.parse().unwrap());
    WatchClient::new(channel).watch(request).await.unwrap().into_inner()
}

impl SharedNode {
    async fn start() -> Self {
        let builder =
            Builder::new().secret("the-secret-of-the-cluster").open_files(OPEN_FILES).options(|options| {
                options.grpc_addr = Some("127.0.0.1:0".to_owned());
                options.request_timeout = Some(TimeSpan::from_secs(60));
                options.max_txn_ops = Some(4_096);
                options.max_inflight_requests = Some(SLOTS as u64);
                options.max_inflight_bytes = Some(ByteSize(MEMORY as u64));
                options.max_page_bytes = Some(ByteSize(1 << 20));
                options.rate_limit = Some(
                    ["writer", "repeater"]
                        .map(|user| format!("user={user},bytes_per_second=100").parse().unwrap())
                        .into(),
                );
            });
        let cluster = builder.bootstrap(1).await;
        change_auth(&cluster, "user/add", &json!({ "name": "root", "password": "p" })).await;
        change_auth(&cluster, "user/grant", &json!({ "user": "root", "role": "root" })).await;
        change_auth(&cluster, "enable", &json!({})).await;
        let grpc =
            Endpoint::from_shared(format!("http://{}", cluster.status(1).await.grpc_addr.unwrap())).unwrap();
        let quiet = add_user(&cluster, "quiet").await;
        quiet.fill("small", MANY_KEYS).await;
        Self { cluster, grpc, quiet }
    }

    async fn gauge(&self, name: &str) -> usize {
        let text = self.cluster.http.get(self.cluster.addr(1), "/metrics/prometheus").await.ok().text();
        text.lines().find_map(|line| line.strip_prefix(&format!("kvorum_{name} "))).unwrap().parse().unwrap()
    }

    async fn await_gauge(&self, name: &str, is_reached: impl Fn(usize) -> bool) {
        let probe = async || Some(self.gauge(name).await).filter(|value| !is_reached(*value));
        eventually(name, async || probe().await.map_or(Ok(()), |value| Err(value.to_string()))).await;
    }

    /// Requires the quiet user's watch, put, get, lists and contended lock to succeed at the first attempt.
    async fn assert_quiet_user_is_served(&self) {
        let (quiet, key) = (&self.quiet, "k".repeat(1_000));
        let mut events = watch(self.grpc.connect_lazy(), quiet, &key, 1).await;
        assert!(!events.message().await.unwrap().unwrap().canceled);
        quiet.put(&key, 50_000).await.ok();
        assert_eq!(events.message().await.unwrap().unwrap().events.len(), 1);
        quiet.call("GET", &format!("/v1/kv/{}", quiet.key(&key)), String::new()).await.ok();
        quiet.call("GET", "/v1/kv?prefix=quiet/&limit=10", String::new()).await.ok();
        let mut newest = quiet.range();
        (newest["sort_target"], newest["sort_order"], newest["limit"]) =
            ("MOD".into(), "DESCEND".into(), 1.into());
        assert_eq!(
            quiet.post("/v3/kv/range", &newest).await.ok().json()["count"],
            (MANY_KEYS + 1).to_string()
        );

        let (request, waiting) = (quiet.lock_request(), self.gauge("etcd_requests_waiting").await);
        let lock = async || json!({ "key": quiet.post("/v3/lock/lock", &request).await.ok().json()["key"] });
        let first = lock().await;
        let (second, _) = tokio::join!(lock(), async {
            self.await_gauge("etcd_requests_waiting", |now| now > waiting).await;
            quiet.post("/v3/lock/unlock", &first).await.ok()
        });
        quiet.post("/v3/lock/unlock", &second).await.ok();
    }

    async fn revoke(&self, user: &User) {
        change_auth(&self.cluster, "user/revoke", &json!({ "name": user.name, "role": user.name })).await;
    }

    /// Requires that `requests` outlast those of the quiet user, and end when their permission is revoked.
    async fn assert_harmless_until_revoked(&self, user: &User, mut requests: JoinSet<TestResponse>) {
        change_auth(&self.cluster, "role/add", &json!({ "name": user.key("unrelated") })).await;
        self.assert_quiet_user_is_served().await;
        assert_eq!(requests.try_join_next().map(|ended| ended.unwrap().text()), None);
        self.revoke(user).await;
        for response in requests.join_all().await {
            assert!(response.text().contains("permission"), "{}", response.text());
        }
    }

    async fn scans(&self, name: &'static str, over_tombstones: usize) {
        let user = add_user(&self.cluster, name).await;
        user.fill("small", NOISY_KEYS).await;
        user.fill("deleted", MANY_KEYS).await;
        let requests = user.flood(16, "POST", "/v1/txn", &user.slow_txn(over_tombstones, 1_000));
        self.await_gauge(r#"requests_in_flight{class="ranges"}"#, |running| running == 16).await;
        self.assert_harmless_until_revoked(&user, requests).await;
    }

    async fn writes_that_scan(&self) {
        let user = add_user(&self.cluster, "applier").await;
        user.fill("small", NOISY_KEYS).await;
        let mut ops = vec![user.scan("small/"); 5];
        ops.push(json!({ "put": { "key": user.key("k"), "value": "" } }));
        let put = async || self.quiet.put("small/0/0", 0).await.ok().json()["revision"].as_i64().unwrap();
        let before = put().await;
        let _requests = user.flood(SLOTS, "POST", "/v1/txn", &json!({ "then": ops }).to_string());
        self.await_gauge(r#"requests_in_flight{class="writes"}"#, |pending| pending >= SLOTS / 2).await;
        assert!(put().await - before <= SLOTS as i64 / 2, "the put has not overtaken the backlog");
        self.assert_quiet_user_is_served().await;
    }

    /// Starts a long read that holds more than `percent` of the memory.
    async fn hold_memory(&self, name: &'static str, percent: usize) -> (User, JoinSet<TestResponse>) {
        let user = add_user(&self.cluster, name).await;
        user.fill("small", NOISY_KEYS).await;
        user.fill_large(MEMORY * percent / 100).await;
        let read = user.flood(1, "POST", "/v1/txn", &user.slow_txn(0, 2_000));
        self.await_gauge("inflight_bytes", |bytes| bytes > MEMORY * percent / 100).await;
        (user, read)
    }

    async fn listings_that_wait_for_memory(&self) {
        let (user, _read) = self.hold_memory("lister", 50).await;
        let mut requests = user.flood(SLOTS, "GET", "/v1/kv?prefix=lister/", "");
        let (_, details) = requests.join_next().await.unwrap().unwrap().error(429, "overloaded");
        assert_eq!(details["limit"], "inflight_requests");
        self.assert_harmless_until_revoked(&user, requests).await;
    }

    async fn read_that_holds_all_memory(&self) {
        let (_, read) = self.hold_memory("hoarder", 85).await;
        self.assert_quiet_user_is_served().await;
        assert_eq!(read.join_all().await[0].error(429, "overloaded").1["limit"], "inflight_bytes");
    }

    async fn lock_waiters(&self) {
        let user = add_user(&self.cluster, "waiter").await;
        user.post("/v3/lock/lock", &user.lock_request()).await.ok();
        let requests = user.flood(SLOTS, "POST", "/v3/lock/lock", &user.lock_request().to_string());
        self.await_gauge("etcd_requests_waiting", |waiting| waiting == SLOTS).await;
        assert_eq!(user.post("/v3/lock/lock", &user.lock_request()).await.status, 429);
        self.assert_harmless_until_revoked(&user, requests).await;
    }

    async fn watchers_with_long_keys(&self) {
        let user = add_user(&self.cluster, "watcher").await;
        let mut responses = watch(self.grpc.connect_lazy(), &user, &"k".repeat(100_000), 100).await;
        let created =
            responses.by_ref().take(100).filter(|it| std::future::ready(!it.as_ref().unwrap().canceled));
        assert_eq!(created.count().await, MEMORY / 2 / 100_000);
        self.assert_quiet_user_is_served().await;
        // The stream would outlive its watchers.
        change_auth(&self.cluster, "user/delete", &json!({ "name": user.name })).await;
        self.await_gauge("watch_sessions", |sessions| sessions == 0).await;
    }

    async fn slow_reader(&self) {
        let user = add_user(&self.cluster, "reader").await;
        user.fill_large(MEMORY).await;
        let mut response = user.start("POST /v3/kv/range", &user.range().to_string()).await.unwrap();
        self.assert_quiet_user_is_served().await;
        self.revoke(&user).await;
        let revision = self.quiet.put("small/0/0", 1).await.ok().json()["revision"].take();
        let compact = json!({ "revision": revision, "physical": true });
        self.cluster.http.post(self.cluster.addr(1), "/v1/compact", &compact).await.ok();
        assert!(
            self.gauge("inflight_bytes").await > 0,
            "the space was freed only by disconnecting the reader"
        );
        let mut received = Vec::new();
        let _aborted = response.read_to_end(&mut received).await;
        assert!(received.len() < MEMORY, "{}", received.len());
    }

    async fn overwrites(&self) {
        let user = add_user(&self.cluster, "writer").await;
        self.cluster.put(1, &user.key("k"), &"v".repeat(LARGE_VALUE)).await.ok();
        // This small request adds a large value to the history.
        user.post("/v3/kv/put", &json!({ "key": STANDARD.encode(user.key("k")), "ignore_value": true }))
            .await
            .ok();
        let throttled = user.put("k", 1).await;
        assert_eq!(throttled.error(429, "throttled").1["limit"], "rate");
        assert!(throttled.number("retry-after") > Some(1_000));
        self.assert_quiet_user_is_served().await;
        user.call("DELETE", "/v1/kv/writer/k", String::new()).await.ok();
    }

    async fn stored_responses(&self) {
        let user = add_user(&self.cluster, "repeater").await;
        self.cluster.put(1, &user.key("k"), &"v".repeat(60_000)).await.ok();
        let txn = json!({ "then": [{ "get": { "key": user.key("k") } }, { "delete": { "key": user.key("none") } }] });
        for (key, status) in [("first", 200), ("second", 429)] {
            let headers = [("authorization", user.token.as_str()), ("idempotency-key", key)];
            assert_eq!(
                user.http.call("POST", &user.addr, "/v1/txn", &headers, txn.to_string()).await.status,
                status
            );
        }
    }

    async fn busy_connections(&self) {
        let (user, mut watches) = (add_user(&self.cluster, "connector").await, Vec::new());
        while let Some(watch) = user.start("GET /v1/watch?prefix=connector/", "").await {
            watches.push(watch);
        }
        assert!((SLOTS..OPEN_FILES).contains(&watches.len()), "{}", watches.len());
        // Each of these takes a new connection, because an idle one could be closed just as it is reused.
        let mut held = Vec::new();
        for (line, body) in [
            ("GET /v1/watch?prefix=quiet/", String::new()),
            ("PUT /v1/kv/quiet/small/0/0", String::new()),
            ("GET /v1/kv/quiet/small/0/0", String::new()),
            ("GET /v1/kv?prefix=quiet/", String::new()),
            ("POST /v3/lock/lock", self.quiet.lock_request().to_string()),
        ] {
            held.push(self.quiet.start(line, &body).await.expect(line));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn root_overtakes_the_scans_of_the_only_other_user() {
    let node = SharedNode::start().await;
    let mut ops = vec![node.quiet.scan("small/"); 8];
    ops.push(json!({ "put": { "key": node.quiet.key("k"), "value": "" } }));
    let put = async || node.cluster.put(1, "k", "v").await.ok().json()["revision"].as_i64().unwrap();
    let before = put().await;
    let requests = node.quiet.flood(SLOTS, "POST", "/v1/txn", &json!({ "then": ops }).to_string());
    node.await_gauge(r#"requests_in_flight{class="writes"}"#, |pending| pending >= SLOTS / 2).await;
    assert!(put().await - before <= SLOTS as i64, "the put has waited for the whole burst");
    for response in requests.join_all().await {
        response.ok();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quiet_user_is_served_beside_each_kind_of_noisy_user() {
    let node = SharedNode::start().await;
    node.scans("deleter", 500).await;
    node.scans("sorter", 0).await;
    node.writes_that_scan().await;
    node.listings_that_wait_for_memory().await;
    node.read_that_holds_all_memory().await;
    node.lock_waiters().await;
    node.watchers_with_long_keys().await;
    node.slow_reader().await;
    node.overwrites().await;
    node.stored_responses().await;
    node.busy_connections().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_key_behind_many_tombstones_is_protected() {
    let SharedNode { cluster, quiet, .. } = SharedNode::start().await;
    let as_root = async |path, body| cluster.http.post(cluster.addr(1), path, &body).await.ok();
    as_root("/v1/leases", json!({ "id": 7, "ttl": 600 })).await;
    let keys = (0..200).map(|n| format!("gone/{n}")).chain(["secret".to_owned()]);
    let puts: Vec<_> = keys.map(|key| json!({ "put": { "key": key, "value": "", "lease": 7 } })).collect();
    as_root("/v1/txn", json!({ "then": puts })).await;
    as_root("/v1/txn", json!({ "then": [{ "delete": { "prefix": "gone/" } }] })).await;
    for (method, path) in
        [("GET", "/v1/leases/7?keys=true"), ("POST", "/v1/leases/7/keep-alive"), ("DELETE", "/v1/leases/7")]
    {
        // A lease that has just been renewed is renewed again without a log entry.
        as_root("/v1/leases/7/keep-alive", json!({})).await;
        quiet.call(method, path, String::new()).await.error(403, "permission_denied");
    }
}
