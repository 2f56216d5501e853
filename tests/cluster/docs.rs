//! Runs the manual as a script: commands are extracted from the pages in `docs/` and executed as written.
//!
//! An HTML comment, `<!-- run: NAME -->`, on the line before a code block marks it for execution. Addresses,
//! directories and times are substituted. Every output line in the manual must be printed, where numbers
//! match any number and `…` matches anything. An incorrect manual therefore fails the tests.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Stdio;

use kvorum_core::NodeId;
use tempfile::TempDir;
use tokio::process::Command;

use crate::support::cluster::TestCluster;
use crate::support::node::binary;
use crate::support::{WAIT_TIMEOUT, eventually};

/// Commands that are retried until their output matches: status queries, and deletes, which a full disk may
/// reject temporarily.
const RETRIED_COMMANDS: [&str; 3] = ["kvorum status", "kvorum member list", "kvorum del --prefix"];

/// A possibly multi-line command and its expected output lines.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) expected: Vec<String>,
    /// The nodes on whose machines it runs, by name; empty for the operator's own.
    pub(crate) machines: Vec<String>,
}

impl Step {
    /// Applies `change` to the command and to each output line.
    pub(crate) fn map(&self, change: impl Fn(&str) -> String) -> Self {
        let expected = self.expected.iter().map(|line| change(line)).collect();
        Self { command: change(&self.command), expected, machines: self.machines.clone() }
    }
}

/// Simulates an operator who follows the manual in a private working directory.
pub(crate) struct Operator {
    dir: TempDir,
    /// Substitutions for text in the manual, applied in order.
    substitutions: Vec<(String, String)>,
    variables: Vec<(&'static str, String)>,
}

impl Operator {
    pub(crate) fn new() -> Self {
        let operator =
            Self { dir: tempfile::tempdir().unwrap(), substitutions: Vec::new(), variables: Vec::new() };
        fs::create_dir(operator.path("bin")).unwrap();
        symlink(binary(), operator.path("bin/kvorum")).unwrap();
        operator
    }

    /// Creates an operator who has the cluster secret in a file, as the nodes do.
    pub(crate) fn with_secret(secret: &str) -> Self {
        let mut operator = Self::new();
        let file = operator.path("secret");
        fs::write(&file, secret).unwrap();
        operator.substitute("/etc/kvorum/secret", &file);
        operator.set("KVORUM_CLUSTER_SECRET_FILE", &file);
        operator
    }

