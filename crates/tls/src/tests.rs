//! Members and clients meet each other over real connections, with certificates made for the test.

use std::fs;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use kvorum_certs::{Authority, Certified, Role, Subject};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;

use super::*;

mod pinned_certs;
mod secret;

/// Far beyond what a handshake takes, so that a hang fails instead of waiting.
const PATIENCE: Duration = Duration::from_secs(30);

/// A folder with certificates in it.
struct Folder {
    dir: TempDir,
    authority: Authority,
}

impl Folder {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::new(&dir.path().display().to_string(), 30).unwrap();
        Self { dir, authority }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
    }

    fn issue(&self, name: &str, role: Role, uris: &[&str]) -> Certified {
        let hosts = ["localhost".to_owned(), "127.0.0.1".to_owned()];
        let uris: Vec<_> = uris.iter().map(|uri| (*uri).to_owned()).collect();
        let hosts = if role == Role::Member { &hosts[..] } else { &[] };
        self.authority.issue(&Subject { name, hosts, uris: &uris, days: 30 }, role).unwrap()
    }

    /// Settings with a certificate of a member, which ask for one of the authority.
    fn member(&self, name: &str) -> Settings {
        let own = self.issue(name, Role::Member, &[]);
        let file = |kind: &str| format!("{name}-{kind}.pem");
        self.write(&file("certificate"), &own.certificate);
        self.write(&file("key"), &own.key);
        self.write(&file("authorities"), &self.authority.certified().certificate);
        self.write(&file("revoked"), &self.authority.revoke([], 30).unwrap());
        let files = Files {
            certificate: self.path(&file("certificate")),
            key: self.path(&file("key")),
            authorities: Some(self.path(&file("authorities"))),
            revoked: Some(self.path(&file("revoked"))),
        };
        Settings {
            party: "clients",
            files,
            requires_client_cert: true,
            names_users: true,
            ..Settings::default()
        }
    }
}

/// A client that believes the authority, and shows `own` if it has one.
fn client(authority: &Authority, own: Option<&Certified>) -> ClientConfig {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(authority.certified().certificate.as_bytes()).unwrap()).unwrap();
    let builder = ClientConfig::builder_with_provider(provider());
    let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    match own {
        None => builder.with_no_client_auth(),
        Some(own) => {
            let chain = vec![CertificateDer::from_pem_slice(own.certificate.as_bytes()).unwrap()];
            let key = PrivateKeyDer::from_pem_slice(own.key.as_bytes()).unwrap();
            builder.with_client_auth_cert(chain, key).unwrap()
        }
    }
}

/// A listener and whoever meets those who connect to it.
struct Door {
    acceptor: Arc<Acceptor>,
    refusals: Arc<Refusals>,
    listener: TcpListener,
}

impl Door {
    async fn new(clients: Option<Policy>, peers: Option<Policy>) -> Self {
        let refusals = Arc::<Refusals>::default();
        let acceptor = Acceptor::new("test", &[HTTP_2, HTTP_1], clients, peers, Arc::clone(&refusals));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { acceptor: Arc::new(acceptor), refusals, listener }
    }

    /// Serves clients alone.
    async fn of(tls: &Arc<Tls>) -> Self {
        Self::new(Some(Policy { tls: Some(Arc::clone(tls)), allows_plain_text: false }), None).await
    }

    async fn dial(&self) -> TcpStream {
        TcpStream::connect(self.listener.local_addr().unwrap()).await.unwrap()
    }

    /// The outcome of a connection that `client` makes.
    async fn meet<T>(&self, client: impl Future<Output = T>) -> (Option<Accepted>, T) {
        let accept = async {
            let (stream, _) = self.listener.accept().await.unwrap();
            let mut accepted = self.acceptor.accept(stream).await;
            if let Some(accepted) = &mut accepted {
                accepted.stream.write_all(b"welcome").await.unwrap();
                accepted.stream.shutdown().await.unwrap();
            }
            accepted
        };
        tokio::time::timeout(PATIENCE, async { tokio::join!(accept, client) }).await.expect("it ends in time")
    }

