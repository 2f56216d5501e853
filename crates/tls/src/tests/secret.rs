//! Tests of peer authentication with the cluster secret, with and without operator-provided certificates.

use std::net::SocketAddr;

use tokio_rustls::TlsAcceptor;

use self::Security::{Authenticated, Encrypted, Plain, Rejected};
use super::*;

/// A node's security configuration.
#[derive(Debug, Clone, Copy)]
struct Node {
    secrets: &'static [&'static str],
    secret_is_optional: bool,
    has_files: bool,
    allows_plain_text: bool,
}

const BARE: Node =
    Node { secrets: &[], secret_is_optional: false, has_files: false, allows_plain_text: false };
const OLD: Node = Node { secrets: &["old"], ..BARE };

/// The outcome of a connection, as the server sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Security {
    Authenticated,
    Encrypted,
    Plain,
    Rejected,
}

impl Node {
    fn secret(self) -> Option<Arc<ClusterSecret>> {
        let other = self.secrets.get(1).copied();
        Some(ClusterSecret::new(1, self.secrets.first()?, other, !self.secret_is_optional).unwrap())
    }

    fn policy(self, pki: &TestPki) -> Policy {
        let tls = self.has_files.then(|| Tls::load(peer_settings(pki.member("kv"))).unwrap());
        Policy { tls, allows_plain_text: self.allows_plain_text }
    }

    /// Starts a server that sends each caller the security level of its connection. Without TLS, it responds
    /// to a handshake as an HTTP server would.
    async fn serve(self, pki: &TestPki) -> SocketAddr {
        let acceptor = Acceptor::new("test", &[HTTP_1], None, Some(self.policy(pki)), Arc::default());
        let acceptor = Arc::new(acceptor.with_secret(self.secret()));
        listen(move |stream| {
            let acceptor = Arc::clone(&acceptor);
            async move {
                let Some(Accepted { mut stream, knows_secret, .. }) = acceptor.accept(stream).await else {
                    return Ok(());
                };
                let security = match stream.read_u8().await? {
                    b'?' if knows_secret => "proven",
                    b'?' if stream.is_encrypted() => "encrypted",
                    b'?' => "plain",
                    _ => "HTTP/1.1 400 Bad Request",
                };
                stream.write_all(security.as_bytes()).await?;
                stream.shutdown().await?;
                stream.read_to_end(&mut Vec::new()).await.map(drop)
            }
        })
        .await
    }

    async fn connect(self, pki: &TestPki, addr: SocketAddr) -> Result<Stream<TcpStream>, ConnectError> {
        let connector = Connector::new(self.policy(pki), self.secret());
        connector.connect(|| TcpStream::connect(addr), "localhost").await
    }

    async fn call(self, pki: &TestPki, addr: SocketAddr) -> Security {
        let mut received = String::new();
        if let Ok(mut stream) = self.connect(pki, addr).await {
            // I/O fails if the connection is rejected after its handshake.
            let _ = stream.write_all(b"?").await;
            let _ = stream.read_to_string(&mut received).await;
        }
        match received.as_str() {
            "proven" => Authenticated,
            "encrypted" => Encrypted,
            "plain" => Plain,
            _ => Rejected,
        }
    }
}

/// Spawns a listener that handles each connection with `serve` until the test ends.
async fn listen<Served: Future<Output = io::Result<()>> + Send + 'static>(
    serve: impl Fn(TcpStream) -> Served + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    addr
}

