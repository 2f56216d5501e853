//! `cert`: creates a cluster's CA and certificates, for operators without their own PKI.
//!
//! It only works on files, and never connects to a node.

mod store;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use kvorum_certs::{CertInfo, Purpose, Role};
use serde_json::{Value, json};

use crate::args::{Format, OutputArgs, help};
use crate::failure::{Exit, Failure};
use crate::output::{Io, Object, or_dash, shell_quote_path};
use store::{CA_NAME, failure};
pub(crate) use store::{CertDir, Issued, Owner, io_failure};

/// Error code for problems with certificates.
const CERT_ERROR: &str = "certificate";
/// Default certificate directory.
const DEFAULT_DIR: &str = "./certs";
/// Name of the client certificate created with a new CA, unless one is specified.
const DEFAULT_CLIENT: &str = "client";
/// The superuser's name.
const ROOT: &str = crate::auth::ROOT;
/// Loopback names, included in every node certificate.
pub(crate) const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// Maximum length of a common name.
const MAX_NAME_CHARS: usize = 64;

pub(crate) const HELP: &str = help!(
    "  kvorum cert --node kv1=10.0.0.1 --node kv2=10.0.0.2 --node kv3=10.0.0.3,kv3.example.org
  kvorum cert --client billing                      another client, from the same CA
  kvorum cert --node kv1=10.0.0.1 --overwrite       renew a certificate before it expires
  kvorum cert show certs/*.crt
  kvorum cert revoke certs/billing.crt

The first run creates a CA, which signs everything else: distribute its certificate ca.crt,
and keep its key ca.key private. A node's certificate is valid for its name, the hosts and
addresses listed after it, and localhost. With authentication enabled, a client certificate
can authenticate the user of the same name: see --client-cert-auth of `kvorum serve`.

For a new cluster, `kvorum setup` generates the certificates and everything else in one step."
);
const SHOW_HELP: &str = help!(
    "  kvorum cert show certs/*.crt
  kvorum cert show /etc/kvorum/kv1.crt --expires-within 30 || echo renew it

With --expires-within the exit code is 4 if any has expired or expires within that many days."
);
const REVOKE_HELP: &str = help!(
    "  kvorum cert revoke certs/billing.crt
  kvorum cert revoke old/kv2.crt --out /root/certs

The certificate revocation list (CRL) ca.crl is created empty with the CA, and lists everything
revoked since. Nodes reject the certificates in it: start them with --client-crl-file, and
replace that file after each revocation."
);

/// Arguments of `cert`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct CertArgs {
    #[command(subcommand)]
    action: Option<CertAction>,
    #[command(flatten)]
    issue: IssueArgs,
}

#[derive(Debug, Subcommand)]
enum CertAction {
    /// Show the subjects and expiry dates of certificates
    #[command(after_help = SHOW_HELP)]
    Show {
        /// PEM files with certificates or CRLs
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// Exit with 4 if any expires within this many days
        #[arg(long, value_name = "DAYS", value_parser = kvorum_units::days::<u32>)]
        expires_within: Option<u32>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Revoke certificates by adding them to the CRL
    #[command(after_help = REVOKE_HELP)]
    Revoke {
        /// The certificates to revoke
        #[arg(value_name = "FILE", required = true)]
        files: Vec<PathBuf>,
        /// The directory of the CA that issued them
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        out: PathBuf,
        #[command(flatten)]
        output: OutputArgs,
    },
}

#[derive(Debug, Args)]
struct IssueArgs {
    /// Issue a node certificate, with additional host names and IP addresses (repeatable)
    #[arg(long = "node", value_name = "NAME[=HOST,…]", value_parser = parse_owner)]
    nodes: Vec<Owner>,
    /// Issue a client certificate (repeatable) [default: `client`, when the CA is created]
    #[arg(long = "client", value_name = "NAME", value_parser = parse_client)]
    clients: Vec<Owner>,
    /// The directory of the CA, to which all files are written
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
    out: PathBuf,
    /// Validity of the certificates, in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = kvorum_units::bounded(kvorum_units::days::<u32>, 1..=3_650))]
    days: u32,
    /// Overwrite existing certificates and keys; the CA is kept
    #[arg(long)]
    overwrite: bool,
    #[command(flatten)]
    output: OutputArgs,
}

impl CertArgs {
    pub(crate) fn format(&self) -> Format {
        match &self.action {
            Some(CertAction::Show { output, .. } | CertAction::Revoke { output, .. }) => output.format,
            None => self.issue.output.format,
        }
    }
}

/// Parses `kv1=10.0.0.1,kv1.example.org`.
pub(crate) fn parse_owner(text: &str) -> Result<Owner, String> {
    let (name, hosts) = text.split_once('=').unwrap_or((text, ""));
    let name = parse_name(name)?;
    if name == ROOT {
        return Err(format!(
            "a node named {ROOT} could authenticate as the user {ROOT}; choose another name"
        ));
    }
    let own = Some(name.as_str()).filter(|name| is_host(name));
    let given = hosts.split(',').map(str::trim).filter(|host| !host.is_empty());
    let mut hosts = Vec::new();
    for host in own.into_iter().chain(given).chain(LOOPBACK) {
        if !is_host(host) {
            return Err(format!("{host:?} is not a host name or IP address; omit ports and schemes"));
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

/// Validates a certificate name, which is also used for its files.
fn parse_name(name: &str) -> Result<String, String> {
    let is_plain = |c: char| !c.is_control() && !c.is_whitespace() && !['/', '\\', ',', '='].contains(&c);
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        return Err(format!("{name:?} is not a valid file name; use a short name such as kv1"));
    }
    if name == CA_NAME || name.chars().count() > MAX_NAME_CHARS {
        return Err(format!("{name:?} is too long, or reserved for the CA"));
    }
    Ok(name.to_owned())
}

pub(crate) fn is_host(text: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        !label.is_empty() && label.len() < 64 && label.bytes().all(is_plain) && !label.starts_with('-')
    };
    let labels = text.strip_prefix("*.").unwrap_or(text);
    text.parse::<IpAddr>().is_ok()
        || (labels.split('.').all(is_label) && !labels.split('.').all(|label| label.parse::<u32>().is_ok()))
}

pub(crate) fn cert(args: CertArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    match args.action {
        None => issue(args.issue, io),
        Some(CertAction::Show { files, expires_within, .. }) => show(&files, expires_within, io),
        Some(CertAction::Revoke { files, out, .. }) => revoke(&files, &out, io),
    }
}

fn issue(args: IssueArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    let IssueArgs { nodes, mut clients, out, days, overwrite, .. } = args;
    if nodes.is_empty() && clients.is_empty() {
        let hint = "specify the nodes, as in: kvorum cert --node kv1=10.0.0.1 --node kv2=10.0.0.2";
        return Err(Failure::usage("no certificate was requested").hint(hint));
    }

    // A new CA also gets a default client certificate, unless others are requested.
    let mut store = CertDir::open(&out)?;
    let is_first = store.is_new;
    if is_first && clients.is_empty() {
        clients.extend(parse_client(DEFAULT_CLIENT).ok());
    }

    let owners: Vec<_> = nodes.into_iter().chain(clients).collect();
    let mut names = BTreeSet::new();
    if let Some(duplicate) = owners.iter().find(|owner| !names.insert(&owner.name)) {
        return Err(Failure::usage(format!(
            "{} is specified twice, but can have only one certificate",
            duplicate.name
        )));
    }

    let signed = store.sign(owners, days, overwrite)?;
    if io.is_json() {
        return io.json(&issued_json(&store, &signed));
    }

    // List the new files. Those of the CA are new only on the first run.
    let mut rows = Vec::new();
    if is_first {
        let days = store.days.to_string();
        rows.push(row(&store.ca_file(), "CA certificate", "every node and client", &days));
        rows.push(row(&store.key_file(), "CA private key", "keep private", &days));
        rows.push(row(&store.crl_file(), "revocation list, initially empty", "every node", &days));
    }
    for Issued { owner, certificate, key, days } in &signed {
        let (what, used_by) = match owner.role {
            Role::Member => (format!("node {}: {}", owner.name, owner.hosts.join(", ")), "that node"),
            Role::Client => (format!("client {}", owner.name), "that client"),
        };
        rows.push(row(certificate, &what, used_by, &days.to_string()));
        rows.push(row(key, "its private key", used_by, ""));
    }
    io.rows(&["FILE", "PURPOSE", "USED BY", "DAYS"], rows)?;
    next_steps(&store, &signed, io)
}

fn row(path: &Path, what: &str, used_by: &str, days: &str) -> Vec<String> {
    vec![path.display().to_string(), what.to_owned(), used_by.to_owned(), days.to_owned()]
}

/// Prints the options with which nodes and clients use the new files.
fn next_steps(store: &CertDir, signed: &[Issued], io: &mut Io<'_>) -> Result<(), Failure> {
    let ca = store.ca_file();
    let crl = store.crl_file();
    let with_role = |role| signed.iter().filter(move |signed| signed.owner.role == role);

    if with_role(Role::Member).next().is_some() {
        io.lines("\nAdd to `kvorum serve`, using the files' paths on each node:\n")?;
    }
    for Issued { owner, certificate, key, .. } in with_role(Role::Member) {
        io.line(&format!(
            "  {}  --cert-file {} --key-file {} --trusted-ca-file {} --client-crl-file {}",
            owner.name,
            shell_quote_path(certificate),
            shell_quote_path(key),
            shell_quote_path(&ca),
            shell_quote_path(&crl)
        ))?;
    }
    if with_role(Role::Member).next().is_some() {
        io.lines("\nWith --peer-addr, pass the same files to --peer-cert-file, --peer-key-file,")?;
        io.line("--peer-trusted-ca-file and --peer-client-crl-file too.")?;
    }

    if let Some(client) = with_role(Role::Client).next() {
        io.lines(&format!("\nClients connect with:\n\n{}", exports(&ca, client)))?;
        let certificate = shell_quote_path(&client.certificate);
        let key = shell_quote_path(&client.key);
        io.lines(&format!(
            "\nFor the console, a browser must trust {}. If nodes have --trusted-ca-file, it also\n\
             needs a client certificate, which it can import from this file:\n\n  \
             openssl pkcs12 -export -in {certificate} -inkey {key} -out {}",
            shell_quote_path(&ca),
            shell_quote_path(&client.certificate.with_extension("p12"))
        ))?;
    }
    Ok(())
}

/// Returns the shell `export` lines that make commands use a client certificate.
fn exports(ca: &Path, client: &Issued) -> String {
    let lines = [
        ("KVORUM_CACERT", ca),
        ("KVORUM_CERT", client.certificate.as_path()),
        ("KVORUM_KEY", client.key.as_path()),
    ];
    lines.map(|(name, path)| format!("  export {name}={}", shell_quote_path(path))).join("\n")
}

fn issued_json(store: &CertDir, signed: &[Issued]) -> Value {
    let certificates: Vec<_> = signed
        .iter()
        .map(|Issued { owner, certificate, key, days }| {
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
    let ca = json!({
        "certificate": store.ca_file(),
        "key": store.key_file(),
        "list": store.crl_file(),
        "days": store.days,
    });
    json!({ "ca": ca, "certificates": certificates })
}

fn read(path: &Path) -> Result<String, Failure> {
    kvorum_text_file::read_pem(path).map_err(|error| io_failure("read", path, &error))
}

fn show(files: &[PathBuf], expires_within: Option<u32>, io: &mut Io<'_>) -> Result<(), Failure> {
    let mut found = Vec::new();
    for path in files {
        let info = CertInfo::read(&read(path)?);
        let info = info.map_err(|error| failure(format!("{}: {error}", path.display())))?;
        found.extend(info.into_iter().map(|info| (path, info)));
    }

    if io.is_json() {
        let shown: Vec<_> = found.iter().map(|(path, info)| info_json(path, info)).collect();
        io.json(&json!({ "certificates": shown }))?;
    } else {
        let rows = found.iter().map(|(path, info)| info_row(path, info));
        io.rows(&["FILE", "PURPOSE", "NAMES", "ISSUER", "EXPIRES", "DAYS"], rows)?;
    }

    // The exit code lets a script check for certificates that expire soon.
    if let Some(limit) = expires_within
        && found.iter().any(|(_, info)| info.days_remaining().is_some_and(|days| days < limit.into()))
    {
        return Err(Failure::Quiet(Exit::ConditionFailed));
    }
    Ok(())
}

fn info_json(path: &Path, info: &CertInfo) -> Object {
    let shown = json!({
        "file": path,
        "purpose": purpose(info),
        "name": info.name,
        "names": info.names,
        "issuer": info.issuer,
        "expires": expiry_date(info),
        "days": info.days_remaining(),
    });
    let revoked = if let Purpose::Revocations(count) = info.purpose { Some(count) } else { None };
    Object::new(shown).some("revoked", revoked)
}

fn info_row(path: &Path, info: &CertInfo) -> Vec<String> {
    let days =
        info.days_remaining().map(|days| if days < 0 { "expired".to_owned() } else { days.to_string() });
    let what = match info.purpose {
        Purpose::Revocations(count) => format!("{count} revoked"),
        Purpose::Ca | Purpose::Server | Purpose::Client => format!("{} {}", purpose(info), info.name),
    };
    vec![
        path.display().to_string(),
        what,
        or_dash(Some(info.names.join(", ")).filter(|names| !names.is_empty())),
        info.issuer.clone(),
        or_dash(expiry_date(info)),
        or_dash(days),
    ]
}

fn expiry_date(info: &CertInfo) -> Option<String> {
    info.expires.map(|end| end.date().to_string())
}

fn purpose(info: &CertInfo) -> &'static str {
    match info.purpose {
        Purpose::Ca => "ca",
        Purpose::Server => "node",
        Purpose::Client => "client",
        Purpose::Revocations(_) => "revocations",
    }
}

fn revoke(files: &[PathBuf], out: &Path, io: &mut Io<'_>) -> Result<(), Failure> {
    let certificates = files.iter().map(|path| read(path)).collect::<Result<Vec<_>, _>>()?;
    let store = CertDir::open(out)?;
    if store.is_new {
        let message = format!("there is no CA in {}", out.display());
        return Err(failure(message).hint("specify its directory with --out"));
    }
    let crl = store.revoke(&certificates)?;
    let shown = crl.display();
    let text = format!(
        "{shown} now revokes {}; distribute it to every node (--client-crl-file, --peer-client-crl-file)",
        if files.len() == 1 { "the certificate" } else { "the certificates" }
    );
    io.done(&text, &json!({ "list": crl, "revoked": files }))
}

#[cfg(test)]
mod tests;