    /// Has a client shake hands, and gives what it was told.
    async fn greet(&self, config: ClientConfig) -> (Option<Accepted>, io::Result<String>) {
        self.meet(async {
            let name = ServerName::try_from("localhost").unwrap();
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(name, self.dial().await).await?;
            let mut told = String::new();
            stream.read_to_string(&mut told).await.map(|_| told)
        })
        .await
    }

    /// The cause for which a client is refused.
    async fn refuses(&self, config: ClientConfig) -> Cause {
        let before = self.refusals.counts();
        let (accepted, told) = self.greet(config).await;
        assert!(accepted.is_none() && told.is_err(), "{accepted:?}: {told:?}");
        let counts = self.refusals.counts();
        counts.into_iter().find(|count| !before.contains(count)).expect("it is counted").0
    }

    /// The certificate that a client is shown.
    async fn shows(&self, config: ClientConfig) -> CertificateDer<'static> {
        let client = async {
            let name = ServerName::try_from("localhost").unwrap();
            let connector = TlsConnector::from(Arc::new(config));
            let mut stream = connector.connect(name, self.dial().await).await.unwrap();
            stream.read_to_end(&mut Vec::new()).await.unwrap();
            stream.get_ref().1.peer_certificates().unwrap()[0].clone()
        };
        self.meet(client).await.1
    }

    async fn accepts(&self, config: ClientConfig) -> Accepted {
        let (accepted, told) = self.greet(config).await;
        assert_eq!(told.unwrap(), "welcome");
        accepted.unwrap()
    }
}

/// Looks at files that were changed, until they count or don't.
fn look(tls: &Tls) -> Look {
    let look = tls.look();
    if matches!(look, Look::Changing) { tls.look() } else { look }
}

#[tokio::test]
async fn a_certificate_says_who_its_owner_is() {
    let folder = Folder::new();
    let tls = Tls::load(folder.member("kv1")).unwrap();
    let door = Door::of(&tls).await;
    let own = folder.issue("billing", Role::Client, &["spiffe://example.org/billing"]);
    let accepted = door.accepts(client(&folder.authority, Some(&own))).await;
    assert_eq!(*accepted.names, ["billing", "spiffe://example.org/billing"]);
    assert!(accepted.is_for_clients && !accepted.is_for_peers && accepted.is_proven);
    assert_eq!(door.refuses(client(&folder.authority, None)).await, Cause::NoCertificate);
    let stranger = Folder::new().issue("billing", Role::Client, &[]);
    assert_eq!(door.refuses(client(&folder.authority, Some(&stranger))).await, Cause::UnknownAuthority);
    let old = Subject { name: "billing", days: 0, ..Subject::default() };
    let old = folder.authority.issue(&old, Role::Client).unwrap();
    assert_eq!(door.refuses(client(&folder.authority, Some(&old))).await, Cause::Expired);
}

#[tokio::test]
async fn names_count_only_if_they_are_to() {
    let folder = Folder::new();
    let tls = Tls::load(Settings { names_users: false, ..folder.member("kv1") }).unwrap();
    let own = folder.issue("billing", Role::Client, &[]);
    assert!(Door::of(&tls).await.accepts(client(&folder.authority, Some(&own))).await.names.is_empty());
}

