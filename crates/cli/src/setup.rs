//! `setup`: generates a directory for each node of a cluster that is secured from its first start.
//!
//! It only writes files. The `admin` directory holds the CA and a record of the cluster, so a later run can add
//! nodes, renew certificates or change the backup options without touching anything else. Only a later run that
//! hands out the cluster secret contacts the nodes, to ask whether it is still valid.

mod backup;
mod config_text;
mod inherit;
mod plan;
mod probe;
mod secret;

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use kvorum_certs::Role;
use serde_json::json;

use crate::args::{OutputArgs, help};
use crate::atomic_file::{PRIVATE, SECRET, parent_dir, replace};
use crate::cert::{CertDir, LOOPBACK, Owner, io_failure};
use crate::failure::Failure;
use crate::output::{Io, shell_quote, shell_quote_path};
use backup::{BackupArgs, is_backup_option};
use config_text::{ConfigText, Settings};
use inherit::{Inherited, Source};
use plan::{ADMIN, ClusterRecord, Machine, Ports, parse_host, parse_machine};
use probe::Verdict;

/// Error code of setup failures.
const ERROR_CODE: &str = "setup";
/// The bcrypt cost of the root password hash, equal to the nodes' default.
const BCRYPT_COST: u32 = 10;

pub(crate) const HELP: &str = help!(
    "  kvorum setup --nodes kv1=10.0.0.1,kv2=10.0.0.2,kv3=10.0.0.3
  kvorum setup --nodes kv1.example.net,kv2.example.net,kv3.example.net --san kv.example.net
  kvorum setup --nodes kv4=10.0.0.4          add a node to the same cluster
  kvorum setup --nodes kv4=10.0.0.4 --remove kv3      prepare to replace a node
  kvorum setup --nodes kv4=10.1.0.4 --standby kv4     add a learner in another region
  kvorum setup --renew                       renew the certificates of all nodes
  kvorum setup --archive-url s3://b/kvorum   enable continuous backup on all nodes

Copy each directory to its machine and start the node: the cluster bootstraps itself, with TLS,
a cluster secret and authentication enabled. The root password is shown once and is not stored.
The admin directory can issue certificates and add nodes, so keep it safe and off the nodes.

A node that is added later inherits the settings in the other nodes' kvorum.toml files, including
those that you have added by hand.

A new node gets the cluster secret in admin/secret, so keep that file current when you rotate the
secret. No node is added if a running node rejects it, or if another directory may have a newer one."
);

/// Arguments of `setup`.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// The nodes, by the host name or IP address at which clients and peers reach them
    #[arg(
        long,
        value_name = "[NAME=]HOST,…",
        value_delimiter = ',',
        value_parser = parse_machine,
        required_unless_present_any = ["remove", "standby", "renew", "url", "interval", "retention", "key_file"]
    )]
    nodes: Vec<Machine>,
    /// Nodes to leave out of the join lists and of later runs; this does not change the cluster's membership
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    remove: Vec<String>,
    /// All nodes that join as learners; this does not change the roles of existing members
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', num_args = 0..=1)]
    standby: Option<Vec<String>>,
    /// Additional subject alternative names for every node, such as a load balancer's name
    #[arg(long, value_name = "HOST,…", value_delimiter = ',', value_parser = parse_host)]
    san: Vec<String>,
    /// The cluster's name, for `kvorum login` and the console
    #[arg(long, value_name = "NAME", default_value = "kvorum", value_parser = plan::parse_name)]
    name: String,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "kvorum-setup")]
    out: PathBuf,
    #[command(flatten)]
    ports: Ports,
    /// Certificate validity in days
    #[arg(long, value_name = "N", default_value_t = 365, value_parser = kvorum_units::bounded(kvorum_units::days::<u32>, 1..=3_650))]
    days: u32,
    /// Issue new certificates for all existing node directories
    #[arg(long)]
    renew: bool,
    #[command(flatten)]
    backup: BackupArgs,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
}

pub(crate) async fn setup(args: SetupArgs, io: &mut Io<'_>) -> Result<(), Failure> {
    Box::pin(generate(args, probe::ask, io)).await
}

