//! Mutual authentication with the cluster secret, without sending the secret itself.
//!
//! Both ends export the same bytes from their TLS 1.3 session (the channel binding of RFC 9266). Each sends a
//! proof: an HMAC of its role and those bytes, keyed with the secret. The bytes are unique to the connection,
//! so a proof cannot be replayed, and a man in the middle, who needs a separate session with each side,
//! cannot relay it.
//!
//! The client sends its proof first. An attacker who merely connects therefore gets nothing to test guesses
//! against.
//!
//! The session uses the operator's certificates if there are any, so that both checks apply. Otherwise the
//! server presents a self-signed certificate generated at startup. That certificate is not verified, so
//! neither its names nor the clock matter.

use std::io;
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use kvorum_certs::{Subject, self_signed};
use kvorum_client_tls::{AnyServer, provider};
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::NoServerSessionStorage;
use rustls::version::TLS13;
use rustls::{ClientConfig, ConnectionCommon, ProtocolVersion, ServerConfig};
use sha2::Sha256;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::{client, server};

use crate::SECRET_PROTOCOL;
use crate::files::Error;
use crate::socket::Socket;

/// Size of a proof, and of the channel binding.
const PROOF_BYTES: usize = 32;
/// The exporter label that RFC 9266 defines for channel binding.
const BINDING_LABEL: &[u8] = b"EXPORTER-Channel-Binding";
/// Role labels, which prevent a proof from being reflected back to its sender.
const CLIENT_ROLE: &[u8] = b"kvorum caller";
const SERVER_ROLE: &[u8] = b"kvorum called";

/// The cluster secret, with which peers authenticate each other.
pub struct ClusterSecret {
    /// Both secrets during a rotation; otherwise the same secret twice.
    keys: [Hmac<Sha256>; 2],
    is_required: bool,
    /// The SNI name that this node sends in its handshakes.
    name: ServerName<'static>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl ClusterSecret {
    /// Creates the authenticator for node `node`. `other` is a second secret that is also accepted, for
    /// rotation. Unless `is_required` is set, the node also connects to peers that have no secret.
    ///
    /// # Errors
    /// [`Error`] if the OS provides no randomness for generating the certificate's key.
    pub fn new(node: u64, secret: &str, other: Option<&str>, is_required: bool) -> Result<Arc<Self>, Error> {
        let key =
            |secret: &str| Hmac::new_from_slice(secret.as_bytes()).expect("HMAC accepts keys of any length");
        let name = format!("node-{node}.kvorum");
        let own = self_signed(&Subject { name: &name, days: 1, ..Subject::default() })?;
        let generated = "it was just generated";
        let supported = "the provider supports TLS 1.3";
        let certificate = CertificateDer::from_pem_slice(own.certificate.as_bytes()).expect(generated);
        let private = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).expect(generated);

        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let server = server.expect(supported).with_no_client_auth();
        let mut server = server.with_single_cert(vec![certificate], private).expect(generated);
        server.alpn_protocols = vec![SECRET_PROTOCOL.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        // The secret authenticates the peer, so its self-signed certificate is not verified.
        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let no_verification = Arc::new(AnyServer::new(&provider()));
        let client = client.expect(supported).dangerous().with_custom_certificate_verifier(no_verification);
        let mut client = client.with_no_client_auth();
        client.alpn_protocols = vec![SECRET_PROTOCOL.to_vec()];
        client.resumption = Resumption::disabled();

        Ok(Arc::new(Self {
            keys: [key(secret), key(other.unwrap_or(secret))],
            is_required,
            name: ServerName::try_from(name).expect("letters, digits and a dot form a valid DNS name"),
            server: Arc::new(server),
            client: Arc::new(client),
        }))
    }

    pub(crate) fn is_required(&self) -> bool {
        self.is_required
    }

    /// Returns the server configuration for use without operator-provided certificates.
    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// Returns the client configuration and the SNI name to send. The name is this node's own: no host needs
    /// to be named, and a packet capture then shows which node is connecting.
    pub(crate) fn client(&self) -> (Arc<ClientConfig>, ServerName<'static>) {
        (Arc::clone(&self.client), self.name.clone())
    }

    /// Client side: sends this node's proof, and returns whether the server's proof is valid.
    pub(crate) async fn authenticate_as_client(
        &self,
        stream: &mut client::TlsStream<TcpStream>,
    ) -> io::Result<bool> {
        let Some(binding) = binding(stream.get_ref().1) else { return Ok(false) };
        let proofs =
            self.keys.each_ref().map(|key| proof(key, CLIENT_ROLE, &binding).finalize().into_bytes());
        stream.write_all(&proofs.concat()).await?;
        stream.flush().await?;
        let mut response = [0; PROOF_BYTES];
        stream.read_exact(&mut response).await?;
        Ok(self.keys.iter().any(|key| proof(key, SERVER_ROLE, &binding).verify_slice(&response).is_ok()))
    }

    /// Server side: returns whether the client's proof is valid. Responds with this node's proof if so, and
    /// with zeros otherwise.
    pub(crate) async fn authenticate_as_server(
        &self,
        stream: &mut server::TlsStream<impl Socket>,
    ) -> io::Result<bool> {
        let Some(binding) = binding(stream.get_ref().1) else { return Ok(false) };
        let mut received = [0; 2 * PROOF_BYTES];
        stream.read_exact(&mut received).await?;
        let shared = self.keys.iter().find(|key| {
            received
                .chunks(PROOF_BYTES)
                .any(|received| proof(key, CLIENT_ROLE, &binding).verify_slice(received).is_ok())
        });
        let response = shared.map(|key| proof(key, SERVER_ROLE, &binding).finalize().into_bytes());
        stream.write_all(&response.unwrap_or_default()).await?;
        stream.flush().await?;
        Ok(shared.is_some())
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterSecret").field("is_required", &self.is_required).finish_non_exhaustive()
    }
}

/// Exports the session's channel binding, which only its two ends know. Returns `None` before TLS 1.3, where
/// a man in the middle could give two sessions the same value.
fn binding<Side>(session: &ConnectionCommon<Side>) -> Option<[u8; PROOF_BYTES]> {
    if session.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
        return None;
    }
    session.export_keying_material([0; PROOF_BYTES], BINDING_LABEL, None).ok()
}

fn proof(key: &Hmac<Sha256>, role: &[u8], binding: &[u8]) -> Hmac<Sha256> {
    key.clone().chain_update(role).chain_update(binding)
}
