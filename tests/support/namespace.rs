//! Network namespaces, in which a test can reach its nodes from an address beyond loopback.
//!
//! A namespace has only the loopback interface, so nothing that listens in it is exposed to the network.

use std::process::Stdio;

use tokio::process::Command;

use super::cluster::CLUSTER_PERMITS;

/// The namespace's second address. A connection to it also has it as its source.
pub(crate) const OTHER_HOST: &str = "192.0.2.1";

/// The environment variable that tells a test that it is in its namespace.
const IS_INSIDE: &str = "TEST_IS_IN_NAMESPACE";

/// Returns whether the calling test is in a namespace of its own. If not, the test must return: this function has
/// run it again in a namespace, or has reported it as skipped.
///
/// A process with threads cannot enter a user namespace, hence the second process. Call it on the test's own thread.
pub(crate) async fn enter_namespace() -> bool {
    if std::env::var_os(IS_INSIDE).is_some() {
        return true;
    }

    let problem = match unshare().arg("true").output().await {
        Ok(output) if output.status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(error.to_string()),
    };
    if let Some(problem) = problem {
        kvorum_test_support::skip(&format!("it needs a network namespace: {problem}"));
        return false;
    }

    // The second process has its own permits, so its cluster counts against this one's.
    let _permit = CLUSTER_PERMITS.acquire().await.unwrap();
    let name = std::thread::current().name().unwrap().to_owned();
    let mut command = unshare();
    command.arg(std::env::current_exe().unwrap()).args(["--exact", name.as_str()]).env(IS_INSIDE, "1");
    let output = command.output().await.unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    // Indented, so that `./test.sh` does not count the inner test too.
    assert!(output.status.success() && text.contains(" 1 passed;"), "{}", text.replace('\n', "\n    "));
    false
}

/// Returns a command that runs its further arguments in a new namespace.
fn unshare() -> Command {
    let script = format!("ip link set lo up && ip address add {OTHER_HOST}/32 dev lo && exec \"$@\"");
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--net", "sh", "-c", script.as_str(), "sh"]);
    command.stdin(Stdio::null()).kill_on_drop(true);
    command
}
