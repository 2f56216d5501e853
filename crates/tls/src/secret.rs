//! The proof that both ends of a connection know the cluster's secret, which neither of them says.
//!
//! Each end exports the same bytes from its TLS 1.3 session (the channel binding of RFC 9266), and sends an
//! HMAC of them and of its role under the secret. No other connection has these bytes. So somebody in
//! between, who needs a session with each side, can't pass a proof on, and nobody can use one again.
//!
//! The caller proves first. Somebody who only connects is therefore shown nothing to test guesses against.
//!
//! The session is made with the operator's certificates if there are any, so that both count. Otherwise the
//! node that is called shows one that it has made at its start. That one vouches for nothing, so that neither
//! its names nor the clock matter.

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

/// The bytes of one proof, and of a channel binding.
const BYTES: usize = 32;
/// The label by which RFC 9266 exports a channel binding.
const BINDING: &[u8] = b"EXPORTER-Channel-Binding";
/// The roles, so that a proof that is sent back answers nothing.
const CALLER: &[u8] = b"kvorum caller";
const CALLED: &[u8] = b"kvorum called";

/// The cluster's secret, as a node proves it to others and has them prove it.
pub struct ClusterSecret {
    /// Two while one replaces the other, and otherwise the same one twice.
    keys: [Hmac<Sha256>; 2],
    is_demanded: bool,
    /// The name by which the node opens its handshakes.
    name: ServerName<'static>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl ClusterSecret {
    /// The `secret` of the node with the id `node`, and an `other` one that counts as well. Unless it
    /// `is_demanded`, the node also calls those who have none.
    ///
    /// # Errors
    /// When the system gives no random numbers for a key.
    pub fn new(node: u64, secret: &str, other: Option<&str>, is_demanded: bool) -> Result<Arc<Self>, Error> {
        let key = |secret: &str| Hmac::new_from_slice(secret.as_bytes()).expect("a key may have any length");
        let name = format!("node-{node}.kvorum");
        let own = self_signed(&Subject { name: &name, days: 1, ..Subject::default() })?;
        let (made, fits) = ("it was made a moment ago", "the provider knows TLS 1.3");
        let certificate = CertificateDer::from_pem_slice(own.certificate.as_bytes()).expect(made);
        let private = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).expect(made);

        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let server = server.expect(fits).with_no_client_auth();
        let mut server = server.with_single_cert(vec![certificate], private).expect(made);
        server.alpn_protocols = vec![SECRET_PROTOCOL.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let anybody = Arc::new(AnyServer::new(&provider()));
        let client = client.expect(fits).dangerous().with_custom_certificate_verifier(anybody);
        let mut client = client.with_no_client_auth();
        client.alpn_protocols = vec![SECRET_PROTOCOL.to_vec()];
        client.resumption = Resumption::disabled();

        Ok(Arc::new(Self {
            keys: [key(secret), key(other.unwrap_or(secret))],
            is_demanded,
            name: ServerName::try_from(name).expect("letters, digits and a dot are a name"),
            server: Arc::new(server),
            client: Arc::new(client),
        }))
    }

    pub(crate) fn is_demanded(&self) -> bool {
        self.is_demanded
    }

    /// The side of those who accept, where there are no certificates of the operator's.
    pub(crate) fn server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.server)
    }

    /// The side of those who connect, and the name that they open with. It is their own: no host has to be
    /// named, and a capture of the traffic then tells who calls.
    pub(crate) fn client(&self) -> (Arc<ClientConfig>, ServerName<'static>) {
        (Arc::clone(&self.client), self.name.clone())
    }

    /// Proves the secret to the node that is called, and tells whether that one proves it too.
    pub(crate) async fn prove(&self, stream: &mut client::TlsStream<TcpStream>) -> io::Result<bool> {
        let Some(binding) = binding(stream.get_ref().1) else { return Ok(false) };
        let proofs = self.keys.each_ref().map(|key| proof(key, CALLER, &binding).finalize().into_bytes());
        stream.write_all(&proofs.concat()).await?;
        stream.flush().await?;
        let mut answer = [0; BYTES];
        stream.read_exact(&mut answer).await?;
        Ok(self.keys.iter().any(|key| proof(key, CALLED, &binding).verify_slice(&answer).is_ok()))
    }

    /// Tells whether a caller proves the secret, and proves it in turn if so. Others are answered zeros.
    pub(crate) async fn check(&self, stream: &mut server::TlsStream<TcpStream>) -> io::Result<bool> {
        let Some(binding) = binding(stream.get_ref().1) else { return Ok(false) };
        let mut given = [0; 2 * BYTES];
        stream.read_exact(&mut given).await?;
        let shared = self.keys.iter().find(|key| {
            given.chunks(BYTES).any(|given| proof(key, CALLER, &binding).verify_slice(given).is_ok())
        });
        let answer = shared.map(|key| proof(key, CALLED, &binding).finalize().into_bytes());
        stream.write_all(&answer.unwrap_or_default()).await?;
        stream.flush().await?;
        Ok(shared.is_some())
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterSecret").field("is_demanded", &self.is_demanded).finish_non_exhaustive()
    }
}

/// The bytes that the two ends of this session have, and nobody else. Before TLS 1.3, somebody in between
/// could make two sessions have the same.
fn binding<Side>(session: &ConnectionCommon<Side>) -> Option<[u8; BYTES]> {
    let is_recent = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
    session.export_keying_material([0; BYTES], BINDING, None).ok().filter(|_| is_recent)
}

fn proof(key: &Hmac<Sha256>, role: &[u8], binding: &[u8]) -> Hmac<Sha256> {
    key.clone().chain_update(role).chain_update(binding)
}
