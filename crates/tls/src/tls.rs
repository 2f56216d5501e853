//! The configuration of one party's links, kept as its files are.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use kvorum_client_tls::{AnyServer, provider};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{ClientConfig, ServerConfig, SupportedProtocolVersion};

use crate::files::{Contents, Error, Expiry, Files, Material, Part};
use crate::self_signed::SelfSigned;
use crate::verify::{ClientVerifier, Names, ServerVerifier};

static FROM_1_2: [&SupportedProtocolVersion; 2] = [&rustls::version::TLS13, &rustls::version::TLS12];
static ONLY_1_3: [&SupportedProtocolVersion; 1] = [&rustls::version::TLS13];

/// The lowest version of TLS that is spoken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Version {
    /// TLS 1.2, and 1.3 with those who know it.
    #[default]
    Tls12,
    /// TLS 1.3.
    Tls13,
}

impl Version {
    fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        match self {
            Self::Tls12 => &FROM_1_2,
            Self::Tls13 => &ONLY_1_3,
        }
    }
}

/// The terms on which one party is met.
#[expect(clippy::struct_excessive_bools, reason = "each is a term of its own")]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// A name for the party: `clients` or `peers`.
    pub party: &'static str,
    /// Its files.
    pub files: Files,
    /// Has the node make certificate and key by itself, in these files.
    pub self_signed: Option<SelfSigned>,
    /// Whether those who connect must show a certificate, of one of the authorities.
    pub requires_client_cert: bool,
    /// The names that are allowed in certificates of the others.
    pub names: Names,
    /// Whether a certificate says which user its owner is.
    pub names_users: bool,
    /// Whether the party are members, who connect to each other both ways.
    pub are_members: bool,
    /// Whether members that are called prove the cluster's secret. Their certificates need no authority then,
    /// unless one is named.
    pub proves_secret: bool,
    /// The lowest version.
    pub least: Version,
}

/// Configurations that were made of the same files.
#[derive(Debug)]
struct Made {
    server: ServerConfig,
    client: ClientConfig,
    expiries: Vec<Expiry>,
    /// Why others will not accept the node's certificate, if they won't.
    doubt: Option<String>,
}

impl Made {
    fn of(settings: &Settings, contents: &Contents) -> Result<Self, Error> {
        let provider = provider();
        let Material { own, trusted, revoked, expiries, doubt } =
            Material::of(&settings.files, contents, &provider)?;
        let files = &settings.files;
        // Only these two can be wrong: the others were looked at.
        let blamed = files.revoked.as_ref().or(files.authorities.as_ref()).unwrap_or(&files.certificate);
        let versions = settings.least.versions();
        let fits = "the provider knows both versions";

        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider));
        let builder = builder.with_protocol_versions(versions).expect(fits);
        let builder = if settings.requires_client_cert {
            let chains = trusted.authorities().map(|authorities| {
                WebPkiClientVerifier::builder_with_provider(authorities, Arc::clone(&provider))
                    .with_crls(revoked)
                    // An authority without a list has taken nothing back.
                    .allow_unknown_revocation_status()
                    .build()
            });
            builder.with_client_cert_verifier(Arc::new(ClientVerifier {
                trusted: Arc::clone(&trusted),
                chains: chains.transpose().map_err(|error| Error::unusable(blamed, &error))?,
                names: settings.names.clone(),
                serve: settings.are_members,
            }))
        } else {
            builder.with_no_client_auth()
        };
        let mut server = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&own))));
        if settings.requires_client_cert {
            // A session that is taken up again would spare its owner the look at its certificate.
            server.session_storage = Arc::new(NoServerSessionStorage {});
            server.send_tls13_tickets = 0;
        }

        let believes_all =
            (settings.self_signed.is_some() || settings.proves_secret) && files.authorities.is_none();
        let verifier: Arc<dyn ServerCertVerifier> = if believes_all {
            Arc::new(AnyServer::new(&provider))
        } else {
            Arc::new(ServerVerifier { trusted, names: settings.names.clone() })
        };
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .expect(fits)
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(own)));
        // Members that are called show their certificate each time as well.
        client.resumption = Resumption::disabled();
        Ok(Self { server, client, expiries, doubt })
    }
}

/// The outcome of a look at the files.
#[derive(Debug)]
pub enum Look {
    /// They are as they were.
    Same,
    /// All that have changed count from now on.
    Taken,
    /// They have changed since the last look, and may be half written or replaced one after the other.
    Changing,
    /// Some can't be used, and the former ones go on to count in their place.
    Refused(Error),
}

/// The last look at the files.
struct Looked {
    /// Those that count.
    contents: Contents,
    /// Others that were found, and why some could not be read.
    others: Option<(Contents, Option<String>)>,
    /// Whether it was told that some of them don't count.
    is_told: bool,
}

/// TLS as one party is met with it.
pub struct Tls {
    settings: Settings,
    made: ArcSwap<Made>,
    looked: Mutex<Looked>,
    refused: AtomicU64,
}

