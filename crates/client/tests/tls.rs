//! Tests of requests over TLS, and of the errors for failed handshakes.

use std::time::Duration;

use kvorum_client::{Builder, Client, Error, Tls, TlsFault};
use kvorum_mock_server::{MockServer, Step, TlsProxy, TlsSettings};
use tokio::net::{TcpListener, TcpStream};

async fn node() -> MockServer {
    MockServer::start(|request| {
        if request.method == "PUT" {
            return Step::reply(200, r#"{"revision":7,"created":true,"version":1}"#);
        }
        Step::error(404, "not_found")
    })
    .await
}

fn at(endpoint: &str) -> Builder {
    Client::builder().endpoints([endpoint]).unreachable_timeout(Duration::from_secs(5))
}

/// Returns the TLS error of a write. Only a write shows whether the outcome is reported as unknown.
async fn fault(client: Builder) -> TlsFault {
    match client.build().expect("the TLS files are valid").put("k", "v").await {
        Err(Error::Transport { tls: Some(fault), .. }) => fault,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn endpoints_without_scheme_inherit_client_scheme() {
    let node = node().await;
    let server = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let other = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let tls = || Tls::new().ca(server.ca());
    for endpoint in [server.addr().to_owned(), format!("https://{}", server.addr())] {
        let client = at(&endpoint).tls(tls()).build().unwrap();
        assert_eq!(client.get("k").await, Ok(None), "{endpoint}");
        let same_server = client.only(server.addr()).unwrap();
        assert_eq!(same_server.get("k").await, Ok(None), "{endpoint}");
        let elsewhere = client.only(other.addr()).unwrap().get("k").await;
        assert!(matches!(elsewhere, Err(Error::Transport { tls: Some(TlsFault::UnknownCa), .. })));
    }
    let plain = at(&format!("http://{}", node.addr())).tls(tls()).build().unwrap();
    assert_eq!(plain.get("k").await, Ok(None));
    let without = at(node.addr()).build().unwrap();
    assert!(matches!(without.only(&format!("https://{}", server.addr())), Err(Error::InvalidInput(_))));
}

#[tokio::test]
async fn write_blocked_by_tls_is_not_ambiguous() {
    let node = node().await;
    let server =
        TlsProxy::start(node.addr(), TlsSettings { require_client_cert: true, ..TlsSettings::default() })
            .await;
    let tls = || Tls::new().ca(server.ca());
    assert_eq!(fault(at(server.addr())).await, TlsFault::TlsExpected);
    let no_retry = at(node.addr()).unreachable_timeout(Duration::ZERO);
    assert_eq!(fault(no_retry.tls(tls())).await, TlsFault::Closed);
    for _ in 0..20 {
        assert_eq!(fault(at(server.addr()).tls(tls())).await, TlsFault::CertificateRequired);
    }
    assert_eq!(node.requests().len(), 0);
    let [certificate, key] = server.client("billing");
    let client = at(server.addr()).tls(tls().certificate(certificate, key)).build().unwrap();
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn client_retries_while_node_drops_handshakes() {
    let node = node().await;
    let server = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (addr, secure) = (listener.local_addr().unwrap().to_string(), server.addr().to_owned());
    let restarting = tokio::spawn(async move {
        for _ in 0..2 {
            drop(listener.accept().await.unwrap());
        }
        let (mut client, _) = listener.accept().await.unwrap();
        let mut server = TcpStream::connect(secure).await.unwrap();
        // The client may close the connection at any time.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    let client = at(&addr).tls(Tls::new().ca(server.ca())).build().unwrap();
    client.put("k", "v").await.unwrap();
    restarting.abort();
}

#[tokio::test]
async fn tls_hint_from_plain_server_is_protocol_error() {
    let hint = "This port speaks TLS: use https:// instead of http://.\n";
    let plain = MockServer::steps([Step::reply(400, hint)]).await;
    let client = at(plain.addr()).build().unwrap();
    let rejected = client.put("k", "v").await;
    // The server claims to require TLS, but does not support it.
    assert!(matches!(rejected, Err(Error::Protocol { .. })), "{rejected:?}");
}

#[tokio::test]
async fn client_fails_over_from_untrusted_endpoint() {
    let node = node().await;
    let good = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let bad = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let both = Client::builder().endpoints([bad.addr(), good.addr()]).tls(Tls::new().ca(good.ca()));
    both.build().unwrap().put("k", "v").await.unwrap();
}
