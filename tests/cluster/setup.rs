//! Tests a cluster built from the directories that `kvorum setup` writes, started and used with the commands
//! that it prints.

use std::fs::File;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::docs::Operator;
use crate::support::cluster::Builder;
use crate::support::node::{binary, free_addr};
use crate::support::{eventually, node_environment};

/// Starts node `name` by adapting the command `line` printed for the first node.
fn start(operator: &Operator, line: &str, name: &str) -> Child {
    let log = File::create(operator.path(&format!("{name}.log"))).unwrap();
    let mut node = Command::new(binary());
    node.args(line.replace("kv1", name).split(' ').skip(1)).current_dir(operator.path("kvorum-setup"));
    node.env_clear()
        .envs(node_environment())
        .stdin(Stdio::null())
        .stderr(log)
        .kill_on_drop(true)
        .spawn()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn setup_cluster_is_secured_from_start_and_accepts_new_node() {
    // An empty cluster, held only for its concurrency permit.
    let permit_holder = Builder::new().start(0).await;
    let operator = Operator::new();
    let run = async |command: &str| {
        operator.run(&format!("unset KVORUM_ENDPOINTS; {command}"), &permit_holder).await
    };
    let [http, peer, grpc] = [(); 3].map(|()| free_addr().rsplit_once(':').unwrap().1.to_owned());
    let nodes = "kv1=127.0.0.1,kv2=127.0.0.2,kv3=127.0.0.3";
    let ports = format!("--http-port {http} --peer-port {peer} --grpc-port {grpc}");
    let printed = operator.ok(&format!("kvorum setup --nodes {nodes} {ports}"), &permit_holder).await;
    let line = |prefix| printed.lines().map(str::trim).find(|line| line.starts_with(prefix)).unwrap();
    let password = printed.lines().last().unwrap().trim();

    let mut running = vec![start(&operator, line("kvorum serve "), "kv1")];
    let anonymous_flags = format!("--endpoints 127.0.0.1:{http} --cacert kvorum-setup/admin/ca.crt");
    let assert_rejected_with = async |expected: [&str; 3]| {
        let commands = ["put k v", "get k --consistency local", "user add mallory --new-password m"];
        for (command, expected) in commands.into_iter().zip(expected) {
            eventually(expected, async || {
                let (succeeded, output) = run(&format!("kvorum {command} {anonymous_flags}")).await;
                assert!(!succeeded, "{command}: {output}");
                if output.contains(expected) { Ok(()) } else { Err(output) }
            })
            .await;
        }
    };
    // `user add` goes through etcd's API, which has its own error messages.
    assert_rejected_with(["has no cluster yet", "has no cluster yet", "no leader"]).await;
    running.extend(["kv2", "kv3"].map(|name| start(&operator, line("kvorum serve "), name)));
    assert_rejected_with(["--user"; 3]).await;

    let (logged_in, output) = run(&format!("KVORUM_PASSWORD={password} {}", line("kvorum login "))).await;
    assert!(logged_in, "{output}");
    assert_eq!(run("kvorum put k v").await, (true, "revision 2 (created)\n".to_owned()));
    let ca = "--cacert kvorum-setup/admin/ca.crt";
    let to_client = format!("this is the node's peer port; use its client port, {http}");
    let to_peer = |found| format!("this is the node's {found} port; use its peer port, {peer}");
    for (command, advice) in [
        (format!("status --endpoints 127.0.0.1:{peer} {ca}"), to_client.clone()),
        (format!("get k --endpoints 127.0.0.1:{peer} {ca}"), to_client.clone()),
        (format!("get k --endpoints http://127.0.0.1:{peer}"), to_client),
        (format!("member add 9 127.0.0.3:{http}"), to_peer("client")),
        (format!("member add 9 127.0.0.3:{grpc}"), to_peer("etcd")),
        (format!("member update 3 127.0.0.3:{http}"), to_peer("client")),
    ] {
        let (succeeded, output) = run(&format!("kvorum {command}")).await;
        assert!(!succeeded && output.contains(&advice), "{command}: {output}");
    }
    operator.ok("kvorum setup --nodes kv4=127.0.0.4", &permit_holder).await;
    running.push(start(&operator, line("kvorum serve "), "kv4"));
    eventually("all four nodes are voters", async || {
        let (_, members) = run("kvorum member list").await;
        if members.matches("voter").count() == 4 { Ok(()) } else { Err(members) }
    })
    .await;
}
