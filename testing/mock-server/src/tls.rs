//! TLS-terminating proxy for a plaintext server.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvorum_certs::{CertAndKey, CertificateAuthority, Role, Subject};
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

/// How long a rejected client has to read the TLS alert.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// TLS settings of the proxy.
#[derive(Debug, Clone, Copy)]
pub struct TlsSettings {
    /// The only host name or address in the server certificate.
    pub host: &'static str,
    /// Validity of the certificate in days; 0 means already expired.
    pub days: u32,
    /// Whether clients must present a certificate (mTLS).
    pub require_client_cert: bool,
}

impl Default for TlsSettings {
    /// Returns settings with a certificate for 127.0.0.1 and no client authentication.
    fn default() -> Self {
        Self { host: "127.0.0.1", days: 30, require_client_cert: false }
    }
}

/// A listener that terminates TLS and forwards the plaintext. It has its own CA, whose files live in a
/// temporary directory that is removed on drop.
pub struct TlsProxy {
    addr: String,
    ca: CertificateAuthority,
    dir: TempDir,
    task: JoinHandle<()>,
}

impl TlsProxy {
    /// Starts a proxy on a free loopback port for the server at `upstream` (`host:port`).
    ///
    /// # Panics
    /// If no port can be bound or no certificate can be issued.
    pub async fn start(upstream: &str, settings: TlsSettings) -> Self {
        let ca = CertificateAuthority::new("of a test", 30).expect("the CA name is valid");
        let hosts = [settings.host.to_owned()];
        let subject = Subject { name: "node", hosts: &hosts, days: settings.days, ..Subject::default() };
        let server_cert = ca.issue(&subject, Role::Member).expect("the subject names are valid");
        let acceptor = TlsAcceptor::from(Arc::new(config(&ca, &server_cert, settings.require_client_cert)));
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        fs::write(dir.path().join("ca.crt"), ca.cert_and_key().certificate)
            .expect("the directory is writable");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a loopback port can be bound");
        let addr = listener.local_addr().expect("a bound socket has an address").to_string();
        let upstream = upstream.to_owned();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                connections.spawn(forward(acceptor.clone(), stream, upstream.clone()));
            }
        });
        Self { addr, ca, dir, task }
    }

    /// Returns the listen address as `host:port`.
    pub fn addr(&self) -> &str {
        &self.addr
    }

    /// Returns the path of the CA certificate.
    pub fn ca(&self) -> PathBuf {
        self.dir.path().join("ca.crt")
    }

    /// Issues a client certificate, replacing any earlier one for `name`, and returns the paths of the
    /// certificate and its key.
    ///
    /// # Panics
    /// If the certificate cannot be issued or written.
    pub fn client(&self, name: &str) -> [PathBuf; 2] {
        let subject = Subject { name, days: 30, ..Subject::default() };
        let issued = self.ca.issue(&subject, Role::Client).expect("the subject name is valid");
        let files = ["crt", "key"].map(|extension| self.dir.path().join(format!("{name}.{extension}")));
        for (path, text) in files.iter().zip([issued.certificate, issued.key]) {
            fs::write(path, text).expect("the directory is writable");
        }
        files
    }
}

impl Drop for TlsProxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[expect(deprecated, reason = "the other provider takes minutes to compile, and clients support both")]
fn config(ca: &CertificateAuthority, server_cert: &CertAndKey, require_client_cert: bool) -> ServerConfig {
    let certificate =
        |text: &str| CertificateDer::from_pem_slice(text.as_bytes()).expect("the certificate is valid PEM");
    let provider = Arc::new(ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .expect("ring supports the default TLS versions");
    let builder = if require_client_cert {
        let mut roots = RootCertStore::empty();
        roots.add(certificate(&ca.cert_and_key().certificate)).expect("the CA certificate is valid");
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider).build();
        builder.with_client_cert_verifier(verifier.expect("the root store is not empty"))
    } else {
        builder.with_no_client_auth()
    };
    let key = PrivateKeyDer::from_pem_slice(server_cert.key.as_bytes()).expect("the key is valid PEM");
    let mut config = builder
        .with_single_cert(vec![certificate(&server_cert.certificate)], key)
        .expect("the key matches the certificate");
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    config
}

async fn forward(acceptor: TlsAcceptor, stream: TcpStream, upstream: String) {
    match acceptor.accept(stream).into_fallible().await {
        Ok(mut stream) => {
            let Ok(mut server) = TcpStream::connect(upstream).await else { return };
            // Either side may close at any time.
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut server).await;
        }
        Err((_, mut stream)) => {
            // Closing with unread data would send a RST, which discards the alert.
            let drain = async {
                stream.shutdown().await?;
                tokio::io::copy(&mut (&mut stream).take(1 << 20), &mut tokio::io::sink()).await
            };
            let _ = tokio::time::timeout(LINGER_TIMEOUT, drain).await;
        }
    }
}
