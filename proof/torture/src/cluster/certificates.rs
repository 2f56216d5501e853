//! The certificates of a run whose links speak TLS, and how an operator replaces them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};
use kvorum_certs::{Authority, Certified, Role, Subject};
use kvorum_client_tls::Tls;
use kvorum_rig::dial::Dialer;
use kvorum_rig::links::CLIENTS;

use crate::history::NodeId;

/// Longer than any run, whatever is done to clocks.
const DAYS: u32 = 30;
/// The names and addresses by which nodes are called, through proxies and past them.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// The name of the authority, and of its files.
const AUTHORITY: &str = "authority";
/// The name of the clients' former certificate.
const FORMER: &str = "clients-before";
/// The file with the authority's list of revoked certificates.
const REVOKED: &str = "revoked.pem";
/// The beginning of errors of the authority.
const MAKING: &str = "making certificates";

/// A folder with an authority, what it has signed, and what it has revoked.
#[derive(Debug)]
pub(super) struct Certificates {
    folder: PathBuf,
    /// Those that were replaced and are not revoked yet.
    former: Vec<String>,
}

impl Certificates {
    /// An authority that has revoked nothing, and a certificate for clients.
    pub(super) fn create(folder: PathBuf) -> Result<Self> {
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        let certificates = Self { folder, former: Vec::new() };
        let authority = Authority::new(AUTHORITY, DAYS).context(MAKING)?;
        certificates.save(AUTHORITY, &authority.certified())?;
        certificates.write(REVOKED, &authority.revoke([], DAYS).context(MAKING)?)?;
        certificates.issue(CLIENTS)?;
        Ok(certificates)
    }

    /// The way of clients to nodes that have certificates of this authority.
    pub(super) fn dialer(&self) -> Dialer {
        let [authority, _] = files_of(AUTHORITY).map(|file| self.folder.join(file));
        let showing = |name: &str| {
            let [certificate, key] = files_of(name).map(|file| self.folder.join(file));
            Tls::new().ca(&authority).certificate(certificate, key)
        };
        Dialer::secured(showing(&name_of(CLIENTS))).with_former(showing(FORMER))
    }

    /// Gives a node its first certificate, and the flags by which it uses that on all its links.
    pub(super) fn introduce(&self, node: NodeId) -> Result<Vec<(String, String)>> {
        self.issue(node)?;
        let [certificate, key] = files_of(&name_of(node));
        let [authority, _] = files_of(AUTHORITY);
        let files: [(&str, &str); 8] = [
            ("cert-file", &certificate),
            ("key-file", &key),
            ("trusted-ca-file", &authority),
            ("client-crl-file", REVOKED),
            ("peer-cert-file", &certificate),
            ("peer-key-file", &key),
            ("peer-trusted-ca-file", &authority),
            ("peer-crl-file", REVOKED),
        ];
        let path = |file: &str| self.folder.join(file).to_string_lossy().into_owned();
        Ok(files.map(|(flag, file)| (flag.to_owned(), path(file))).into())
    }

    /// Replaces the certificate of a node, or that of the clients. The former one is still good.
    pub(super) fn replace(&mut self, owner: NodeId) -> Result<()> {
        let former = self.load(&name_of(owner))?;
        if owner == CLIENTS {
            self.save(FORMER, &former)?;
        }
        self.issue(owner)?;
        self.former.push(former.certificate);
        Ok(())
    }

    /// Revokes all certificates that were replaced.
    pub(super) fn revoke_former(&mut self) -> Result<()> {
        let earlier = self.read(REVOKED)?;
        let former = std::mem::take(&mut self.former);
        let list = self.authority()?.revoke_more(&earlier, former.iter().map(String::as_str), DAYS);
        self.write(REVOKED, &list.context(MAKING)?)
    }

    fn issue(&self, owner: NodeId) -> Result<()> {
        let (name, hosts) = (name_of(owner), HOSTS.map(str::to_owned));
        let role = if owner == CLIENTS { Role::Client } else { Role::Member };
        let subject = Subject { name: &name, hosts: &hosts, days: DAYS, ..Subject::default() };
        self.save(&name, &self.authority()?.issue(&subject, role).context(MAKING)?)
    }

    fn authority(&self) -> Result<Authority> {
        Authority::load(&self.load(AUTHORITY)?).context(MAKING)
    }

    fn load(&self, name: &str) -> Result<Certified> {
        let [certificate, key] = files_of(name);
        Ok(Certified { certificate: self.read(&certificate)?, key: self.read(&key)? })
    }

    /// One file after the other, as operators do it: for a moment the two don't belong together.
    fn save(&self, name: &str, certified: &Certified) -> Result<()> {
        let [certificate, key] = files_of(name);
        self.write(&certificate, &certified.certificate)?;
        self.write(&key, &certified.key)
    }

    fn read(&self, file: &str) -> Result<String> {
        let path = self.folder.join(file);
        fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))
    }

    /// Nobody ever sees a part of a file.
    fn write(&self, file: &str, text: &str) -> Result<()> {
        let (path, fresh) = (self.folder.join(file), self.folder.join(format!("{file}.new")));
        let written = fs::write(&fresh, text).and_then(|()| fs::rename(&fresh, &path));
        written.with_context(|| format!("writing {}", path.display()))
    }
}

fn name_of(owner: NodeId) -> String {
    if owner == CLIENTS { "clients".to_owned() } else { format!("node-{owner}") }
}

/// The files with a certificate and its key.
fn files_of(name: &str) -> [String; 2] {
    [format!("{name}.pem"), format!("{name}-key.pem")]
}
