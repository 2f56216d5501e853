//! The manual as a script: commands are taken out of the pages in `docs/`, and run as they stand there.
//!
//! A comment that no reader of the page sees marks a block whose commands are run: `<!-- run: NAME -->` on
//! the line before it. Addresses, folders and times are others here. Each line that the manual shows has to
//! be among those that are printed, in which numbers may be any, and `…` stands for anything. So a manual
//! that is wrong fails.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Stdio;

use kvorum::NodeId;
use tempfile::TempDir;
use tokio::process::Command;

use crate::support::cluster::TestCluster;
use crate::support::node::binary;
use crate::support::{PATIENCE, eventually};

/// Commands that are repeated until they show what the manual does: those that look, and deletions, for which
/// a full disk may have no room for a moment.
const REPEATED: [&str; 3] = ["kvorum status", "kvorum member list", "kvorum del --prefix"];

/// A command with all of its lines, and the lines that it is to print.
#[derive(Debug)]
pub(crate) struct Step {
    pub(crate) command: String,
    pub(crate) shown: Vec<String>,
}

/// Somebody who does what the manual says, in a folder of their own.
pub(crate) struct Operator {
    folder: TempDir,
    /// Texts of the manual, and those that stand in their places. The first ones count first.
    texts: Vec<(String, String)>,
    variables: Vec<(&'static str, String)>,
}

impl Operator {
    pub(crate) fn new() -> Self {
        let operator =
            Self { folder: tempfile::tempdir().unwrap(), texts: Vec::new(), variables: Vec::new() };
        fs::create_dir(operator.path("bin")).unwrap();
        symlink(binary(), operator.path("bin/kvorum")).unwrap();
        operator
    }

    /// Somebody who has the cluster's secret in a file, as the nodes have.
    pub(crate) fn with_secret(secret: &str) -> Self {
        let mut operator = Self::new();
        let file = operator.path("secret");
        fs::write(&file, secret).unwrap();
        operator.read_as("/etc/kvorum/secret", &file);
        operator.set("KVORUM_CLUSTER_SECRET_FILE", &file);
        operator
    }

    /// The path of a file in the operator's folder, in which commands are run.
    pub(crate) fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    /// Has `here` stand where the manual has `there`.
    pub(crate) fn read_as(&mut self, there: &str, here: &str) {
        self.texts.push((there.to_owned(), here.to_owned()));
    }

    /// Sets a variable for all commands.
    pub(crate) fn set(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
    }

    /// Does what stands in the manual under `name`: on the machine of node `here`, where it names no other
    /// one. The nodes that it starts go on, and each has its place in `cluster` already.
    pub(crate) async fn follow(&self, name: &str, cluster: &mut TestCluster, here: NodeId) {
        for step in steps(name) {
            let served = served_node(&step.command);
            let step = self.filled(&step, cluster, served.unwrap_or(here));
            if let Some(id) = served {
                cluster.node(id).start_as(&step.command).await;
            } else if step.command.starts_with("systemctl stop kvorum") {
                assert_eq!(cluster.node(here).terminate().await.0, Some(0));
            } else if REPEATED.iter().any(|begin| step.command.starts_with(begin)) {
                eventually(&step.command, async || self.attempt(&step, cluster).await).await;
            } else {
                self.attempt(&step, cluster).await.unwrap_or_else(|trouble| panic!("{trouble}"));
            }
        }
    }

    /// The step with this cluster's addresses, and with the data folder of node `here`.
    fn filled(&self, step: &Step, cluster: &TestCluster, here: NodeId) -> Step {
        let mut texts = self.texts.clone();
        for (id, node) in &cluster.nodes {
            texts.push((format!("10.0.0.{id}:21001"), node.addr.clone()));
        }
        if let Some(node) = cluster.nodes.get(&here) {
            texts.push(("127.0.0.1:21001".to_owned(), node.addr.clone()));
            texts.push(("/var/lib/kvorum".to_owned(), node.data_dir().to_str().unwrap().to_owned()));
        }
        let fill = |text: &String| {
            texts.iter().fold(text.clone(), |text, (there, here)| text.replace(there.as_str(), here))
        };
        Step { command: fill(&step.command), shown: step.shown.iter().map(fill).collect() }
    }

    /// Carries a step out, and tells if it ends otherwise or prints something else than the manual says.
    async fn attempt(&self, step: &Step, cluster: &TestCluster) -> Result<(), String> {
        let (succeeds, printed) = self.run(&step.command, cluster).await;
        let (mut left, mut missing) = (printed.lines().collect::<Vec<_>>(), Vec::new());
        for shown in &step.shown {
            // Each stands for a line of its own.
            match left.iter().position(|line| is_alike(shown, line)) {
                Some(at) => {
                    left.remove(at);
                }
                None => missing.push(shown),
            }
        }
        let fails = step.shown.iter().any(|line| line.starts_with("error: "));
        if succeeds != fails && missing.is_empty() {
            return Ok(());
        }
        let command = &step.command;
        Err(format!("$ {command}\n{printed}\nsucceeds: {succeeds}; the manual also shows {missing:#?}"))
    }