    /// Returns the path of a file in the operator's working directory.
    pub(crate) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).to_str().unwrap().to_owned()
    }

    /// Replaces `from` in the manual with `to`.
    pub(crate) fn substitute(&mut self, from: &str, to: &str) {
        self.substitutions.push((from.to_owned(), to.to_owned()));
    }

    /// Sets an environment variable for all commands.
    pub(crate) fn set(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
    }

    /// Runs the manual's block `name` on the host of node `local_node`.
    pub(crate) async fn follow(&self, name: &str, cluster: &mut TestCluster, local_node: NodeId) {
        self.execute(steps(name), cluster, local_node).await;
    }

    /// Runs `steps` on the host of node `local_node`, unless a command names another. Nodes that they start keep
    /// running, and must already be prepared in `cluster`.
    pub(crate) async fn execute(&self, steps: Vec<Step>, cluster: &mut TestCluster, local_node: NodeId) {
        for step in steps {
            let served = served_node(&step.command);
            let step = self.resolve(&step, cluster, served.unwrap_or(local_node));
            if let Some(id) = served {
                cluster.node(id).start_with_command(&step.command).await;
            } else if step.command.starts_with("systemctl stop kvorum") {
                assert_eq!(cluster.node(local_node).terminate().await.0, Some(0));
            } else {
                self.expect(&step, cluster).await;
            }
        }
    }

    /// Runs a step, and asserts that its exit status and output are, or become, those in the manual.
    pub(crate) async fn expect(&self, step: &Step, cluster: &TestCluster) {
        if RETRIED_COMMANDS.iter().any(|prefix| step.command.starts_with(prefix)) {
            eventually(&step.command, async || self.attempt(step, cluster).await).await;
        } else {
            self.attempt(step, cluster).await.unwrap_or_else(|error| panic!("{error}"));
        }
    }

    /// Substitutes this cluster's addresses and the data directory of `local_node` into a step.
    pub(crate) fn resolve(&self, step: &Step, cluster: &TestCluster, local_node: NodeId) -> Step {
        let mut substitutions = self.substitutions.clone();
        for (id, node) in &cluster.nodes {
            substitutions.push((format!("10.0.0.{id}:21001"), node.addr.clone()));
        }
        if let Some(node) = cluster.nodes.get(&local_node) {
            substitutions.push(("127.0.0.1:21001".to_owned(), node.addr.clone()));
            substitutions.push(("/var/lib/kvorum".to_owned(), node.data_dir().to_str().unwrap().to_owned()));
        }
        let fill = |text: &str| {
            substitutions.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from.as_str(), to))
        };
        step.map(fill)
    }

    /// Runs a step. Returns an error if its exit status or output differs from the manual.
    async fn attempt(&self, step: &Step, cluster: &TestCluster) -> Result<(), String> {
        let (succeeded, printed) = self.run(&step.command, cluster).await;
        let (mut unmatched, mut missing) = (printed.lines().collect::<Vec<_>>(), Vec::new());
        for expected in &step.expected {
            // Each expected line must match a distinct output line.
            match unmatched.iter().position(|line| line_matches(expected, line)) {
                Some(at) => {
                    unmatched.remove(at);
                }
                None => missing.push(expected),
            }
        }
        let fails = step.expected.iter().any(|line| line.starts_with("error: "));
        if succeeded != fails && missing.is_empty() {
            return Ok(());
        }
        let command = &step.command;
        Err(format!(
            "$ {command}\n{printed}\nsucceeded: {succeeded}; missing lines from the manual: {missing:#?}"
        ))
    }

    /// Runs a shell command. Returns whether it succeeded, and its combined stdout and stderr.
    pub(crate) async fn run(&self, command: &str, cluster: &TestCluster) -> (bool, String) {
        let mut shell = Command::new("sh");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KVORUM_") {
                shell.env_remove(name);
            }
        }
        let path = format!("{}:{}", self.path("bin"), std::env::var("PATH").unwrap());
        shell.arg("-c").arg(format!("exec 2>&1\n{command}")).current_dir(self.dir.path());
        shell.env("PATH", path).env("KVORUM_ENDPOINTS", cluster.addrs().join(","));
        shell.env("XDG_CONFIG_HOME", self.path("config")).env("XDG_STATE_HOME", self.path("state"));
        shell.envs(self.variables.iter().map(|(name, value)| (*name, value)));
        let execution = shell.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(WAIT_TIMEOUT, execution).await.expect("the command exits").unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    /// Runs a command that is not in the manual, and asserts that it succeeds.
    pub(crate) async fn ok(&self, command: &str, cluster: &TestCluster) -> String {
        let (succeeded, printed) = self.run(command, cluster).await;
        assert!(succeeded, "$ {command}\n{printed}");
        printed
    }
}

/// Returns all pages of the manual, concatenated.
fn manual() -> String {
    let pages = fs::read_dir(crate::support::repository().join("docs/how-to")).unwrap();
    let pages = pages.map(|page| page.unwrap().path()).filter(|page| page.is_file());
    pages.map(|page| fs::read_to_string(page).unwrap()).collect()
}

/// Returns the commands of the named block with their expected output.
pub(crate) fn steps(name: &str) -> Vec<Step> {
    let (manual, marker) = (manual(), format!("<!-- run: {name} -->\n```"));
    let (_, block) = manual.split_once(&marker).unwrap_or_else(|| panic!("the manual has no block {name}"));
    let (language, block) = block.split_once('\n').unwrap();
    let (text, _) = block.split_once("\n```").unwrap();
    if language == "sh" {
        // A script, which stops at its first failure.
        return vec![Step { command: format!("set -e\n{text}"), expected: Vec::new(), machines: Vec::new() }];
    }
    parse_transcript(text)
}

