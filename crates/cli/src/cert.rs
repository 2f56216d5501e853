//! `cert`: the certificates of a cluster, for those who have no authority of their own.
//!
//! It works on files alone and speaks to no node.

mod store;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kvorum_certs::{Facts, Purpose, Role};
use serde_json::{Value, json};

use crate::args::{Format, OutputArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, or_dash};
use store::{AUTHORITY, failure};
pub(crate) use store::{Owner, Signed, Store, cannot};

/// The code of failures with certificates.
const FAILED: &str = "certificate";
/// The folder of certificates unless another one is given.
const DEFAULT_FOLDER: &str = "./certs";
/// The client of a first cluster unless one is named.
const FIRST_CLIENT: &str = "client";
/// The user who may do everything.
const ROOT: &str = crate::auth::ROOT;
/// The names by which a machine speaks to itself.
pub(crate) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The longest name that a certificate can have.
const LONGEST_NAME: usize = 64;

pub(crate) const HELP: &str = help!(
    "  kvorum cert --node kv1=10.0.0.1 --node kv2=10.0.0.2 --node kv3=10.0.0.3,kv3.example.org
  kvorum cert --client billing                      one more client, by the same authority
  kvorum cert --node kv1=10.0.0.1 --overwrite       a new certificate, before the old one ends
  kvorum cert show certs/*.crt
  kvorum cert revoke certs/billing.crt

The first call makes an authority, which signs everything else: give its certificate
ca.crt to all, and keep its key ca.key to yourself. A node is known by its name, the
hosts and addresses behind it, and as localhost. Where authentication is enabled, a
client may act as the user of its name: see --client-cert-auth of `kvorum serve`.
For a new cluster, `kvorum setup` makes certificates and all the rest in one go."
);
const SHOW_HELP: &str = help!(
    "  kvorum cert show certs/*.crt
  kvorum cert show /etc/kvorum/kv1.crt --expires-within 30 || echo renew it

With --expires-within the exit code is 4 if one of them ends in so many days, or has."
);
const REVOKE_HELP: &str = help!(
    "  kvorum cert revoke certs/billing.crt
  kvorum cert revoke old/kv2.crt --out /root/certs

The list ca.crl names all that were revoked so far; it is made empty with the authority.
Nodes refuse those that it names: start them with --client-crl-file, and replace the file
when the list has grown."
);

/// Arguments of `cert`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct CertArgs {
    #[command(subcommand)]
    action: Option<CertAction>,
    #[command(flatten)]
    make: MakeArgs,
}

#[derive(Debug, Subcommand)]
enum CertAction {
    /// Tell whom certificates are for, and when they end
    #[command(after_help = SHOW_HELP)]
    Show {
        /// Files with certificates or lists of revoked ones, in PEM
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Exit with 4 if one ends within so many days
        #[arg(long, value_name = "DAYS", value_parser = kvorum_units::days::<u32>)]
        expires_within: Option<u32>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Take certificates back, by a list that nodes are given
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The certificates
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// The folder with the authority that has signed them
        #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER)]
        out: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
struct MakeArgs {
    /// A node that gets a certificate, and further names and addresses under which it is reached;
    /// repeat it for each
    #[arg(long = "node", value_name = "NAME[=HOST,…]", value_parser = parse_owner)]
    nodes: Vec<Owner>,
    /// A client that gets one; repeat it for each [default: `client`, when the authority is made]
    #[arg(long = "client", value_name = "NAME", value_parser = parse_client)]
    clients: Vec<Owner>,
    /// The folder with the authority, where everything is written
    #[arg(long, value_name = "DIR", default_value = DEFAULT_FOLDER)]
    out: PathBuf,
    /// How many days the certificates are valid
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = kvorum_units::bounded(kvorum_units::days::<u32>, 1..=3_650))]
    days: u32,
    /// Replace certificates and keys that are there; the authority stays
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl CertArgs {
    pub(crate) fn format(&self) -> Format {
        match &self.action {
            Some(CertAction::Show { output, .. } | CertAction::Revoke { output, .. }) => output.format,
            None => self.make.output.format,
        }
    }
}

/// Reads `kv1=10.0.0.1,kv1.example.org`.
pub(crate) fn parse_owner(text: &str) -> Result<Owner, String> {
    let (name, hosts) = text.split_once('=').unwrap_or((text, ""));
    let name = parse_name(name)?;
    if name == ROOT {
        return Err(format!("a node called {ROOT} could act as the user {ROOT}; choose another name"));
    }
    let own = Some(name.as_str()).filter(|name| is_host(name));
    let given = hosts.split(',').map(str::trim).filter(|host| !host.is_empty());
    let mut hosts = Vec::new();
    for host in own.into_iter().chain(given).chain(LOOPBACK) {
        if !is_host(host) {
            return Err(format!("{host:?} is no host name or IP address; leave out ports and schemes"));
        }
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    Ok(Owner { name, hosts, role: Role::Member })
}

fn parse_client(text: &str) -> Result<Owner, String> {
    Ok(Owner { name: parse_name(text)?, hosts: Vec::new(), role: Role::Client })
}

/// The name is also that of the files.
fn parse_name(name: &str) -> Result<String, String> {
    let is_plain = |c: char| !c.is_control() && !c.is_whitespace() && !['/', '\\', ',', '='].contains(&c);
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        return Err(format!("{name:?} can't be the name of a file; write a short name such as kv1"));
    }
    if name == AUTHORITY || name.chars().count() > LONGEST_NAME {
        return Err(format!("{name:?} is too long, or the authority's name"));
    }
    Ok(name.to_owned())
}

pub(crate) fn is_host(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || [b'-', b'_'].contains(&byte);
        !label.is_empty() && label.len() < 64 && label.bytes().all(is_plain) && !label.starts_with('-')
    };
    let labels = text.strip_prefix("*.").unwrap_or(text);
    text.parse::<IpAddr>().is_ok()
        || (labels.split('.').all(is_label) && !labels.split('.').all(|label| label.parse::<u32>().is_ok()))
}

pub(crate) fn cert(args: CertArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    match args.action {
        None => make(args.make, io),
        Some(CertAction::Show { files, expires_within, .. }) => show(&files, expires_within, io),
        Some(CertAction::Revoke { files, out, .. }) => revoke(&files, &out, io),
    }
}

fn make(args: MakeArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let MakeArgs { nodes, mut clients, out, days, overwrite, .. } = args;
    if nodes.is_empty() && clients.is_empty() {
        let hint = "name the nodes, as in: kvorum cert --node kv1=10.0.0.1 --node kv2=10.0.0.2";
        return Err(Failure::usage("no certificate is asked for").hint(hint));
    }
    let mut store = Store::open(&out)?;
    let is_first = store.is_new;
    if is_first && clients.is_empty() {
        clients.extend(parse_client(FIRST_CLIENT).ok());
    }
    let owners: Vec<_> = nodes.into_iter().chain(clients).collect();
    let mut names = BTreeSet::new();
    if let Some(twice) = owners.iter().find(|owner| !names.insert(&owner.name)) {
        return Err(Failure::usage(format!("{} is named twice, and has one certificate", twice.name)));
    }
    let signed = store.sign(owners, days, overwrite)?;
    if io.is_json() {
        return io.json(&made_json(&store, &signed));
    }
    let mut rows = Vec::new();
    if is_first {
        let days = store.days.to_string();
        rows.push(row(&store.authority_file(), "the authority", "every node and client", &days));
        rows.push(row(&store.key_file(), "its key, which signs", "nobody", &days));
        rows.push(row(&store.list_file(), "the certificates that it revokes, none yet", "every node", &days));
    }
    for Signed { owner, certificate, key, days } in &signed {
        let (what, whom) = match owner.role {
            Role::Member => (format!("node {}: {}", owner.name, owner.hosts.join(", ")), "that node"),
            Role::Client => (format!("client {}", owner.name), "that client"),
        };
        rows.push(row(certificate, &what, whom, &days.to_string()));
        rows.push(row(key, "its key", whom, ""));
    }
    io.rows(&["FILE", "PURPOSE", "USED BY", "DAYS"], rows)?;
    next_steps(&store, &signed, io)
}

fn row(path: &Path, what: &str, whom: &str, days: &str) -> Vec<String> {
    vec![path.display().to_string(), what.to_owned(), whom.to_owned(), days.to_owned()]
}

/// Tells the options with which nodes and clients then work.
fn next_steps(store: &Store, signed: &[Signed], io: &mut Io<'_>) -> Result<(), Failure> {
    let (authority, list) = (store.authority_file(), store.list_file());
    let of = |role| signed.iter().filter(move |signed| signed.owner.role == role);
    if of(Role::Member).next().is_some() {
        io.line("\nAdd to `kvorum serve`, with the paths that the files have there:\n")?;
    }
    for Signed { owner, certificate, key, .. } in of(Role::Member) {
        io.line(&format!(
            "  {}  --cert-file {} --key-file {} --trusted-ca-file {} --client-crl-file {}",
            owner.name,
            certificate.display(),
            key.display(),
            authority.display(),
            list.display()
        ))?;
    }
    if of(Role::Member).next().is_some() {
        io.line("\nWith a --peer-addr, give the same files to --peer-cert-file, --peer-key-file,")?;
        io.line("--peer-trusted-ca-file and --peer-client-crl-file too.")?;
    }
    if let Some(client) = of(Role::Client).next() {
        io.line(&format!("\nClients speak to them with:\n\n{}", exports(&authority, client)))?;
        let (certificate, key) = (client.certificate.display(), client.key.display());
        io.line(&format!(
            "\nFor the console, a browser has to trust {}. Where nodes have --trusted-ca-file, it also\n\
             needs a client's certificate, which it imports from this file:\n\n  \
             openssl pkcs12 -export -in {certificate} -inkey {key} -out {}",
            authority.display(),
            client.certificate.with_extension("p12").display()
        ))?;
    }
    Ok(())
}

/// The lines by which a shell's commands show a certificate.
fn exports(authority: &Path, client: &Signed) -> String {
    let lines = [
        ("KVORUM_CACERT", authority),
        ("KVORUM_CERT", client.certificate.as_path()),
        ("KVORUM_KEY", client.key.as_path()),
    ];
    lines.map(|(name, path)| format!("  export {name}={}", path.display())).join("\n")
}

fn made_json(store: &Store, signed: &[Signed]) -> Value {
    let certificates: Vec<_> = signed
        .iter()
        .map(|Signed { owner, certificate, key, days }| {
            json!({
                "name": owner.name,
                "role": if owner.role == Role::Member { "node" } else { "client" },
                "hosts": owner.hosts,
                "certificate": certificate,
                "key": key,
                "days": days,
            })
        })
        .collect();
    let authority = json!({
        "certificate": store.authority_file(),
        "key": store.key_file(),
        "list": store.list_file(),
        "days": store.days,
    });
    json!({ "ca": authority, "certificates": certificates })
}

fn read(path: &Path) -> Result<String, Failure> {
    std::fs::read_to_string(path).map_err(|error| cannot("read", path, &error))
}

fn show(files: &[PathBuf], expires_within: Option<u32>, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut found = Vec::new();
    for path in files {
        let facts = Facts::read(&read(path)?);
        let facts = facts.map_err(|error| failure(format!("{}: {error}", path.display())))?;
        found.extend(facts.into_iter().map(|facts| (path, facts)));
    }
    let ends = |facts: &Facts| facts.end.map(|end| end.date().to_string());
    if io.is_json() {
        let shown = found.iter().map(|(path, facts)| {
            let shown = json!({
                "file": path,
                "purpose": purpose(facts),
                "name": facts.name,
                "names": facts.names,
                "issuer": facts.issuer,
                "expires": ends(facts),
                "days": facts.days(),
            });
            let revoked = if let Purpose::Revocations(count) = facts.purpose { Some(count) } else { None };
            Object::new(shown).some("revoked", revoked)
        });
        io.json(&json!({ "certificates": shown.collect::<Vec<_>>() }))?;
    } else {
        let rows = found.iter().map(|(path, facts)| {
            let days =
                facts.days().map(|days| if days < 0 { "expired".to_owned() } else { days.to_string() });
            let what = match facts.purpose {
                Purpose::Revocations(count) => format!("{count} revoked"),
                Purpose::Authority | Purpose::Server | Purpose::Client => {
                    format!("{} {}", purpose(facts), facts.name)
                }
            };
            vec![
                path.display().to_string(),
                what,
                or_dash(Some(facts.names.join(", ")).filter(|names| !names.is_empty())),
                facts.issuer.clone(),
                or_dash(ends(facts)),
                or_dash(days),
            ]
        });
        io.rows(&["FILE", "PURPOSE", "NAMES", "ISSUER", "EXPIRES", "DAYS"], rows)?;
    }
    let is_near =
        |limit: u32| found.iter().any(|(_, facts)| facts.days().is_some_and(|days| days < limit.into()));
    if expires_within.is_some_and(is_near) { Err(Failure::Quiet(Exit::ConditionFailed)) } else { Ok(()) }
}

fn purpose(facts: &Facts) -> &'static str {
    match facts.purpose {
        Purpose::Authority => "ca",
        Purpose::Server => "node",
        Purpose::Client => "client",
        Purpose::Revocations(_) => "revocations",
    }
}

fn revoke(files: &[PathBuf], out: &Path, io: &mut Io<'_>) -> Result<(), Failure> {
    let certificates = files.iter().map(|path| read(path)).collect::<Result<Vec<_>, _>>()?;
    let store = Store::open(out)?;
    if store.is_new {
        let message = format!("there is no authority in {}", out.display());
        return Err(failure(message).hint("name the folder where it is with --out"));
    }
    let list = store.revoke(&certificates)?;
    let shown = list.display();
    let text = format!(
        "{shown} takes {} back; give it to every node (--client-crl-file, --peer-client-crl-file)",
        if files.len() == 1 { "the certificate" } else { "the certificates" }
    );
    io.done(&text, &json!({ "list": list, "revoked": files }))
}

#[cfg(test)]
mod tests;