/// Writes the directories. `ask` returns the running nodes' verdicts on a secret, like [`probe::ask`].
async fn generate(
    args: SetupArgs,
    ask: impl AsyncFn(&[String], &Path, &str) -> Vec<Verdict>,
    io: &mut Io<'_>,
) -> Result<(), Failure> {
    let out = args.out.as_path();
    let admin = args.out.join(ADMIN);
    let record = admin.join("cluster.json");

    // Apply the arguments to the plan in memory first, so that invalid ones change no file.
    let (mut plan, password) = load_plan(&args, &record)?;
    let existing_count = plan.nodes.len();
    let mut inherited = Inherited::from_sources(&sources(&plan, out)?);
    let removed = plan.remove(&args.remove)?;
    let has_new_sans = plan.add(args.nodes, args.san)?;
    plan.inherit_roles(&args.remove, existing_count);
    if let Some(names) = &args.standby {
        plan.set_standby(names)?;
    }
    let renews = args.renew || has_new_sans;
    let dirs: Vec<_> = plan.members().map(|(_, node)| out.join(&node.name)).chain([admin.clone()]).collect();
    let sets_backup = args.backup.apply(&mut inherited, &dirs)?;
    let secret_warning =
        if password.is_none() { secret::check(&plan, existing_count, out, ask).await? } else { None };

    // Prepare the admin directory. Only the first run has a password, and creates the CA and the secret.
    create_private_dir(&admin)?;
    let mut store = CertDir::open(&admin)?;
    if store.is_new && password.is_none() {
        let message = format!("the CA is missing from {}", admin.display());
        return Err(Failure::failed(ERROR_CODE, message).hint("restore ca.crt and ca.key"));
    }
    let secret_file = admin.join("secret");
    if password.is_some() {
        write_secret(&secret_file, &format!("{}\n", random_hex(32)?))?;
    }
    if sets_backup {
        plan.backup = backup_settings(&inherited.settings);
        copy_files(&inherited, is_backup_option, &admin)?;
    }

    // Create the directories of new nodes, and update those of existing ones.
    let mut written = Vec::new();
    let mut changes = Changes { removed, ..Changes::default() };
    for (id, node) in plan.members() {
        let dir = out.join(&node.name);
        let is_new = needs_directory(id, existing_count, &dir);
        if is_new || renews {
            create_private_dir(&dir)?;
            issue_certificate(&mut store, &plan, node, args.days, &dir)?;
            written.push((node, is_new));
        }

        let config = dir.join("kvorum.toml");
        if is_new {
            write_secret(&dir.join("secret"), &read(&secret_file)?)?;
            changes.added = write_config(&plan.config(id, node), &inherited, &dir)?;
        } else if plan.nodes.len() > existing_count || has_new_sans || !changes.removed.is_empty() {
            write(&config, &plan.update_shared_lists(&read(&config)?))?;
        }
        if args.standby.is_some() && update_role(plan.join_as(node), &config)? {
            changes.new_roles.push(node.name.as_str());
        }
        if sets_backup && !is_new && update_backup(&inherited, &dir)? {
            changes.reconfigured.push(node.name.as_str());
        }
    }

    // Written last, so that a first run that failed before showing the password cannot be continued.
    write(&record, &format!("{:#}\n", json!(plan)))?;

    if sets_backup || written.iter().any(|(_, is_new)| *is_new) {
        changes.warnings = inherited.warnings;
    }
    changes.warnings.extend(secret_warning);
    if io.is_json() {
        let nodes = plan.members().map(|(id, node)| {
            json!({ "id": id, "name": node.name, "dir": out.join(&node.name), "endpoint": plan.endpoint(node) })
        });
        let nodes: Vec<_> = nodes.collect();
        return io.json(&json!({
            "nodes": nodes, "cacert": store.ca_file(), "root_password": password,
            "settings": changes.added, "reconfigured": changes.reconfigured, "warnings": changes.warnings,
        }));
    }

    for warning in &changes.warnings {
        io.notice(&format!("warning: {warning}"));
    }
    io.lines(&next_steps(&plan, out, &written, &changes, password.as_deref()))
}

