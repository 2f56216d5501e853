//! Tests the etcd API server over TLS.

use std::task::{Context, Poll};

use hyper::Uri;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use kvorum_certs::{CertificateAuthority, Role, Subject};
use kvorum_etcd_proto::v3lockpb::LockRequest;
use kvorum_etcd_proto::v3lockpb::lock_client::LockClient;
use kvorum_tls::{Acceptor, Files, HTTP_1, HTTP_2, Policy, Settings, Tls};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::*;

/// A TLS connector.
#[derive(Clone)]
struct Dialer {
    addr: SocketAddr,
    config: Arc<ClientConfig>,
}

impl Dialer {
    async fn connect(self) -> io::Result<TlsStream<TcpStream>> {
        let host = ServerName::from(self.addr.ip());
        TlsConnector::from(self.config).connect(host, TcpStream::connect(self.addr).await?).await
    }

    fn with_alpn(&self, protocols: &[&[u8]]) -> Self {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Self { config: Arc::new(config), ..self.clone() }
    }
}

impl tonic::codegen::Service<Uri> for Dialer {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<Self::Response>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.connect().await.map(TokioIo::new) })
    }
}

/// Returns a server with a certificate, and a client that trusts it.
fn secure() -> (Fixture, Dialer) {
    // The shutdown timeout must not expire during a test.
    secure_with(ServerOptions { shutdown_timeout: 4 * TIMEOUT, ..ServerOptions::default() })
}

/// Like [`secure`], with the given server options.
fn secure_with(options: ServerOptions) -> (Fixture, Dialer) {
    let (acceptor, config) = acceptor_and_client();
    let fixture = Fixture::with(limits(), ServerOptions { acceptor, ..options });
    let dialer = Dialer { addr: fixture.addr(), config };
    (fixture, dialer)
}