#[tokio::test]
async fn peers_negotiate_strongest_common_security() {
    let pki = TestPki::new();
    let (both, new) = (Node { secrets: &["old", "new"], ..BARE }, Node { secrets: &["new"], ..BARE });
    let files = |node| Node { has_files: true, ..node };
    let adopting_certs = |node| Node { has_files: true, allows_plain_text: true, ..node };
    let adopting_secret = Node { secret_is_optional: true, ..OLD };
    // Each node connects to the other in turn. Where the secret is required, the layer above rejects peers
    // whose connection is not authenticated.
    for (one, other, expected) in [
        (BARE, BARE, [Plain; 2]),
        (OLD, OLD, [Authenticated; 2]),
        (OLD, new, [Rejected; 2]),
        (OLD, BARE, [Rejected, Plain]),
        (OLD, both, [Authenticated; 2]),
        (both, new, [Authenticated; 2]),
        (adopting_secret, BARE, [Plain; 2]),
        (adopting_secret, OLD, [Authenticated; 2]),
        (adopting_secret, new, [Rejected; 2]),
        (files(OLD), files(OLD), [Authenticated; 2]),
        (files(OLD), files(new), [Rejected; 2]),
        (files(OLD), files(BARE), [Rejected, Encrypted]),
        (files(OLD), OLD, [Rejected; 2]),
        (files(BARE), BARE, [Rejected; 2]),
        (files(adopting_secret), files(BARE), [Encrypted; 2]),
        (files(adopting_secret), files(OLD), [Authenticated; 2]),
        (adopting_certs(BARE), BARE, [Plain; 2]),
        (adopting_certs(OLD), OLD, [Authenticated; 2]),
        (adopting_certs(OLD), files(OLD), [Authenticated; 2]),
        (adopting_certs(OLD), BARE, [Rejected, Plain]),
    ] {
        let there = one.call(&pki, other.serve(&pki).await).await;
        let back = other.call(&pki, one.serve(&pki).await).await;
        assert_eq!([there, back], expected, "{one:?}, {other:?}");
    }
}

#[tokio::test]
async fn secret_does_not_replace_required_certificate() {
    let member = Node { has_files: true, ..OLD };
    let (pki, other_pki) = (TestPki::new(), TestPki::new());
    let addr = member.serve(&pki).await;
    let settings = peer_settings(other_pki.member("kv"));
    other_pki.write("kv-authorities.pem", &pki.ca.cert_and_key().certificate);
    let policy = Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false };
    let connector = Connector::new(policy, member.secret());
    let error = connector.connect(|| TcpStream::connect(addr), "localhost").await.unwrap_err();
    assert!(error.to_string().contains("does not trust the CA"), "{error}");
}

/// Starts an attacker's listener, which performs a node's TLS handshake but does not know the secret.
async fn impostor<Served: Future<Output = io::Result<()>> + Send + 'static>(
    serve: impl Fn(tokio_rustls::server::TlsStream<TcpStream>) -> Served + Copy + Send + Sync + 'static,
) -> SocketAddr {
    let acceptor = TlsAcceptor::from(ClusterSecret::new(9, "a guess", None, true).unwrap().server());
    listen(move |stream| {
        let accepted = acceptor.accept(stream);
        async move { serve(accepted.await?).await }
    })
    .await
}

/// Connects to a node as an attacker who does not know the secret.
async fn connect_as_attacker(addr: SocketAddr) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let (config, name) = ClusterSecret::new(9, "a guess", None, true).unwrap().client();
    TlsConnector::from(config).connect(name, TcpStream::connect(addr).await?).await
}

#[tokio::test]
async fn relayed_or_reflected_proof_is_rejected() {
    let pki = TestPki::new();
    let member = OLD.serve(&pki).await;
    let relay = impostor(move |mut caller| async move {
        tokio::io::copy_bidirectional(&mut caller, &mut connect_as_attacker(member).await?).await.map(drop)
    });
    let mirror = impostor(|caller| async move {
        let (mut reader, mut writer) = tokio::io::split(caller);
        tokio::io::copy(&mut reader, &mut writer).await.map(drop)
    });
    for addr in [relay.await, mirror.await] {
        let error = OLD.connect(&pki, addr).await.unwrap_err();
        assert!(matches!(error, ConnectError::SecretMismatch), "{error}");
    }
    assert_eq!(OLD.call(&pki, member).await, Authenticated);
}

#[tokio::test]
async fn failed_proof_reveals_nothing_to_attacker() {
    let mut stream = connect_as_attacker(OLD.serve(&TestPki::new()).await).await.unwrap();
    stream.write_all(&[7; 64]).await.unwrap();
    let mut received = Vec::new();
    // The server closes the connection.
    let _ = stream.read_to_end(&mut received).await;
    assert_eq!(received, [0; 32]);
}

#[tokio::test]
async fn tls_client_gets_plaintext_error_on_secret_only_port() {
    let pki = TestPki::new();
    let stream = TcpStream::connect(OLD.serve(&pki).await).await.unwrap();
    let connector = TlsConnector::from(Arc::new(client(&pki.ca, None)));
    let error = connector.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap_err();
    let plain = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
    assert_eq!(handshake_error::tls_error(&error), Some(&plain));
}
