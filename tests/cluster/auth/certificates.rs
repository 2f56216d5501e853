//! Users who log in by the name in their certificate, over every front.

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

use super::{Call, Callers, Told, base64, fast, guard, watch_of};
use crate::support::cluster::TestCluster;
use crate::support::eventually;
use crate::support::http::Http;
use crate::tls::Certificates;

/// Connects with TLS, for gRPC.
#[derive(Clone)]
struct Dialer {
    addr: String,
    config: Arc<ClientConfig>,
}

impl Dialer {
    async fn connect(self) -> io::Result<TlsStream<TcpStream>> {
        let host = ServerName::try_from("127.0.0.1").unwrap();
        TlsConnector::from(self.config).connect(host, TcpStream::connect(self.addr).await?).await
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

/// Somebody with a certificate, and the tokens of others.
struct Holder {
    callers: Callers,
    channel: Channel,
}

impl Holder {
    async fn of(cluster: &TestCluster, callers: &Callers, mut config: ClientConfig) -> Self {
        let callers = Callers { http: Http::with_tls(config.clone()), ..callers.clone() };
        let addr = cluster.status(1).await.grpc_addr.unwrap();
        let endpoint = Endpoint::from_shared(format!("http://{addr}")).unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let dialer = Dialer { addr, config: Arc::new(config) };
        Self { callers, channel: endpoint.connect_with_connector(dialer).await.unwrap() }
    }

    /// Reads and watches a key over every front, with this token if there is one.
    async fn check(&self, cluster: &TestCluster, who: Option<&str>, key: &str, expected: Told) {
        let range = json!({"key": base64(key)}).to_string();
        let calls: [Call; 4] = [
            ("GET", format!("/v1/kv/{key}"), String::new()),
            // From a revision that is not written yet, so that no stream stays open.
            ("GET", format!("/v1/watch?key={key}&from_revision=1000000000"), String::new()),
            ("POST", "/v3/kv/range".to_owned(), range.clone()),
            ("POST", "/v3/kv/deleterange".to_owned(), range),
        ];
        for call in &calls {
            assert_eq!(self.callers.told(cluster, who, call).await, expected, "{who:?}, {call:?}");
        }
        let told = watch_of(self.channel.clone(), who, (key, "")).await;
        assert_eq!(told, expected, "{who:?} watches {key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_acts_as_the_user_of_its_name_until_it_is_revoked() {
    let certificates = Certificates::new("a cluster");
    certificates.revoke(&[]);
    let builder = fast().http(certificates.http()).options(|options| {
        certificates.configure(options);
        options.client_cert_auth = Some(true);
        options.client_crl_file = Some(certificates.path("revoked.pem"));
    });
    let mut cluster = builder.form(1).await;
    let callers = guard(&cluster).await;
    let own = certificates.issue("bob");
    let bob = Holder::of(&cluster, &callers, certificates.client_with(&own)).await;
    let other = certificates.client_with(&certificates.issue("no user"));
    let stranger = Holder::of(&cluster, &callers, other.clone()).await;
    let (as_keeper, as_nobody) = (Some(callers.keeper.as_str()), Some(callers.nobody.as_str()));
    for (holder, who, key, expected) in [
        (&bob, None, "b/1", Told::Allowed),
        (&bob, None, "a", Told::Denied),
        (&stranger, None, "b/1", Told::Denied),
        // A token wins, whatever it is worth.
        (&bob, as_keeper, "a", Told::Allowed),
        (&bob, as_nobody, "b/1", Told::Denied),
        (&bob, Some("bad"), "b/1", Told::BadToken),
        (&stranger, as_keeper, "a", Told::Allowed),
    ] {
        holder.check(&cluster, who, key, expected).await;
    }

    certificates.revoke(&[&own.certificate]);
    eventually("nobody connects with it any more", async || {
        let http = Http::with_tls(certificates.client_with(&own));
        match http.send("GET", cluster.addr(1), "/health", &[], "").await {
            Ok(answer) => Err(answer.text()),
            Err(_) => Ok(()),
        }
    })
    .await;
    Http::with_tls(other).call("GET", cluster.addr(1), "/health", &[], "").await.ok();

    // Where certificates name nobody, they only let their owners connect.
    cluster.node(1).kill();
    cluster.node(1).options_mut().client_cert_auth = None;
    cluster.node(1).start().await;
    cluster.settle().await;
    let keeper = certificates.client_with(&certificates.issue("keeper"));
    let keeper = Holder::of(&cluster, &callers, keeper).await;
    keeper.check(&cluster, None, "a", Told::Anonymous).await;
}
