//! Handshakes with a server of TLS, and what is said when they fail.

use std::fs;
use std::io;
use std::sync::Arc;

use kvorum_mock_server::{Scripted, Secured, Step, Terms};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;

async fn node() -> Scripted {
    Scripted::steps([Step::reply(200, "hello")]).await
}

/// Connects, asks for something and reads the first bytes of the answer.
async fn ask(addr: &str, config: Arc<ClientConfig>) -> io::Result<()> {
    let stream = TcpStream::connect(addr).await?;
    let name = ServerName::try_from("127.0.0.1").unwrap();
    let mut stream = TlsConnector::from(config).connect(name, stream).await?;
    stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
    let mut begin = [0; 12];
    stream.read_exact(&mut begin).await?;
    assert_eq!(&begin, b"HTTP/1.1 200");
    Ok(())
}

async fn fault(server: &Secured, tls: Tls) -> Option<Fault> {
    let config = Arc::new(tls.config(&["http/1.1"]).unwrap());
    ask(server.addr(), config).await.err().map(|error| Fault::of(&error).unwrap())
}

#[tokio::test]
async fn a_server_is_believed_for_its_authority_its_name_and_its_time() {
    let node = node().await;
    let good = Secured::start(node.addr(), Terms::default()).await;
    let other = Secured::start(node.addr(), Terms { host: "kv1.example.org", ..Terms::default() }).await;
    let old = Secured::start(node.addr(), Terms { days: 0, ..Terms::default() }).await;
    let trusting = |server: &Secured| Tls::new().ca(server.authority());
    assert_eq!(fault(&good, trusting(&good)).await, None);
    assert_eq!(fault(&good, trusting(&old)).await, Some(Fault::UnknownAuthority));
    assert_eq!(fault(&old, trusting(&old)).await, Some(Fault::Expired(" today".to_owned())));
    let names = Fault::OtherName { asked: "127.0.0.1".to_owned(), names: "kv1.example.org".to_owned() };
    assert_eq!(fault(&other, trusting(&other)).await, Some(names));
    for server in [good, other, old] {
        assert_eq!(fault(&server, Tls::new().danger_trust_anybody()).await, None);
    }
}

#[tokio::test]
async fn a_client_shows_the_certificate_that_its_files_hold_now() {
    let node = node().await;
    let terms = Terms { wants_certificates: true, ..Terms::default() };
    let (server, other) =
        (Secured::start(node.addr(), terms).await, Secured::start(node.addr(), terms).await);
    let tls = Tls::new().ca(server.authority());
    assert_eq!(fault(&server, tls.clone()).await, Some(Fault::CertificateWanted));
    let [certificate, key] = other.client("billing");
    let config = Arc::new(tls.certificate(&certificate, &key).config(&[]).unwrap());
    let refused = ask(server.addr(), Arc::clone(&config)).await.unwrap_err();
    let refused = Fault::of(&refused).unwrap();
    assert!(matches!(refused, Fault::CertificateRefused(_)) && refused.is_of_client(), "{refused}");
    let [new_certificate, new_key] = server.client("billing");
    fs::copy(new_certificate, &certificate).unwrap();
    // Half replaced, the pair that was there is shown on.
    assert!(ask(server.addr(), Arc::clone(&config)).await.is_err());
    fs::copy(new_key, &key).unwrap();
    ask(server.addr(), config).await.unwrap();
}

#[tokio::test]
async fn it_is_found_out_who_speaks_tls() {
    let node = node().await;
    let server = Secured::start(node.addr(), Terms::default()).await;
    assert!(speaks_tls(server.addr()).await);
    assert!(!speaks_tls(node.addr()).await);
    let config = Arc::new(Tls::new().ca(server.authority()).config(&[]).unwrap());
    let speaker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = speaker.local_addr().unwrap().to_string();
    let speaking = tokio::spawn(async move {
        let (mut stream, _) = speaker.accept().await.unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.unwrap();
        stream
    });
    let error = ask(&addr, Arc::clone(&config)).await.unwrap_err();
    assert_eq!(Fault::of(&error), Some(Fault::NoTls));
    speaking.await.unwrap();
    let error = ask(node.addr(), config).await.unwrap_err();
    assert_eq!((Fault::of(&error), Fault::of_handshake(&error)), (None, Some(Fault::Closed)));
}

#[tokio::test]
async fn files_that_are_of_no_use_are_named() {
    let node = node().await;
    let server = Secured::start(node.addr(), Terms::default()).await;
    let ([certificate, key], [_, other_key]) = (server.client("a"), server.client("b"));
    let error = |tls: Tls| tls.config(&[]).unwrap_err().to_string();
    let trusting = || Tls::new().ca(server.authority());
    assert!(
        error(Tls::new().ca("/no/such")).starts_with("cannot read the authorities' certificates /no/such")
    );
    assert!(error(Tls::new().ca(&key)).ends_with("a.key holds no certificate in PEM"));
    assert!(
        error(trusting().certificate(&certificate, &certificate))
            .ends_with("a.crt holds no private key in PEM")
    );
    let mixed = error(trusting().certificate(&certificate, &other_key));
    assert!(mixed.contains("a.crt and ") && mixed.contains("b.key can't be used together"), "{mixed}");
}

#[cfg(feature = "options")]
#[test]
fn any_option_asks_for_tls_and_an_empty_variable_for_none() {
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
    assert_eq!(tls(&["--insecure-skip-tls-verify"]), Ok(Some(Tls::new().danger_trust_anybody())));
    assert!(tls(&["--cert", "c"]).unwrap_err().contains("--key"));
    assert!(tls(&["--key", "k"]).unwrap_err().contains("--cert"));
}