impl Tls {
    /// Reads the files, or makes the ones that the node is to make.
    ///
    /// # Errors
    /// The first file that can't be used.
    pub fn load(settings: Settings) -> Result<Arc<Self>, Error> {
        if let Some(own) = &settings.self_signed {
            own.ensure(&settings.files)?;
        }
        let contents = settings.files.read()?;
        let made = Made::of(&settings, &contents)?;
        if let Some(doubt) = &made.doubt {
            let certificate = settings.files.certificate.display();
            tracing::warn!(
                listener = settings.party,
                "others will not accept the certificate in {certificate}: {doubt}"
            );
        }
        let made = ArcSwap::from_pointee(made);
        let looked = Mutex::new(Looked { contents, others: None, is_told: false });
        Ok(Arc::new(Self { settings, made, looked, refused: AtomicU64::new(0) }))
    }

    /// Looks at the files, and takes up those that have changed if two looks agree. Each counts by itself,
    /// so that a broken list does not keep a new certificate away. Connections that are open stay.
    pub fn look(&self) -> Look {
        let mut looked = self.looked();
        let (found, mut refusal) = self.read(&looked.contents);
        if refusal.is_none() && found == looked.contents {
            (looked.others, looked.is_told) = (None, false);
            return Look::Same;
        }
        // A part of a list of authorities can be a list too.
        let others = Some((found.clone(), refusal.as_ref().map(ToString::to_string)));
        if looked.others != others {
            (looked.others, looked.is_told) = (others, false);
            return Look::Changing;
        }
        let party = self.settings.party;
        let mut taken = None;
        for part in Part::ALL {
            let next = looked.contents.with(part, &found);
            if next == looked.contents {
                continue;
            }
            match self.make(&next) {
                Ok(made) => {
                    looked.contents = next;
                    taken = Some(made);
                }
                Err(error) => {
                    refusal.get_or_insert(error);
                }
            }
        }
        if let Some(made) = taken {
            self.made.store(Arc::new(made));
            tracing::info!(listener = party, days = self.days_left(), "loaded new certificate files");
        }
        let Some(refusal) = refusal else {
            (looked.others, looked.is_told) = (None, false);
            return Look::Taken;
        };
        if !std::mem::replace(&mut looked.is_told, true) {
            self.refused.fetch_add(1, Ordering::Relaxed);
            tracing::error!(
                listener = party,
                "a new certificate file doesn't count, the former one still does: {refusal}"
            );
        }
        Look::Refused(refusal)
    }

    /// Makes the configurations anew, unless others would accept this node no more.
    fn make(&self, contents: &Contents) -> Result<Made, Error> {
        let made = Made::of(&self.settings, contents)?;
        match &made.doubt {
            Some(doubt) if self.made.load().doubt.is_none() => {
                Err(Error::unusable(&self.settings.files.certificate, doubt))
            }
            _ => Ok(made),
        }
    }

    /// Reads the files, after the node has made those that it is to make. Those that can't be read are
    /// as in `former`.
    fn read(&self, former: &Contents) -> (Contents, Option<Error>) {
        let own = self.settings.self_signed.as_ref();
        let made = own.map_or(Ok(()), |own| own.ensure(&self.settings.files));
        let (found, unread) = self.settings.files.read_anew(former);
        (found, made.err().or(unread))
    }

    fn looked(&self) -> MutexGuard<'_, Looked> {
        // It is written whole or not at all.
        self.looked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The terms.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// How often new files were refused.
    pub fn refused_files(&self) -> u64 {
        self.refused.load(Ordering::Relaxed)
    }

    /// The first end of each owner's certificates.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.made.load().expiries.clone()
    }

    /// The whole days until the node's own certificate ends; negative once it has.
    pub fn days_left(&self) -> i64 {
        let own = self.made.load().expiries.first().copied();
        own.map_or(0, |own| own.seconds_left().div_euclid(86_400))
    }

    /// The side of those who accept, as of now, which speak one of `protocols`.
    pub(crate) fn server(&self, protocols: &[&[u8]]) -> Arc<ServerConfig> {
        let mut server = self.made.load().server.clone();
        server.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(server)
    }

    /// The side of those who connect, as of now, which offer `protocols`.
    pub(crate) fn client(&self, protocols: &[&[u8]]) -> Arc<ClientConfig> {
        let mut client = self.made.load().client.clone();
        client.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Arc::new(client)
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Looks at the files of all parties again and again, for as long as it is polled. Their content
/// counts, and not their times, so that links to others are noticed as well.
pub async fn keep_up_to_date(parties: Vec<Arc<Tls>>, pause: Duration) {
    loop {
        tokio::time::sleep(pause).await;
        for tls in &parties {
            let tls = Arc::clone(tls);
            // A disk may be slow.
            let looked = tokio::task::spawn_blocking(move || tls.look()).await;
            if let Err(error) = looked {
                tracing::error!(%error, "certificate files could not be looked at");
            }
        }
    }
}
