//! TLS in front of a server that speaks none.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvorum_certs::{Authority, Certified, Role, Subject};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

/// How long somebody who was refused may take to read why.
const FAREWELL: Duration = Duration::from_secs(1);

/// The way in which a server speaks TLS.
#[derive(Debug, Clone, Copy)]
pub struct Terms {
    /// The one name or address in its certificate.
    pub host: &'static str,
    /// The days for which that is valid; with 0 it has expired.
    pub days: u32,
    /// Whether clients need a certificate.
    pub wants_certificates: bool,
}

impl Default for Terms {
    /// A certificate for 127.0.0.1, and clients need none.
    fn default() -> Self {
        Self { host: "127.0.0.1", days: 30, wants_certificates: false }
    }
}

/// A listener that speaks TLS and passes on what it hears. It has an authority of its own, whose
/// files are in a folder that goes with it.
pub struct Secured {
    addr: String,
    authority: Authority,
    folder: TempDir,
    task: JoinHandle<()>,
}

impl Secured {
    /// Speaks TLS on a free loopback port for the server at `plain`, which is `host:port`.
    ///
    /// # Panics
    /// If no port can be bound or no certificate be made.
    pub async fn start(plain: &str, terms: Terms) -> Self {
        let authority = Authority::new("of a test", 30).expect("the name is plain");
        let hosts = [terms.host.to_owned()];
        let subject = Subject { name: "node", hosts: &hosts, days: terms.days, ..Subject::default() };
        let own = authority.issue(&subject, Role::Member).expect("the names are plain");
        let acceptor = TlsAcceptor::from(Arc::new(config(&authority, &own, terms.wants_certificates)));
        let folder = tempfile::tempdir().expect("there is a folder for temporary files");
        fs::write(folder.path().join("ca.crt"), authority.certified().certificate).expect("it is writable");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port can be bound");
        let addr = listener.local_addr().expect("a bound socket has an address").to_string();
        let plain = plain.to_owned();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(pass_on(acceptor.clone(), stream, plain.clone()));
            }
        });
        Self { addr, authority, folder, task }
    }

    /// `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// The file with the authority's certificate.
    pub fn authority(&self) -> PathBuf {
        self.folder.path().join("ca.crt")
    }

    /// Makes a certificate for a client, which replaces an earlier one of this name, and gives its file
    /// and that of its key.
    ///
    /// # Panics
    /// If none can be made or written.
    pub fn client(&self, name: &str) -> [PathBuf; 2] {
        let subject = Subject { name, days: 30, ..Subject::default() };
        let made = self.authority.issue(&subject, Role::Client).expect("the name is plain");
        let files = ["crt", "key"].map(|end| self.folder.path().join(format!("{name}.{end}")));
        for (path, text) in files.iter().zip([made.certificate, made.key]) {
            fs::write(path, text).expect("the folder is writable");
        }
        files
    }
}

impl Drop for Secured {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[expect(deprecated, reason = "the other provider takes minutes to compile, and clients know both")]
fn config(authority: &Authority, own: &Certified, wants_certificates: bool) -> ServerConfig {
    let certificate = |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("it is PEM");
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring has ciphers for them");
    let builder = if wants_certificates {
        let mut authorities = RootCertStore::empty();
        authorities.add(certificate(&authority.certified().certificate)).expect("it can sign");
        let verifier = WebPkiClientVerifier::builder_with_provider(authorities.into(), provider).build();
        builder.with_client_cert_verifier(verifier.expect("there is an authority"))
    } else {
        builder.with_no_client_auth()
    };
    let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).expect("it is PEM");
    let mut config =
        builder.with_single_cert(vec![certificate(&own.certificate)], key).expect("they are a pair");
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config
}

async fn pass_on(acceptor: TlsAcceptor, stream: TcpStream, plain: String) {
    match acceptor.accept(stream).into_fallible().await {
        Ok(mut stream) => {
            let Ok(mut server) = TcpStream::connect(plain).await else { return };
            // Either side may close whenever it likes.
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut server).await;
        }
        Err((_, mut stream)) => {
            // Closed with something left to read, it would take back what it has said.
            let reading = async {
                stream.shutdown().await?;
                tokio::io::copy(&mut (&mut stream).take(1 << 20), &mut tokio::io::sink()).await
            };
            let _ = tokio::time::timeout(FAREWELL, reading).await;
        }
    }
}