/// Returns whether a run writes all of `dir` for node `id`: the node is new, or its directory was moved away.
fn needs_directory(id: usize, existing_count: usize, dir: &Path) -> bool {
    id > existing_count || !dir.join("kvorum.toml").exists()
}

/// The changes that a run made to the nodes' settings.
#[derive(Default)]
struct Changes<'a> {
    /// Options that new nodes have in addition to the generated ones.
    added: Vec<String>,
    /// The existing nodes whose backup options have changed.
    reconfigured: Vec<&'a str>,
    /// The existing nodes that have entered or left the standby.
    new_roles: Vec<&'a str>,
    /// The IDs of the nodes that were removed.
    removed: Vec<usize>,
    warnings: Vec<String>,
}

/// Reads the cluster's `record`, or plans a new cluster and also returns its root password.
fn load_plan(args: &SetupArgs, record: &Path) -> Result<(ClusterRecord, Option<String>), Failure> {
    let out = args.out.as_path();
    Ok(match kvorum_text_file::read(record) {
        Ok(text) => {
            (serde_json::from_str(&text).map_err(|error| io_failure("read", record, &error.into()))?, None)
        }
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(io_failure("read", record, &error)),
        Err(_) if has_nodes(out) => {
            let message =
                format!("{} contains node directories, but {} is missing", out.display(), record.display());
            let hint = "restore the admin directory; or, for a different cluster, choose another directory with --out";
            return Err(Failure::failed(ERROR_CODE, message).hint(hint));
        }
        Err(_) if args.renew || args.nodes.is_empty() => {
            let message = format!("there is no cluster in {}", out.display());
            return Err(
                Failure::failed(ERROR_CODE, message).hint("pass the directory of the first run with --out")
            );
        }
        Err(_) => {
            let password = random_hex(12)?;
            let root_hash = bcrypt::hash(&password, BCRYPT_COST)
                .map_err(|error| Failure::failed(ERROR_CODE, error.to_string()))?;
            (ClusterRecord::new(args.name.clone(), args.ports, root_hash), Some(password))
        }
    })
}

/// Reads the existing nodes' configurations. If all were moved away, falls back to the recorded backup
/// options.
fn sources(plan: &ClusterRecord, out: &Path) -> Result<Vec<Source>, Failure> {
    let mut sources = Vec::new();
    for (_, Machine { name, .. }) in plan.members() {
        let dir = out.join(name);
        let config = dir.join("kvorum.toml");
        if config.exists() {
            let settings = ConfigText::parse(&read(&config)?, &config)?.settings();
            sources.push(Source::new(name, dir, settings));
        }
    }
    if sources.is_empty() {
        sources.push(Source::new(ADMIN, out.join(ADMIN), plan.backup.clone()));
    }
    Ok(sources)
}

/// Writes a new node's `kvorum.toml`, and returns the names of the options added to the `generated` text.
fn write_config(generated: &str, inherited: &Inherited, dir: &Path) -> Result<Vec<String>, Failure> {
    let config = dir.join("kvorum.toml");
    let generated = ConfigText::parse(generated, &config)?;
    let added = inherited.missing_in(&generated.settings());
    copy_files(inherited, |_| true, dir)?;
    write(&config, &generated.replace(|name| added.contains_key(name), &added)?)?;
    Ok(added.into_keys().collect())
}

/// Applies the backup options in `wanted` to an existing node, and returns whether its configuration changed.
fn update_backup(wanted: &Inherited, dir: &Path) -> Result<bool, Failure> {
    let config = dir.join("kvorum.toml");
    let backup = backup_settings(&wanted.settings);
    let text = ConfigText::parse(&read(&config)?, &config)?;
    let gets_key = copy_files(wanted, is_backup_option, dir)? > 0;
    let differs = backup_settings(&text.settings()) != backup;
    if differs {
        write(&config, &text.replace(is_backup_option, &backup)?)?;
    }
    Ok(differs || gets_key)
}

