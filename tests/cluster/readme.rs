//! Runs the README and the quick start as scripts: every `console` block is executed against a `kvorum local`
//! cluster and must print what the page shows. Only ports and process IDs are substituted.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::docs::{Operator, Step, line_matches, parse_transcript};
use crate::support::cluster::Builder;
use crate::support::node::{binary, free_addr};
use crate::support::{eventually, node_environment};

const QUICK_START: &str = "docs/getting-started/quick-start.md";

/// The pages' ports: the HTTP API's, then the etcd API's.
const PORTS: [&str; 6] = [":21001", ":21002", ":21003", ":2379", ":22379", ":32379"];

/// Returns the language and text of each code block on a page.
fn blocks(page: &str) -> Vec<(String, String)> {
    let text = fs::read_to_string(crate::support::repository().join(page)).unwrap();
    let blocks = text.split("```").skip(1).step_by(2).map(|block| block.split_once('\n').unwrap());
    blocks.map(|(language, text)| (language.to_owned(), text.to_owned())).collect()
}

/// A `kvorum local` process, which stops its nodes on drop.
struct LocalCluster(Child);

impl Drop for LocalCluster {
    fn drop(&mut self) {
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let _ = self.0.wait();
    }
}

/// Finds consecutive free ports, as `kvorum local` assigns them.
fn free_ports() -> [u16; 6] {
    loop {
        let ports = PORTS.map(|_| free_addr().rsplit(':').next().unwrap().parse::<u16>().unwrap());
        if ports.windows(2).all(|pair| pair[0] + 1 == pair[1]) {
            return ports;
        }
    }
}

/// Checks that every expected line of the step was printed, comparing lines with `is_same`.
fn check_output(step: &Step, printed: &str, is_same: fn(&str, &str) -> bool) -> Result<(), String> {
    match step.expected.iter().find(|expected| !printed.lines().any(|line| is_same(expected, line))) {
        Some(missing) => {
            Err(format!("$ {}\n{printed}\nmissing line from the page: {missing:?}", step.command))
        }
        None => Ok(()),
    }
}

/// Returns the steps of all terminal sessions on a page, with `ports` in place of [`PORTS`].
fn steps_of(page: &str, ports: [u16; 6]) -> Vec<Step> {
    let sessions = blocks(page).into_iter().filter(|(language, _)| language == "console");
    let text =
        PORTS.iter().zip(ports).fold(sessions.map(|(_, text)| text).collect::<String>(), |text, port| {
            text.replace(port.0, &format!(":{}", port.1))
        });
    parse_transcript(&text)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readme_commands_print_expected_output() {
    run_page("README.md", false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readme_works_after_the_puts_that_the_banner_suggests() {
    run_page("README.md", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quick_start_commands_print_expected_output() {
    run_page(QUICK_START, false).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quick_start_works_after_the_puts_that_the_banner_suggests() {
    run_page(QUICK_START, true).await;
}

async fn run_page(page: &str, obeys_banner: bool) {
    let ports = free_ports();
    // Both pages start with `./run.sh`, but only the quick start shows its banner.
    let start = steps_of(QUICK_START, ports).remove(0);
    assert_eq!(start.command, "./run.sh");

    // The test does the setup itself, because the binary is already built.
    let mut steps = steps_of(page, ports);
    steps.retain(|step| step.command != start.command);
    let mut take =
        |prefix: &str| steps.remove(steps.iter().position(|it| it.command.starts_with(prefix)).unwrap());
    let (_, export) = (take("alias kvorum="), take("export KVORUM_ENDPOINTS="));
    let (mut operator, no_cluster) = (Operator::new(), Builder::new().start(0).await);
    operator.set("KVORUM_ENDPOINTS", export.command.split_once('=').unwrap().1);
    operator.set("no_proxy", "*");
    // As both pages advise for etcdctl 3.3, which Ubuntu 22.04 has.
    operator.set("ETCDCTL_API", "3");

    let log = File::create(operator.path("terminal")).unwrap();
    let mut local = Command::new(binary());
    local.args(["local", "--base-port", &ports[0].to_string(), "--grpc-base-port", &ports[3].to_string()]);
    local.current_dir(operator.path("")).env_clear().envs(node_environment()).stdin(Stdio::null());
    let _local = LocalCluster(local.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    let banner = eventually("the cluster is ready", async || {
        let printed = fs::read_to_string(operator.path("terminal")).unwrap();
        check_output(&start, &printed, line_matches).map(|()| printed)
    })
    .await;

    if obeys_banner {
        let puts: Vec<_> =
            banner.lines().filter(|line| line.contains("greeting") && line.contains("hello")).collect();
        assert_eq!(puts.len(), 2, "{banner}");
        for put in puts {
            operator.ok(put.trim(), &no_cluster).await;
        }
    }
    let mut printed = String::new();
    for step in &steps {
        if step.command.starts_with("kill -9 ") {
            let leader = eventually("there is a leader", async || {
                let (_, status) = operator.run("kvorum status", &no_cluster).await;
                let row = status.lines().find(|row| row.contains("leader *"));
                row.map(|row| format!("  node {} ", &row[..1])).ok_or_else(|| status.clone())
            })
            .await;
            let (_, pid) = banner.split_once(&leader).unwrap().1.split_once(" pid ").unwrap();
            operator.ok(&format!("kill -9 {}", pid.split(' ').next().unwrap()), &no_cluster).await;
        } else if step.command == "kvorum status" {
            let check =
                async || check_output(step, &operator.run(&step.command, &no_cluster).await.1, line_matches);
            eventually(&step.command, check).await;
        } else if obeys_banner && step.command.starts_with("kvorum undo ") {
            let (_, undo) = printed.split_once("to undo: ").unwrap();
            printed = operator.ok(&format!("{} --yes", undo.lines().next().unwrap()), &no_cluster).await;
            assert!(printed.contains("restored 2 keys"), "{printed}");
        } else {
            printed = operator.ok(&step.command, &no_cluster).await;
            let is_same: fn(&str, &str) -> bool =
                if obeys_banner { line_matches } else { |expected, line| expected == line };
            check_output(step, &printed, is_same).unwrap_or_else(|error| panic!("{error}"));
        }
    }
}

#[test]
fn chinese_readme_has_same_commands_and_output() {
    let without_comments = |page| -> Vec<String> {
        let text: String = blocks(page).into_iter().map(|(_, text)| text).collect();
        text.lines().map(|line| line.split("  # ").next().unwrap().to_owned()).collect()
    };
    assert_eq!(without_comments("README.zh-CN.md"), without_comments("README.md"));
}