#[tokio::test]
async fn each_file_counts_once_it_has_changed() {
    let folder = Folder::new();
    let tls = Tls::load(folder.member("kv1")).unwrap();
    let door = Door::of(&tls).await;
    let own = folder.issue("billing", Role::Client, &[]);
    let config = || client(&folder.authority, Some(&own));
    assert!(matches!(look(&tls), Look::Same));

    let first = door.shows(config()).await;

    // Certificate and key, one after the other.
    let next = folder.issue("kv1", Role::Member, &[]);
    folder.write("kv1-certificate.pem", &next.certificate);
    assert!(matches!(tls.look(), Look::Changing), "they don't match for a moment");
    folder.write("kv1-key.pem", &next.key);
    assert!(matches!(look(&tls), Look::Taken));
    assert_eq!(tls.refused_files(), 0);
    let second = door.shows(config()).await;
    let next = CertificateDer::from_pem_slice(next.certificate.as_bytes()).unwrap();
    assert!(second != first && second == next);

    // The revocation list.
    let revoked = folder.authority.revoke([own.certificate.as_str()], 30).unwrap();
    folder.write("kv1-revoked.pem", &revoked);
    assert!(matches!(look(&tls), Look::Taken));
    assert_eq!(door.refuses(config()).await, Cause::Revoked);
    folder.write("kv1-revoked.pem", &folder.authority.revoke([], 30).unwrap());
    assert!(matches!(look(&tls), Look::Taken));
    door.accepts(config()).await;

    // A list that is added behind an older one.
    let none = folder.authority.revoke([], 30).unwrap();
    let revoked = folder.authority.revoke([own.certificate.as_str()], 30).unwrap();
    folder.write("kv1-revoked.pem", &format!("{none}{revoked}"));
    assert!(matches!(look(&tls), Look::Taken));
    assert_eq!(door.refuses(config()).await, Cause::Revoked);

    // One of another authority that has the same name.
    let twin = Authority::new(&folder.dir.path().display().to_string(), 30).unwrap();
    folder.write("kv1-revoked.pem", &twin.revoke([], 30).unwrap());
    assert!(matches!(look(&tls), Look::Taken));
    assert_eq!(door.refuses(config()).await, Cause::List);

    // The authorities.
    folder.write("kv1-revoked.pem", &none);
    assert!(matches!(look(&tls), Look::Taken));
    let other = Folder::new();
    folder.write("kv1-authorities.pem", &other.authority.certified().certificate);
    assert!(matches!(look(&tls), Look::Taken));
    assert_eq!(door.refuses(config()).await, Cause::UnknownAuthority);
    let theirs = other.issue("billing", Role::Client, &[]);
    door.accepts(client(&folder.authority, Some(&theirs))).await;

    // A part of a file counts for nobody, though it could be used.
    let own = folder.authority.certified().certificate;
    folder.write("kv1-authorities.pem", &own);
    assert!(matches!(tls.look(), Look::Changing));
    door.accepts(client(&folder.authority, Some(&theirs))).await;
    folder.write("kv1-authorities.pem", &format!("{own}{}", other.authority.certified().certificate));
    assert!(matches!(tls.look(), Look::Changing));
    assert!(matches!(tls.look(), Look::Taken));
    door.accepts(client(&folder.authority, Some(&theirs))).await;
    door.accepts(config()).await;
}

#[tokio::test]
async fn broken_files_leave_the_former_ones_in_force() {
    let folder = Folder::new();
    let tls = Tls::load(folder.member("kv1")).unwrap();
    let door = Door::of(&tls).await;
    let own = folder.issue("billing", Role::Client, &[]);
    for (nth, name) in (1..).zip(["certificate", "key", "authorities", "revoked"]) {
        let path = folder.path(&format!("kv1-{name}.pem"));
        let before = fs::read(&path).unwrap();
        for broken in [None, Some(""), Some("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n")]
        {
            match broken {
                None => fs::remove_file(&path).unwrap(),
                Some(text) => fs::write(&path, text).unwrap(),
            }
            let Look::Refused(error) = look(&tls) else { panic!("{name} with {broken:?} counts") };
            assert!(error.to_string().contains(&format!("kv1-{name}.pem")), "{error}");
            door.accepts(client(&folder.authority, Some(&own))).await;
        }
        assert!(tls.refused_files() >= nth, "{name}");
        fs::write(&path, before).unwrap();
        assert!(matches!(look(&tls), Look::Same));
    }
}