/// Sets `join_as` in the file `config`, and returns whether that changed it.
fn update_role(join_as: &str, config: &Path) -> Result<bool, Failure> {
    let text = ConfigText::parse(&read(config)?, config)?;
    let differs = text.settings().get("join_as").is_none_or(|old| old != join_as);
    if differs {
        write(config, &text.replace(|_| false, &[("join_as".to_owned(), join_as.to_owned())].into())?)?;
    }
    Ok(differs)
}

fn backup_settings(settings: &Settings) -> Settings {
    settings.clone().into_iter().filter(|(name, _)| is_backup_option(name)).collect()
}

/// Copies the files referenced by the chosen options into `dir`, and returns how many. Never overwrites a
/// file, which may be a newly issued certificate or the only copy of a key.
fn copy_files(inherited: &Inherited, is_chosen: impl Fn(&str) -> bool, dir: &Path) -> Result<usize, Failure> {
    let mut copied = 0;
    for (name, (path, content)) in &inherited.files {
        let path = dir.join(path);
        if is_chosen(name) && !path.exists() {
            create_private_dir(parent_dir(&path))?;
            write(&path, content)?;
            copied += 1;
        }
    }
    Ok(copied)
}

/// Returns whether `out` contains a node directory, which must not be mixed into a new cluster.
fn has_nodes(out: &Path) -> bool {
    fs::read_dir(out).into_iter().flatten().flatten().any(|entry| entry.path().join("kvorum.toml").exists())
}

/// Writes a new certificate, its key and the CA certificate to a node's directory.
fn issue_certificate(
    store: &mut CertDir,
    plan: &ClusterRecord,
    node: &Machine,
    days: u32,
    dir: &Path,
) -> Result<(), Failure> {
    let mut hosts = vec![node.host.clone()];
    for host in plan.sans.iter().map(String::as_str).chain(LOOPBACK) {
        if !hosts.iter().any(|known| known == host) {
            hosts.push(host.to_owned());
        }
    }
    let (certified, _) = store.issue(&Owner { name: node.name.clone(), hosts, role: Role::Member }, days)?;
    store.save()?;
    write_secret(&dir.join("node.key"), &certified.key)?;
    write(&dir.join("node.crt"), &certified.certificate)?;
    write(&dir.join("ca.crt"), &read(&store.ca_file())?)
}