    /// Runs a command by a shell. Gives whether it succeeds, and all that it prints, as on a terminal.
    pub(crate) async fn run(&self, command: &str, cluster: &TestCluster) -> (bool, String) {
        let mut shell = Command::new("sh");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("KVORUM_") {
                shell.env_remove(name);
            }
        }
        let path = format!("{}:{}", self.path("bin"), std::env::var("PATH").unwrap());
        shell.arg("-c").arg(format!("exec 2>&1\n{command}")).current_dir(self.folder.path());
        shell.env("PATH", path).env("KVORUM_ENDPOINTS", cluster.addrs().join(","));
        shell.env("XDG_CONFIG_HOME", self.path("config")).env("XDG_STATE_HOME", self.path("state"));
        shell.envs(self.variables.iter().map(|(name, value)| (*name, value)));
        let ending = shell.stdin(Stdio::null()).kill_on_drop(true).output();
        let output = tokio::time::timeout(PATIENCE, ending).await.expect("the command ends").unwrap();
        (output.status.success(), String::from_utf8(output.stdout).unwrap())
    }

    /// Runs a command that is not in the manual, and that succeeds.
    pub(crate) async fn ok(&self, command: &str, cluster: &TestCluster) -> String {
        let (succeeds, printed) = self.run(command, cluster).await;
        assert!(succeeds, "$ {command}\n{printed}");
        printed
    }
}

/// All pages of the manual, one after the other.
fn manual() -> String {
    let pages = fs::read_dir(crate::support::repository().join("docs/how-to")).unwrap();
    let pages = pages.map(|page| page.unwrap().path()).filter(|page| page.is_file());
    pages.map(|page| fs::read_to_string(page).unwrap()).collect()
}

/// The commands of the block with this name, and what the manual shows of their output.
fn steps(name: &str) -> Vec<Step> {
    let (manual, marker) = (manual(), format!("<!-- run: {name} -->\n```"));
    let (_, block) = manual.split_once(&marker).unwrap_or_else(|| panic!("the manual has no block {name}"));
    let (language, block) = block.split_once('\n').unwrap();
    let (text, _) = block.split_once("\n```").unwrap();
    if language == "sh" {
        // A script, whose first failure is its end.
        return vec![Step { command: format!("set -e\n{text}"), shown: Vec::new() }];
    }
    session(text)
}

/// The commands of a session on a terminal, and what it shows of their output.
pub(crate) fn session(text: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut is_command = false;
    for line in text.lines() {
        let goes_on = is_command;
        is_command = (goes_on || line.starts_with("$ ")) && line.ends_with('\\');
        let begins = line.strip_prefix("$ ").filter(|_| !goes_on);
        if let Some(command) = begins {
            steps.push(Step { command: command.to_owned(), shown: Vec::new() });
        } else if let Some(step) = steps.last_mut() {
            if goes_on {
                step.command.extend(["\n", line]);
            } else if !["", "…"].contains(&line.trim()) {
                step.shown.push(line.to_owned());
            }
        }
    }
    // Some say on which machine the next ones are run.
    steps.retain(|step| !step.command.starts_with('#'));
    steps
}

/// The node that a command starts.
fn served_node(command: &str) -> Option<NodeId> {
    let (_, addr) = command.strip_prefix("kvorum serve ")?.split_once("--http-addr 10.0.0.")?;
    addr.split(':').next()?.parse().ok()
}

/// Whether a line is one that the manual shows.
pub(crate) fn is_alike(shown: &str, printed: &str) -> bool {
    let (shown, printed) = (blurred(shown), blurred(printed));
    let Some((begin, end)) = shown.split_once('…') else { return shown == printed };
    printed.len() >= begin.len() + end.len() && printed.starts_with(begin) && printed.ends_with(end)
}

/// A line without what differs from one run to the next: numbers, sizes, ids, and the width of columns.
fn blurred(line: &str) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric();
    let mut blurred = String::new();
    for part in line.split_inclusive(is_separator) {
        let word = part.trim_end_matches(is_separator);
        if word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            blurred.push('0');
        } else {
            for c in word.chars() {
                match c {
                    '0'..='9' if blurred.ends_with('0') => {}
                    '0'..='9' => blurred.push('0'),
                    c => blurred.push(c),
                }
            }
        }
        blurred.push_str(&part[word.len()..]);
    }
    while blurred.contains("0.0") {
        blurred = blurred.replace("0.0", "0");
    }
    for unit in ["KiB", "MiB", "GiB"] {
        blurred = blurred.replace(unit, "B");
    }
    blurred.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[test]
fn lines_are_alike_whatever_their_numbers_are_and_not_if_they_say_something_else() {
    let shown = "3   10.0.0.3:21001  voter  -  1.5 MiB  5f0c1d2e3a4b5c6d";
    assert!(is_alike(shown, "3  127.0.0.1:12007  voter  -  812 B  0123456789abcdef"));
    assert!(!is_alike(shown, "3  127.0.0.1:12007  learner  -  812 B  0123456789abcdef"));
    assert!(is_alike("node 3 is unreachable: …", "node 12 is unreachable: Connection refused"));
    assert!(!is_alike("node 3 is unreachable: …", "node 12 is not ready: no majority"));
}

#[test]
fn each_block_that_is_marked_is_run() {
    let tests = [include_str!("disaster_recovery.rs"), include_str!("full_disk.rs")].concat();
    let manual = manual();
    let names = manual.split("<!-- run: ").skip(1).map(|rest| rest.split_once(" -->").unwrap().0);
    let forgotten: Vec<_> = names.filter(|name| !tests.contains(&format!(".follow(\"{name}\""))).collect();
    assert!(forgotten.is_empty(), "{forgotten:?}");
}