/// Returns an acceptor with a certificate for 127.0.0.1, and the configuration of a client that trusts it.
fn acceptor_and_client() -> (Arc<Acceptor>, Arc<ClientConfig>) {
    let dir = tempfile::tempdir().unwrap();
    let ca = CertificateAuthority::new("a cluster", 30).unwrap();
    let hosts = ["127.0.0.1".to_owned()];
    let subject = Subject { name: "kv1", hosts: &hosts, days: 30, ..Subject::default() };
    let own = ca.issue(&subject, Role::Member).unwrap();
    let (certificate, key) = (dir.path().join("certificate.pem"), dir.path().join("key.pem"));
    std::fs::write(&certificate, own.certificate).unwrap();
    std::fs::write(&key, own.key).unwrap();
    let files = Files { certificate, key, trusted_ca: None, crl: None };
    let tls = Tls::load(Settings { label: "clients", files, ..Settings::default() }).unwrap();
    let clients = Some(Policy { tls: Some(tls), allows_plain_text: false });
    let acceptor = Acceptor::new("grpc", &[HTTP_2, HTTP_1], clients, None, Arc::default());
    // The handshake timeout must not expire during a test.
    let acceptor = Arc::new(acceptor.with_handshake_timeout(4 * TIMEOUT));

    let mut roots = RootCertStore::empty();
    let certificate = ca.cert_and_key().certificate;
    roots.add(CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(kvorum_tls::provider())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    (acceptor, Arc::new(config))
}

#[tokio::test]
async fn unix_socket_with_tls_serves_no_plaintext() {
    use tokio::net::UnixStream;

    const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n";
    async fn status_of(mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin) -> u16 {
        stream.write_all(REQUEST).await.unwrap();
        let mut response = Vec::new();
        timeout(TIMEOUT, stream.read_to_end(&mut response)).await.unwrap().unwrap();
        HttpResponse::parse(&response).status
    }

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.sock");
    let listener = crate::etcd_api::Listener::Unix(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let Fixture { server: _others, api, .. } = Fixture::new();
    let (acceptor, config) = acceptor_and_client();
    let options = ServerOptions { acceptor, ..ServerOptions::default() };
    let _server = GrpcServer::start(listener, api, options, &tokio::runtime::Handle::current()).unwrap();

    let connect = async || UnixStream::connect(&path).await.unwrap();
    let host = ServerName::try_from("127.0.0.1").unwrap();
    assert_eq!(
        status_of(TlsConnector::from(config).connect(host, connect().await).await.unwrap()).await,
        200
    );
    assert_eq!(status_of(connect().await).await, 400);
}

#[tokio::test]
async fn grpc_and_json_are_served_with_tls() {
    let (fixture, dialer) = secure();
    let endpoint = Endpoint::from_shared(format!("http://{}", fixture.addr())).unwrap();
    let channel = endpoint.connect_with_connector(dialer.with_alpn(&[HTTP_2])).await.unwrap();
    let who = LockRequest { name: "who".into(), lease: 0 };
    let response = LockClient::new(channel).lock(who).await.unwrap();
    assert_eq!(response.into_inner().key, "127.0.0.1");

    for (protocols, chosen) in
        [(&[HTTP_1][..], Some(HTTP_1)), (&[][..], None), (&[HTTP_1, HTTP_2][..], Some(HTTP_2))]
    {
        let mut stream = dialer.with_alpn(protocols).connect().await.unwrap();
        assert_eq!(stream.get_ref().1.alpn_protocol(), chosen);
        if chosen == Some(HTTP_2) {
            continue;
        }
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: h\r\nConnection: close\r\n\r\n").await.unwrap();
        let mut response = Vec::new();
        timeout(TIMEOUT, stream.read_to_end(&mut response)).await.unwrap().unwrap();
        assert_eq!(HttpResponse::parse(&response).status, 200);
    }
    assert_eq!(fixture.call("GET", "/version", "").await.status, 400, "plaintext is rejected");
}

#[tokio::test]
async fn connection_limit_admits_one_scrape_over_http2_and_no_grpc_client() {
    let (_fixture, dialer) = secure_with(at_connection_limit());

    // Prometheus and the kubelet offer both protocols, and get HTTP/2.
    let stream = dialer.with_alpn(&[HTTP_2, HTTP_1]).connect().await.unwrap();
    let (sender, connection) =
        http2::handshake::<_, _, String>(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let is_served = async || {
        let request = Request::get("https://127.0.0.1/metrics").body(String::new()).unwrap();
        let mut sender = sender.clone();
        let Ok(response) = sender.send_request(request).await else { return false };
        let body = response.into_body().collect().await.unwrap().to_bytes();
        String::from_utf8_lossy(&body).contains("etcd_server_has_leader")
    };
    let (first, second) = tokio::join!(is_served(), is_served());
    assert_ne!(first, second, "exactly one scrape is served");

    let mut grpc = dialer.with_alpn(&[HTTP_2]).connect().await.unwrap();
    grpc.write_all(PREFACE).await.unwrap();
    grpc.flush().await.unwrap();
    let mut received = Vec::new();
    // The server sends no `close_notify`.
    let _ =
        timeout(TIMEOUT, grpc.read_to_end(&mut received)).await.expect("the server closes the connection");
    assert!(received.ends_with(CONNECTION_LIMIT.as_bytes()), "{received:?}");
}

#[tokio::test]
async fn server_stops_without_waiting_for_handshakes() {
    let (fixture, _) = secure();
    let mut silent = TcpStream::connect(fixture.addr()).await.unwrap();
    silent.write_all(&[0x16]).await.unwrap();
    // This connection is accepted after the silent one.
    assert_eq!(fixture.call("GET", "/version", "").await.status, 400);
    timeout(TIMEOUT, fixture.server.stop(true)).await.unwrap().unwrap();
    assert!(matches!(silent.read(&mut [0]).await, Ok(0) | Err(_)));
}

#[tokio::test]
async fn client_stalling_after_handshake_is_disconnected() {
    const SHORT: Duration = Duration::from_millis(100);
    let (fixture, dialer) = secure_with(ServerOptions {
        handshake_timeout: SHORT,
        keep_alive: Some(kvorum_config::KeepAlive { interval: SHORT, timeout: SHORT }),
        ..ServerOptions::default()
    });
    // Nothing at all, a partial HTTP/2 preface, partial headers, and a complete preface from a client that
    // does not acknowledge pings.
    let starts: [(&[u8], &[u8]); 4] = [
        (HTTP_2, b""),
        (HTTP_2, b"PRI * HTTP/2.0"),
        (HTTP_1, b"GET /version"),
        (HTTP_2, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0"),
    ];
    for (protocol, start) in starts {
        let mut stream = dialer.with_alpn(&[protocol]).connect().await.unwrap();
        // On a busy machine the server may already have closed the connection, possibly without
        // `close_notify`.
        let _ = stream.write_all(start).await;
        let _ = stream.flush().await;
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut Vec::new()))
            .await
            .expect("the server closes the connection");
    }
    assert_eq!(fixture.call("GET", "/version", "").await.status, 400, "other clients still get a response");
}
