//! Tests of TLS handshakes and of the faults reported when they fail.

use std::fs;
use std::io;
use std::sync::Arc;

use kvorum_mock_server::{MockServer, Step, TlsProxy, TlsSettings};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;

async fn node() -> MockServer {
    MockServer::steps([Step::reply(200, "hello")]).await
}

/// Connects, sends a request and reads the first bytes of the response.
async fn send_request(addr: &str, config: Arc<ClientConfig>) -> io::Result<()> {
    let stream = TcpStream::connect(addr).await?;
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let mut stream = TlsConnector::from(config).connect(name, stream).await?;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
    let mut status_line = [0; 12];
    stream.read_exact(&mut status_line).await?;
    assert_eq!(&status_line, b"HTTP/1.1 200");
    Ok(())
}

async fn fault(server: &TlsProxy, tls: Tls) -> Option<TlsFault> {
    let config = Arc::new(tls.config(&["http/1.1"]).unwrap());
    send_request(server.addr(), config).await.err().map(|error| TlsFault::from_error(&error).unwrap())
}

#[tokio::test]
async fn server_verification_checks_ca_name_and_expiry() {
    let node = node().await;
    let good = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let other =
        TlsProxy::start(node.addr(), TlsSettings { host: "kv1.example.org", ..TlsSettings::default() }).await;
    let old = TlsProxy::start(node.addr(), TlsSettings { days: 0, ..TlsSettings::default() }).await;
    let trusting = |server: &TlsProxy| Tls::new().ca(server.ca());
    assert_eq!(fault(&good, trusting(&good)).await, None);
    assert_eq!(fault(&good, trusting(&old)).await, Some(TlsFault::UnknownCa));
    assert_eq!(fault(&old, trusting(&old)).await, Some(TlsFault::Expired(" today".to_owned())));
    let names =
        TlsFault::NameMismatch { requested: "127.0.0.1".to_owned(), names: "kv1.example.org".to_owned() };
    assert_eq!(fault(&other, trusting(&other)).await, Some(names));
    for server in [good, other, old] {
        assert_eq!(fault(&server, Tls::new().danger_skip_verify()).await, None);
    }
}

#[tokio::test]
async fn client_certificate_is_reloaded_from_files() {
    let node = node().await;
    let terms = TlsSettings { require_client_cert: true, ..TlsSettings::default() };
    let (server, other) =
        (TlsProxy::start(node.addr(), terms).await, TlsProxy::start(node.addr(), terms).await);
    let tls = Tls::new().ca(server.ca());
    assert_eq!(fault(&server, tls.clone()).await, Some(TlsFault::CertificateRequired));
    let [certificate, key] = other.client("billing");
    let config = Arc::new(tls.certificate(&certificate, &key).config(&[]).unwrap());
    let rejected = send_request(server.addr(), Arc::clone(&config)).await.unwrap_err();
    let rejected = TlsFault::from_error(&rejected).unwrap();
    assert!(
        matches!(rejected, TlsFault::CertificateRejected(_)) && rejected.is_client_cert_error(),
        "{rejected}"
    );
    let [new_certificate, new_key] = server.client("billing");
    fs::copy(new_certificate, &certificate).unwrap();
    // With only one file replaced, the previous pair is still presented.
    assert!(send_request(server.addr(), Arc::clone(&config)).await.is_err());
    fs::copy(new_key, &key).unwrap();
    send_request(server.addr(), config).await.unwrap();
}

#[tokio::test]
async fn probe_detects_whether_server_uses_tls() {
    let node = node().await;
    let server = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    assert!(probe_tls(server.addr()).await);
    assert!(!probe_tls(node.addr()).await);
    let config = Arc::new(Tls::new().ca(server.ca()).config(&[]).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let plain_server = tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        stream
    });
    let error = send_request(&addr, Arc::clone(&config)).await.unwrap_err();
    assert_eq!(TlsFault::from_error(&error), Some(TlsFault::NoTls));
    plain_server.await.unwrap();
    let error = send_request(node.addr(), config).await.unwrap_err();
    assert_eq!(
        (TlsFault::from_error(&error), TlsFault::from_handshake_error(&error)),
        (None, Some(TlsFault::Closed))
    );
}

#[tokio::test]
async fn invalid_files_are_named_in_error() {
    let node = node().await;
    let server = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let ([certificate, key], [_, other_key]) = (server.client("a"), server.client("b"));
    let error = |tls: Tls| tls.config(&[]).unwrap_err().to_string();
    let trusting = || Tls::new().ca(server.ca());
    assert!(error(Tls::new().ca("/no/such")).starts_with("cannot read the CA certificates /no/such"));
    assert!(error(Tls::new().ca(&key)).ends_with("a.key holds no certificate in PEM"));
    assert!(
        error(trusting().certificate(&certificate, &certificate))
            .ends_with("a.crt holds no private key in PEM")
    );
    let mixed = error(trusting().certificate(&certificate, &other_key));
    assert!(mixed.contains("a.crt and ") && mixed.contains("b.key cannot be used together"), "{mixed}");
}

#[cfg(feature = "options")]
#[test]
fn any_option_enables_tls_and_empty_variable_does_not() {
    use clap::Parser as _;

    #[derive(clap::Parser)]
    struct Cli {
        #[command(flatten)]
        options: Options,
    }

    let tls = |words: &[&str]| Cli::try_parse_from([&["x"], words].concat()).unwrap().options.tls();
    assert_eq!(tls(&[]), Ok(None));
    assert_eq!(tls(&["--cacert", ""]), Ok(None));
    assert_eq!(tls(&["--cacert", "c"]), Ok(Some(Tls::new().ca("c"))));
    assert_eq!(tls(&["--cert", "c", "--key", "k"]), Ok(Some(Tls::new().certificate("c", "k"))));
    assert_eq!(tls(&["--insecure-skip-tls-verify"]), Ok(Some(Tls::new().danger_skip_verify())));
    assert!(tls(&["--cert", "c"]).unwrap_err().contains("--key"));
    assert!(tls(&["--key", "k"]).unwrap_err().contains("--cert"));
}

#[tokio::test]
async fn ca_bundle_made_with_cat_trusts_every_ca() {
    let node = node().await;
    let server = TlsProxy::start(node.addr(), TlsSettings::default()).await;
    let ca = fs::read_to_string(server.ca()).unwrap();
    let [bundle, _] = server.client("other");
    let other = fs::read_to_string(&bundle).unwrap();
    for joint in ["", "\u{feff}", "\n\u{feff}"] {
        fs::write(&bundle, format!("{}{joint}{ca}", other.trim_end())).unwrap();
        assert!(fault(&server, Tls::new().ca(&bundle)).await.is_none(), "{joint:?}");
    }
}