/// Returns instructions for deploying the `written` nodes, each paired with whether it is new.
fn next_steps(
    plan: &ClusterRecord,
    out: &Path,
    written: &[(&Machine, bool)],
    changes: &Changes<'_>,
    password: Option<&str>,
) -> String {
    let new: Vec<_> = written.iter().filter(|(_, is_new)| *is_new).map(|(node, _)| *node).collect();
    let admin = shell_quote_path(&out.join(ADMIN));
    let out = shell_quote_path(out);
    let mut parts = Vec::new();

    // How to install and start the new nodes.
    if let Some(Machine { name, .. }) = new.first() {
        let copies =
            new.iter().map(|node| format!("  scp -r {out}/{} {}:", node.name, shell_quote(&node.url_host())));
        parts.extend([
            "The directories are ready. Copy each to its machine:".to_owned(),
            copies.collect::<Vec<_>>().join("\n"),
            "If a trial node has run there, run `sudo systemctl stop kvorum` and then empty /var/lib/kvorum.\n\
             With the Debian package, start the node there:".to_owned(),
            format!(
                "  sudo install -m 600 -o kvorum {name}/* /etc/kvorum/ &&\n    \
                 sudo systemctl enable kvorum && sudo systemctl restart kvorum"
            ),
            "Or, without the package:".to_owned(),
            format!("  kvorum serve --config {name}/kvorum.toml --data-dir {name}/data"),
        ]);
    }

    // What has changed in the nodes' settings and certificates, and how to deploy that.
    if !changes.added.is_empty() {
        parts.push(format!("Each new kvorum.toml also sets {}.", changes.added.join(", ")));
    }
    if !changes.reconfigured.is_empty() {
        parts.push(format!(
            "The backup options of {} have changed. Copy kvorum.toml, and backup.key if there is one, from\n\
             each of these directories in {out} to its machine, and restart the nodes one at a time.",
            changes.reconfigured.join(", ")
        ));
    }
    if !new.is_empty() && !plan.standby.is_empty() {
        let learners =
            plan.members().map(|(_, node)| node.name.clone()).filter(|name| plan.standby.contains(name));
        parts.push(format!(
            "The standby, which joins as learners, is: {}.",
            learners.collect::<Vec<_>>().join(", ")
        ));
    }
    if !changes.new_roles.is_empty() {
        parts.push(format!(
            "The join_as option of {} has changed. Copy kvorum.toml from each of these directories in\n\
             {out} to its machine. It applies when the node next joins a cluster as a new member.",
            changes.new_roles.join(", ")
        ));
    }
    if written.len() > new.len() {
        parts.push(format!(
            "The nodes have new certificates. Copy node.crt and node.key from each directory in {out} to its\n\
             machine, and install them there. No restart is needed:\n  \
             sudo install -m 600 -o kvorum node.crt node.key /etc/kvorum/"
        ));
    }

    // How to log in: for the first time, or again once the membership has changed.
    let name = shell_quote(&plan.name);
    let endpoints: Vec<_> = plan.members().map(|(_, node)| plan.endpoint(node)).collect();
    let endpoints = shell_quote(&endpoints.join(","));
    let login = format!("  kvorum login {name} --endpoints {endpoints} --cacert {admin}/ca.crt --user root");
    if let (Some(password), Some(first)) = (password, plan.nodes.first()) {
        parts.extend([
            "The cluster bootstraps once all nodes are up. Then log in from here:".to_owned(),
            login,
            format!(
                "The console is at https://{}/console/; have your browser trust {admin}/ca.crt.",
                plan.endpoint(first)
            ),
            format!("Keep {admin} safe and off the nodes. The root password is shown only once:"),
            format!("  {password}"),
        ]);
    } else if !new.is_empty() || !changes.removed.is_empty() {
        parts.extend([
            membership_steps(plan, &new, &changes.removed),
            "Then save the new endpoints here, and update those of your clients:".to_owned(),
            login,
            "The other nodes' kvorum.toml have new join lists: copy them to their machines when convenient. No\n\
             restart is needed."
                .to_owned(),
        ]);
    } else if written.is_empty() && changes.reconfigured.is_empty() && changes.new_roles.is_empty() {
        parts.push(format!("Nothing has changed: {out} already has a directory for each of these nodes."));
    }
    parts.join("\n\n")
}

/// Returns how the `new` nodes become members, and the `removed` ones cease to be.
fn membership_steps(plan: &ClusterRecord, new: &[&Machine], removed: &[usize]) -> String {
    let context = shell_quote(&plan.name);
    let mut new = new.iter();
    let commands = removed.iter().map(|id| match new.next() {
        Some(node) => format!(
            "\n  kvorum member replace {id} {} --context {context}",
            shell_quote(&plan.peer_addr(node))
        ),
        None => format!("\n  kvorum member remove {id} --context {context}"),
    });
    let commands: String = commands.collect();
    if commands.is_empty() {
        return "A new node joins the cluster automatically.".to_owned();
    }
    format!(
        "After `kvorum recover`, new nodes join automatically. Otherwise, change the membership:\n{commands}"
    )
}

fn random_hex(bytes: usize) -> Result<String, Failure> {
    let mut random = vec![0_u8; bytes];
    getrandom::fill(&mut random)
        .map_err(|error| Failure::failed(ERROR_CODE, format!("cannot generate a secret: {error}")))?;
    let digits = random.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    Ok(digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect())
}

fn create_private_dir(path: &Path) -> Result<(), Failure> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(|error| io_failure("create", path, &error))
}

fn read(path: &Path) -> Result<String, Failure> {
    kvorum_text_file::read(path).map_err(|error| io_failure("read", path, &error))
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    replace(path, text.as_bytes(), PRIVATE).map_err(|error| io_failure("write", path, &error))
}

fn write_secret(path: &Path, text: &str) -> Result<(), Failure> {
    replace(path, text.as_bytes(), SECRET).map_err(|error| io_failure("write", path, &error))
}

#[cfg(test)]
mod tests;
