//! Calls by TLS, and what a caller is told when client and node do not come together.

use std::time::Duration;

use kvorum_client::{Builder, Client, Error, Tls, TlsFault};
use kvorum_mock_server::{Scripted, Secured, Step, Terms};
use tokio::net::{TcpListener, TcpStream};

async fn node() -> Scripted {
    Scripted::start(|request| {
        if request.method == "PUT" {
            return Step::reply(200, r#"{"revision":7,"created":true,"version":1}"#);
        }
        Step::error(404, "not_found")
    })
    .await
}

fn at(endpoint: &str) -> Builder {
    Client::builder().endpoints([endpoint]).patience_when_unreachable(Duration::from_secs(5))
}

/// Writes, since nothing else shows whether a caller is left in doubt.
async fn fault(client: Builder) -> TlsFault {
    match client.build().expect("the files are there").put("k", "v").await {
        Err(Error::Transport { tls: Some(fault), .. }) => fault,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn addresses_without_a_scheme_are_spoken_to_as_those_that_were_given() {
    let node = node().await;
    let server = Secured::start(node.addr(), Terms::default()).await;
    let other = Secured::start(node.addr(), Terms::default()).await;
    let tls = || Tls::new().ca(server.authority());
    for endpoint in [server.addr().to_owned(), format!("https://{}", server.addr())] {
        let client = at(&endpoint).tls(tls()).build().unwrap();
        assert_eq!(client.get("k").await, Ok(None), "{endpoint}");
        let told = client.only(server.addr()).unwrap();
        assert_eq!(told.get("k").await, Ok(None), "{endpoint}");
        let elsewhere = client.only(other.addr()).unwrap().get("k").await;
        assert!(matches!(elsewhere, Err(Error::Transport { tls: Some(TlsFault::UnknownAuthority), .. })));
    }
    let plain = at(&format!("http://{}", node.addr())).tls(tls()).build().unwrap();
    assert_eq!(plain.get("k").await, Ok(None));
    let without = at(node.addr()).build().unwrap();
    assert!(matches!(without.only(&format!("https://{}", server.addr())), Err(Error::InvalidInput(_))));
}

#[tokio::test]
async fn a_write_that_tls_kept_back_leaves_no_doubt() {
    let node = node().await;
    let server = Secured::start(node.addr(), Terms { wants_certificates: true, ..Terms::default() }).await;
    let tls = || Tls::new().ca(server.authority());
    assert_eq!(fault(at(server.addr())).await, TlsFault::TlsExpected);
    let hasty = at(node.addr()).patience_when_unreachable(Duration::ZERO);
    assert_eq!(fault(hasty.tls(tls())).await, TlsFault::Closed);
    for _ in 0..20 {
        assert_eq!(fault(at(server.addr()).tls(tls())).await, TlsFault::CertificateWanted);
    }
    assert_eq!(node.requests().len(), 0);
    let [certificate, key] = server.client("billing");
    let client = at(server.addr()).tls(tls().certificate(certificate, key)).build().unwrap();
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn a_node_that_ends_handshakes_for_a_moment_is_waited_for() {
    let node = node().await;
    let server = Secured::start(node.addr(), Terms::default()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (addr, secure) = (listener.local_addr().unwrap().to_string(), server.addr().to_owned());
    let restarting = tokio::spawn(async move {
        for _ in 0..2 {
            drop(listener.accept().await.unwrap());
        }
        let (mut client, _) = listener.accept().await.unwrap();
        let mut server = TcpStream::connect(secure).await.unwrap();
        // The client closes it whenever it likes.
        let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
    });
    let client = at(&addr).tls(Tls::new().ca(server.authority())).build().unwrap();
    client.put("k", "v").await.unwrap();
    restarting.abort();
}

#[tokio::test]
async fn a_node_that_tells_plain_clients_to_use_tls_is_understood() {
    let told = "This port speaks TLS: use https:// instead of http://.\n";
    let plain = Scripted::steps([Step::reply(400, told)]).await;
    let client = at(plain.addr()).build().unwrap();
    let refused = client.put("k", "v").await;
    // It does not speak TLS in truth.
    assert!(matches!(refused, Err(Error::Protocol { .. })), "{refused:?}");
}

#[tokio::test]
async fn another_endpoint_serves_when_one_can_not_be_believed() {
    let node = node().await;
    let good = Secured::start(node.addr(), Terms::default()).await;
    let bad = Secured::start(node.addr(), Terms::default()).await;
    let both = Client::builder().endpoints([bad.addr(), good.addr()]).tls(Tls::new().ca(good.authority()));
    both.build().unwrap().put("k", "v").await.unwrap();
}
