//! Members prove the cluster's secret to each other, with the operator's certificates and without.

use std::net::SocketAddr;

use tokio_rustls::TlsAcceptor;

use self::Link::{Encrypted, Plain, Proven, Refused};
use super::*;

/// A node, by what it has and allows.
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

/// The outcome of a call, as the node that is called sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Link {
    Proven,
    Encrypted,
    Plain,
    Refused,
}

impl Node {
    fn secret(self) -> Option<Arc<ClusterSecret>> {
        let other = self.secrets.get(1).copied();
        Some(ClusterSecret::new(1, self.secrets.first()?, other, !self.secret_is_optional).unwrap())
    }

    fn policy(self, folder: &Folder) -> Policy {
        let tls = self.has_files.then(|| Tls::load(members(folder.member("kv"))).unwrap());
        Policy { tls, allows_plain_text: self.allows_plain_text }
    }

    /// Tells each caller the kind of its link. Without any TLS it answers a handshake as HTTP does.
    async fn serve(self, folder: &Folder) -> SocketAddr {
        let acceptor = Acceptor::new("test", &[HTTP_1], None, Some(self.policy(folder)), Arc::default());
        let acceptor = Arc::new(acceptor.with_secret(self.secret()));
        listen(move |stream| {
            let acceptor = Arc::clone(&acceptor);
            async move {
                let Some(Accepted { mut stream, knows_secret, .. }) = acceptor.accept(stream).await else {
                    return Ok(());
                };
                let link = match stream.read_u8().await? {
                    b'?' if knows_secret => "proven",
                    b'?' if stream.is_encrypted() => "encrypted",
                    b'?' => "plain",
                    _ => "HTTP/1.1 400 Bad Request",
                };
                stream.write_all(link.as_bytes()).await?;
                stream.shutdown().await?;
                stream.read_to_end(&mut Vec::new()).await.map(drop)
            }
        })
        .await
    }

    async fn connect(self, folder: &Folder, addr: SocketAddr) -> Result<Stream<TcpStream>, ConnectError> {
        let connector = Connector::new(self.policy(folder), self.secret());
        connector.connect(|| TcpStream::connect(addr), "localhost").await
    }

    async fn call(self, folder: &Folder, addr: SocketAddr) -> Link {
        let mut told = String::new();
        if let Ok(mut stream) = self.connect(folder, addr).await {
            // One that is refused after its handshake breaks.
            let _ = stream.write_all(b"?").await;
            let _ = stream.read_to_string(&mut told).await;
        }
        match told.as_str() {
            "proven" => Proven,
            "encrypted" => Encrypted,
            "plain" => Plain,
            _ => Refused,
        }
    }
}

/// Has `serve` see to each connection, until the test is over.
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
async fn two_nodes_make_the_best_link_that_both_allow() {
    let folder = Folder::new();
    let (both, new) = (Node { secrets: &["old", "new"], ..BARE }, Node { secrets: &["new"], ..BARE });
    let files = |node| Node { has_files: true, ..node };
    let getting_files = |node| Node { has_files: true, allows_plain_text: true, ..node };
    let getting_a_secret = Node { secret_is_optional: true, ..OLD };
    // One node calls the other, and then the other way round. The server refuses members whose link is not
    // proven, where it demands the secret.
    for (one, other, expected) in [
        (BARE, BARE, [Plain; 2]),
        (OLD, OLD, [Proven; 2]),
        (OLD, new, [Refused; 2]),
        (OLD, BARE, [Refused, Plain]),
        (OLD, both, [Proven; 2]),
        (both, new, [Proven; 2]),
        (getting_a_secret, BARE, [Plain; 2]),
        (getting_a_secret, OLD, [Proven; 2]),
        (getting_a_secret, new, [Refused; 2]),
        (files(OLD), files(OLD), [Proven; 2]),
        (files(OLD), files(new), [Refused; 2]),
        (files(OLD), files(BARE), [Refused, Encrypted]),
        (files(OLD), OLD, [Refused; 2]),
        (files(BARE), BARE, [Refused; 2]),
        (files(getting_a_secret), files(BARE), [Encrypted; 2]),
        (files(getting_a_secret), files(OLD), [Proven; 2]),
        (getting_files(BARE), BARE, [Plain; 2]),
        (getting_files(OLD), OLD, [Proven; 2]),
        (getting_files(OLD), files(OLD), [Proven; 2]),
        (getting_files(OLD), BARE, [Refused, Plain]),
    ] {
        let there = one.call(&folder, other.serve(&folder).await).await;
        let back = other.call(&folder, one.serve(&folder).await).await;
        assert_eq!([there, back], expected, "{one:?}, {other:?}");
    }
}

#[tokio::test]
async fn the_secret_is_not_enough_where_certificates_are_demanded_too() {
    let member = Node { has_files: true, ..OLD };
    let (folder, strangers) = (Folder::new(), Folder::new());
    let addr = member.serve(&folder).await;
    let settings = members(strangers.member("kv"));
    strangers.write("kv-authorities.pem", &folder.authority.certified().certificate);
    let policy = Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false };
    let connector = Connector::new(policy, member.secret());
    let refusal = connector.connect(|| TcpStream::connect(addr), "localhost").await.unwrap_err();
    assert!(refusal.to_string().contains("does not know the authority"), "{refusal}");
}

/// A listener of somebody who has no secret, and shakes hands as a node does.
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

/// A connection of the same somebody to a node.
async fn approach(addr: SocketAddr) -> io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let (config, name) = ClusterSecret::new(9, "a guess", None, true).unwrap().client();
    TlsConnector::from(config).connect(name, TcpStream::connect(addr).await?).await
}

#[tokio::test]
async fn a_proof_that_is_passed_on_or_sent_back_proves_nothing() {
    let folder = Folder::new();
    let member = OLD.serve(&folder).await;
    let between = impostor(move |mut caller| async move {
        tokio::io::copy_bidirectional(&mut caller, &mut approach(member).await?).await.map(drop)
    });
    let mirror = impostor(|caller| async move {
        let (mut heard, mut said) = tokio::io::split(caller);
        tokio::io::copy(&mut heard, &mut said).await.map(drop)
    });
    for addr in [between.await, mirror.await] {
        let refusal = OLD.connect(&folder, addr).await.unwrap_err();
        assert!(matches!(refusal, ConnectError::OtherSecret), "{refusal}");
    }
    assert_eq!(OLD.call(&folder, member).await, Proven);
}

#[tokio::test]
async fn a_stranger_who_connects_is_shown_nothing_to_test_guesses_against() {
    let mut stream = approach(OLD.serve(&Folder::new()).await).await.unwrap();
    stream.write_all(&[7; 64]).await.unwrap();
    let mut told = Vec::new();
    // It is hung up on.
    let _ = stream.read_to_end(&mut told).await;
    assert_eq!(told, [0; 32]);
}

#[tokio::test]
async fn a_client_that_speaks_tls_to_a_port_in_plain_text_hears_so_beside_a_secret() {
    let folder = Folder::new();
    let stream = TcpStream::connect(OLD.serve(&folder).await).await.unwrap();
    let connector = TlsConnector::from(Arc::new(client(&folder.authority, None)));
    let error = connector.connect(ServerName::try_from("localhost").unwrap(), stream).await.unwrap_err();
    let plain = rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType);
    assert_eq!(handshake_error::tls_error(&error), Some(&plain));
}