#[tokio::test]
async fn a_certificate_that_nobody_accepts_does_not_replace_a_good_one() {
    let folder = Folder::new();
    let tls = Tls::load(folder.member("kv1")).unwrap();
    let door = Door::of(&tls).await;
    let own = folder.issue("billing", Role::Client, &[]);
    let first = door.shows(client(&folder.authority, Some(&own))).await;
    let ended = Subject { name: "kv1", hosts: &["localhost".to_owned()], days: 0, ..Subject::default() };
    let ended = folder.authority.issue(&ended, Role::Member).unwrap();
    for (pair, why) in [(ended, "expired"), (folder.issue("kv1", Role::Client, &[]), "serverAuth")] {
        folder.write("kv1-certificate.pem", &pair.certificate);
        folder.write("kv1-key.pem", &pair.key);
        let Look::Refused(error) = look(&tls) else { panic!("it counts") };
        assert!(error.to_string().contains(why), "{error}");
        assert!(door.shows(client(&folder.authority, Some(&own))).await == first);
    }
}

#[tokio::test]
async fn a_broken_list_keeps_no_new_certificate_away() {
    let folder = Folder::new();
    let tls = Tls::load(folder.member("kv1")).unwrap();
    folder.write("kv1-revoked.pem", "x");
    assert!(matches!(look(&tls), Look::Refused(_)));
    assert!(matches!(look(&tls), Look::Refused(_)));
    assert_eq!(tls.refused_files(), 1, "it is told once");
    let next = folder.issue("kv1", Role::Member, &[]);
    folder.write("kv1-certificate.pem", &next.certificate);
    folder.write("kv1-key.pem", &next.key);
    assert!(matches!(look(&tls), Look::Refused(_)));
    assert_eq!(tls.refused_files(), 2, "and again with the next change");
    let own = folder.issue("billing", Role::Client, &[]);
    let shown = Door::of(&tls).await.shows(client(&folder.authority, Some(&own))).await;
    assert!(shown == CertificateDer::from_pem_slice(next.certificate.as_bytes()).unwrap());
}

#[tokio::test]
async fn links_to_other_files_are_noticed() {
    let folder = Folder::new();
    let settings = folder.member("kv1");
    let next = folder.issue("kv1", Role::Member, &[]);
    for (version, pair) in [("a", None), ("b", Some(&next))] {
        fs::create_dir(folder.path(version)).unwrap();
        for (name, text) in [("certificate", pair.map(|it| &it.certificate)), ("key", pair.map(|it| &it.key))]
        {
            let from = folder.path(&format!("kv1-{name}.pem"));
            let text = text.map_or_else(|| fs::read_to_string(from).unwrap(), Clone::clone);
            folder.write(&format!("{version}/{name}.pem"), &text);
        }
    }
    std::os::unix::fs::symlink("a", folder.path("data")).unwrap();
    let (certificate, key) = (folder.path("data/certificate.pem"), folder.path("data/key.pem"));
    let files = Files { certificate, key, ..settings.files.clone() };
    let tls = Tls::load(Settings { files, ..settings }).unwrap();
    std::os::unix::fs::symlink("b", folder.path("next")).unwrap();
    fs::rename(folder.path("next"), folder.path("data")).unwrap();
    assert!(matches!(look(&tls), Look::Taken));
}

