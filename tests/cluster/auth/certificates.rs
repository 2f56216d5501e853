//! Tests mTLS authentication by the certificate's common name, on every API.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper::Uri;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use serde_json::json;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

use super::{AuthOutcome, Callers, HttpCall, base64, enable_auth, fast_auth_cluster, watch_outcome};
use crate::support::cluster::TestCluster;
use crate::support::eventually;
use crate::support::http::Http;
use crate::tls::Certificates;

/// TLS connector for gRPC.
#[derive(Clone)]
struct TlsDialer {
    addr: String,
    config: Arc<ClientConfig>,
}

impl TlsDialer {
    async fn connect(self) -> io::Result<TlsStream<TcpStream>> {
        let host = ServerName::try_from("127.0.0.1").unwrap();
        TlsConnector::from(self.config).connect(host, TcpStream::connect(self.addr).await?).await
    }
}

impl tonic::codegen::Service<Uri> for TlsDialer {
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

/// A client with a certificate, plus the other users' tokens.
struct CertClient {
    callers: Callers,
    channel: Channel,
}

impl CertClient {
    async fn connect(cluster: &TestCluster, callers: &Callers, mut config: ClientConfig) -> Self {
        let callers = Callers { http: Http::with_tls(config.clone()), ..callers.clone() };
        let addr = cluster.status(1).await.grpc_addr.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let dialer = TlsDialer { addr, config: Arc::new(config) };
        Self { callers, channel: endpoint.connect_with_connector(dialer).await.unwrap() }
    }

    /// Asserts the outcome of reading, watching and deleting a key on every API, with an optional token.
    async fn check(&self, cluster: &TestCluster, token: Option<&str>, key: &str, expected: AuthOutcome) {
        let range = json!({"key": base64(key)}).to_string();
        let requests: [HttpCall; 4] = [
            ("GET", format!("/v1/kv/{key}"), String::new()),
            // A future revision, so that no stream stays open.
            ("GET", format!("/v1/watch?key={key}&from_revision=1000000000"), String::new()),
            ("POST", "/v3/kv/range".to_owned(), range.clone()),
            ("POST", "/v3/kv/deleterange".to_owned(), range),
        ];
        for call in &requests {
            assert_eq!(
                self.callers.auth_outcome(cluster, token, call).await,
                expected,
                "{token:?}, {call:?}"
            );
        }
        let outcome = watch_outcome(self.channel.clone(), token, (key, "")).await;
        assert_eq!(outcome, expected, "{token:?} watches {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_cert_authenticates_its_common_name_until_revoked() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let builder = fast_auth_cluster().http(certificates.http()).options(|options| {
        certificates.configure(options);
        options.client_cert_auth = Some(true);
        options.client_crl_file = Some(certificates.path("revoked.pem"));
    });
    let mut cluster = builder.bootstrap(1).await;
    let callers = enable_auth(&cluster).await;
    let bob_cert = certificates.issue("bob");
    let bob = CertClient::connect(&cluster, &callers, certificates.client_with(&bob_cert)).await;
    let other = certificates.client_with(&certificates.issue("no user"));
    let unknown_user = CertClient::connect(&cluster, &callers, other.clone()).await;
    let (as_all_keys, as_unprivileged) =
        (Some(callers.all_keys.as_str()), Some(callers.unprivileged.as_str()));
    for (client, token, key, expected) in [
        (&bob, None, "b/1", AuthOutcome::Allowed),
        (&bob, None, "a", AuthOutcome::Denied),
        (&unknown_user, None, "b/1", AuthOutcome::Denied),
        // A token takes precedence, even if it is invalid or has fewer permissions.
        (&bob, as_all_keys, "a", AuthOutcome::Allowed),
        (&bob, as_unprivileged, "b/1", AuthOutcome::Denied),
        (&bob, Some("bad"), "b/1", AuthOutcome::BadToken),
        (&unknown_user, as_all_keys, "a", AuthOutcome::Allowed),
    ] {
        client.check(&cluster, token, key, expected).await;
    }

    certificates.revoke(&[&bob_cert.certificate]);
    eventually("the revoked certificate is rejected", async || {
        let http = Http::with_tls(certificates.client_with(&bob_cert));
        match http.send("GET", cluster.addr(1), "/health", &[], "").await {
            Ok(response) => Err(response.text()),
            Err(_) => Ok(()),
        }
    })
    .await;
    Http::with_tls(other).call("GET", cluster.addr(1), "/health", &[], "").await.ok();

    // Without `--client-cert-auth`, a certificate allows connecting but identifies no user.
    cluster.node(1).kill();
    cluster.node(1).options_mut().client_cert_auth = None;
    cluster.node(1).start().await;
    cluster.converge().await;
    let keeper = certificates.client_with(&certificates.issue("keeper"));
    let keeper = CertClient::connect(&cluster, &callers, keeper).await;
    keeper.check(&cluster, None, "a", AuthOutcome::Anonymous).await;
}