/// Parses a terminal transcript into commands and their expected output.
pub(crate) fn parse_transcript(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let (mut is_command, mut machines) = (false, Vec::new());
    for line in text.lines() {
        let is_continuation = is_command;
        is_command = (is_continuation || line.starts_with("$ ")) && line.ends_with('\\');
        let new_command = line.strip_prefix("$ ").filter(|_| !is_continuation);
        if let Some(comment) = new_command.filter(|command| command.starts_with('#')) {
            // It says on which machines the next commands run.
            machines =
                comment.split([' ', ',']).filter(|word| word.starts_with("kv")).map(str::to_owned).collect();
        } else if let Some(command) = new_command {
            steps.push(Step {
                command: command.to_owned(),
                expected: Vec::new(),
                machines: machines.clone(),
            });
        } else if let Some(step) = steps.last_mut() {
            if is_continuation {
                step.command.extend(["\n", line]);
            } else if !["", "…"].contains(&line.trim()) {
                step.expected.push(line.to_owned());
            }
        }
    }
    steps
}

/// Returns the node that a command starts, if any.
fn served_node(command: &str) -> Option<NodeId> {
    let (_, addr) = command.strip_prefix("kvorum serve ")?.split_once("--http-addr 10.0.0.")?;
    addr.split(':').next()?.parse().ok()
}

/// Returns whether a printed line matches a line of the manual.
pub(crate) fn line_matches(expected: &str, printed: &str) -> bool {
    let (expected, printed) = (normalized(expected), normalized(printed));
    let Some((prefix, end)) = expected.split_once('…') else { return expected == printed };
    printed.len() >= prefix.len() + end.len() && printed.starts_with(prefix) && printed.ends_with(end)
}

/// Normalizes what varies between runs: numbers, sizes, IDs and column widths.
fn normalized(line: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut normalized = String::new();
    for part in line.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        if word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            normalized.push('0');
        } else {
            for c in word.chars() {
                match c {
                    '0'..='9' if normalized.ends_with('0') => {}
                    '0'..='9' => normalized.push('0'),
                    c => normalized.push(c),
                }
            }
        }
        normalized.push_str(&part[word.len()..]);
    }
    while normalized.contains("0.0") {
        normalized = normalized.replace("0.0", "0");
    }
    for unit in ["KiB", "MiB", "GiB"] {
        normalized = normalized.replace(unit, "B");
    }
    normalized.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn line_matching_ignores_numbers_but_not_words() {
    let expected = "3   10.0.0.3:21001  voter  -  1.5 MiB  5f0c1d2e3a4b5c6d";
    assert!(line_matches(expected, "3  127.0.0.1:12007  voter  -  812 B  0123456789abcdef"));
    assert!(!line_matches(expected, "3  127.0.0.1:12007  learner  -  812 B  0123456789abcdef"));
    assert!(line_matches("node 3 is unreachable: …", "node 12 is unreachable: Connection refused"));
    assert!(!line_matches("node 3 is unreachable: …", "node 12 is not ready: no majority"));
}

#[test]
fn every_marked_block_is_run() {
    let tests = [
        include_str!("configuration_guide.rs"),
        include_str!("disaster_recovery.rs"),
        include_str!("runbooks.rs"),
        include_str!("full_disk.rs"),
    ]
    .concat();
    let manual = manual();
    let names = manual.split("<!-- run: ").skip(1).map(|rest| rest.split_once(" -->").unwrap().0);
    let is_run =
        |name: &&str| [".follow", "steps"].iter().any(|call| tests.contains(&format!("{call}(\"{name}\"")));
    let unused: Vec<_> = names.filter(|name| !is_run(name)).collect();
    assert!(unused.is_empty(), "{unused:?}");
}