#[tokio::test]
async fn allowed_names_keep_others_out() {
    let folder = Folder::new();
    let names = |names| Settings { names, ..folder.member("kv1") };
    let text = |text: &str| vec!["other".to_owned(), text.to_owned()];
    let config = |own: &Certified| client(&folder.authority, Some(own));
    let (member, app) = (folder.issue("kv2", Role::Member, &[]), folder.issue("app", Role::Client, &[]));

    let door = Door::of(&Tls::load(names(Names::Common(text("kv2")))).unwrap()).await;
    door.accepts(config(&member)).await;
    assert_eq!(door.refuses(config(&app)).await, Cause::Name);

    let door = Door::of(&Tls::load(names(Names::Hosts(text("localhost")))).unwrap()).await;
    door.accepts(config(&member)).await;
    assert_eq!(door.refuses(config(&app)).await, Cause::Name);
}

#[tokio::test]
async fn versions_below_the_lowest_are_refused() {
    let folder = Folder::new();
    let settings = Settings { requires_client_cert: false, ..folder.member("kv1") };
    let old = || {
        let builder = ClientConfig::builder_with_provider(provider());
        let mut roots = RootCertStore::empty();
        let authority = folder.authority.certified().certificate;
        roots.add(CertificateDer::from_pem_slice(authority.as_bytes()).unwrap()).unwrap();
        let builder = builder.with_protocol_versions(&[&rustls::version::TLS12]).unwrap();
        builder.with_root_certificates(roots).with_no_client_auth()
    };
    Door::of(&Tls::load(settings.clone()).unwrap()).await.accepts(old()).await;
    let door = Door::of(&Tls::load(Settings { least: Version::Tls13, ..settings }).unwrap()).await;
    assert_eq!(door.refuses(old()).await, Cause::Version);
    door.accepts(client(&folder.authority, None)).await;
}

