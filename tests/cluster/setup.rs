//! A cluster out of the folders that `kvorum setup` writes, started and used by the commands that it prints.

use std::fs::File;
use std::process::Stdio;

use tokio::process::{Child, Command};

use crate::docs::Operator;
use crate::support::cluster::Builder;
use crate::support::eventually;
use crate::support::node::{binary, free_addr};

/// Starts the node `name` by the `line` that was printed for the first one.
fn start(operator: &Operator, line: &str, name: &str) -> Child {
    let log = File::create(operator.path(&format!("{name}.log"))).unwrap();
    let mut node = Command::new(binary());
    node.args(line.replace("kv1", name).split(' ').skip(1)).current_dir(operator.path("kvorum-setup"));
    node.env_clear().stdin(Stdio::null()).stderr(log).kill_on_drop(true).spawn().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_folders_start_a_cluster_that_is_closed_from_its_first_moment_and_take_one_more_node() {
    // It has no nodes, and keeps the other tests from running too many at once.
    let turn = Builder::new().start(0).await;
    let operator = Operator::new();
    let run = async |command: &str| operator.run(&format!("unset KVORUM_ENDPOINTS; {command}"), &turn).await;
    let [http, peer, grpc] = [(); 3].map(|()| free_addr().rsplit_once(':').unwrap().1.to_owned());
    let nodes = "kv1=127.0.0.1,kv2=127.0.0.2,kv3=127.0.0.3";
    let ports = format!("--http-port {http} --peer-port {peer} --grpc-port {grpc}");
    let printed = operator.ok(&format!("kvorum setup --nodes {nodes} {ports}"), &turn).await;
    let line = |begin| printed.lines().map(str::trim).find(|line| line.starts_with(begin)).unwrap();
    let password = printed.lines().last().unwrap().trim();

    let mut running = vec![start(&operator, line("kvorum serve "), "kv1")];
    let stranger = format!("--endpoints 127.0.0.1:{http} --cacert kvorum-setup/admin/ca.crt");
    let refused_with = async |words: [&str; 3]| {
        let commands = ["put k v", "get k --consistency local", "user add mallory --new-password m"];
        for (command, words) in commands.into_iter().zip(words) {
            eventually(words, async || {
                let (succeeds, told) = run(&format!("kvorum {command} {stranger}")).await;
                assert!(!succeeds, "{command}: {told}");
                if told.contains(words) { Ok(()) } else { Err(told) }
            })
            .await;
        }
    };
    // Users are made by etcd's API, which has its own words.
    refused_with(["has no cluster yet", "has no data until its cluster has formed", "no leader"]).await;
    running.extend(["kv2", "kv3"].map(|name| start(&operator, line("kvorum serve "), name)));
    refused_with(["--user"; 3]).await;

    let (is_in, told) = run(&format!("KVORUM_PASSWORD={password} {}", line("kvorum login "))).await;
    assert!(is_in, "{told}");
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
        let (succeeds, told) = run(&format!("kvorum {command}")).await;
        assert!(!succeeds && told.contains(&advice), "{command}: {told}");
    }
    operator.ok("kvorum setup --nodes kv4=127.0.0.4", &turn).await;
    running.push(start(&operator, line("kvorum serve "), "kv4"));
    eventually("all four vote", async || {
        let (_, members) = run("kvorum member list").await;
        if members.matches("voter").count() == 4 { Ok(()) } else { Err(members) }
    })
    .await;
}