#[tokio::test]
async fn plain_text_is_answered_in_words_that_its_client_reads() {
    let folder = Folder::new();
    let door = Door::of(&Tls::load(folder.member("kv1")).unwrap()).await;
    let ask = async |bytes: &[u8]| {
        let mut stream = door.dial().await;
        stream.write_all(bytes).await.unwrap();
        let mut answer = String::new();
        let _ = stream.read_to_string(&mut answer).await;
        answer
    };
    let request =
        [b"PUT /v1/kv/a HTTP/1.1\r\nHost: h\r\nContent-Length: 9000\r\n\r\n", &[b'v'; 9_000][..]].concat();
    let (accepted, answer) = door.meet(ask(&request)).await;
    assert!(
        accepted.is_none() && answer.starts_with("HTTP/1.1 400 ") && answer.contains("https://"),
        "{answer}"
    );
    let (accepted, answer) = door.meet(ask(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")).await;
    assert!(accepted.is_none() && answer.is_empty(), "{answer}");
    assert_eq!(door.refusals.counts(), [(Cause::PlainText, 2)]);
}

#[tokio::test]
async fn who_only_looks_whether_somebody_listens_is_not_counted() {
    let folder = Folder::new();
    let door = Door::of(&Tls::load(folder.member("kv1")).unwrap()).await;
    let (accepted, ()) = door.meet(async { drop(door.dial().await) }).await;
    assert!(accepted.is_none() && door.refusals.counts().is_empty());
}

#[tokio::test]
async fn handshakes_have_a_deadline() {
    let folder = Folder::new();
    let tls = Some(Tls::load(folder.member("kv1")).unwrap());
    let refusals = Arc::<Refusals>::default();
    let clients = Some(Policy { tls, allows_plain_text: false });
    let acceptor = Acceptor::new("test", &[HTTP_1], clients, None, Arc::clone(&refusals));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let door =
        Door { acceptor: Arc::new(acceptor.with_patience(Duration::from_millis(50))), refusals, listener };
    for first in [&[][..], &[0x16], &[0x16, 3, 1, 2, 0, 1]] {
        let silent = async {
            let mut stream = door.dial().await;
            stream.write_all(first).await.unwrap();
            let _ = stream.read(&mut [0]).await;
        };
        assert!(door.meet(silent).await.0.is_none());
    }
    assert_eq!(door.refusals.counts(), [(Cause::Silence, 3)]);
}

/// Members that call each other, and how their port is served.
async fn call(caller: &Arc<Tls>, door: &Door, host: &str) -> (Option<Accepted>, Result<String, String>) {
    let connector = Connector::new(Policy { tls: Some(Arc::clone(caller)), allows_plain_text: false }, None);
    door.meet(async {
        let dial = || TcpStream::connect(door.listener.local_addr().unwrap());
        let mut stream = connector.connect(dial, host).await.map_err(|error| error.to_string())?;
        let mut told = String::new();
        match stream.read_to_string(&mut told).await {
            Ok(_) => Ok(told),
            Err(error) => Err(refused_certificate(&error).map_or_else(|| error.to_string(), str::to_owned)),
        }
    })
    .await
}

fn members(settings: Settings) -> Settings {
    Settings { party: "peers", are_members: true, names_users: false, ..settings }
}

#[tokio::test]
async fn members_are_told_from_clients_on_a_common_port() {
    let folder = Folder::new();
    let policy =
        |settings| Some(Policy { tls: Some(Tls::load(settings).unwrap()), allows_plain_text: false });
    let door = Door::new(policy(folder.member("kv1")), policy(members(folder.member("kv1")))).await;
    let app = folder.issue("app", Role::Client, &[]);
    let accepted = door.accepts(client(&folder.authority, Some(&app))).await;
    assert!(accepted.is_for_clients && !accepted.is_for_peers);
    let member = Tls::load(members(folder.member("kv2"))).unwrap();
    let (accepted, told) = call(&member, &door, "localhost").await;
    assert_eq!(told.as_deref(), Ok("welcome"));
    let accepted = accepted.unwrap();
    assert!(accepted.is_for_peers && !accepted.is_for_clients);

    // A client's certificate is no member's, although the same authority has signed it.
    let mut posing = client(&folder.authority, Some(&app));
    posing.alpn_protocols = vec![PEER_PROTOCOL.to_vec()];
    assert_eq!(door.refuses(posing).await, Cause::Purpose);
}

#[tokio::test]
async fn each_member_says_what_is_wrong_with_the_other() {
    let folder = Folder::new();
    let member = |name: &str| members(folder.member(name));
    let load = |settings| Tls::load(settings).unwrap();
    let door_of =
        async |tls| Door::new(None, Some(Policy { tls: Some(tls), allows_plain_text: false })).await;
    let (first, second) = (load(member("kv1")), load(member("kv2")));
    let door = door_of(Arc::clone(&first)).await;

    let (_, told) = call(&second, &door, "kv1.example.org").await;
    let error = told.unwrap_err();
    assert!(error.contains("is for localhost, 127.0.0.1 and not for kv1.example.org"), "{error}");

    let stranger = Folder::new();
    let theirs = load(members(stranger.member("kv3")));
    let (_, told) = call(&theirs, &door, "localhost").await;
    assert!(told.as_ref().is_err_and(|error| error.contains("kv3-authorities.pem")), "{told:?}");
    // It knows the others, who don't know it.
    stranger.write("kv3-authorities.pem", &folder.authority.certified().certificate);
    assert!(matches!(look(&theirs), Look::Taken));
    let (_, told) = call(&theirs, &door, "localhost").await;
    assert!(told.as_ref().is_err_and(|error| error.contains("does not know the authority")), "{told:?}");

    // The list of those who are called counts as well.
    let own = fs::read_to_string(folder.path("kv1-certificate.pem")).unwrap();
    folder.write("kv2-revoked.pem", &folder.authority.revoke([own.as_str()], 30).unwrap());
    assert!(matches!(look(&second), Look::Taken));
    let (_, told) = call(&second, &door, "localhost").await;
    assert!(told.as_ref().is_err_and(|error| error.contains("revoked")), "{told:?}");

    let choosy = load(Settings { names: Names::Common(vec!["kv9".to_owned()]), ..member("kv4") });
    let (_, told) = call(&choosy, &door, "localhost").await;
    assert!(told.as_ref().is_err_and(|error| error.contains("allowed names")), "{told:?}");
}

#[tokio::test]
async fn who_may_speak_plain_text_is_served_beside_the_others() {
    let folder = Folder::new();
    let tls = |settings| Some(Tls::load(settings).unwrap());
    let clients = Policy { tls: tls(folder.member("kv1")), allows_plain_text: false };
    let peers = Policy { tls: tls(members(folder.member("kv1"))), allows_plain_text: true };
    let door = Door::new(Some(clients), Some(peers)).await;
    let (accepted, ()) = door
        .meet(async {
            let mut stream = door.dial().await;
            stream.write_all(b"POST /vote HTTP/1.1\r\n\r\n").await.unwrap();
            let _ = stream.read_to_end(&mut Vec::new()).await;
        })
        .await;
    let accepted = accepted.unwrap();
    assert!(accepted.is_for_peers && !accepted.is_for_clients && matches!(accepted.stream, Stream::Plain(_)));
    let own = folder.issue("app", Role::Client, &[]);
    door.accepts(client(&folder.authority, Some(&own))).await;
}

#[tokio::test]
async fn a_node_makes_its_own_certificate_and_keeps_it_while_it_will_do() {
    use std::os::unix::fs::PermissionsExt as _;

    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (dir.path().join("tls/peer.pem"), dir.path().join("tls/peer-key.pem"));
    let files =
        Files { certificate: certificate.clone(), key: key.clone(), authorities: None, revoked: None };
    let own = |days, hosts: &[&str]| {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let self_signed = Some(SelfSigned { hosts, days });
        members(Settings { files: files.clone(), self_signed, ..Settings::default() })
    };
    let tls = Tls::load(own(365, &["127.0.0.1", "no host"])).unwrap();
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    assert!((364..=365).contains(&tls.days_left()));
    let first = fs::read(&certificate).unwrap();
    Tls::load(own(365, &["127.0.0.1"])).unwrap();
    assert_eq!(fs::read(&certificate).unwrap(), first);
    // Another name, and less time left than a tenth of what it should have.
    for settings in [own(365, &["127.0.0.1", "kv1"]), own(3_651, &["kv1"])] {
        let before = fs::read(&certificate).unwrap();
        Tls::load(settings).unwrap();
        assert_ne!(fs::read(&certificate).unwrap(), before);
    }

    // Others are encrypted with, and not verified.
    let door = Door::new(None, Some(Policy { tls: Some(tls), allows_plain_text: false })).await;
    let stranger = Folder::new();
    let settings = Settings { self_signed: Some(SelfSigned::default()), ..members(stranger.member("kv2")) };
    let files = Files { authorities: None, revoked: None, ..settings.files.clone() };
    let other = Tls::load(Settings { files, requires_client_cert: false, ..settings }).unwrap();
    assert_eq!(call(&other, &door, "elsewhere").await.1.as_deref(), Ok("welcome"));
}

#[test]
fn files_that_can_not_be_used_are_named_at_the_start() {
    let folder = Folder::new();
    let settings = folder.member("kv1");
    let refusal = |change: &dyn Fn(&mut Files)| {
        let mut settings = settings.clone();
        change(&mut settings.files);
        Tls::load(settings).unwrap_err().to_string()
    };
    let missing = refusal(&|files| files.certificate = folder.path("none.pem"));
    assert!(missing.contains("none.pem can't be read: No such file"), "{missing}");
    let own = folder.issue("kv2", Role::Member, &[]);
    folder.write("other-key.pem", &own.key);
    let other = refusal(&|files| files.key = folder.path("other-key.pem"));
    assert!(other.contains("does not belong to the certificate"), "{other}");
    let swapped = refusal(&|files| files.key = files.certificate.clone());
    assert!(swapped.contains("holds no private key"), "{swapped}");
}
